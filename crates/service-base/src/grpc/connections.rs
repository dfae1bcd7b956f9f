//! Serves HTTP/2 on each accepted connection, and HTTP/1.1 for etcd's JSON gateway.

use std::{
    convert::Infallible,
    error::Error,
    future::{Future, pending, ready},
    time::Duration,
};

use bytes::Bytes;
use coracle::{client::status, level::Error as LevelError};
use coracle_listener::Slots;
use http_body::Body;
use hyper::{
    body::Incoming,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::{net::TcpListener, time::Instant};
use tonic::codegen::http;

use super::{
    ApiLimits,
    authority::AuthorityFilter,
    client_stream::ClientStream,
    goaway, protocol,
    quota::{Activity, ByteBudget},
};
use crate::listener::{ClientSocket, Peer, PortSecurity, Scheduler};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that an evicted client gets to acknowledge the GOAWAY frame.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection with fewer unread response bytes is not blamed for exceeding the byte budget.
const UNREAD_BYTES_MIN: usize = 64 << 10;
/// Minimum time between searches for unread responses. A search visits every connection.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a client over the connection limit gets to send a request and read the rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// ALPN protocols. Only etcd's API needs HTTP/1.1.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Serves each connection with its own service until `stop` completes. Then waits for the requests in flight; the
/// caller applies the timeout.
///
/// When a request exceeds the budget, closes a connection whose client does not read its responses. All connections are
/// closed when this returns or is dropped.
pub(crate) async fn serve<S, B>(
    listener: TcpListener,
    security: &PortSecurity,
    limits: ApiLimits,
    budget: &ByteBudget,
    new_service: impl Fn(Activity, Peer) -> S,
    stop: impl Future<Output = ()>,
) where
    S: Service<http::Request<Incoming>, Response = http::Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Default + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let security = security.with_protocols(&PROTOCOLS[..1 + usize::from(limits.serves_etcd)]);
    let scheduler = Scheduler::default();
    let slots = Slots::new("gRPC", limits.connections_max, limits.idle_time_min);
    let confirmation_time_max = CONFIRMATION_TIMEOUT.min(limits.idle_time_max);
    let admit = |stream| {
        let (stream, peer) = security.accept(stream);
        let stream = ClientStream::new(stream, limits.handshake_time_max, limits.idle_time_max);
        let activity = stream.activity();
        let service = new_service(activity.clone(), peer);
        let service = service_fn(move |request| protocol::respond(&service, limits.serves_etcd, request));
        let http = http(&limits, scheduler.for_requests(&activity));
        let stream = AuthorityFilter::new(stream, limits.serves_etcd);
        let connection = http.serve_connection(TokioIo::new(stream), service).into_owned();
        let tracked = activity.for_listener();
        let task = Box::pin(async move {
            if let Err(error) = goaway::serve(connection, &activity, activity.draining(), confirmation_time_max).await {
                tracing::debug!(%error, "gRPC connection failed");
            }
        });
        (tracked, scheduler.clone().run(task))
    };
    let reject = |stream| reject(security.accept(stream).0, limits);
    tokio::select! {
        () = coracle_listener::serve(listener, &slots, admit, reject, stop) => {}
        () = evict_slow_readers(&slots, budget) => {}
    }
}

/// Whenever a request exceeds the budget, evicts the idle connection with the most unread responses.
async fn evict_slow_readers(slots: &Slots, budget: &ByteBudget) {
    let mut search_at = Instant::now();
    loop {
        budget.exceeded().await;
        if Instant::now() >= search_at {
            // An evicted connection takes a while to free its bytes. Searching earlier would evict another for them.
            let pause = if slots.evict_largest(UNREAD_BYTES_MIN) { 2 * CONFIRMATION_TIMEOUT } else { SEARCH_INTERVAL };
            search_at = Instant::now() + pause;
        }
    }
}

fn http<E>(limits: &ApiLimits, executor: E) -> auto::Builder<E> {
    let mut http = auto::Builder::new(executor);
    http.http1().timer(TokioTimer::new()).header_read_timeout(limits.idle_time_max);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(u32::try_from(limits.requests_max).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(limits.resets_max)
        .max_local_error_reset_streams(limits.resets_max)
        .auto_date_header(false);
    if limits.serves_etcd { http } else { http.http2_only() }
}

/// Tells a client that the port is full, and closes its connection. The client then retries here or on another node.
async fn reject(socket: ClientSocket, limits: ApiLimits) {
    let service = service_fn(move |_: http::Request<Incoming>| {
        let reason = format!("too many client connections: this node allows {}", limits.connections_max);
        ready(Ok::<http::Response<tonic::body::Body>, Infallible>(
            status::from_error(&LevelError::Unavailable(reason)).into_http(),
        ))
    });
    let stream = ClientStream::new(socket, REJECTION_TIMEOUT, REJECTION_TIMEOUT);
    let activity = stream.activity();
    let service = service_fn(move |request| protocol::respond(&service, false, request));
    let connection = http(&limits, TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).into_owned();
    // The connection closes either way.
    let _ = goaway::serve(connection, &activity, pending(), REJECTION_TIMEOUT).await;
}
