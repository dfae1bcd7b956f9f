//! Serves HTTP/2 on each connection of a listener.

use std::{
    convert::Infallible,
    error::Error,
    future::{Future, Ready, pending, ready},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::status,
    level::Error as LevelError,
    transport::{LogLimit, links::LOG_INTERVAL},
};
use http_body::Body;
use hyper::{
    body::Incoming,
    server::conn::http2,
    service::{Service, service_fn},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
};
use tonic::codegen::http;

use super::{
    ApiLimits,
    cancelled::CancelledRequests,
    client_stream::ClientStream,
    goaway, grpc,
    metered::{Activity, ByteBudget, stopped},
};
use crate::listener::{Acceptor, CLOSING_MAX, CONFIRMATION_TIMEOUT, ConnectionSlots, Peer, PortSecurity, Scheduler};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of calls that a client can cancel before the server accepts them, and of calls with protocol errors on a connection.
/// Beyond this, the library closes the whole connection, and with it the calls of other tasks. A client may cancel thousands of calls while a node is busy.
const CANCELLED_MAX: usize = 4096;

/// Maximum number of connections beyond the limit. They stay open until their clients have the reason for the rejection, or know that they are closed for others. Further ones are closed at once.
pub const REJECTIONS_MAX: usize = 16;
/// Maximum time for a surplus client to send a request, and to read the reason.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Protocol of the connections inside TLS.
const HTTP2: &[u8] = b"h2";

/// Serves each connection with a service of its own until `stop` is ready. Then waits until all requests in flight are complete; the caller limits this time.
///
/// When a request exceeds the budget, closes a connection whose client does not read its answers.
/// All connections are closed when this returns or is dropped.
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
    let security = security.with_protocol(HTTP2);
    let scheduler = Scheduler::default();
    let mut slots = ConnectionSlots::new(limits.connections_max);
    let surplus = SurplusConnections::new(&limits);
    // Each connection has a receiver until it ends.
    let connections = watch::Sender::new(false);
    let confirmation_time_max = CONFIRMATION_TIMEOUT.min(limits.idle_time_max);
    let acceptor = Acceptor::new(listener);
    let mut stop = pin!(stop);
    loop {
        let stream = tokio::select! {
            () = &mut stop => break,
            () = budget.exceeded() => {
                slots.free_bytes(limits.idle_time_min);
                continue;
            }
            stream = acceptor.accept() => stream,
        };
        if !slots.free_slot(limits.idle_time_min) {
            surplus.reject(stream, &security);
            continue;
        }
        let (stream, peer) = security.accept(stream);
        let stream = ClientStream::new(stream, limits.handshake_time_max, limits.idle_time_max);
        let activity = stream.activity();
        let (service, cancelled) = (new_service(activity.clone(), peer), CancelledRequests::default());
        let service = service_fn(move |request| cancelled.clone().run(grpc::respond(&service, request)));
        let http = http(&limits, scheduler.for_requests(&activity));
        let connection = http.serve_connection(TokioIo::new(stream), service);
        let (served, mut stopping) = (activity.clone(), connections.subscribe());
        let serving = scheduler.spawn(async move {
            let stop = stopped(&mut stopping);
            if let Err(error) = goaway::serve(connection, &served, stop, confirmation_time_max).await {
                tracing::debug!(%error, "a client's connection failed");
            }
        });
        slots.occupy(activity, &serving);
    }
    // From here on, the system rejects new connections. Otherwise they would wait in its queue while the open ones end.
    drop(acceptor);
    connections.send_replace(true);
    connections.closed().await;
}

fn http<E>(limits: &ApiLimits, executor: E) -> http2::Builder<E> {
    let mut http = http2::Builder::new(executor);
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(u32::try_from(limits.requests_max).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        .max_local_error_reset_streams(CANCELLED_MAX)
        .auto_date_header(false);
    http
}

/// Rejects connections beyond the limit.
struct SurplusConnections {
    http: http2::Builder<TokioExecutor>,
    connections_max: usize,
    permits: Arc<Semaphore>,
    log: LogLimit,
}

impl SurplusConnections {
    fn new(limits: &ApiLimits) -> SurplusConnections {
        SurplusConnections {
            http: http(limits, TokioExecutor::new()),
            connections_max: limits.connections_max,
            permits: Arc::new(Semaphore::new(REJECTIONS_MAX - CLOSING_MAX)),
            log: LogLimit::new(1, LOG_INTERVAL),
        }
    }

    /// Responds to each request with the reason, and closes the connection. The client then tries another node, or this one again.
    fn reject(&self, stream: TcpStream, security: &PortSecurity) {
        let connections_max = self.connections_max;
        if let Some(suppressed) = self.log.permit() {
            let from = stream.peer_addr().map(|from| from.to_string()).unwrap_or_default();
            tracing::warn!(
                from,
                connections_max,
                suppressed,
                "rejected a client's connection: the limit of client connections is reached"
            );
        }
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return };
        let reject = move |_: http::Request<Incoming>| -> Ready<Result<http::Response<tonic::body::Body>, Infallible>> {
            let reason = format!("this node has {connections_max} client connections, which is its limit");
            ready(Ok(status::from_error(&LevelError::Unavailable(reason)).into_http()))
        };
        let stream = ClientStream::new(security.accept(stream).0, REJECTION_TIMEOUT, REJECTION_TIMEOUT);
        let activity = stream.activity();
        let service = service_fn(reject);
        let service = service_fn(move |request| grpc::respond(&service, request));
        let connection = self.http.serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // An error can be ignored, since the connection ends in any case.
            let _ = goaway::serve(connection, &activity, pending(), REJECTION_TIMEOUT).await;
            drop(permit);
        });
    }
}
