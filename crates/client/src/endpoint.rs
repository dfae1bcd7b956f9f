//! Connection to one node.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use coracle_kv::{
    Error,
    store::{Answer, Call, ReadRequest},
};
use tonic::{service::interceptor::InterceptedService, transport::Channel};

use crate::{
    ClientOptions, ConnectError,
    cluster_pin::ClusterPin,
    compat::{self, explain_unsupported},
    failure::Failure,
    pb::{
        self, authentication_client::AuthenticationClient, bootstrap_client::BootstrapClient,
        cluster_client::ClusterClient, diagnostics_client::DiagnosticsClient, inspection_client::InspectionClient,
        key_value_store_client::KeyValueStoreClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
        metadata_client::MetadataClient, monitoring_client::MonitoringClient, space_client::SpaceClient,
        stale_backup_client::StaleBackupClient, store_client::StoreClient, users_client::UsersClient,
        verification_client::VerificationClient,
    },
    pipeline::{ANSWERS_BYTES_MAX, Pipeline},
    routing::AttemptResult,
    watch::Messages,
    watch_connections::WatchConnections,
    watch_many::SharedWatches,
    wire,
};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A channel that adds the expected cluster ID to requests, once it is known.
pub(crate) type ClusterChannel = InterceptedService<Channel, ClusterPin>;

/// A node's address, and a single connection to it for all calls except watches. It connects on the first request, and
/// reconnects after a failure.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    /// The node ID that was last reported at this address, or 0.
    pub(crate) node_id: AtomicU64,
    channel: ClusterChannel,
    pipeline: Arc<Pipeline>,
    shared_watches: SharedWatches,
    watches: WatchConnections,
    message_bytes_max: usize,
}

/// A key-value call, converted once for all its attempts.
pub(crate) enum Request {
    /// Shares the pipeline with other calls, if it is small enough and the node supports that.
    Pipelined(pb::pipeline_call::Request),
    /// Gets its own request, which the node cancels if the caller goes away.
    Unary(Call),
}

/// Defines a method for each service that returns a stub on the endpoint's connection.
macro_rules! stubs {
    ($($name:ident: $stub:ident,)*) => {$(
        pub(crate) fn $name(&self) -> $stub<ClusterChannel> {
            let max = self.message_bytes_max;
            $stub::new(self.channel.clone()).max_decoding_message_size(max).max_encoding_message_size(max)
        }
    )*};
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
        let calls = KeyValueStoreClient::new(channel.clone()).max_decoding_message_size(answers_max);
        // Watches get their own connection, so that a burst of changes does not delay other calls.
        let watches = StoreClient::new(InterceptedService::new(endpoint.connect_lazy(), cluster.clone()));
        Ok(Endpoint {
            address,
            node_id: AtomicU64::new(0),
            pipeline: Arc::new(Pipeline::new(calls.max_encoding_message_size(max), max)),
            channel,
            shared_watches: SharedWatches::new(watches.max_decoding_message_size(answers_max)),
            watches: WatchConnections::new(endpoint, cluster.clone(), answers_max),
            message_bytes_max: max,
        })
    }

    stubs! {
        authentication: AuthenticationClient,
        bootstrap: BootstrapClient,
        cluster: ClusterClient,
        key_value_store: KeyValueStoreClient,
        kv: KvClient,
        diagnostics: DiagnosticsClient,
        inspection: InspectionClient,
        maintenance: MaintenanceClient,
        metadata: MetadataClient,
        monitoring: MonitoringClient,
        space: SpaceClient,
        stale_backup: StaleBackupClient,
        store: StoreClient,
        users: UsersClient,
        verification: VerificationClient,
    }

    /// Makes one attempt at a key-value call.
    pub(crate) async fn call(&self, request: &Request) -> AttemptResult<Answer> {
        let call = match request {
            Request::Unary(call) => call.clone(),
            Request::Pipelined(request) => match self.pipeline.call(request).await? {
                Some(response) => {
                    self.check_size(request, response.encoded_len())?;
                    return Ok(wire::response_from_wire(request, response)?);
                }
                None => wire::request_from_wire(request.clone())?,
            },
        };
        // Boxed, so that the unary request's state does not enlarge every call's future.
        Box::pin(self.unary_call(call)).await
    }

    async fn unary_call(&self, call: Call) -> AttemptResult<Answer> {
        if let Call::Lookup { lookup: ReadRequest::Range(_), .. } = call
            && let ref request @ pb::pipeline_call::Request::Query(ref query) = wire::request_to_wire(call.clone())?
        {
            let response = self.key_value_store().query(query.clone()).await.map_err(explain_unsupported)?;
            return Ok(wire::response_from_wire(request, pb::pipeline_reply::Response::Query(response.into_inner()))?);
        }
        compat::unary_call(self, call).await
    }

    /// Applies the client's size limit to a pipelined response, as tonic does to a unary one.
    fn check_size(&self, request: &pb::pipeline_call::Request, len: usize) -> AttemptResult<()> {
        let max = self.message_bytes_max;
        if len <= max {
            return Ok(());
        }
        let reason = format!("response too large: {len} bytes, maximum {max}");
        // A write has been applied even though its result is lost.
        let is_read = wire::request_from_wire(request.clone())?.read_at().is_some();
        Err(if is_read { Failure::Error(Error::Protocol(reason)) } else { Failure::NoResponse(reason) })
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
///
/// # Errors
/// Fails if the address or the certificates are invalid.
pub fn address_endpoint(address: &str, options: &ClientOptions) -> Result<tonic::transport::Endpoint, ConnectError> {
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
        Some((scheme, _)) => return invalid(&format!("unsupported scheme \"{scheme}\"")),
    };
    let Some((host, port)) = rest.rsplit_once(':') else { return invalid("missing port") };
    if host.is_empty() || host.contains(['/', '@', ' ']) {
        return invalid(&format!("invalid host \"{host}\""));
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return invalid("an IPv6 address must be in brackets");
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok(format!("{host}:{port}")),
        _ => invalid(&format!("port \"{port}\" is not between 1 and 65535")),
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
            ("localhost", "missing port"),
            (":9590", "invalid host"),
            ("h:0", "port \"0\""),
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
