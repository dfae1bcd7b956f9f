//! Maintenance requests whose responses only this crate can decode.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use coracle::{
    client::{
        Credentials, address_endpoint,
        pb::{self, maintenance_client::MaintenanceClient},
        status,
    },
    level::Error,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    Request, Response, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
};

/// Maximum size of a response: a page of the log that ends with the largest command.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The nodes in --endpoints. The first one has responded last.
pub(super) struct Remote {
    nodes: Vec<MaintenanceClient<Channel>>,
    authorization: Option<MetadataValue<Ascii>>,
    pub(super) timeout: Duration,
}

impl Remote {
    pub(super) fn new(cluster: &ClusterArgs) -> Outcome<Remote> {
        let options = connect::options(cluster, cluster.timeout())?;
        let invalid = |reason: String| Failure::new(Code::Configuration, reason);
        let mut nodes = Vec::new();
        for address in &cluster.endpoints {
            let endpoint = address_endpoint(address, &options).map_err(|error| invalid(error.to_string()))?;
            let channel = endpoint.connect_timeout(options.connect).connect_lazy();
            nodes.push(MaintenanceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX));
        }
        let authorization = match options.credentials {
            Some(Credentials::Password { user, password }) => {
                Some(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
            }
            Some(Credentials::Token(token)) => Some(format!("Bearer {token}")),
            _ => None,
        };
        let authorization = authorization.map(MetadataValue::try_from).transpose();
        let mut authorization =
            authorization.map_err(|_| invalid("the token contains invalid characters".to_owned()))?;
        authorization.iter_mut().for_each(|value| value.set_sensitive(true));
        Ok(Remote { nodes, authorization, timeout: cluster.timeout() })
    }

    pub(super) async fn read_state(&mut self) -> Outcome<Streaming<pb::ReadStateResponse>> {
        self.ask(pb::ReadStateRequest {}, async |node, request| node.read_state(request).await).await
    }

    pub(super) async fn read_log(&mut self, from_index: u64) -> Outcome<pb::ReadLogResponse> {
        self.ask(pb::ReadLogRequest { from_index }, async |node, request| node.read_log(request).await).await
    }

    /// Tries the nodes in turn, until one responds or the timeout expires.
    async fn ask<Q: Copy, T>(
        &mut self,
        message: Q,
        send: impl AsyncFn(&mut MaintenanceClient<Channel>, Request<Q>) -> Result<Response<T>, Status>,
    ) -> Outcome<T> {
        let deadline = Instant::now() + self.timeout;
        let mut failure = Failure::new(Code::Usage, "--endpoints lists no node");
        loop {
            for _ in 0..self.nodes.len() {
                let mut request = Request::new(message);
                if let Some(value) = &self.authorization {
                    request.metadata_mut().insert("authorization", value.clone());
                }
                failure = match timeout(self.timeout, send(&mut self.nodes[0], request)).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => from_status(&status),
                    Err(_) => timed_out(self.timeout),
                };
                if failure.code != Code::Unavailable {
                    return Err(failure);
                }
                self.nodes.rotate_left(1);
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(failure);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

pub(super) fn from_status(status: &Status) -> Failure {
    let other = || match status.code() {
        tonic::Code::Unimplemented | tonic::Code::OutOfRange => Error::Protocol(status.to_string()),
        _ => Error::Unavailable(status.message().to_owned()),
    };
    status::to_error(status).unwrap_or_else(other).into()
}

pub(super) fn timed_out(timeout: Duration) -> Failure {
    Error::Unavailable(format!("no response within {timeout:?}")).into()
}
