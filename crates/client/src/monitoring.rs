//! Measurements of nodes.

use coracle_level::{Error, Result};
use tokio::time;

use crate::{Client, client::read_error, failure::Failure, pb};

impl Client {
    /// Fetches the status and metrics of the node at `endpoint`, without retrying.
    /// The node starts recording latencies on the first such call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node does not respond. Older nodes return another error, and only offer their
    /// [status](Client::status).
    pub async fn measure(&self, endpoint: &str) -> Result<pb::Measurements> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.monitoring();
        let time_max = self.inner.options.status;
        match time::timeout(time_max, node.measure(pb::MeasureRequest {})).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(read_error(Failure::from_status(&status))),
            Err(_) => Err(Error::Unavailable(format!("no response within {} ms", time_max.as_millis()))),
        }
    }
}
