//! Serves HTTP/2 on each accepted connection, and HTTP/1.1 for etcd's JSON gateway.

use std::{
    convert::Infallible,
    error::Error,
    future::{Future, pending, ready},
    time::Duration,
};

use bytes::Bytes;
use coracle::{client::status, level::Error as LevelError};
use coracle_listener::{Account, Purpose, Reservation, Slots, cpu::Scheduler};
use http_body::Body;
use hyper::{
    body::Incoming,
    rt::Executor,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::{net::TcpListener, time::Instant};
use tonic::{Status, codegen::http};

use super::{
    ApiLimits,
    authority::AuthorityFilter,
    client_stream::ClientStream,
    goaway, protocol,
    quota::Activity,
    routes,
    spool::{RequestBody, Spools, WINDOW_BYTES},
};
use crate::listener::{ClientSocket, Peer, PortSecurity};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that an evicted client gets to acknowledge the GOAWAY frame.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Approximate memory for a request's task, and for a stream's task and buffers, without their headers.
const OVERHEAD_BYTES: (usize, usize) = (4 << 10, 8 << 10);
/// Time that a client over the connection limit gets to send a request and read the rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// ALPN protocols. Only etcd's API needs HTTP/1.1.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Serves each connection with its own service until `stop` completes. Then waits for the requests in flight; the
/// caller applies the timeout.
///
/// All connections are closed when this returns or is dropped.
pub(crate) async fn serve<S, B>(
    listener: TcpListener,
    security: &PortSecurity,
    limits: ApiLimits,
    new_service: impl Fn(Activity, Peer) -> S,
    stop: impl Future<Output = ()>,
) where
    S: Service<http::Request<RequestBody>, Response = http::Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Default + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let security = security.with_protocols(&PROTOCOLS[..1 + usize::from(limits.serves_etcd)]);
    let slots = Slots::new("gRPC", limits.connections_max, limits.idle_time_min);
    let confirmation_time_max = CONFIRMATION_TIMEOUT.min(limits.idle_time_max);
    let admit = |stream| {
        let (stream, peer) = security.accept("gRPC", stream);
        let account = peer.account.clone();
        let spools = Spools::new(peer.account.clone());
        let stream = ClientStream::new(stream, account.clone(), limits.handshake_time_max, limits.idle_time_max);
        let activity = stream.activity();
        let outbox = stream.outbox();
        let stream = stream.within(spools.allowance());
        let service = new_service(activity.clone(), peer);
        let spooler = spools.spooler();
        let service = service_fn(move |request: http::Request<Incoming>| {
            let is_stream = routes::is_stream(request.uri().path());
            let (memory, stream) = reserve(spooler.account(), request.headers(), is_stream);
            let timed =
                (!is_stream && !may_block(request.uri().path())).then(|| (request.uri().clone(), Instant::now()));
            let is_spooled =
                request.version() == http::Version::HTTP_2 && (is_stream || !protocol::is_grpc(request.headers()));
            let request = request.map(|body| if is_spooled { spooler.spool(body) } else { RequestBody::Direct(body) });
            let response = protocol::respond(&service, limits.serves_etcd, request, stream);
            async move {
                let response = response.await;
                timed.inspect(|(uri, began)| memory.account().record_request(uri.path(), began.elapsed()));
                response
            }
        });
        let http = http(&limits, Tasks(account.clone()));
        let stream = AuthorityFilter::new(stream, limits.serves_etcd);
        let connection = http.serve_connection(TokioIo::new(stream), service).into_owned();
        let tracked = activity.for_listener();
        let task = Box::pin(async move {
            let serving = goaway::serve(connection, &activity, activity.draining(), confirmation_time_max);
            if let Err(error) = outbox.drive(spools.drive(serving)).await.unwrap_or_else(|error| Err(error.into())) {
                tracing::debug!(%error, "gRPC connection failed");
            }
        });
        (tracked, Scheduler::run_for(account, task))
    };
    let reject = |stream| reject(security.accept("gRPC", stream), limits);
    coracle_listener::serve(listener, &slots, admit, reject, stop).await;
}

/// Charges for a request until it is answered, and reserves the memory for a stream.
fn reserve(
    account: &Account,
    headers: &http::HeaderMap,
    is_stream: bool,
) -> (Reservation, Result<Option<Reservation>, Status>) {
    let header_bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let mut request = account.reservation(Purpose::Write);
    request.resize(OVERHEAD_BYTES.0 + header_bytes);
    let stream = is_stream.then(|| account.try_reserve(Purpose::Stream, OVERHEAD_BYTES.1 + header_bytes)).transpose();
    // The client then tries another node.
    let reason = || "too many streams: client memory is exhausted; close some, or raise --client-memory".to_owned();
    (request, stream.map_err(|_| status::from_error(&LevelError::Unavailable(reason()))))
}

/// Returns whether a call waits for other clients, so that its duration says nothing about the node.
fn may_block(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    ["lock", "campaign"].iter().any(|name| method.eq_ignore_ascii_case(name))
}

/// Spawns a connection's requests.
#[derive(Clone)]
struct Tasks(Account);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, task: F) {
        tokio::spawn(Scheduler::run_for(self.0.clone(), Box::pin(task)));
    }
}

fn http<E>(limits: &ApiLimits, executor: E) -> auto::Builder<E> {
    let mut http = auto::Builder::new(executor);
    http.http1().timer(TokioTimer::new()).header_read_timeout(limits.idle_time_max);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_concurrent_streams(limits.streams_max)
        .max_pending_accept_reset_streams(limits.resets_max)
        .max_local_error_reset_streams(limits.resets_max)
        .auto_date_header(false);
    if limits.serves_etcd { http } else { http.http2_only() }
}

/// Tells a client that the port is full, and closes its connection. The client then retries here or on another node.
async fn reject((socket, peer): (ClientSocket, Peer), limits: ApiLimits) {
    let service = service_fn(move |_: http::Request<RequestBody>| {
        let reason = format!("too many client connections: this node allows {}", limits.connections_max);
        ready(Ok::<http::Response<tonic::body::Body>, Infallible>(
            status::from_error(&LevelError::Unavailable(reason)).into_http(),
        ))
    });
    let stream = ClientStream::new(socket, peer.account, REJECTION_TIMEOUT, REJECTION_TIMEOUT);
    let activity = stream.activity();
    let outbox = stream.outbox();
    let service = service_fn(move |request: http::Request<Incoming>| {
        protocol::respond(&service, false, request.map(RequestBody::Direct), Ok(None))
    });
    let connection = http(&limits, TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).into_owned();
    // The connection closes either way.
    let _ = outbox.drive(goaway::serve(connection, &activity, pending(), REJECTION_TIMEOUT)).await;
}
