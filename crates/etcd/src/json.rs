//! The JSON gateway, which converts requests and responses according to the protocol's descriptors.

use std::{convert::Infallible, iter, sync::LazyLock};

use bytes::{Buf, Bytes};
use coracle_listener::{Account, Purpose, cpu};
use coracle_proto::etcd::FILE_DESCRIPTOR_SET;
use coracle_proto::framing::PREFIX_BYTES;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, Limited, StreamBody};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::json;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderValue, Response, StatusCode, header::CONTENT_TYPE},
};

use crate::{
    error::{self, Result},
    grpc::Messages,
    method::Method,
    range::Pages,
};

/// Maximum number of objects and commas in a request body. Each item takes far more memory than its text.
const ITEMS_MAX: usize = 65_536;

/// [Cost](cpu) of converting one encoded byte.
const BYTE_COST: usize = 10;

fn descriptor(method: Method) -> Result<MethodDescriptor> {
    static POOL: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).ok());
    let find = || {
        let (service, name) = method.grpc_path().strip_prefix('/')?.split_once('/')?;
        POOL.as_ref()?.get_service_by_name(service)?.methods().find(|method| method.name() == name)
    };
    find().ok_or_else(|| Status::internal(format!("no descriptor for {method:?}")))
}

/// Reads a body with one request, or with several for a streaming method. `bytes_max` applies to their protobuf form.
pub(crate) async fn requests(method: Method, body: Body, bytes_max: usize) -> Result<Messages> {
    let body = Limited::new(body, 2 * bytes_max).collect().await.map_err(|error| match error.downcast::<Status>() {
        Ok(status) => error::of_request(*status),
        Err(_) => error::too_large(),
    })?;
    let body = body.to_bytes();
    let input = descriptor(method)?.input();
    if body.iter().filter(|byte| matches!(byte, b'{' | b',')).count() > ITEMS_MAX {
        return Err(error::too_many_operations());
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut json = serde_json::Deserializer::from_slice(&body);
    let mut requests = Vec::new();
    while json.end().is_err() {
        let request = DynamicMessage::deserialize_with_options(input.clone(), &mut json, &options);
        let request = request.map_err(|error| Status::invalid_argument(format!("invalid JSON request: {error}")))?;
        requests.push(Ok(Bytes::from(request.encode_to_vec())));
    }
    if requests.is_empty() {
        requests.push(Ok(Bytes::new()));
    }
    Ok(stream::iter(requests).boxed())
}

fn encode(output: MessageDescriptor, message: Bytes, out: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(output, message).map_err(|_| error::unexpected())?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(out), &options).map_err(|_| error::unexpected())
}

/// Removes the first of some gRPC messages, and returns it without its prefix.
fn take_message(messages: &mut Bytes) -> Option<Bytes> {
    let len = messages.get(1..PREFIX_BYTES)?.get_u32() as usize;
    Some(messages.split_to(PREFIX_BYTES + len).slice(PREFIX_BYTES..))
}

pub(crate) async fn respond(method: Method, mut responses: Messages, account: Account) -> Result<Response<Body>> {
    let output = descriptor(method)?.output();
    let first = responses.next().await.transpose()?;
    if !method.is_stream() {
        let message = first.and_then(|mut first| take_message(&mut first)).ok_or_else(error::unexpected)?;
        let mut text = Vec::new();
        spend(&account, message.len()).await;
        encode(output, message, &mut text)?;
        return Ok(response(StatusCode::OK, text));
    }
    // etcd's gateway sends each message as one HTTP chunk, and some clients parse chunk by chunk.
    let owner = account.clone();
    let messages = stream::iter(first.map(Ok)).chain(responses).map_ok(move |batch| one_by_one(batch, &owner));
    let lines = messages.try_flatten().then(move |message| line(output.clone(), message, account.clone()));
    let frames = lines.map(|line| Ok::<_, Infallible>(Frame::data(line)));
    Ok(response(StatusCode::OK, Bytes::new()).map(|_| Body::new(StreamBody::new(frames))))
}

/// Splits a batch of gRPC messages. It stays charged while any of them waits for the client to read an earlier one.
fn one_by_one(mut batch: Bytes, account: &Account) -> impl Stream<Item = Result<Bytes>> + use<> {
    if take_message(&mut batch.clone()).is_some_and(|first| PREFIX_BYTES + first.len() < batch.len()) {
        batch = account.reservation(Purpose::Read).attach(batch);
    }
    stream::iter(iter::from_fn(move || take_message(&mut batch)).map(Ok))
}

/// Declares the conversion of this many bytes. Their size as JSON stays charged while it waits for a thread.
async fn spend(account: &Account, bytes: usize) {
    let mut memory = account.reservation(Purpose::Read);
    memory.resize(bytes + bytes / 3);
    cpu::spend(BYTE_COST * bytes).await;
}

/// Returns the line for a stream's message, or for its error.
async fn line(output: MessageDescriptor, message: Result<Bytes>, account: Account) -> Bytes {
    spend(&account, message.as_ref().map_or(0, Bytes::len)).await;
    let mut line = br#"{"result":"#.to_vec();
    let encoded = message.and_then(|message| encode(output, message, &mut line));
    line.extend(b"}\n");
    cpu::settle();
    let Err(status) = encoded else { return line.into() };
    let code = status.code() as i32;
    let http_code = http_status(status.code()).as_u16();
    let error = json!({ "grpc_code": code, "code": code, "http_code": http_code, "message": status.message() });
    format!("{}\n", json!({ "error": error })).into()
}

/// Responds with a large range as one object, in pieces. A failure on the way aborts the response.
pub(crate) fn respond_in_pages(pages: Pages) -> Result<Response<Body>> {
    let output = descriptor(Method::Range)?.output();
    let pieces = pages.parts().enumerate().map(move |(number, part)| -> Result<_> {
        let part = part?;
        let mut text = Vec::new();
        encode(output.clone(), part.encode_to_vec().into(), &mut text)?;
        if number > 0 {
            cpu::settle();
        }
        // Each part is an object of its own, whose brackets are replaced.
        let (skipped, before, after): ((usize, usize), &[u8], &[u8]) = match number {
            0 => ((0, 1), b"", br#","kvs":["#),
            _ if part.kvs.is_empty() => ((1, 0), if part.count > 0 { b"]," } else { b"]" }, b""),
            _ => ((br#"{"kvs":["#.len(), 2), if number > 1 { b"," } else { b"" }, b""),
        };
        Ok(Frame::data(Bytes::from([before, &text[skipped.0..text.len() - skipped.1], after].concat())))
    });
    Ok(response(StatusCode::OK, Bytes::new()).map(|_| Body::new(StreamBody::new(pieces))))
}

pub(crate) fn response(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::new(text.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn failure(status: &Status) -> Response<Body> {
    let error = json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    response(http_status(status.code()), error.to_string())
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
