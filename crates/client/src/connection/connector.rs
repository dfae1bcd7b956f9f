//! Opens connections, and keeps credentials from reaching the wrong listener in plaintext.
//!
//! With TLS, the node's certificate protects the credentials. Without it, each new connection is preceded by a probe: a
//! request without credentials, which reveals whether the port requires TLS and whether the node is in the expected
//! cluster. Reconnections are probed too, because another process may have taken over the address.

use std::{
    error::Error as _,
    task::{Context, Poll},
    time::Duration,
};

use coracle_level::Error;
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::time;
use tonic::{
    Request, Status,
    codegen::{BoxFuture, Service, http::Uri},
    metadata::MetadataValue,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

use super::{
    ClusterChannel,
    cluster_pin::ClusterPin,
    failure::{Failure, RpcResult},
};
use crate::{
    ClientOptions,
    pb::{InspectRequest, inspection_client::InspectionClient},
    status,
};

/// The gRPC metadata key that marks a probe. A node checks only the cluster ID and TLS, and then rejects the request
/// without logging a failed login.
pub const PROBE_HEADER: &str = "coracle-probe";

/// Parts of the reasons for which nodes reject a probe. Released nodes have no error codes for them.
const NEEDS_TLS: &str = "requires TLS";
const OTHER_CLUSTER: &str = "cluster ID mismatch";

/// An address's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The client was created with it.
    Configured,
    /// A node has reported it. From the client's network, it may lead to any other server.
    Advertised,
}

/// Creates channels to one address.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(super) endpoint: Endpoint,
    cluster: ClusterPin,
    origin: Origin,
    connect_timeout: Duration,
    probe_timeout: Duration,
}

impl Connector {
    pub(super) fn new(endpoint: Endpoint, origin: Origin, options: &ClientOptions, cluster: &ClusterPin) -> Connector {
        Connector {
            endpoint,
            cluster: cluster.clone(),
            origin,
            connect_timeout: options.connect,
            probe_timeout: options.connect.saturating_add(options.status),
        }
    }

    /// Returns a channel that connects on its first request, and reconnects after a failure.
    pub(super) fn channel(&self) -> ClusterChannel {
        let is_exposed = self.cluster.has_credentials() && self.endpoint.uri().scheme_str() == Some("http");
        let channel =
            if is_exposed { Channel::new(self.clone(), self.endpoint.clone()) } else { self.endpoint.connect_lazy() };
        InterceptedService::new(channel, self.cluster.clone())
    }

    /// Records the cluster in a status response from this address.
    pub(crate) fn note_cluster(&self, id: Option<u64>) {
        if let (Some(id), Origin::Configured) = (id, self.origin) {
            self.cluster.report(id);
        }
    }

    /// Checks that the listener may receive the credentials.
    async fn probe(&self) -> RpcResult<()> {
        let is_advertised = self.origin == Origin::Advertised;
        // A configured address must stay reachable after a restore, so that the client learns of the new cluster.
        let expected = self.cluster.id().or(self.cluster.reported()).filter(|_| is_advertised);
        let mut stub =
            InspectionClient::with_interceptor(self.endpoint.connect_lazy(), self.cluster.anonymous(expected));
        // Older nodes ignore the mark. They check the cluster ID for this call, and answer it without their leader.
        let mut request = Request::new(InspectRequest::default());
        request.metadata_mut().insert(PROBE_HEADER, MetadataValue::from_static("1"));
        let late =
            |_| Err(Status::deadline_exceeded(format!("no response within {} ms", self.probe_timeout.as_millis())));
        let Err(rejection) = time::timeout(self.probe_timeout, stub.inspect(request)).await.unwrap_or_else(late) else {
            return Ok(());
        };
        let is_safe = match status::to_error(&rejection) {
            Some(Error::Unauthenticated(reason)) => !reason.contains(NEEDS_TLS),
            Some(Error::Unavailable(reason)) if reason.contains(OTHER_CLUSTER) => {
                return Err(Status::unavailable(reason));
            }
            // The node has not confirmed its cluster: it has none yet, or is too old. If no node has reported a
            // cluster, the address can only come from the application.
            _ => {
                matches!(Failure::from_status(&rejection), Failure::Error(_)) && !(is_advertised && expected.is_some())
            }
        };
        if is_safe { Ok(()) } else { Err(rejection) }
    }
}

impl Service<Uri> for Connector {
    type Response = <HttpConnector as Service<Uri>>::Response;
    type Error = tonic::ConnectError;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            connector.probe().await.map_err(|status| tonic::ConnectError(Box::new(FailedProbe(status))))?;
            let mut tcp = HttpConnector::new();
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(connector.connect_timeout));
            tcp.call(uri).await.map_err(|error| tonic::ConnectError(Box::new(error)))
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
struct FailedProbe(Status);

/// Returns the probe's result if it has kept a request from being sent.
pub(super) fn failed_probe(status: &Status) -> Option<&Status> {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    causes.find_map(|error| error.downcast_ref::<FailedProbe>()).map(|failed| &failed.0)
}
