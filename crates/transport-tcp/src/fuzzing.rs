//! Fuzz target bodies. Not part of the public API.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use coracle_transport::{Frame, Hello, Refusal, session::Greeting};
use tokio::io::{AsyncRead, ReadBuf};

use crate::wire::{
    Kind, PacketBuffer, Preamble, Purpose, decode_frame, decode_greeting, preamble, put_frame, put_greeting,
    read_preamble,
};

/// Size of the length and kind fields.
const PACKET_HEADER: usize = 5;
const BYTES_MAX: usize = 1 << 16;
/// Size limit for re-encoding a decoded frame. Re-encoded numbers may shrink, but never grow.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// Checks that a decoded frame survives an encode and decode round trip.
pub fn frame(data: &[u8]) {
    let Ok(frame) = decode_frame(data) else { return };
    assert_eq!(decode_frame(&frame_bytes(&frame)).ok(), Some(frame));
}

/// Checks that a decoded greeting survives an encode and decode round trip.
pub fn greeting(data: &[u8]) {
    let Ok(greeting) = decode_greeting(data) else { return };
    assert_eq!(decode_greeting(&greeting_bytes(&greeting)).ok(), Some(greeting));
}

/// Checks that a connection's bytes decode the same for any chunk size. The first byte is that size.
pub fn stream(data: &[u8]) {
    let Some((piece, rest)) = data.split_first() else { return };
    let whole = read_all(Pieces { rest, len: usize::MAX });
    let pieces = read_all(Pieces { rest, len: usize::from(*piece).max(1) });
    assert_eq!(whole, pieces);
}

/// Reads a connection to its end. Returns its purpose, its packets and the final error.
fn read_all(mut stream: Pieces<'_>) -> (Option<Purpose>, Vec<(Kind, Bytes)>, String) {
    let purpose = match now(read_preamble(&mut stream)) {
        // The error message quotes the first chunks, so it depends on the chunk size.
        Ok(Preamble::OtherProtocol(_)) => return (None, Vec::new(), "another protocol".to_owned()),
        Ok(preamble) => preamble.purpose(),
        Err(error) => Err(error),
    };
    let purpose = match purpose {
        Ok(purpose) => purpose,
        Err(error) => return (None, Vec::new(), error.to_string()),
    };
    let mut buffer = PacketBuffer::default();
    let mut packets = Vec::new();
    loop {
        match now(buffer.read(&mut stream, BYTES_MAX)) {
            Ok((kind, body)) => {
                assert!(body.len() <= BYTES_MAX, "a packet of {} bytes", body.len());
                match kind {
                    Kind::Frame => frame(&body),
                    Kind::Greeting => greeting(&body),
                    Kind::Raw => {}
                }
                packets.push((kind, body));
            }
            Err(error) => return (Some(purpose), packets, error.to_string()),
        }
    }
}

/// A stream that returns its bytes in chunks.
struct Pieces<'a> {
    rest: &'a [u8],
    len: usize,
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (piece, rest) = self.rest.split_at(self.rest.len().min(self.len).min(buf.remaining()));
        buf.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}

/// Polls a future that is always ready.
fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("reading from memory never waits"),
    }
}

/// Encodes a frame without its packet header.
pub fn frame_bytes(frame: &Frame) -> Vec<u8> {
    let mut out = Vec::new();
    let Ok(()) = put_frame(&mut out, frame, FRAME_BYTES_MAX) else { panic!("{frame:?} does not encode") };
    out.split_off(PACKET_HEADER)
}

fn greeting_bytes(greeting: &Greeting) -> Vec<u8> {
    let mut out = Vec::new();
    let Ok(()) = put_greeting(&mut out, greeting, FRAME_BYTES_MAX) else { panic!("{greeting:?} does not encode") };
    out.split_off(PACKET_HEADER)
}

/// Encodes a hello.
pub fn hello_bytes(hello: &Hello) -> Vec<u8> {
    greeting_bytes(&Greeting::Hello(hello.clone().into()))
}

/// Encodes a refusal.
pub fn refusal_bytes(refusal: &Refusal) -> Vec<u8> {
    greeting_bytes(&Greeting::Refused(refusal.clone()))
}

/// Encodes a welcome.
pub fn welcome_bytes() -> Vec<u8> {
    greeting_bytes(&Greeting::Welcome)
}

/// Encodes everything that a process sends on an outbound connection: the preamble, a hello, a welcome and frames.
pub fn stream_bytes(hello: &Hello, frames: &[Frame]) -> Vec<u8> {
    let mut out = preamble(Purpose::Frames).to_vec();
    let greetings = [Greeting::Hello(hello.clone().into()), Greeting::Welcome];
    let added = greetings.iter().try_for_each(|greeting| put_greeting(&mut out, greeting, FRAME_BYTES_MAX));
    let added = added.and_then(|()| frames.iter().try_for_each(|frame| put_frame(&mut out, frame, FRAME_BYTES_MAX)));
    assert!(added.is_ok(), "{added:?}");
    out
}
