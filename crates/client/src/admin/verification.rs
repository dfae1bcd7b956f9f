//! Replica comparison: checks that all replicas hold the same data.

use std::time::Duration;

use coracle_level::{Error, Result};
use tokio::time;

use super::ClusterError;
use crate::{
    Client,
    connection::failure::{Failure, RequestKind, is_unsupported, read_error},
    pb,
    routing::Target,
};

/// Polling interval for the verdict.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Client {
    /// Makes every replica hash its state at the same revision, and returns the verdict. Requires the admin role.
    ///
    /// The call takes as long as the hashing: the client's deadline only limits the time without a leader. With
    /// `trust_majority`, a replica that disagrees with the majority is rebuilt even if the verdict would otherwise be
    /// `unconfirmed` or `rebuild-failed`.
    ///
    /// # Errors
    /// [`ClusterError::Call`], as for a read.
    pub async fn verify(&self, trust_majority: bool) -> std::result::Result<pb::Comparison, ClusterError> {
        // A retry joins the first attempt's replica comparison, or starts an equivalent one.
        let started = self.inner.call(RequestKind::SlowRead, Target::Leader, |node| async move {
            match node.verification().start(pb::StartComparisonRequest { trust_majority }).await {
                Ok(started) => Ok(started.into_inner().revision),
                Err(status) if is_unsupported(&status) => {
                    Err(Failure::Error(Error::Unsupported("comparing replicas needs cluster format 9".to_owned())))
                }
                Err(status) => Err(status.into()),
            }
        });
        let revision = started.await?;
        loop {
            let latest = self.inner.call(RequestKind::Read, Target::Leader, |node| async move {
                Ok(node.verification().latest(pb::LatestComparisonRequest { revision }).await?.into_inner())
            });
            match latest.await?.comparison {
                Some(comparison) if comparison.revision >= revision => return Ok(comparison),
                _ => time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the latest replica comparison that the node at `endpoint` has applied, without retrying.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node does not respond. Older nodes return another error.
    pub async fn last_comparison(&self, endpoint: &str) -> Result<Option<pb::Comparison>> {
        let mut node = self.endpoint(endpoint).map_err(read_error)?.verification();
        Ok(self.read_once(node.latest(pb::LatestComparisonRequest { revision: 0 })).await?.comparison)
    }
}
