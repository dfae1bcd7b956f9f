//! Routes and answers HTTP requests.

use std::convert::Infallible;

use bytes::Bytes;
use coracle::{
    ProblemKind,
    client::pb::Role,
    level::{Error, Result, auth::UserId},
};
use http_body::Body as HttpBody;
use hyper::body::Incoming;
use serde_json::Value as Json;
use tonic::{
    body::Body,
    codegen::http::{
        self, HeaderName, HeaderValue, Method, StatusCode,
        header::{ALLOW, CONTENT_TYPE, REFRESH, WWW_AUTHENTICATE},
        request::Parts,
    },
};

use super::{
    calls, folder,
    keys::{self, Query},
    login::Connection,
    page,
    port::Served,
    viewer,
};
use crate::{
    admin::{NodeControl, node_state},
    text::printable,
};

pub(super) type Response = http::Response<Body>;

/// Headers sent with every response. The page may only load from and connect to this port, and other sites may not
/// embed it.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-cache"),
];

/// Responds to a request. Health checks need neither authentication nor TLS, because probes often support neither.
pub(super) async fn respond(connection: &Connection, head: &Parts, body: Incoming) -> Response {
    let served = connection.served.get();
    let mut response = match (head.uri.path().strip_prefix("/health/"), served) {
        (_, Some(served)) if let Some(machine) = served.typed.as_ref().filter(|_| calls::is_call(head)) => {
            calls::respond(connection, served, machine, head, body)
                .await
                .unwrap_or_else(|error| from_error(&error, head))
        }
        (_, None) if calls::is_call(head) => text(StatusCode::SERVICE_UNAVAILABLE, not_started(connection)),
        _ if ![Method::GET, Method::HEAD].contains(&head.method) => {
            let rejection = text(StatusCode::METHOD_NOT_ALLOWED, "this path only accepts GET requests");
            with_header(rejection, ALLOW, "GET, HEAD")
        }
        (Some(check), _) => health(check, connection),
        (None, Some(served)) => show(connection, served, head).await.unwrap_or_else(|error| from_error(&error, head)),
        // The browser reloads until the page is available.
        (None, None) => with_header(text(StatusCode::SERVICE_UNAVAILABLE, not_started(connection)), REFRESH, "2"),
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// Returns why the node is not being served yet. A member that restarts only has to open its data.
fn not_started(connection: &Connection) -> &'static str {
    if connection.bootstrap.is_waiting() { NO_CLUSTER } else { "this node is starting" }
}

const NO_CLUSTER: &str = "this node has not joined a cluster yet; run `coracle bootstrap` to see which peers it is waiting for, or check its log";
const KEYS_HIDDEN: &str =
    "keys are hidden, because the gRPC port (--api) does not listen on this address; add users to browse them here";

/// Responds to a request that requires authentication once users exist.
async fn show(connection: &Connection, served: &Served, head: &Parts) -> Result<Response> {
    let caller = connection.log_in(served, &head.headers).await?;
    let query = Query::new(head.uri.query().unwrap_or_default());
    let wants_keys = match head.uri.path() {
        "/events" => query.range().is_some(),
        path => matches!(path, "/key" | "/folder"),
    };
    if wants_keys && served.hides_keys && caller.user()?.id == UserId::ANYONE {
        return Err(Error::PermissionDenied(KEYS_HIDDEN.to_owned()));
    }
    Ok(match head.uri.path() {
        "/metrics" => with_type("text/plain; version=0.0.4; charset=utf-8", served.local.metrics().to_string()),
        "/events" => viewer::stream(served, caller, &query, connection.activity.begin_request())?,
        // Every viewer's page asks, so the lack of the role is not an error.
        "/clients" => {
            let clients = caller.user()?.is_admin().then(|| node_state::clients(&served.local.heaviest_clients()));
            with_type("application/json", printable(clients.unwrap_or_default()))
        }
        "/key" => stale_read(served, keys::value(&*caller.kv(), &query).await?),
        "/folder" => stale_read(served, folder::list(&served.feed, &caller, &query).await?),
        path => match page::file(path) {
            Some((kind, content)) => with_type(kind, content.to_owned()),
            None => text(StatusCode::NOT_FOUND, "page not found; the dashboard is at /"),
        },
    })
}

/// Responds with keys from this node's state. `outdated` is the reason, if any, why the cluster's may differ.
fn stale_read(served: &Served, mut read: Json) -> Response {
    let mut problems = served.local.problems().problems.into_iter();
    let problem = problems.find(|problem| problem.is_critical || problem.kind == ProblemKind::Behind.as_str());
    read["outdated"] = problem.map(|problem| problem.cause).into();
    with_type("application/json", printable(read))
}

/// Returns whether the node is alive, ready for requests, or the leader.
fn health(check: &str, connection: &Connection) -> Response {
    let served = connection.served.get();
    let node = served.map(|served| served.local.status());
    let is_shutting_down = served.is_some_and(|served| !served.local.node.is_running());
    let problem = match (check, node) {
        ("live", node) => node.map(|node| node.stopped).filter(|reason| !reason.is_empty()),
        ("ready" | "leader", None) => Some(not_started(connection).to_owned()),
        ("leader", Some(_)) if is_shutting_down => Some("this node is shutting down".to_owned()),
        ("ready", Some(_)) => served.and_then(|served| served.local.details().not_ready),
        ("leader", Some(node)) => (node.role() != Role::Leader).then(|| "this node is not the leader".to_owned()),
        _ => return text(StatusCode::NOT_FOUND, "expected /health/live, /health/ready or /health/leader"),
    };
    match problem {
        None => text(StatusCode::OK, "ok"),
        Some(problem) => text(StatusCode::SERVICE_UNAVAILABLE, &problem),
    }
}

/// Converts a store or authentication error to a response.
fn from_error(error: &Error, head: &Parts) -> Response {
    let status = match error {
        // With a challenge, the browser would suspend the page's request for a login form, and hide the reason.
        Error::Unauthenticated(_) if head.headers.get("x-requested-with").is_some_and(|it| it == "fetch") => {
            StatusCode::UNAUTHORIZED
        }
        Error::Unauthenticated(_) => {
            let response = text(StatusCode::UNAUTHORIZED, &error.to_string());
            return with_header(response, WWW_AUTHENTICATE, "Basic realm=\"coracle\", charset=\"UTF-8\"");
        }
        Error::PermissionDenied(_) => StatusCode::FORBIDDEN,
        Error::Protocol(_) | Error::LimitExceeded { .. } => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    text(status, &error.to_string())
}

pub(super) fn text(status: StatusCode, text: &str) -> Response {
    let mut response = with_type("text/plain; charset=utf-8", printable(text) + "\n");
    *response.status_mut() = status;
    response
}

/// Builds a response with this content type. The body may be a stream.
pub(super) fn with_type(
    kind: &'static str,
    content: impl HttpBody<Data = Bytes, Error = Infallible> + Send + 'static,
) -> Response {
    with_header(Response::new(Body::new(content)), CONTENT_TYPE, kind)
}

pub(super) fn with_header(mut response: Response, name: HeaderName, value: &'static str) -> Response {
    response.headers_mut().insert(name, HeaderValue::from_static(value));
    response
}
