//! The HTTP health checks: `/health`, `/livez` and `/readyz`.

use std::time::Duration;

use coracle_level::{ReadAt, store::KvExt};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::timeout;
use tonic::{
    body::Body,
    codegen::http::{
        HeaderValue, Method, Response, StatusCode, Uri,
        header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
    },
};

use crate::{Server, json, pb::AlarmType};

/// Timeout for a check's read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Each path with its checks, which are also served one by one below it.
const PROBES: [(&str, &[Check]); 2] = [
    ("/livez", &[Check::SerializableRead]),
    ("/readyz", &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner]),
];

/// Returns whether a request path names a health check, which needs no credentials.
pub fn is_probe(path: &str) -> bool {
    path == "/health" || find(path).is_some()
}

/// Returns the checks for a path's first segment, and the rest of the path.
fn find(path: &str) -> Option<(&'static [Check], Option<&str>)> {
    PROBES.into_iter().find_map(|(root, checks)| match path.strip_prefix(root)? {
        "" => Some((checks, None)),
        rest => Some((checks, Some(rest.strip_prefix('/')?))),
    })
}

/// Responds to a request whose path satisfies [`is_probe`].
pub(crate) async fn respond(server: &Server, verb: &Method, uri: &Uri) -> Response<Body> {
    let parameters = || uri.query().unwrap_or_default().split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
    let has = |name: &str, value: &str| parameters().any(|pair| pair == (name, value));
    let Some((checks, chosen)) = find(uri.path()) else { return health(server, has).await };
    let is_wanted = |check: &&Check| chosen.map_or_else(|| !has("exclude", check.name()), |name| name == check.name());
    let checks = Vec::from_iter(checks.iter().filter(is_wanted));
    if chosen.is_some() && checks.is_empty() {
        return text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned());
    }
    if verb != Method::GET {
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    let results = join_all(checks.iter().map(|check| check.run(server))).await;
    let lines = checks.iter().zip(&results).map(|(check, result)| match result {
        Ok(()) => format!("[+]{} ok\n", check.name()),
        Err(reason) => format!("[-]{} failed: {reason}\n", check.name()),
    });
    if results.iter().any(Result::is_err) {
        return text(StatusCode::SERVICE_UNAVAILABLE, lines.collect::<String>() + "\n");
    }
    let is_verbose = parameters().any(|(name, _)| name == "verbose");
    text(StatusCode::OK, lines.filter(|_| is_verbose).collect::<String>() + "ok\n")
}

async fn health(server: &Server, has: impl Fn(&str, &str) -> bool) -> Response<Body> {
    let at = if has("serializable", "true") { ReadAt::Stale } else { ReadAt::Linearizable };
    let alarms = server.root.cluster.alarms().await;
    let reason = match alarms.iter().map(|it| it.alarm().as_str_name()).find(|name| !has("exclude", name)) {
        Some(name) => format!("ALARM {name}"),
        None => read(server, at).await.err().unwrap_or_default(),
    };
    let status = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json::response(status, json!({ "health": reason.is_empty().to_string(), "reason": reason }).to_string())
}

async fn read(server: &Server, at: ReadAt) -> Result<(), String> {
    if at == ReadAt::Stale && server.root.cluster.has_withdrawn() {
        return Ok(());
    }
    if let Some(stall) = server.root.cluster.stall().filter(|_| at != ReadAt::Stale) {
        return Err(stall);
    }
    let read = async {
        // Enabling history takes a leader, which a liveness check must not wait for.
        if at != ReadAt::Stale {
            server.require_history().await?;
        }
        server.root.kv.contains_many(at, Vec::new()).await
    };
    match timeout(READ_TIMEOUT, read).await {
        Ok(read) => read.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err("RAFT NO LEADER".to_owned()),
    }
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, server: &Server) -> Result<(), String> {
        let cluster = &server.root.cluster;
        let own = cluster.identity().member;
        let (has_failed, reason) = match self {
            Check::SerializableRead => return read(server, ReadAt::Stale).await,
            Check::LinearizableRead => return read(server, ReadAt::Linearizable).await,
            // Unlike in etcd, the other members keep serving, so they must stay in the load balancer.
            Check::DataCorruption => (
                cluster.alarms().await.iter().any(|it| it.alarm() == AlarmType::Corrupt && it.member_id == own),
                "alarm activated: CORRUPT",
            ),
            Check::NonLearner => (cluster.state().await.is_learner(own), "not supported for learner"),
        };
        if has_failed { Err(reason.to_owned()) } else { Ok(()) }
    }
}

fn text(status: StatusCode, body: String) -> Response<Body> {
    let mut response = json::response(status, body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
