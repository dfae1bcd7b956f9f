//! gRPC message framing.

use std::convert::Infallible;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::{
    Status, Streaming,
    body::Body,
    codec::{DecodeBuf, Decoder},
    codegen::http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE},
};

use crate::error::{self, Result};

/// Size of the compression flag and length prefix that precede each message.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Encoded requests, or responses as [`frame`] returns them.
pub(crate) type Messages = BoxStream<'static, Result<Bytes>>;

/// A codec that passes messages through without decoding them.
struct Undecoded;

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

pub(crate) fn requests(body: Body, bytes_max: usize) -> Messages {
    Streaming::new_request(Undecoded, body, None, Some(bytes_max)).map(|it| it.map_err(error::of_request)).boxed()
}

pub(crate) fn decode<T: Message + Default>(message: Bytes) -> Result<T> {
    T::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes a message with its prefix.
pub(crate) fn frame(message: &impl Message) -> Result<Bytes> {
    let len = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + len);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(len).map_err(|_| Status::resource_exhausted("response too large"))?);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}

pub(crate) fn respond(responses: Result<Messages>) -> Response<Body> {
    let responses = match responses {
        Ok(responses) => responses,
        Err(status) => return status.into_http(),
    };
    let frames = stream::unfold(Some(responses), async |responses| {
        let mut responses = responses?;
        let status = match responses.next().await {
            Some(Ok(message)) => return Some((Ok::<_, Infallible>(Frame::data(message)), Some(responses))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        // Cannot fail: this only encodes a status code and a message.
        let _ = status.add_header(&mut trailers);
        Some((Ok(Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
