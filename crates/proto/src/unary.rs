//! Unary calls in the generated clients and servers.
//!
//! tonic is generic over a call's message types, so each of the many calls would compile its own copy of the streams
//! and bodies. Here messages are encoded and decoded outside tonic, which sees only bytes.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::{
    Request, Response, Status,
    client::{Grpc, GrpcService},
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::{Body, BoxFuture, StdError, http::uri::PathAndQuery},
    server::UnaryService,
};

use crate::codec::decode;

/// A codec for messages that are already encoded.
pub(crate) struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Encoded;
    type Decoder = Encoded;

    fn encoder(&mut self) -> Encoded {
        Encoded
    }

    fn decoder(&mut self) -> Encoded {
        Encoded
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buf.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buf.copy_to_bytes(buf.remaining())))
    }
}

/// Sends a request, and decodes the response.
pub(crate) async fn call<T, R: Message + Default + 'static>(
    grpc: &mut Grpc<T>,
    request: Request<impl Message>,
    path: PathAndQuery,
    codec: Encoded,
) -> Result<Response<R>, Status>
where
    T: GrpcService<tonic::body::Body, ResponseBody: Body<Error: Into<StdError>> + Send + 'static>,
{
    let (metadata, message, extensions) = grpc.unary(request.map(encode), path, codec).await?.into_parts();
    match decode(message) {
        Ok(message) => Ok(Response::from_parts(metadata, message, extensions)),
        Err(mut status) => {
            *status.metadata_mut() = metadata;
            Err(status)
        }
    }
}

/// A server's method, for encoded messages.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

type ResponseFuture = BoxFuture<Response<Bytes>, Status>;

impl Method {
    pub(crate) fn new<Q: Message + Default + 'static>(
        mut method: impl UnaryService<Q, Response: Message, Future: Send + 'static> + Send + 'static,
    ) -> Method {
        Method(Box::new(move |request| {
            let (metadata, extensions, message) = request.into_parts();
            let called = decode(message).map(|message| method.call(Request::from_parts(metadata, extensions, message)));
            Box::pin(async { Ok(called?.await?.map(encode)) })
        }))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Bytes;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        self.0(request)
    }
}

fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}
