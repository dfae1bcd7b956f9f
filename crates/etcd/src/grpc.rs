//! gRPC requests and responses, as streams of encoded messages.

use std::convert::Infallible;

use bytes::Bytes;
use coracle_proto::framing::{self, Reader};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use crate::error::{self, Result};

/// Encoded requests, or responses with their prefixes. Only a large range or event splits a response across items.
pub(crate) type Messages = BoxStream<'static, Result<Bytes>>;

pub(crate) fn requests(body: Body, headers: &HeaderMap, bytes_max: usize) -> Messages {
    let reader = Reader::new(body, headers, bytes_max, |_, _| error::too_large());
    let next = async |mut reader: Reader<Body>| {
        Ok(reader.next().await.map_err(error::of_request)?.map(|message| (message, reader)))
    };
    stream::try_unfold(reader, next).fuse().boxed()
}

pub(crate) fn decode<T: Message + Default>(message: Bytes) -> Result<T> {
    T::decode(message).map_err(|error| Status::internal(error.to_string()))
}

pub(crate) fn respond(responses: Result<Messages>) -> Response<Body> {
    let responses = match responses {
        Ok(responses) => responses,
        Err(status) => return status.into_http(),
    };
    let frames = stream::unfold(Some(responses), async |responses| {
        let mut responses = responses?;
        Some(match responses.next().await {
            Some(Ok(message)) => (Ok::<_, Infallible>(Frame::data(message)), Some(responses)),
            end => (Ok(Frame::trailers(framing::trailers(end.and_then(Result::err)))), None),
        })
    });
    framing::response(Body::new(StreamBody::new(frames)))
}
