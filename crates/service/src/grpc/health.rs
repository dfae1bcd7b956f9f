//! The standard gRPC services: health checks and reflection.

use std::{convert::Infallible, sync::Arc, time::Duration};

use coracle::client::pb::{self, Role};
use futures_util::stream;
use tokio::time::sleep;
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxStream, Service, http},
};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{self, Health, HealthServer},
};
use tonic_reflection::server::Builder;

use super::{
    NodeControl,
    quota::closing,
    routes::{HttpFuture, HttpRequest, ROUTES, method_of},
    service::unknown_path,
};

/// Maximum request size. These requests are unauthenticated, so they must not be able to exhaust the shared byte
/// budget.
const REQUEST_BYTES_MAX: usize = 4096;
/// Polling interval for health watches.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const WATCH: &str = "/grpc.health.v1.Health/Watch";
const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
const REFLECTION_V1ALPHA: &str = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";

/// Returns whether the path names a long-lived streaming call.
pub(super) fn is_stream(path: &str) -> bool {
    [WATCH, REFLECTION_V1, REFLECTION_V1ALPHA].contains(&path)
}

/// One version of the reflection server. Boxed because the server types cannot be named.
type Reflection = Box<dyn Fn(HttpRequest) -> HttpFuture + Send + Sync>;

/// The standard services on a node that belongs to a cluster.
pub(super) struct StandardServices {
    health: HealthServer<HealthService>,
    reflection_v1: Reflection,
    reflection_v1alpha: Reflection,
}

impl StandardServices {
    pub(super) fn new(node: Arc<dyn NodeControl>) -> StandardServices {
        let (Ok(v1), Ok(v1alpha)) = (descriptors().build_v1(), descriptors().build_v1alpha()) else {
            unreachable!("the generated descriptors are valid")
        };
        StandardServices {
            health: HealthServer::new(HealthService::new(Some(node))).max_decoding_message_size(REQUEST_BYTES_MAX),
            reflection_v1: reflection(v1.max_decoding_message_size(REQUEST_BYTES_MAX)),
            reflection_v1alpha: reflection(v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX)),
        }
    }

    /// Serves a request whose path belongs to none of Coracle's own services.
    pub(super) async fn call(&self, request: HttpRequest) -> Result<http::Response<Body>, Infallible> {
        match request.uri().path() {
            path if method_of(health_server::SERVICE_NAME, path).is_some() => self.health.clone().call(request).await,
            REFLECTION_V1 => (self.reflection_v1)(request).await,
            REFLECTION_V1ALPHA => (self.reflection_v1alpha)(request).await,
            path => Ok(unknown_path(path).into_http()),
        }
    }
}

/// Returns a builder with descriptors for all services that a cluster member offers.
fn descriptors() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let services = ROUTES.iter().map(|route| route.name).chain([health_server::SERVICE_NAME]);
    services.fold(builder, Builder::with_service_name)
}

fn reflection<S>(server: S) -> Reflection
where
    S: Service<HttpRequest, Response = http::Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    Box::new(move |request| Box::pin(server.clone().call(request)))
}

/// The service `grpc.health.v1.Health`.
#[derive(Clone)]
pub(super) struct HealthService {
    /// `None` if the node does not belong to a cluster yet.
    node: Option<Arc<dyn NodeControl>>,
}

impl HealthService {
    pub(super) fn new(node: Option<Arc<dyn NodeControl>>) -> HealthService {
        HealthService { node }
    }

    fn serving_status(&self, service: &str) -> ServingStatus {
        let node = self.node.as_ref().map(|node| node.status());
        let is_running = node.as_ref().is_none_or(|node| node.stopped.is_empty());
        let is_ready = || self.node.as_ref().is_some_and(|node| node.details().not_ready.is_none());
        let is_serving = match (service, ROUTES.iter().find(|route| route.name == service)) {
            ("live", _) => true,
            ("leader", _) => node.is_some_and(|node| node.role() == Role::Leader),
            ("" | "ready", _) => is_ready(),
            (_, Some(route)) => node.is_some() && (!route.needs_leader || is_ready()),
            (_, None) => return ServingStatus::ServiceUnknown,
        };
        if is_running && is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        match self.serving_status(&service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!(
                "unknown service {service:?}; expected \"live\", \"ready\", \"leader\" or the name of a gRPC service"
            ))),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    type WatchStream = BoxStream<HealthCheckResponse>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let end = Box::pin(closing(request.extensions()));
        let health = self.clone();
        let service = request.into_inner().service;
        let changes: Self::WatchStream = Box::pin(stream::unfold((None, end), move |(last, mut end)| {
            let health = health.clone();
            let service = service.clone();
            async move {
                let mut status = health.serving_status(&service);
                while last == Some(status) {
                    tokio::select! {
                        () = &mut end => return None,
                        () = sleep(WATCH_INTERVAL) => status = health.serving_status(&service),
                    }
                }
                Some((Ok(HealthCheckResponse { status: status.into() }), (Some(status), end)))
            }
        }));
        Ok(Response::new(changes))
    }
}
