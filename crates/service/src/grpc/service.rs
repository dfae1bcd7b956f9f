//! Serves the gRPC services on one listener, with their limits.

use std::{
    convert::Infallible,
    future::{Future, pending, ready},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::{CLUSTER_ID_HEADER, PROBE_HEADER, status},
    level::Error,
};
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use tokio::{net::TcpListener, sync::watch, time};
use tonic::{Status, body::Body, codegen::http};

#[cfg(feature = "etcd")]
use super::etcd::{EtcdApi, EtcdClient};
use super::{
    NodeControl,
    cluster::ClusterService,
    connections,
    gate::{Claim, Gate},
    health::StandardServices,
    kv::KvService,
    maintenance::MaintenanceService,
    quota::{Activity, BodyKind, Meter, MeteredBody},
    routes::{self, Route},
    spool::RequestBody,
    typed::{TypedApi, TypedService},
    unary,
};
use crate::{
    admin::ConnectionCount,
    auth::{AccessControl, Caller},
    listener::{Peer, PortSecurity},
    typed::ServedMachine,
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct ApiLimits {
    /// Maximum message size, in either direction.
    pub(crate) message_bytes_max: usize,
    /// Maximum number of in-flight calls per stream. Excess calls wait.
    pub(crate) requests_max: usize,
    /// Maximum number of calls per stream message. Exceeding it ends the stream.
    pub(crate) calls_max: usize,
    /// Maximum number of requests and streams per connection. Excess ones wait. Some libraries open a stream for each
    /// watch or lease, and share one connection among all clients in a process.
    pub(crate) streams_max: u32,
    /// Maximum number of requests on a connection that are cancelled before the server accepts them, or that violate
    /// HTTP/2. Beyond this, h2 closes the connection. It is generous because a client may cancel thousands of calls on
    /// a busy node.
    pub(crate) resets_max: usize,
    /// Maximum number of connections. Excess connections are rejected, unless an idle one can be evicted.
    pub(crate) connections_max: usize,
    /// Minimum idle time before a connection can be evicted for a new one. Its client reconnects on demand.
    pub(crate) idle_time_min: Duration,
    /// Timeout for receiving a request. After that, only the client's deadline applies.
    pub(crate) request_time_max: Duration,
    /// Timeout for a new connection to send the HTTP/2 preface.
    pub(crate) handshake_time_max: Duration,
    /// Idle timeout for a connection without requests, even if it responds to pings.
    pub(crate) idle_time_max: Duration,
    /// Whether the port also serves etcd's API, and therefore HTTP/1.1.
    pub(crate) serves_etcd: bool,
}

impl Default for ApiLimits {
    fn default() -> ApiLimits {
        ApiLimits {
            message_bytes_max: 8 << 20,
            requests_max: 1024,
            calls_max: 4096,
            streams_max: 16_384,
            resets_max: 4096,
            connections_max: 1024,
            idle_time_min: Duration::from_secs(5),
            request_time_max: Duration::from_secs(60),
            handshake_time_max: Duration::from_secs(5),
            idle_time_max: Duration::from_secs(600),
            serves_etcd: false,
        }
    }
}

/// The APIs that an application may add to the port.
#[derive(Default)]
pub(crate) struct OptionalApis {
    #[cfg(feature = "etcd")]
    pub(crate) etcd: Option<Arc<EtcdApi>>,
    pub(crate) typed: Option<Arc<ServedMachine>>,
}

/// Serves the API until `stop` completes. Then waits for the requests in flight; the caller applies the timeout.
pub(crate) async fn serve(
    listener: TcpListener,
    security: &PortSecurity,
    access: AccessControl,
    node: Arc<dyn NodeControl>,
    optional: OptionalApis,
    limits: ApiLimits,
    stop: impl Future<Output = ()>,
) {
    #[cfg(feature = "etcd")]
    let etcd = optional.etcd;
    let (stop_sender, stopping) = watch::channel(false);
    let stop = async {
        stop.await;
        #[cfg(feature = "etcd")]
        etcd.iter().for_each(|etcd| etcd.server.stop());
        stop_sender.send_replace(true);
    };
    let typed = optional.typed.map(|machine| Arc::new(TypedApi { machine, limits, stopping: stopping.clone() }));
    let api = Arc::new(Api {
        maintenance: Arc::new(MaintenanceService::new(access.clone(), Arc::clone(&node), stopping.clone())),
        kv: Arc::new(KvService { kv: access.anyone().kv(), limits, stopping }),
        cluster: Arc::new(ClusterService::new(Arc::clone(&node))),
        standard: Arc::new(StandardServices::new(Arc::clone(&node))),
        typed: Arc::new(TypedService { api: typed, client: None }),
        cluster_id: node.status().cluster_id,
        access,
        node,
    });
    let new_service = |activity, peer: Peer| Connection {
        #[cfg(feature = "etcd")]
        etcd: etcd.clone().map(|etcd| Arc::new(EtcdClient::new(etcd, peer.clone()))),
        gate: Arc::new(Gate::new(Arc::clone(&api), peer.clone())),
        peer,
        activity,
        _count: api.node.count_connection(),
    };
    let maintain = async {
        #[cfg(feature = "etcd")]
        if let Some(etcd) = &etcd {
            etcd.server.maintain().await;
        }
        pending().await
    };
    tokio::select! {
        () = connections::serve(listener, security, limits, new_service, stop) => {}
        () = maintain => {}
    }
}

/// The status call's path, which is open to clients from any cluster.
const STATUS: &str = "/coracle.v1.Cluster/Status";

// Parsed once rather than for each request.
static TIMEOUT: http::HeaderName = http::HeaderName::from_static("grpc-timeout");
static CLUSTER_ID: http::HeaderName = http::HeaderName::from_static(CLUSTER_ID_HEADER);
pub(super) static PROBE: http::HeaderName = http::HeaderName::from_static(PROBE_HEADER);

/// The state behind the services. Clients share everything except `kv` and `typed`, which check one user's roles.
#[derive(Clone)]
pub(super) struct Api {
    pub(super) kv: Arc<KvService>,
    pub(super) node: Arc<dyn NodeControl>,
    pub(super) access: AccessControl,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) maintenance: Arc<MaintenanceService>,
    pub(super) typed: Arc<TypedService>,
    standard: Arc<StandardServices>,
    /// Never changes, because a node only serves once it belongs to a cluster.
    cluster_id: Option<u64>,
}

/// The service that handles one connection's requests.
struct Connection {
    gate: Arc<Gate>,
    peer: Peer,
    #[cfg(feature = "etcd")]
    etcd: Option<Arc<EtcdClient>>,
    activity: Activity,
    _count: ConnectionCount,
}

pub(super) type HttpResponse = http::Response<ResponseBody>;
pub(super) type ResponseFuture = BoxFuture<'static, Result<HttpResponse, Infallible>>;

impl hyper::service::Service<http::Request<RequestBody>> for Connection {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: http::Request<RequestBody>) -> ResponseFuture {
        #[cfg(feature = "etcd")]
        if let Some(etcd) = self.etcd.as_ref().filter(|_| super::is_etcd_path(request.uri().path())) {
            let etcd = Arc::clone(etcd);
            let api = Arc::clone(&self.gate.open);
            let activity = self.activity.clone();
            return Box::pin(async move { Ok(etcd.respond(&api, request, activity).await) });
        }
        // A client that expects another cluster cannot authenticate here. This error makes it try another node.
        if let Some(rejection) = self.gate.open.check_cluster(&request) {
            return Box::pin(ready(Ok(rejection.into_http())));
        }
        // A probe is not a failed login, so it must not reach the audit log.
        if request.headers().contains_key(&PROBE) {
            let error = self.peer.check_tls().err().unwrap_or(Error::Unauthenticated("send credentials".to_owned()));
            return Box::pin(ready(Ok(status::from_error(&error).into_http())));
        }
        let claim = Claim::take_from(&mut request);
        if let Some(api) = self.gate.known(&claim) {
            return api.respond(request, &self.activity);
        }
        let gate = Arc::clone(&self.gate);
        let activity = self.activity.clone();
        Box::pin(async move {
            match gate.admit(claim, &mut request).await {
                Ok(api) => api.respond(request, &activity).await,
                Err(error) => Ok(status::from_error(&error).into_http()),
            }
        })
    }
}

impl Api {
    /// Returns the API for an authenticated client.
    pub(super) fn for_client(&self, caller: &Caller, peer: &Peer) -> Api {
        let kv = KvService { kv: caller.kv(), ..KvService::clone(&self.kv) };
        let typed = TypedService { api: self.typed.api.clone(), client: Some((caller.clone(), peer.clone())) };
        Api { kv: Arc::new(kv), typed: Arc::new(typed), ..self.clone() }
    }

    /// Responds to an authorized request.
    fn respond(self: &Arc<Self>, request: http::Request<RequestBody>, activity: &Activity) -> ResponseFuture {
        if let Some(serve) = unary::fast_path(request.uri().path()) {
            return serve(&self.kv, request, activity);
        }
        let api = Arc::clone(self);
        let activity = activity.clone();
        Box::pin(async move { Ok(api.dispatch(request, activity).await) })
    }

    /// Returns an error if the request is for another cluster. This cluster has different data, and its sessions would
    /// not recognize a retried write.
    fn check_cluster<B>(&self, request: &http::Request<B>) -> Option<Status> {
        let requested = request.headers().get(&CLUSTER_ID)?.to_str().unwrap_or_default();
        if request.uri().path() == STATUS {
            return None;
        }
        let Ok(id) = u64::from_str_radix(requested, 16) else {
            let reason = format!("invalid {CLUSTER_ID_HEADER} {requested:?}: expected up to 16 hexadecimal digits");
            return Some(status::from_error(&Error::Protocol(reason)));
        };
        let own = self.cluster_id.filter(|own| *own != id)?;
        // `Unavailable` means that the request had no effect, so the client tries another node.
        let reason =
            format!("cluster ID mismatch: this node belongs to {own:016x}, but the request is for {requested:?}");
        Some(status::from_error(&Error::Unavailable(reason)))
    }

    /// Passes a request to its generated server, and meters both bodies.
    async fn dispatch(&self, mut request: http::Request<RequestBody>, activity: Activity) -> HttpResponse {
        let timeout = client_timeout(request.headers());
        let route = Route::find(request.uri().path()).map(|(route, _)| route);
        let is_stream = routes::is_stream(request.uri().path());
        let kind = if is_stream { BodyKind::ResponseStream } else { BodyKind::Response };
        // A stream marks its connection as busy only while it has calls in flight, or waits for changes.
        // Idle clients poll the status to follow the members, and must remain evictable.
        let is_status = request.uri().path() == STATUS;
        let new_meter = || {
            if is_stream {
                Meter::of_stream(&activity)
            } else if is_status {
                Meter::passive(&activity)
            } else {
                Meter::new(&activity)
            }
        };
        let meter = new_meter();
        let mut response_bytes = Arc::clone(&meter);
        if is_stream {
            response_bytes = new_meter();
            request.extensions_mut().insert(Arc::clone(&meter));
            request.extensions_mut().insert(activity);
        }
        let arrival_time_max = (!is_stream).then_some(self.kv.limits.request_time_max);
        let request =
            request.map(|body| MeteredBody::new(body, BodyKind::Request, meter).arriving_within(arrival_time_max));
        let respond = pin!(async move {
            let Ok(response) = match route {
                Some(route) => (route.serve)(self, request).await,
                None => self.standard.call(request).await,
            };
            response_bytes.mark_answered();
            // The meter lives until both bodies and the call are complete.
            Ok(response.map(|body| ResponseBody::Metered(MeteredBody::new(body, kind, response_bytes))))
        });
        within(timeout, respond).await
    }
}

/// Returns the time until the client's deadline, if it has one.
pub(super) fn client_timeout(headers: &http::HeaderMap) -> Option<Duration> {
    grpc_timeout(headers.get(&TIMEOUT)?.to_str().ok()?)
}

/// Returns the status for a path that matches no service.
pub(super) fn unknown_path(path: &str) -> Status {
    let advice = if super::is_etcd_path(path) { "; to serve etcd clients, start the node with --etcd" } else { "" };
    Status::unimplemented(format!("unknown method {path}{advice}"))
}

/// Parses a client's timeout: at most eight digits and a unit (gRPC over HTTP/2, "Timeout").
fn grpc_timeout(value: &str) -> Option<Duration> {
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let number: u64 = Some(digits).filter(|digits| digits.len() <= 8)?.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Waits for a response until the client's deadline, and turns an error into a response.
pub(super) async fn within(
    timeout: Option<Duration>,
    response: Pin<&mut (dyn Future<Output = Result<HttpResponse, Status>> + Send + '_)>,
) -> HttpResponse {
    let timed_out = |_| Err(Status::deadline_exceeded("deadline exceeded"));
    let response = match timeout {
        Some(timeout) => time::timeout(timeout, response).await.unwrap_or_else(timed_out),
        // A timer that never fires would still cost each request two locks.
        None => response.await,
    };
    response.unwrap_or_else(Status::into_http)
}

#[derive(Default)]
pub(super) enum ResponseBody {
    /// The empty body that accompanies an error.
    #[default]
    Empty,
    Unary(unary::ResponseBody),
    Metered(MeteredBody<Body>),
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            ResponseBody::Empty => Poll::Ready(None),
            ResponseBody::Unary(body) => Pin::new(body).poll_frame(cx),
            ResponseBody::Metered(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Empty => true,
            ResponseBody::Unary(body) => body.is_end_stream(),
            ResponseBody::Metered(body) => body.is_end_stream(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_is_parsed() {
        for (value, expected) in [
            ("2H", Some(Duration::from_secs(7200))),
            ("3M", Some(Duration::from_secs(180))),
            ("99999999S", Some(Duration::from_secs(99_999_999))),
            ("20m", Some(Duration::from_millis(20))),
            ("20u", Some(Duration::from_micros(20))),
            ("20n", Some(Duration::from_nanos(20))),
            ("", None),
            ("5", None),
            ("S", None),
            ("-5S", None),
            ("100000000S", None),
            ("5\u{e9}", None),
        ] {
            assert_eq!(grpc_timeout(value), expected, "{value}");
        }
    }
}
