//! gRPC message framing, for servers that bypass tonic's generated code.

use std::{future::poll_fn, pin::Pin};

use bytes::{BufMut, Bytes};
use prost::Message;
use tonic::{
    Status,
    codegen::{
        Body,
        http::{HeaderMap, HeaderName, HeaderValue, Response, header::CONTENT_TYPE},
    },
    metadata::MetadataValue,
};

/// Size of the compression flag and the length that precede each message.
pub const PREFIX_BYTES: usize = 5;

/// Minimum capacity for a message that arrives in several chunks.
const CAPACITY_MIN: usize = 16 << 10;

// Parsed once rather than for each request.
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Splits a request body into messages. A message that arrives in one chunk is not copied.
#[derive(Debug)]
pub struct Reader<B> {
    body: B,
    /// The unread part of the last chunk.
    chunk: Bytes,
    is_over: bool,
    /// Whether the request's headers allow compressed messages.
    is_encoded: bool,
    bytes_max: usize,
    too_large: fn(usize, usize) -> Status,
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> Reader<B> {
    /// Creates a reader for messages of at most `bytes_max`. `too_large` builds the error from a larger message's
    /// length and that limit.
    pub fn new(body: B, headers: &HeaderMap, bytes_max: usize, too_large: fn(usize, usize) -> Status) -> Reader<B> {
        let is_encoded = headers.get(&ENCODING).is_some_and(|encoding| encoding != "identity");
        Reader { body, chunk: Bytes::new(), is_over: false, is_encoded, bytes_max, too_large }
    }

    /// Returns the next message, or `None` at the end of the body. Not cancel safe.
    ///
    /// # Errors
    /// Returns the body's error, or an error if the message is compressed, too large or truncated.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        match self.take(PREFIX_BYTES).await?[..] {
            [] => Ok(None),
            [flag, a, b, c, d] => self.message(flag, [a, b, c, d]).await.map(Some),
            _ => Err(Status::internal("truncated message prefix")),
        }
    }

    /// Returns a unary request's message.
    ///
    /// # Errors
    /// Like [`Reader::next`], and also if the body is not exactly one message.
    pub async fn only(mut self) -> Result<Bytes, Status> {
        let [flag, a, b, c, d] = self.take(PREFIX_BYTES).await?[..] else {
            return Err(Status::unimplemented("the request has no message; expected one"));
        };
        let message = self.message(flag, [a, b, c, d]).await?;
        if !self.take(1).await?.is_empty() {
            return Err(Status::unimplemented("the request has more than one message; expected one"));
        }
        Ok(message)
    }

    /// Checks a prefix, and reads the message that follows it.
    async fn message(&mut self, flag: u8, len: [u8; 4]) -> Result<Bytes, Status> {
        let len = u32::from_be_bytes(len) as usize;
        match flag {
            0 => {}
            1 if self.is_encoded => return Err(compression_not_supported()),
            other => return Err(Status::internal(format!("invalid compression flag {other}; expected 0"))),
        }
        if len > self.bytes_max {
            return Err((self.too_large)(len, self.bytes_max));
        }
        let message = self.take(len).await?;
        if message.len() < len {
            return Err(Status::internal(format!("truncated message: got {} of {len} bytes", message.len())));
        }
        Ok(message)
    }

    /// Returns the next `len` bytes, or fewer at the end of the body.
    async fn take(&mut self, len: usize) -> Result<Bytes, Status> {
        let mut joined = Vec::new();
        loop {
            if joined.is_empty() && self.chunk.len() >= len {
                return Ok(self.chunk.split_to(len));
            }
            let piece = self.chunk.split_to(self.chunk.len().min(len - joined.len()));
            append(&mut joined, &piece, len);
            if joined.len() == len || self.is_over {
                return Ok(joined.into());
            }
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await.transpose()?;
            self.is_over = frame.is_none() || self.body.is_end_stream();
            // Trailers contain nothing that matters here.
            self.chunk = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        }
    }
}

/// Appends a piece of a `len`-byte message. The capacity at most doubles, so a bogus length reserves little memory, and
/// it never exceeds `len`.
fn append(joined: &mut Vec<u8>, piece: &[u8], len: usize) {
    if joined.capacity() - joined.len() < piece.len() {
        let room = (len - joined.len()).min(joined.len().max(CAPACITY_MIN));
        joined.reserve_exact(room.max(piece.len()));
    }
    joined.extend_from_slice(piece);
}

/// Returns an error that names the supported encoding (gRPC, "Compression").
fn compression_not_supported() -> Status {
    let mut status = Status::unimplemented("compressed messages are not supported; send them uncompressed");
    status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
    status
}

/// Encodes a message with its prefix.
///
/// # Errors
/// Fails if the length does not fit in the prefix.
pub fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let len = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).map_err(|_| Status::resource_exhausted("response too large"))?);
    message.encode_raw(&mut bytes);
    Ok(bytes.into())
}

/// Wraps a body that yields encoded messages, and then [`trailers`].
pub fn response<B>(body: B) -> Response<B> {
    let mut response = Response::new(body);
    // By default, the first header allocates room for six.
    *response.headers_mut() = HeaderMap::with_capacity(1);
    response.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") });
    response
}

/// Returns the trailers that end a response, with an error or successfully.
pub fn trailers(error: Option<Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    match error {
        // Cannot fail: this only encodes a status code, a message and bytes.
        Some(status) => drop(status.add_header(&mut trailers)),
        None => drop(trailers.insert(&STATUS, const { HeaderValue::from_static("0") })),
    }
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_for_a_message_in_pieces_does_not_exceed_its_length() {
        let (mut joined, len) = (Vec::new(), 300 << 10);
        for _ in 0..len / 1024 {
            append(&mut joined, &[0; 1024], len);
            assert!(joined.capacity() <= (2 * joined.len()).max(CAPACITY_MIN), "{}", joined.len());
        }
        assert_eq!(joined.capacity(), len);
    }
}
