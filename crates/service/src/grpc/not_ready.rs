//! The API that a node serves before it belongs to a cluster.

use std::{convert::Infallible, future::Future, sync::Arc, time::Duration};

use coracle::{
    BootstrapControl, LeaveOutError,
    client::{
        Refusal, RefusalKind,
        pb::{
            self,
            bootstrap_server::{self, Bootstrap, BootstrapServer},
        },
        status,
    },
    level::Error,
};
use futures_util::future::BoxFuture;
use hyper::service::service_fn;
use tokio::{net::TcpListener, time};
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{Service, http},
};
use tonic_health::pb::health_server::{self, HealthServer};

use super::{
    ApiLimits,
    cluster::parse_address,
    connections,
    health::HealthService,
    quota::Activity,
    routes::{Route, method_of},
    service::{PROBE, unknown_path},
    spool::RequestBody,
};
use crate::listener::{Peer, PortSecurity};

/// Maximum request size. The only requests that are read contain at most one address.
const REQUEST_BYTES_MAX: usize = 4096;
/// Timeout for receiving such a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

type HttpResult = Result<http::Response<Body>, Infallible>;

/// Rejects each request with the reason until `stop` completes, except bootstrap requests and health checks.
pub(crate) async fn reject_requests(
    listener: TcpListener,
    security: &PortSecurity,
    reason: &str,
    control: BootstrapControl,
    limits: ApiLimits,
    stop: impl Future<Output = ()>,
) {
    let reason: Arc<str> = reason.into();
    let bootstrap = BootstrapServer::new(BootstrapService(control)).max_decoding_message_size(REQUEST_BYTES_MAX);
    let health = HealthServer::new(HealthService::new(None));
    let health = health.max_decoding_message_size(REQUEST_BYTES_MAX);
    let new_service = |activity: Activity, peer: Peer| {
        let reason = Arc::clone(&reason);
        let bootstrap = bootstrap.clone();
        let health = health.clone();
        service_fn(move |mut request: http::Request<RequestBody>| -> BoxFuture<'static, HttpResult> {
            if request.headers().contains_key(&PROBE)
                && let Err(error) = peer.check_tls()
            {
                return Box::pin(async move { Ok(status::from_error(&error).into_http()) });
            }
            let rejection = match request.uri().path() {
                path if method_of(bootstrap_server::SERVICE_NAME, path).is_some() => match peer.check_trusted() {
                    Ok(()) => return Box::pin(in_time(bootstrap.clone().call(request))),
                    Err(error) => status::from_error(&error),
                },
                path if method_of(health_server::SERVICE_NAME, path).is_some() => {
                    request.extensions_mut().insert(activity.clone());
                    return Box::pin(in_time(health.clone().call(request)));
                }
                // `Unavailable` means that the request had no effect, so the client retries here or on another node.
                path if Route::find(path).is_some() => status::from_error(&Error::Unavailable(reason.to_string())),
                #[cfg(feature = "etcd")]
                path if limits.serves_etcd && coracle_etcd::is_etcd_path(path) => {
                    let response = coracle_etcd::refuse(path, Status::unavailable(reason.to_string()));
                    return Box::pin(async move { Ok(response) });
                }
                path => unknown_path(path),
            };
            Box::pin(async move { Ok(rejection.into_http()) })
        })
    };
    connections::serve(listener, security, limits, new_service, stop).await;
}

/// Returns the response, or an error if the request does not arrive in time.
async fn in_time(response: impl Future<Output = HttpResult>) -> HttpResult {
    let late = |_| {
        let reason = "timed out waiting for the request".to_owned();
        Ok(status::from_error(&Error::Unavailable(reason)).into_http())
    };
    time::timeout(REQUEST_TIMEOUT, response).await.unwrap_or_else(late)
}

/// The admin gRPC service on a node that is waiting for its listed peers.
struct BootstrapService(BootstrapControl);

#[tonic::async_trait]
impl Bootstrap for BootstrapService {
    async fn missing(&self, _: Request<pb::MissingRequest>) -> Result<Response<pb::MissingResponse>, Status> {
        let nodes = self.0.missing().into_iter().map(|(address, reason)| pb::MissingNode { address, reason });
        Ok(Response::new(pb::MissingResponse { nodes: nodes.collect() }))
    }

    async fn leave_out(&self, request: Request<pb::LeaveOutRequest>) -> Result<Response<pb::LeaveOutResponse>, Status> {
        let address = parse_address(&request.into_inner().address)?;
        let refused = |error: LeaveOutError| Refusal::new(RefusalKind::Refused, error.to_string()).to_status();
        self.0.leave_out(&[address]).map_err(refused)?;
        Ok(Response::new(pb::LeaveOutResponse {}))
    }

    async fn alone(&self, _: Request<pb::AloneRequest>) -> Result<Response<pb::AloneResponse>, Status> {
        if !self.0.bootstrap_alone() {
            let reason = "this node is not waiting to bootstrap alone: it has peers or data, or is still starting";
            return Err(Refusal::new(RefusalKind::Refused, reason.to_owned()).to_status());
        }
        Ok(Response::new(pb::AloneResponse {}))
    }
}
