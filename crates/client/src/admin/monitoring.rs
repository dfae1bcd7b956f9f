//! Node metrics and diagnostics.

use coracle_level::{Error, Result};
use tokio::time;
use tonic::Response;

use crate::{
    Client,
    connection::failure::{Failure, RpcResult, read_error},
    pb,
};

impl Client {
    /// Fetches the status and metrics of the node at `endpoint`, without retrying.
    /// The node starts recording latencies on the first such call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node does not respond. Older nodes return another error, and only offer their
    /// [status](Client::status).
    pub async fn measure(&self, endpoint: &str) -> Result<pb::Measurements> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.monitoring();
        self.read_once(node.measure(pb::MeasureRequest {})).await
    }

    /// Fetches the name, data counts, certificate expiry and readiness of the node at `endpoint`, without retrying.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn inspect(&self, endpoint: &str) -> Result<pb::NodeDetails> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.inspection();
        self.read_once(node.inspect(pb::InspectRequest {})).await
    }

    /// Fetches the sync time of the node at `endpoint`, its round-trip time and clock skew to the other members, and
    /// its warnings about them, without retrying.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn diagnose(&self, endpoint: &str) -> Result<pb::Diagnosis> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.diagnostics();
        self.read_once(node.diagnose(pb::DiagnoseRequest {})).await
    }

    /// Fetches the problems of the node at `endpoint`, and the number of further failures that its cluster survives,
    /// without retrying.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn problems(&self, endpoint: &str) -> Result<pb::ProblemList> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.problems();
        self.read_once(node.list_problems(pb::ListProblemsRequest {})).await
    }

    /// Counts the Raft groups that run in the same process as the node at `endpoint`, but that this client cannot see.
    /// Does not retry.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn other_groups(&self, endpoint: &str) -> Result<u64> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.scope();
        Ok(self.read_once(node.get_scope(pb::GetScopeRequest {})).await?.other_groups)
    }

    /// Asks the node at `endpoint` whether the upgrade to its version is final, without retrying.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn upgrade_status(&self, endpoint: &str) -> Result<pb::UpgradeStatus> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.upgrades();
        self.read_once(node.get_upgrade_status(pb::GetUpgradeStatusRequest {})).await
    }

    /// Fetches the users and connections that load the node at `endpoint` most, without retrying. Requires the admin
    /// role.
    ///
    /// # Errors
    /// As for [`measure`](Client::measure).
    pub async fn heaviest_clients(&self, endpoint: &str) -> Result<pb::ListClientsResponse> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.diagnostics();
        self.read_once(node.list_clients(pb::ListClientsRequest {})).await
    }

    pub(super) async fn read_once<T>(&self, call: impl Future<Output = RpcResult<Response<T>>>) -> Result<T> {
        let time_max = self.inner.options.status;
        match time::timeout(time_max, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(read_error(Failure::from_status(&status))),
            Err(_) => Err(Error::Unavailable(format!("no response within {} ms", time_max.as_millis()))),
        }
    }
}
