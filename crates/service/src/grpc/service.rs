//! Serves the gRPC services on one listener, with their limits.

use std::{
    convert::Infallible,
    future::{Future, ready},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::{
        CLUSTER_ID_HEADER,
        pb::{
            cluster_server::ClusterServer,
            kv_server::{Kv as _, KvServer},
            maintenance_server::MaintenanceServer,
            metadata_server::MetadataServer,
            monitoring_server::MonitoringServer,
            space_server::SpaceServer,
            store_server::{Store as _, StoreServer},
            users_server::UsersServer,
            verification_server::VerificationServer,
        },
        status,
    },
    level::{Error, Kv},
};
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use hyper::body::Incoming;
use prost::Message;
use tokio::{net::TcpListener, sync::watch, time};
use tonic::{
    Request, Status,
    body::Body,
    codegen::{Service, http},
    metadata::MetadataMap,
    server::NamedService,
};

use super::{
    ClusterService, KvService, MetadataService, MonitoringService, NodeControl, connections,
    gate::{Claim, Gate},
    grpc,
    kv::Answer,
    maintenance::MaintenanceService,
    metered::{Activity, BodyKind, ByteBudget, MeteredBody, Reservation},
    space::SpaceService,
    standard::{self, StandardServices},
    unary::{self, Effect},
    users::{self, UsersService},
    verification::VerificationService,
    watch::Watches,
};
use crate::{auth::AccessControl, listener::PortSecurity};

/// Limits for clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ApiLimits {
    /// Maximum number of bytes of a message, in either direction.
    pub(crate) message_bytes_max: usize,
    /// Maximum number of requests in flight on a connection, and of calls in flight on a stream. Further ones wait.
    pub(crate) requests_max: usize,
    /// Maximum number of calls in a message of a stream. A message with more ends the stream.
    pub(crate) calls_max: usize,
    /// Maximum number of streams of calls or of watches on a connection. Further ones are rejected. Libraries for other languages share a connection among all clients of a program.
    pub(crate) streams_max: usize,
    /// Maximum number of watches. Further ones are rejected.
    pub(crate) watches_max: usize,
    /// Maximum number of connections. Further ones are rejected, unless an idle one can be closed for them.
    pub(crate) connections_max: usize,
    /// Minimum time that a connection has to be idle before it can be closed for a new one. Its client reconnects when necessary.
    pub(crate) idle_time_min: Duration,
    /// Maximum time until a request has arrived. After that, only the client's deadline limits it.
    pub(crate) request_time_max: Duration,
    /// Maximum time until a new connection has sent the preface of HTTP/2.
    pub(crate) handshake_time_max: Duration,
    /// Maximum time that a connection can stay open without a request, even if it responds to pings.
    pub(crate) idle_time_max: Duration,
    /// Maximum number of bytes of requests and answers in flight, of all clients together. Further requests are rejected as busy.
    pub(crate) bytes_in_flight_max: usize,
}

impl Default for ApiLimits {
    fn default() -> ApiLimits {
        ApiLimits {
            message_bytes_max: 8 << 20,
            requests_max: 1024,
            calls_max: 4096,
            streams_max: 512,
            watches_max: 10_000,
            connections_max: 1024,
            idle_time_min: Duration::from_secs(5),
            request_time_max: Duration::from_secs(60),
            handshake_time_max: Duration::from_secs(5),
            idle_time_max: Duration::from_secs(600),
            bytes_in_flight_max: 256 << 20,
        }
    }
}

/// Serves the API until `stop` is ready. Then waits until all requests in flight are complete; the caller limits this time.
pub(crate) async fn serve(
    listener: TcpListener,
    security: &PortSecurity,
    access: AccessControl,
    node: Arc<dyn NodeControl>,
    limits: ApiLimits,
    stop: impl Future<Output = ()>,
) {
    let max = limits.message_bytes_max;
    let budget = Arc::new(ByteBudget::new(limits.bytes_in_flight_max));
    let (stop_sender, stopping) = watch::channel(false);
    let stop = async move {
        stop.await;
        stop_sender.send_replace(true);
    };
    let watches = Watches::new(limits.watches_max);
    let maintenance = MaintenanceService::new(access.clone(), Arc::clone(&node), stopping.clone());
    let kv = Arc::new(KvService { kv: access.anyone().kv(), limits, stopping, watches });
    let (kv_server, store_server) = store_servers(&kv);
    let users_server = UsersServer::new(UsersService(access.clone()));
    let api = Arc::new(Api {
        kv,
        kv_server,
        store_server,
        users_server: users_server.max_decoding_message_size(users::REQUEST_BYTES_MAX),
        cluster_id: node.status().cluster_id,
        metadata_server: MetadataServer::new(MetadataService(Arc::clone(&node))).max_decoding_message_size(max),
        maintenance_server: MaintenanceServer::new(maintenance).max_decoding_message_size(max),
        monitoring_server: MonitoringServer::new(MonitoringService(Arc::clone(&node))).max_decoding_message_size(max),
        space_server: SpaceServer::new(SpaceService(Arc::clone(&node))).max_decoding_message_size(max),
        verification_server: VerificationServer::new(VerificationService(Arc::clone(&node)))
            .max_decoding_message_size(max),
        standard: Arc::new(StandardServices::new(Arc::clone(&node), limits.streams_max)),
        cluster_server: ClusterServer::new(ClusterService::new(node)).max_decoding_message_size(max),
        budget: Arc::clone(&budget),
    });
    let new_service = |activity, peer| {
        let gate = Arc::new(Gate::new(Arc::clone(&api), access.clone(), peer));
        Connection { gate, activity }
    };
    connections::serve(listener, security, limits, &budget, new_service, stop).await;
}

/// Returns the generated servers for a store.
fn store_servers(kv: &Arc<KvService>) -> (KvServer<KvService>, StoreServer<KvService>) {
    let max = kv.limits.message_bytes_max;
    let (kv_server, store_server) = (KvServer::from_arc(Arc::clone(kv)), StoreServer::from_arc(Arc::clone(kv)));
    (
        kv_server.max_decoding_message_size(max).max_encoding_message_size(max),
        store_server.max_decoding_message_size(max).max_encoding_message_size(max),
    )
}

/// Paths of the calls whose bodies last as long as the connection. Their bytes return to the budget call by call ([`StreamQuota`](super::metered::StreamQuota)).
const EXCHANGE: &str = "/coracle.v1.Kv/Exchange";
const STORE_EXCHANGE: &str = "/coracle.v1.Store/Exchange";
/// Paths of the calls whose responses last as long as the client needs them.
const WATCH: &str = "/coracle.v1.Store/Watch";
const WATCH_MANY: &str = "/coracle.v1.Store/WatchMany";
/// Path of the call whose response has all data.
const BACKUP: &str = "/coracle.v1.Maintenance/Backup";

// Paths of the calls that `Api::unary` serves.
const COMMIT: &str = "/coracle.v1.Kv/Commit";
const GET_MANY: &str = "/coracle.v1.Kv/GetMany";
const CONTAINS_MANY: &str = "/coracle.v1.Kv/ContainsMany";
const PAGE: &str = "/coracle.v1.Kv/Page";
const UPDATE: &str = "/coracle.v1.Store/Update";
const LOOKUP: &str = "/coracle.v1.Store/Lookup";

// Names that are parsed in advance. Otherwise, each request would parse them again.
static ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-encoding");
static TIMEOUT: http::HeaderName = http::HeaderName::from_static("grpc-timeout");
static CLUSTER_ID: http::HeaderName = http::HeaderName::from_static(CLUSTER_ID_HEADER);

/// Services for a client. Clients share everything but the store, which checks the roles of each.
#[derive(Clone)]
pub(super) struct Api {
    kv: Arc<KvService>,
    /// ID of the cluster. It never changes, since a node that serves already belongs to a cluster.
    cluster_id: Option<u64>,
    kv_server: KvServer<KvService>,
    store_server: StoreServer<KvService>,
    cluster_server: ClusterServer<ClusterService>,
    metadata_server: MetadataServer<MetadataService>,
    monitoring_server: MonitoringServer<MonitoringService>,
    users_server: UsersServer<UsersService>,
    maintenance_server: MaintenanceServer<MaintenanceService>,
    space_server: SpaceServer<SpaceService>,
    verification_server: VerificationServer<VerificationService>,
    standard: Arc<StandardServices>,
    budget: Arc<ByteBudget>,
}

/// Service for the requests on a connection.
struct Connection {
    gate: Arc<Gate>,
    activity: Activity,
}

type HttpResponse = http::Response<ResponseBody>;
type ResponseFuture = BoxFuture<'static, Result<HttpResponse, Infallible>>;

impl hyper::service::Service<http::Request<Incoming>> for Connection {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: http::Request<Incoming>) -> ResponseFuture {
        // A client of another cluster has no login here. After this error, it tries another node.
        if let Some(rejection) = self.gate.open.check_cluster(&request) {
            return Box::pin(ready(Ok(rejection.into_http())));
        }
        let claim = Claim::take_from(&mut request);
        if let Some(api) = self.gate.known(&claim) {
            return api.respond(request, &self.activity);
        }
        let (gate, activity) = (Arc::clone(&self.gate), self.activity.clone());
        Box::pin(async move {
            match gate.admit(claim).await {
                Ok(api) => api.respond(request, &activity).await,
                Err(error) => Ok(status::from_error(&error).into_http()),
            }
        })
    }
}

/// Path of the status call, which is open to clients of all clusters.
pub(super) const STATUS: &str = "/coracle.v1.Cluster/Status";

impl Api {
    /// Returns the services for a client with this store.
    pub(super) fn with_kv(&self, kv: Arc<dyn Kv>) -> Api {
        let kv = Arc::new(KvService { kv, ..KvService::clone(&self.kv) });
        let (kv_server, store_server) = store_servers(&kv);
        Api { kv, kv_server, store_server, ..self.clone() }
    }

    /// Responds to a request of a client that may make it.
    fn respond(self: &Arc<Self>, request: http::Request<Incoming>, activity: &Activity) -> ResponseFuture {
        use Effect::{Read, Write};
        match request.uri().path() {
            COMMIT => self.unary(request, activity, Write, |kv, commit| async move { kv.execute(commit).await }),
            GET_MANY => self.unary(request, activity, Read, |kv, get| async move { kv.read(get).await }),
            CONTAINS_MANY => {
                self.unary(request, activity, Read, |kv, contains| async move { kv.contains_many(contains).await })
            }
            PAGE => self.unary(request, activity, Read, |kv, page| async move { kv.page(page).await }),
            UPDATE => self.unary(request, activity, Write, |kv, update| async move { kv.update(update).await }),
            LOOKUP => self.unary(request, activity, Read, |kv, lookup| async move { kv.lookup(lookup).await }),
            _ => {
                let (api, activity) = (Arc::clone(self), activity.clone());
                Box::pin(async move { Ok(api.other(request, activity).await) })
            }
        }
    }

    /// Returns an error if the request is for another cluster. This one has other data, and other sessions, which would not recognize a repeated write.
    fn check_cluster<B>(&self, request: &http::Request<B>) -> Option<Status> {
        let requested = request.headers().get(&CLUSTER_ID)?.to_str().unwrap_or_default();
        if request.uri().path() == STATUS {
            return None;
        }
        let Ok(id) = u64::from_str_radix(requested, 16) else {
            let reason = format!("{CLUSTER_ID_HEADER} is {requested:?}; expected up to 16 hexadecimal digits");
            return Some(status::from_error(&Error::Protocol(reason)));
        };
        let own = self.cluster_id.filter(|own| *own != id)?;
        // `Unavailable` means that the request had no effect, so that the client tries another node.
        let reason = format!("this node belongs to the cluster {own:016x}, but the request is for {requested:?}");
        Some(status::from_error(&Error::Unavailable(reason)))
    }

    /// Serves the most frequent calls without the generated server.
    fn unary<Q, A, F>(
        &self,
        request: http::Request<Incoming>,
        activity: &Activity,
        effect: Effect,
        call: impl FnOnce(Arc<KvService>, Request<Q>) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Answer<A>> + Send + 'static,
    {
        let (http::request::Parts { headers, extensions, .. }, body) = request.into_parts();
        let (time_max, max) = (time_max(&headers), self.kv.limits.message_bytes_max);
        let answer_max = grpc::answer_bytes_max(&headers, max);
        let is_encoded = headers.get(&ENCODING).is_some_and(|encoding| encoding != "identity");
        let reservation = Reservation::new(&self.budget, Some(activity));
        let body = MeteredBody::new(body, BodyKind::Request, Arc::clone(&reservation))
            .arriving_within(Some(self.kv.limits.request_time_max));
        let kv = Arc::clone(&self.kv);
        Box::pin(async move {
            let response = async move {
                let message = unary::read_message(body, is_encoded, max).await?;
                let answer = call(kv, Request::from_parts(MetadataMap::from_headers(headers), extensions, message));
                unary::response(&answer.await?.into_inner(), reservation, answer_max, effect)
            };
            let response = match time_max {
                Some(time_max) => time::timeout(time_max, response).await,
                // A timer that never ends would cost each request two locks.
                None => Ok(response.await),
            };
            Ok(or_error(response.map(|response| response.map(|response| response.map(ResponseBody::Unary)))))
        })
    }

    /// Serves all other calls with the generated servers: streams, and rare calls.
    async fn other(&self, mut request: http::Request<Incoming>, activity: Activity) -> HttpResponse {
        let time_max = time_max(request.headers()).unwrap_or(Duration::MAX);
        let kind = match request.uri().path() {
            EXCHANGE | STORE_EXCHANGE | BACKUP => BodyKind::ResponseStream,
            WATCH | WATCH_MANY => BodyKind::Watch,
            path if standard::is_stream(path) => BodyKind::ResponseStream,
            _ => BodyKind::Response,
        };
        let is_stream = kind != BodyKind::Response;
        // A stream marks its connection as busy only while it has calls in flight, or waits for changes.
        // Idle clients poll the status to follow the members, and must remain evictable.
        let is_status = request.uri().path() == STATUS;
        let new_reservation = || {
            if is_stream {
                Reservation::of_stream(&self.budget, &activity)
            } else if is_status {
                Reservation::passive(&self.budget, &activity)
            } else {
                Reservation::new(&self.budget, Some(&activity))
            }
        };
        let reservation = new_reservation();
        let mut response_bytes = Arc::clone(&reservation);
        if is_stream {
            response_bytes = new_reservation();
            request.extensions_mut().insert(Arc::clone(&reservation));
            request.extensions_mut().insert(activity);
        }
        let arrival_time_max = Some(self.kv.limits.request_time_max).filter(|_| !is_stream);
        let request = request
            .map(|body| MeteredBody::new(body, BodyKind::Request, reservation).arriving_within(arrival_time_max));
        let response = time::timeout(time_max, async {
            let Ok(response) = match request.uri().path() {
                path if is_of::<KvServer<KvService>>(path) => self.kv_server.clone().call(request).await,
                path if is_of::<StoreServer<KvService>>(path) => self.store_server.clone().call(request).await,
                path if is_of::<ClusterServer<ClusterService>>(path) => self.cluster_server.clone().call(request).await,
                path if is_of::<MetadataServer<MetadataService>>(path) => {
                    self.metadata_server.clone().call(request).await
                }
                path if is_of::<MonitoringServer<MonitoringService>>(path) => {
                    self.monitoring_server.clone().call(request).await
                }
                path if is_of::<SpaceServer<SpaceService>>(path) => self.space_server.clone().call(request).await,
                path if is_of::<VerificationServer<VerificationService>>(path) => {
                    self.verification_server.clone().call(request).await
                }
                path if is_of::<UsersServer<UsersService>>(path) => self.users_server.clone().call(request).await,
                path if is_of::<MaintenanceServer<MaintenanceService>>(path) => {
                    self.maintenance_server.clone().call(request).await
                }
                _ => self.standard.call(request).await,
            };
            Ok(response)
        });
        // The reservation exists until both bodies and the call are complete.
        or_error(response.await.map(|response: Result<http::Response<Body>, Status>| {
            response
                .map(|response| response.map(|body| ResponseBody::Other(MeteredBody::new(body, kind, response_bytes))))
        }))
    }
}

/// Returns the time until the client's deadline. Without one, a request takes as long as it needs.
fn time_max(headers: &http::HeaderMap) -> Option<Duration> {
    grpc_timeout(headers.get(&TIMEOUT)?.to_str().ok()?)
}

/// Returns whether the path belongs to one of the services.
pub(super) fn is_known(path: &str) -> bool {
    is_of::<KvServer<KvService>>(path)
        || is_of::<StoreServer<KvService>>(path)
        || is_of::<ClusterServer<ClusterService>>(path)
        || is_of::<MetadataServer<MetadataService>>(path)
        || is_of::<MonitoringServer<MonitoringService>>(path)
        || is_of::<SpaceServer<SpaceService>>(path)
        || is_of::<VerificationServer<VerificationService>>(path)
        || is_of::<UsersServer<UsersService>>(path)
        || is_of::<MaintenanceServer<MaintenanceService>>(path)
}

/// Returns the status for a path that belongs to none of the services.
pub(super) fn unknown_path(path: &str) -> Status {
    Status::unimplemented(format!("unknown method {path}"))
}

/// Returns whether the path belongs to the service `S`.
pub(super) fn is_of<S: NamedService>(path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(S::NAME)).is_some_and(|path| path.starts_with('/'))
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

/// Returns the response, or one with the error in its place.
fn or_error(response: Result<Result<HttpResponse, Status>, time::error::Elapsed>) -> HttpResponse {
    let timed_out = |_| Err(Status::deadline_exceeded("the request was not complete at the client's deadline"));
    response.unwrap_or_else(timed_out).unwrap_or_else(Status::into_http)
}

/// Body of a response.
#[derive(Default)]
pub(super) enum ResponseBody {
    /// Body of an error.
    #[default]
    Empty,
    Unary(unary::ResponseBody),
    Other(MeteredBody<Body>),
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            ResponseBody::Empty => Poll::Ready(None),
            ResponseBody::Unary(body) => Pin::new(body).poll_frame(cx),
            ResponseBody::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Empty => true,
            ResponseBody::Unary(body) => body.is_end_stream(),
            ResponseBody::Other(body) => body.is_end_stream(),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle::client::pb::{
        self, kv_client::KvClient, maintenance_client::MaintenanceClient, store_client::StoreClient,
    };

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

    /// Client transport that fails all calls and records their paths.
    #[derive(Clone, Default)]
    struct PathRecorder(Arc<parking_lot::Mutex<Vec<String>>>);

    impl Service<http::Request<Body>> for PathRecorder {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = std::future::Ready<Result<Self::Response, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            self.0.lock().push(request.uri().path().to_owned());
            std::future::ready(Ok(Status::unavailable("").into_http()))
        }
    }

    #[tokio::test]
    async fn paths_match_those_of_the_generated_client() {
        let paths = PathRecorder::default();
        let mut kv = KvClient::new(paths.clone());
        assert!(kv.commit(pb::CommitRequest::default()).await.is_err());
        assert!(kv.get_many(pb::GetManyRequest::default()).await.is_err());
        assert!(kv.contains_many(pb::ContainsManyRequest::default()).await.is_err());
        assert!(kv.page(pb::PageRequest::default()).await.is_err());
        assert!(kv.exchange(futures_util::stream::empty()).await.is_err());
        let mut store = StoreClient::new(paths.clone());
        assert!(store.update(pb::UpdateRequest::default()).await.is_err());
        assert!(store.lookup(pb::LookupRequest::default()).await.is_err());
        assert!(store.watch(pb::WatchRequest::default()).await.is_err());
        assert!(store.watch_many(futures_util::stream::empty()).await.is_err());
        assert!(store.exchange(futures_util::stream::empty()).await.is_err());
        let mut maintenance = MaintenanceClient::new(paths.clone());
        assert!(maintenance.backup(pb::BackupRequest {}).await.is_err());
        let kv = [COMMIT, GET_MANY, CONTAINS_MANY, PAGE, EXCHANGE];
        let store = [UPDATE, LOOKUP, WATCH, WATCH_MANY, STORE_EXCHANGE];
        assert_eq!(*paths.0.lock(), [&kv[..], &store, &[BACKUP]].concat());
    }

    #[test]
    fn path_belongs_to_the_service_with_its_prefix() {
        assert!(is_of::<KvServer<KvService>>("/coracle.v1.Kv/Exchange"));
        for other in ["/coracle.v1.Kv", "/coracle.v1.Kvs/Commit", "coracle.v1.Kv/Commit", "/coracle.v1.Cluster/Join"] {
            assert!(!is_of::<KvServer<KvService>>(other), "{other}");
        }
    }
}
