//! Connection to one node.

pub(crate) mod cluster_pin;
pub(crate) mod connector;
mod contact;
pub(crate) mod failure;
mod pipeline;
mod unary;
#[cfg(feature = "typed")]
pub(crate) mod waits;
mod watch_connections;
mod watch_many;

use std::{
    fmt,
    sync::atomic::AtomicU64,
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_level::{
    Error,
    store::{Answer, Call},
};
use tonic::{Status, service::interceptor::InterceptedService, transport::Channel};

use self::{
    cluster_pin::ClusterPin,
    connector::{Connector, Origin},
    contact::Contact,
    failure::{AttemptResult, Failure, RpcResult},
    pipeline::{ANSWERS_BYTES_MAX, Pipeline},
    watch_connections::{WatchConnections, WatchStream},
    watch_many::{SharedWatch, SharedWatches},
};
#[cfg(feature = "typed")]
use crate::pb::typed_machine_client::TypedMachineClient;
use crate::{
    ClientOptions, ConnectError,
    pb::{
        self, authentication_client::AuthenticationClient, bootstrap_client::BootstrapClient,
        cluster_client::ClusterClient, diagnostics_client::DiagnosticsClient, inspection_client::InspectionClient,
        key_value_store_client::KeyValueStoreClient, maintenance_client::MaintenanceClient,
        metadata_client::MetadataClient, monitoring_client::MonitoringClient, problems_client::ProblemsClient,
        scope_client::ScopeClient, space_client::SpaceClient, stale_backup_client::StaleBackupClient,
        upgrades_client::UpgradesClient, users_client::UsersClient, verification_client::VerificationClient,
    },
    wire,
};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A channel that adds the expected cluster ID to requests, once it is known.
pub(crate) type ClusterChannel = InterceptedService<Channel, ClusterPin>;

/// A node's address, and a single connection to it for all calls except watches. It connects on the first request, and
/// reconnects after a failure.
pub(crate) struct Endpoint {
    pub(crate) address: String,
    /// The node ID that was last reported at this address, or 0.
    pub(crate) node_id: AtomicU64,
    pub(crate) contact: Contact,
    pub(crate) connector: Connector,
    channel: ClusterChannel,
    pipeline: Pipeline<KeyValueStoreClient<ClusterChannel>>,
    #[cfg(feature = "typed")]
    pub(crate) typed_pipeline: Pipeline<TypedMachineClient<ClusterChannel>>,
    #[cfg(feature = "typed")]
    pub(crate) waits: waits::SharedWaits,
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
    pub(crate) fn new(
        address: &str,
        origin: Origin,
        options: &ClientOptions,
        cluster: &ClusterPin,
    ) -> Result<Endpoint, ConnectError> {
        let address = normalize(address)?;
        let endpoint = address_endpoint(&address, options)?
            .connect_timeout(options.connect)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let max = options.message_bytes_max;
        let answers_max = max.max(ANSWERS_BYTES_MAX);
        let connector = Connector::new(endpoint, origin, options, cluster);
        let channel = connector.channel();
        let calls = KeyValueStoreClient::new(channel.clone()).max_decoding_message_size(answers_max);
        // Watches get their own connection, so that a burst of changes does not delay other calls.
        let watches = KeyValueStoreClient::new(connector.channel());
        Ok(Endpoint {
            address,
            node_id: AtomicU64::new(0),
            contact: Contact::default(),
            pipeline: Pipeline::new(calls.max_encoding_message_size(max), max),
            #[cfg(feature = "typed")]
            typed_pipeline: Pipeline::new(
                TypedMachineClient::new(channel.clone()).max_decoding_message_size(answers_max),
                max,
            ),
            #[cfg(feature = "typed")]
            waits: waits::SharedWaits::new(
                TypedMachineClient::new(channel.clone()).max_decoding_message_size(answers_max),
            ),
            channel,
            shared_watches: SharedWatches::new(watches.max_decoding_message_size(answers_max)),
            watches: WatchConnections::new(connector.clone(), answers_max),
            connector,
            message_bytes_max: max,
        })
    }

    stubs! {
        authentication: AuthenticationClient,
        bootstrap: BootstrapClient,
        cluster: ClusterClient,
        key_value_store: KeyValueStoreClient,
        diagnostics: DiagnosticsClient,
        inspection: InspectionClient,
        maintenance: MaintenanceClient,
        metadata: MetadataClient,
        monitoring: MonitoringClient,
        problems: ProblemsClient,
        scope: ScopeClient,
        space: SpaceClient,
        upgrades: UpgradesClient,
        stale_backup: StaleBackupClient,
        users: UsersClient,
        verification: VerificationClient,
    }

    #[cfg(feature = "typed")]
    stubs! {
        typed_machine: TypedMachineClient,
    }

    /// Makes one attempt at a key-value call.
    pub(crate) async fn call(&self, request: &Request) -> AttemptResult<Answer> {
        if let Request::Pipelined(request) = request
            && let Some(response) = self.pipeline.call(request).await?
        {
            self.check_size(request, response.encoded_len())?;
            return Ok(wire::response_from_wire(request, response)?);
        }
        // Boxed, so that the unary request's state does not enlarge every call's future.
        Ok(Box::pin(unary::send(self.key_value_store(), request)).await??)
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
        Ok(match self.shared_watches.open(&request).await {
            Some(watch) => Messages::Shared(watch),
            None => Messages::Single(Box::new(self.watches.open(request).await?)),
        })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("address", &self.address).finish_non_exhaustive()
    }
}

/// The source of a watch's messages.
pub(crate) enum Messages {
    /// The stream shared by all watches on the node.
    Shared(SharedWatch),
    /// A dedicated stream, for older nodes and large requests.
    Single(Box<WatchStream>),
}

impl Messages {
    /// Returns the next message's entries, or `None` if the consumer was too slow and the watch must be reopened.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<RpcResult<Option<Vec<pb::Changes>>>> {
        match self {
            Messages::Shared(watch) => watch.poll_next(cx),
            Messages::Single(stream) => {
                let message = ready!(stream.poll_next(cx));
                let ended = || Err(Status::unavailable("the node closed the watch"));
                Poll::Ready(message.unwrap_or_else(ended).map(|message| Some(message.entries)))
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
    if address.contains('@') {
        return Err(ConnectError::address("…", "an endpoint cannot contain credentials".to_owned()));
    }
    let trimmed = address.trim();
    let rest = match trimmed.split_once("://") {
        None => trimmed,
        Some(("http" | "grpc", rest)) => rest.trim_end_matches('/'),
        Some((scheme, _)) => return invalid(&format!("unsupported scheme \"{scheme}\"")),
    };
    let Some((host, port)) = rest.rsplit_once(':') else { return invalid("missing port") };
    if host.is_empty() || host.contains(['/', ' ']) {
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
    fn error_does_not_quote_a_password() {
        for text in ["ada:secret@h:9590", "http://ada:secret@h", "redis://:secret@h:1"] {
            assert!(!normalize(text).unwrap_err().to_string().contains("secret"));
        }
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
