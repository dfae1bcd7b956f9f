//! JSON calls to a typed state machine: `GET /call` lists the methods, and `POST /call/METHOD[?wait]` calls one.
//!
//! Another site can make a browser post a form, but not `application/json`, because this port allows no cross-origin
//! requests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    level::{Error, Result},
    typed::TypedError,
};
use coracle_listener::{Purpose, cpu};
use http_body::Body;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;
use tonic::codegen::http::{
    Method, StatusCode,
    header::{ALLOW, CONTENT_TYPE},
    request::Parts,
};

use super::{
    login::Connection,
    port::Served,
    respond::{Response, text, with_header, with_type},
};
use crate::{
    json::CallError,
    text::printable,
    typed::{InProcessClient, ServedMachine, calls::CHECK_COST},
};

const JSON: &str = "application/json";
/// Maximum size of a call's arguments.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Time allowed for them to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn is_call(head: &Parts) -> bool {
    head.uri.path().strip_prefix("/call").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(super) fn is_waiting(head: &Parts) -> bool {
    matches!(head.uri.query(), Some("wait" | "wait=" | "wait=1" | "wait=true"))
}

pub(super) async fn respond(
    connection: &Connection,
    served: &Served,
    machine: &Arc<ServedMachine>,
    head: &Parts,
    body: Incoming,
) -> Result<Response> {
    let caller = connection.log_in(served, &head.headers).await?;
    let client = InProcessClient { machine: Arc::clone(machine), caller, peer: connection.peer.clone() };
    client.calls().author().await?;
    let name = head.uri.path().strip_prefix("/call/").unwrap_or_default();
    if let Some(rejection) = check_head(head, name) {
        return Ok(rejection);
    }
    if name.is_empty() {
        return Ok(with_type(JSON, printable(machine.checks.methods()) + "\n"));
    }
    let full = |_| {
        Error::Unavailable("too many waiting calls: they may take half of the port's connections; use gRPC".to_owned())
    };
    let _place = is_waiting(head).then(|| served.waiting_calls.try_acquire()).transpose().map_err(full)?;
    let account = &connection.peer.account;
    let announced = body.size_hint().upper().and_then(|len| usize::try_from(len).ok());
    let _memory = account.reserve(Purpose::Write, announced.unwrap_or(usize::MAX).min(BODY_BYTES_MAX)).await?;
    let arguments = match timeout(BODY_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let reason = format!("arguments too large: maximum {BODY_BYTES_MAX} bytes");
            return Ok(text(StatusCode::PAYLOAD_TOO_LARGE, &reason));
        }
        Ok(Err(error)) => return Err(Error::Protocol(format!("cannot read the arguments: {error}"))),
        Err(_) => return Ok(text(StatusCode::REQUEST_TIMEOUT, "timed out waiting for the arguments")),
    };
    cpu::spend(cpu::ITEM + arguments.len() * CHECK_COST).await;
    let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
    Ok(match machine.checks.call_json(client, &name, &arguments, is_waiting(head)).await {
        Ok(result) => {
            let result = Bytes::from(printable(result) + "\n");
            let result = account.reservation(Purpose::Write).attach(result);
            cpu::spend(result.len() * CHECK_COST).await;
            with_type(JSON, Full::new(result))
        }
        Err(error) => text(status_of(&error), &error.to_string()),
    })
}

/// Returns the response to a request whose method, type or options are wrong.
fn check_head(head: &Parts, name: &str) -> Option<Response> {
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_json = content_type.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case(JSON));
    let usage =
        || text(StatusCode::METHOD_NOT_ALLOWED, "use GET /call to list the methods, and POST /call/METHOD to call one");
    match name {
        "" => (![Method::GET, Method::HEAD].contains(&head.method)).then(|| with_header(usage(), ALLOW, "GET, HEAD")),
        _ if head.method != Method::POST => Some(with_header(usage(), ALLOW, "POST")),
        _ if !is_json => {
            Some(text(StatusCode::UNSUPPORTED_MEDIA_TYPE, "send the header Content-Type: application/json"))
        }
        _ if head.uri.query().is_some_and(|query| !query.is_empty()) && !is_waiting(head) => {
            Some(text(StatusCode::BAD_REQUEST, "the only option is ?wait; send the arguments as JSON in the body"))
        }
        _ => None,
    }
}

fn status_of(error: &CallError) -> StatusCode {
    match error {
        CallError::Invalid(_) | CallError::Typed(TypedError::Refused(_)) => StatusCode::BAD_REQUEST,
        CallError::Typed(TypedError::Denied(_)) => StatusCode::FORBIDDEN,
        CallError::Typed(TypedError::TooLarge { .. }) => StatusCode::PAYLOAD_TOO_LARGE,
        CallError::Typed(TypedError::Limit(_)) => StatusCode::UNPROCESSABLE_ENTITY,
        CallError::Typed(TypedError::QuotaExceeded { .. } | TypedError::LowSpace) => StatusCode::INSUFFICIENT_STORAGE,
        CallError::Typed(TypedError::Unknown(_)) => StatusCode::GATEWAY_TIMEOUT,
        CallError::Typed(TypedError::Reply(_) | TypedError::Query(_) | TypedError::Codec(_)) => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
        CallError::Typed(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}
