//! gRPC conventions that clients in other languages rely on: the content type, the error details format, and response
//! size limits.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use coracle::{
    client::{
        ANSWER_BYTES_HEADER,
        pb::{self},
        status,
    },
    level::Error,
};
use coracle_listener::Reservation;
use http_body::{Body, Frame, SizeHint};
use hyper::service::Service;
use prost::Message;
use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, HeaderName, Request, Response, StatusCode, Version, header::CONTENT_TYPE},
};

use super::spool::RequestBody;

// Parsed once rather than for each request.
static ANSWER_BYTES: HeaderName = HeaderName::from_static(ANSWER_BYTES_HEADER);
pub(super) static STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Response size limit for a client that does not send its own. Most gRPC libraries use this default.
const ANSWER_BYTES_DEFAULT: usize = 4 << 20;

/// Returns a request's response size limit: the client's limit, capped at the server's.
pub(super) fn answer_bytes_max(headers: &HeaderMap, server_max: usize) -> usize {
    let own: Option<usize> = headers.get(&ANSWER_BYTES).and_then(|max| max.to_str().ok()?.parse().ok());
    own.unwrap_or(ANSWER_BYTES_DEFAULT).min(server_max)
}

/// Adds error details to the status for a request that tonic could not read, with the matching gRPC code. The details
/// tell the client that the request had no effect.
pub(super) fn explain(status: Status) -> Status {
    if !status.details().is_empty() {
        return status;
    }
    let code = if status.code() == Code::OutOfRange { Code::ResourceExhausted } else { status.code() };
    status::with_code(code, &Error::Protocol(status.message().to_owned()))
}

/// Returns the final status for a stream whose connection the server is closing. It has the code for [`Error::Closed`],
/// but a message that makes sense to a user who closed nothing.
pub(super) fn connection_closes() -> Status {
    const TEXT: &str =
        "connection closed: it was idle for too long, or the node is shutting down; reopen the stream to continue";
    let error = pb::Error { message: TEXT.to_owned(), ..status::to_wire(&Error::Closed) };
    Status::with_details(Code::Unavailable, format!("{}: {TEXT}", error.code), error.encode_to_vec().into())
}

/// Rejects requests that are not gRPC, and converts response errors to the standard form. Requests for
/// etcd's API pass unchanged if the port serves it. `stream` is the memory for a stream, or the reason to refuse it.
pub(super) fn respond<S, B>(
    service: &S,
    serves_etcd: bool,
    request: Request<RequestBody>,
    stream: Result<Option<Reservation>, Status>,
) -> impl Future<Output = Result<Response<ResponseBody<B>>, Infallible>> + Send + use<S, B>
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible>,
    S::Future: Send,
    B: Default,
{
    let is_etcd = serves_etcd && super::is_etcd_path(request.uri().path());
    let is_supported = is_etcd || request.version() == Version::HTTP_2 && is_grpc(request.headers());
    let (response, memory) = match stream {
        _ if !is_supported => (Err(empty(StatusCode::UNSUPPORTED_MEDIA_TYPE)), None),
        Ok(memory) => (Ok(service.call(request)), memory),
        Err(_) if !is_grpc(request.headers()) => (Err(empty(StatusCode::SERVICE_UNAVAILABLE)), None),
        Err(status) => (Err(status.into_http()), None),
    };
    async move {
        let Ok(mut response) = match response {
            Ok(response) => response.await,
            Err(rejection) => Ok(rejection.map(|()| B::default())),
        };
        if !is_etcd {
            convert_error(response.headers_mut());
        }
        Ok(response.map(|inner| ResponseBody { inner, is_etcd, _memory: memory }))
    }
}

fn empty(status: StatusCode) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = status;
    response
}

/// Returns whether the content type is `application/grpc`, optionally with an encoding or parameters. gRPC-Web does not
/// count.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], |content_type| content_type.as_bytes());
    let rest = content_type.strip_prefix(b"application/grpc");
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Converts the error in a response's headers or trailers, if there is one.
fn convert_error(headers: &mut HeaderMap) {
    if headers.get(&STATUS).is_none_or(|code| code == "0") {
        return;
    }
    let Some(mut status) = Status::from_header_map(headers) else { return };
    // Only tonic uses this code without details, for a request that is too large.
    let is_too_large = status.code() == Code::OutOfRange && status.details().is_empty();
    if is_too_large {
        status = explain(status);
    }
    let standard = status::to_standard(&status);
    if is_too_large || standard.is_some() {
        // Cannot fail: this only encodes a status code, a message and bytes.
        let _ = standard.unwrap_or(status).add_header(headers);
    }
}

/// A response body whose trailers may contain an error.
pub(super) struct ResponseBody<B> {
    inner: B,
    /// An etcd client's errors are not converted.
    is_etcd: bool,
    _memory: Option<Reservation>,
}

impl<B: Body + Unpin> Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let is_etcd = self.is_etcd;
        Pin::new(&mut self.inner).poll_frame(cx).map_ok(|mut frame| {
            if let Some(trailers) = frame.trailers_mut().filter(|_| !is_etcd) {
                convert_error(trailers);
            }
            frame
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn answers_have_the_size_that_the_client_accepts() {
        const MAX: usize = 8 << 20;
        let of = |pairs: &[(&'static str, &'static str)]| answer_bytes_max(&headers(pairs), MAX);
        assert_eq!(of(&[("user-agent", "tonic/0.14.9")]), ANSWER_BYTES_DEFAULT);
        assert_eq!(of(&[(ANSWER_BYTES_HEADER, "1000")]), 1000);
        assert_eq!(of(&[(ANSWER_BYTES_HEADER, "99999999")]), MAX);
        assert_eq!(of(&[(ANSWER_BYTES_HEADER, "many")]), ANSWER_BYTES_DEFAULT);
        assert_eq!(answer_bytes_max(&headers(&[]), 1000), 1000);
    }

    #[test]
    fn content_type_distinguishes_grpc_from_similar_protocols() {
        for (content_type, expected) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc;charset=utf-8", true),
            ("application/grpc-web", false),
            ("application/json", false),
        ] {
            assert_eq!(is_grpc(&headers(&[("content-type", content_type)])), expected, "{content_type}");
        }
        assert!(!is_grpc(&HeaderMap::new()));
    }
}
