//! The wire format: preambles and packets.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
pub(crate) use coracle_transport::codec::{decode_frame, decode_greeting};
use coracle_transport::{
    Frame, PROTOCOL_VERSION, Refusal,
    codec::{encode_frame, encode_greeting},
    links::MESSAGEPACK_MAGIC as MAGIC,
    session::{Greeting, SessionError},
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const PREAMBLE_LEN: usize = MAGIC.len() + 4 + 1;
const LENGTH_LEN: usize = 4;
/// Bounds on the memory reserved at a time for a packet. The buffer grows as bytes arrive, not when a header announces
/// them.
const READ_BYTES_MIN: usize = 16 << 10;
const READ_BYTES_MAX: usize = 256 << 10;
/// Capacity above which an empty buffer is freed, after a large frame.
const KEEP_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Purpose {
    Frames = 1,
    Question = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Frame = 0,
    Greeting = 1,
    Raw = 2,
}

/// Returns the preamble that opens a connection, which is the same in both directions.
pub(crate) fn preamble(purpose: Purpose) -> [u8; PREAMBLE_LEN] {
    preamble_of(PROTOCOL_VERSION, purpose as u8)
}

fn preamble_of(version: u32, purpose: u8) -> [u8; PREAMBLE_LEN] {
    let mut out = [0; PREAMBLE_LEN];
    out[..8].copy_from_slice(&MAGIC);
    out[8..12].copy_from_slice(&version.to_be_bytes());
    out[12] = purpose;
    out
}

/// The first bytes received from the remote side.
#[derive(Debug)]
pub(crate) enum Preamble {
    /// The protocol and the version are right; the purpose may be unknown.
    Purpose(u8),
    OtherVersion(u32),
    /// The first bytes of another protocol, padded with zeros.
    OtherProtocol([u8; MAGIC.len()]),
}

impl Preamble {
    pub(crate) fn purpose(self) -> Result<Purpose, SessionError> {
        match self {
            Preamble::Purpose(1) => Ok(Purpose::Frames),
            Preamble::Purpose(2) => Ok(Purpose::Question),
            Preamble::Purpose(other) => Err(SessionError::Malformed(format!("unknown connection purpose {other}"))),
            Preamble::OtherVersion(theirs) => {
                Err(SessionError::Refused(Refusal::Version { ours: PROTOCOL_VERSION, theirs }))
            }
            Preamble::OtherProtocol(start) => Err(SessionError::OtherProtocol(format!(
                "the peer does not speak MessagePack over TCP: it sent {start:02x?}{}",
                explain(&start)
            ))),
        }
    }

    /// Returns whether this side's preamble can tell the remote side what went wrong, as it can for another version of
    /// this transport, or a gRPC or TLS client.
    pub(crate) fn may_understand_ours(&self) -> bool {
        match self {
            Preamble::Purpose(_) => false,
            Preamble::OtherVersion(_) => true,
            Preamble::OtherProtocol(start) => start == HTTP2_PREFACE || start.starts_with(TLS_RECORDS[0]),
        }
    }
}

/// Reads the other side's preamble without allocating memory.
pub(crate) async fn read_preamble(stream: &mut (impl AsyncRead + Unpin)) -> Result<Preamble, SessionError> {
    let mut bytes = [0; PREAMBLE_LEN];
    let mut len = 0;
    while len < PREAMBLE_LEN {
        let read = stream.read(&mut bytes[len..]).await?;
        len += read;
        let seen = len.min(MAGIC.len());
        if bytes[..seen] != MAGIC[..seen] && (read == 0 || seen == MAGIC.len() || !needs_more(&bytes[..seen])) {
            let mut start = [0; MAGIC.len()];
            start[..seen].copy_from_slice(&bytes[..seen]);
            return Ok(Preamble::OtherProtocol(start));
        }
        if read == 0 {
            return Err(SessionError::Closed);
        }
    }
    match u32::from_be_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]) {
        PROTOCOL_VERSION => Ok(Preamble::Purpose(bytes[12])),
        theirs => Ok(Preamble::OtherVersion(theirs)),
    }
}

/// First bytes sent by an HTTP/2 client, and therefore by a gRPC client.
const HTTP2_PREFACE: &[u8] = b"PRI * HT";
/// First bytes of an HTTP/1 server's response to bytes that it does not understand.
const HTTP1_RESPONSE: &[u8] = b"HTTP/1.";
/// First bytes sent by a TLS client, and by a TLS server that refuses the connection.
const TLS_RECORDS: [&[u8]; 2] = [&[0x16, 3], &[0x15, 3]];

/// Returns whether more bytes are needed to recognize another protocol that begins like this.
fn needs_more(start: &[u8]) -> bool {
    let others = [HTTP2_PREFACE, HTTP1_RESPONSE, TLS_RECORDS[0], TLS_RECORDS[1]];
    start[0] == 0 || others.iter().any(|other| start.len() < other.len() && other.starts_with(start))
}

/// Returns whether the bytes begin an HTTP/2 server's settings frame, which is on stream 0 and has six bytes for each
/// setting.
fn is_http2_server(start: &[u8; MAGIC.len()]) -> bool {
    let len = u32::from_be_bytes([0, start[0], start[1], start[2]]);
    len.is_multiple_of(6) && len < 1000 && start[3..] == [4, 0, 0, 0, 0]
}

/// Returns the name of the protocol that starts with these bytes, for error messages, or an empty string if it is
/// unknown.
fn explain(start: &[u8; MAGIC.len()]) -> &'static str {
    if start == HTTP2_PREFACE || is_http2_server(start) {
        ", which is gRPC (HTTP/2); use an address that ends with /http, or the peer port rather than the client port"
    } else if start.starts_with(HTTP1_RESPONSE) {
        ", which is HTTP"
    } else if TLS_RECORDS.iter().any(|record| start.starts_with(record)) {
        ", which is TLS; add /tls to the address"
    } else {
        ""
    }
}

/// Appends a frame. If the frame is too large, `out` is unchanged.
pub(crate) fn put_frame(out: &mut Vec<u8>, frame: &Frame, bytes_max: usize) -> Result<(), SessionError> {
    put_packet(out, Kind::Frame, bytes_max, |out| encode_frame(frame, out))
}

/// Appends a greeting.
pub(crate) fn put_greeting(out: &mut Vec<u8>, greeting: &Greeting, bytes_max: usize) -> Result<(), SessionError> {
    put_packet(out, Kind::Greeting, bytes_max, |out| encode_greeting(greeting, out))
}

/// Appends a question or an answer.
pub(crate) fn put_raw(out: &mut Vec<u8>, bytes: &[u8], bytes_max: usize) -> Result<(), SessionError> {
    put_packet(out, Kind::Raw, bytes_max, |out| {
        out.extend_from_slice(bytes);
        Ok(())
    })
}

fn put_packet(
    out: &mut Vec<u8>,
    kind: Kind,
    bytes_max: usize,
    body: impl FnOnce(&mut Vec<u8>) -> Result<(), SessionError>,
) -> Result<(), SessionError> {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_LEN]);
    out.push(kind as u8);
    let result = body(out).and_then(|()| {
        let len = out.len() - start - LENGTH_LEN;
        let fits = len <= packet_bytes_max(bytes_max);
        let len = u32::try_from(len).ok().filter(|_| fits).ok_or_else(|| {
            SessionError::Oversized(format!("packet too large: {} bytes, maximum {bytes_max}", len - 1))
        })?;
        out[start..start + LENGTH_LEN].copy_from_slice(&len.to_be_bytes());
        Ok(())
    });
    if result.is_err() {
        out.truncate(start);
    }
    result
}

/// Returns the maximum value for a packet's length field. Limits apply to the body, but the length also counts the
/// kind.
fn packet_bytes_max(bytes_max: usize) -> usize {
    bytes_max.saturating_add(1)
}

fn malformed(error: impl ToString) -> SessionError {
    SessionError::Malformed(error.to_string())
}

/// Collects received bytes and splits them into packets.
#[derive(Debug, Default)]
pub(crate) struct PacketBuffer {
    bytes: BytesMut,
    /// Bytes still needed to complete the first packet in the buffer.
    missing: usize,
}

impl PacketBuffer {
    /// Takes the next packet; `None` if it is incomplete. Rejects a length above `bytes_max` as soon as the header has
    /// arrived.
    pub(crate) fn next(&mut self, bytes_max: usize) -> Result<Option<(Kind, Bytes)>, SessionError> {
        let Some(header) = self.bytes.first_chunk::<LENGTH_LEN>() else {
            self.missing = LENGTH_LEN - self.bytes.len();
            return Ok(None);
        };
        let len = u32::from_be_bytes(*header) as usize;
        if len > packet_bytes_max(bytes_max) {
            let text = format!("packet too large: {} bytes announced, maximum {bytes_max}", len - 1);
            return Err(SessionError::Oversized(text));
        }
        if len == 0 {
            return Err(malformed("it is empty"));
        }
        let packet_len = LENGTH_LEN + len;
        if self.bytes.len() < packet_len {
            self.missing = packet_len - self.bytes.len();
            return Ok(None);
        }
        self.bytes.advance(LENGTH_LEN);
        let mut packet = self.bytes.split_to(len).freeze();
        let kind = match packet.get_u8() {
            0 => Kind::Frame,
            1 => Kind::Greeting,
            2 => Kind::Raw,
            other => return Err(malformed(format!("unknown packet kind {other}"))),
        };
        Ok(Some((kind, packet)))
    }

    /// Reads once from the stream. Cancel safe.
    pub(crate) async fn fill(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> Result<(), SessionError> {
        if self.bytes.is_empty() && self.bytes.capacity() > KEEP_BYTES_MAX {
            self.bytes = BytesMut::new();
        }
        if self.bytes.capacity() - self.bytes.len() < READ_BYTES_MIN / 4 {
            self.bytes.reserve(self.missing.clamp(READ_BYTES_MIN, READ_BYTES_MAX));
        }
        match stream.read_buf(&mut self.bytes).await? {
            0 => Err(SessionError::Closed),
            _ => Ok(()),
        }
    }

    /// Waits for the next packet. Cancel safe.
    pub(crate) async fn read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        bytes_max: usize,
    ) -> Result<(Kind, Bytes), SessionError> {
        loop {
            if let Some(packet) = self.next(bytes_max)? {
                return Ok(packet);
            }
            self.fill(stream).await?;
        }
    }
}

/// Writes all bytes, and flushes them because TLS has a buffer.
pub(crate) async fn write_whole(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
