//! The JSON gateway, which converts requests and responses according to the protocol's descriptors.

use std::{convert::Infallible, sync::LazyLock};

use bytes::Bytes;
use coracle_proto::etcd::FILE_DESCRIPTOR_SET;
use coracle_proto::framing::PREFIX_BYTES;
use futures_util::{StreamExt, stream};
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
};

/// Maximum number of objects and commas in a request body. Each item takes far more memory than its text.
const ITEMS_MAX: usize = 65_536;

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
    let (body, input) = (body.to_bytes(), descriptor(method)?.input());
    if body.iter().filter(|byte| matches!(byte, b'{' | b',')).count() > ITEMS_MAX {
        return Err(error::too_many_operations());
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let (mut json, mut requests) = (serde_json::Deserializer::from_slice(&body), Vec::new());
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

fn encode(output: MessageDescriptor, frame: &Bytes, out: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(output, frame.slice(PREFIX_BYTES..)).map_err(|_| error::unexpected())?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(out), &options).map_err(|_| error::unexpected())
}

pub(crate) async fn respond(method: Method, mut responses: Messages) -> Result<Response<Body>> {
    let output = descriptor(method)?.output();
    let first = responses.next().await.transpose()?;
    if !method.is_stream() {
        let mut text = Vec::new();
        encode(output, &first.ok_or_else(error::unexpected)?, &mut text)?;
        return Ok(response(StatusCode::OK, text));
    }
    let lines = stream::iter(first.map(Ok)).chain(responses).map(move |frame| {
        let mut line = br#"{"result":"#.to_vec();
        if let Err(status) = frame.and_then(|frame| encode(output.clone(), &frame, &mut line)) {
            let (code, http_code) = (status.code() as i32, http_status(status.code()).as_u16());
            let error = json!({ "grpc_code": code, "code": code, "http_code": http_code, "message": status.message() });
            line = format!(r#"{{"error":{error}"#).into_bytes();
        }
        line.extend(b"}\n");
        Ok::<_, Infallible>(Frame::data(Bytes::from(line)))
    });
    Ok(response(StatusCode::OK, Bytes::new()).map(|_| Body::new(StreamBody::new(lines))))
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
