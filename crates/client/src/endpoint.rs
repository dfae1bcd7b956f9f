//! Connection to one node.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use tonic::{service::interceptor::InterceptedService, transport::Channel};

use crate::{
    ClientOptions, ConnectError,
    cluster_pin::ClusterPin,
    exchange::{ANSWERS_BYTES_MAX, Exchange, explain_unsupported},
    pb::{
        self, bootstrap_client::BootstrapClient, cluster_client::ClusterClient, kv_client::KvClient,
        maintenance_client::MaintenanceClient, metadata_client::MetadataClient, monitoring_client::MonitoringClient,
        space_client::SpaceClient, store_client::StoreClient, users_client::UsersClient,
        verification_client::VerificationClient,
    },
    routing::AttemptResult,
    watch::Messages,
    watch_connections::WatchConnections,
    watch_many::SharedWatches,
};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Channel that adds the ID of the expected cluster to requests, once it is known.
pub(crate) type ClusterChannel = InterceptedService<Channel, ClusterPin>;

/// Address of a node, and a single connection to it for all calls but watches. The connection opens with the first request, and again after a failure.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    /// ID of the node that last reported its status at this address, or 0.
    pub(crate) node_id: AtomicU64,
    kv: KvClient<ClusterChannel>,
    pub(crate) exchange: Arc<Exchange<KvClient<ClusterChannel>>>,
    pub(crate) store: StoreClient<ClusterChannel>,
    pub(crate) store_exchange: Arc<Exchange<StoreClient<ClusterChannel>>>,
    shared_watches: SharedWatches,
    watches: WatchConnections,
    cluster: ClusterClient<ClusterChannel>,
    bootstrap: BootstrapClient<ClusterChannel>,
    metadata: MetadataClient<ClusterChannel>,
    monitoring: MonitoringClient<ClusterChannel>,
    users: UsersClient<ClusterChannel>,
    pub(crate) space: SpaceClient<ClusterChannel>,
    verification: VerificationClient<ClusterChannel>,
    maintenance: MaintenanceClient<ClusterChannel>,
    pub(crate) message_bytes_max: usize,
}

impl Endpoint {
    /// Returns an endpoint that is not connected yet. Must be called within a tokio runtime.
    pub(crate) fn new(address: &str, options: &ClientOptions, cluster: &ClusterPin) -> Result<Endpoint, ConnectError> {
        let address = normalize(address)?;
        let endpoint = address_endpoint(&address, options)?
            .connect_timeout(options.connect)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let max = options.message_bytes_max;
        let answers_max = max.max(ANSWERS_BYTES_MAX);
        let channel = InterceptedService::new(endpoint.connect_lazy(), cluster.clone());
        let kv = KvClient::new(channel.clone()).max_encoding_message_size(max);
        let store = StoreClient::new(channel.clone()).max_encoding_message_size(max);
        Ok(Endpoint {
            address,
            node_id: AtomicU64::new(0),
            exchange: Arc::new(Exchange::new(kv.clone().max_decoding_message_size(answers_max), max)),
            kv: kv.max_decoding_message_size(max),
            store_exchange: Arc::new(Exchange::new(store.clone().max_decoding_message_size(answers_max), max)),
            store: store.max_decoding_message_size(max),
            // A connection of their own, so that many changes do not delay other calls.
            shared_watches: SharedWatches::new(
                StoreClient::new(InterceptedService::new(endpoint.connect_lazy(), cluster.clone()))
                    .max_decoding_message_size(answers_max),
            ),
            watches: WatchConnections::new(endpoint, cluster.clone(), answers_max),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(max),
            bootstrap: BootstrapClient::new(channel.clone()).max_decoding_message_size(max),
            metadata: MetadataClient::new(channel.clone()).max_decoding_message_size(max),
            monitoring: MonitoringClient::new(channel.clone()).max_decoding_message_size(max),
            space: SpaceClient::new(channel.clone()).max_decoding_message_size(max),
            verification: VerificationClient::new(channel.clone()).max_decoding_message_size(max),
            users: UsersClient::new(channel.clone()).max_decoding_message_size(max),
            maintenance: MaintenanceClient::new(channel).max_decoding_message_size(max),
            message_bytes_max: max,
        })
    }

    /// Returns the client of the key-value service, for one request.
    pub(crate) fn kv(&self) -> KvClient<ClusterChannel> {
        self.kv.clone()
    }

    /// Returns the client of the cluster service, for one request.
    pub(crate) fn cluster(&self) -> ClusterClient<ClusterChannel> {
        self.cluster.clone()
    }

    /// Returns the client for a node that does not belong to a cluster yet, for one request.
    pub(crate) fn bootstrap(&self) -> BootstrapClient<ClusterChannel> {
        self.bootstrap.clone()
    }

    /// Returns the client of the service for the members' metadata, for one request.
    pub(crate) fn metadata(&self) -> MetadataClient<ClusterChannel> {
        self.metadata.clone()
    }

    /// Returns the client of the service for measurements, for one request.
    pub(crate) fn monitoring(&self) -> MonitoringClient<ClusterChannel> {
        self.monitoring.clone()
    }

    /// Returns the client of the service for comparing replicas, for one request.
    pub(crate) fn verification(&self) -> VerificationClient<ClusterChannel> {
        self.verification.clone()
    }

    /// Returns the client of the service for users, for one request.
    pub(crate) fn users(&self) -> UsersClient<ClusterChannel> {
        self.users.clone()
    }

    /// Returns the client of the service for maintenance, for one request.
    pub(crate) fn maintenance(&self) -> MaintenanceClient<ClusterChannel> {
        self.maintenance.clone()
    }

    /// Opens a watch, on the shared stream if possible.
    pub(crate) async fn watch(&self, request: pb::WatchRequest) -> AttemptResult<Messages> {
        match self.shared_watches.open(&request).await {
            Some(watch) => Ok(Messages::Shared(watch)),
            None => {
                let stream = self.watches.open(request).await.map_err(explain_unsupported)?;
                Ok(Messages::Single(Box::new(stream)))
            }
        }
    }
}

/// Returns the endpoint for an address. It uses TLS if the options have certificates.
fn address_endpoint(address: &str, options: &ClientOptions) -> Result<tonic::transport::Endpoint, ConnectError> {
    let from_uri =
        |uri: String| Channel::from_shared(uri).map_err(|error| ConnectError::address(address, error.to_string()));
    #[cfg(feature = "tls")]
    if let Some(tls) = &options.tls {
        return tls.secure(from_uri(format!("https://{address}"))?);
    }
    #[cfg(not(feature = "tls"))]
    let _ = options;
    from_uri(format!("http://{address}"))
}

/// Converts an address or URL to the form `host:port`.
pub(crate) fn normalize(address: &str) -> Result<String, ConnectError> {
    let invalid = |reason: &str| Err(ConnectError::address(address, reason.to_owned()));
    let trimmed = address.trim();
    let rest = match trimmed.split_once("://") {
        None => trimmed,
        Some(("http" | "grpc", rest)) => rest.trim_end_matches('/'),
        Some((scheme, _)) => return invalid(&format!("the scheme \"{scheme}\" is not supported")),
    };
    let Some((host, port)) = rest.rsplit_once(':') else { return invalid("the port is missing") };
    if host.is_empty() || host.contains(['/', '@', ' ']) {
        return invalid(&format!("\"{host}\" is not a host"));
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return invalid("an IPv6 address must be in brackets");
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok(format!("{host}:{port}")),
        _ => invalid(&format!("\"{port}\" is not a port from 1 to 65535")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_accepted_with_and_without_a_scheme() {
        for text in ["h.example:9590", "http://h.example:9590", "grpc://h.example:9590/", " h.example:9590 "] {
            assert_eq!(normalize(text).unwrap(), "h.example:9590");
        }
        assert_eq!(normalize("[::1]:9590").unwrap(), "[::1]:9590");
    }

    #[test]
    fn error_names_the_invalid_part_of_an_address() {
        for (text, part) in [
            ("localhost", "port is missing"),
            (":9590", "not a host"),
            ("h:0", "\"0\" is not a port"),
            ("h:99999", "\"99999\""),
            ("https://h:9590", "\"https\""),
            ("::1:9590", "brackets"),
            ("a/b:1", "\"a/b\""),
        ] {
            let error = normalize(text).unwrap_err().to_string();
            assert!(error.contains(part) && error.contains(text), "{error}");
        }
    }
}
