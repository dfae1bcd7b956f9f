//! The work between starting a node and returning it to the application.

use std::time::Duration;

use coracle_core::Index;

use crate::{BuildError, Node};

/// Interval at which a replay checks that it can still make progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of maximum election timeouts to wait for a leader. The other nodes may only start after this one.
const LEADER_TIMEOUTS: u32 = 3;

impl Node {
    /// Replays the log if the application has asked for that, or is adopting a durable initial state.
    pub(crate) async fn finish_start(self, waits_for_replay: bool) -> Result<Node, BuildError> {
        let link = self.typed_link();
        let at_risk = || {
            let status = self.raft_status();
            let initial = link.as_ref().map(|link| link.initial());
            initial.filter(|initial| initial.is_at_risk(status.base_index) && status.last_index > Index(1))
        };
        let is_needed = || waits_for_replay || at_risk().is_some();
        self.replay_while(is_needed).await?;
        // The stored commit index lags, so only a leader can tell whether the last entries are committed.
        let patience = self.election_timeout_max().saturating_mul(LEADER_TIMEOUTS);
        if is_needed() {
            if self.wait_for_leader(patience).await.is_some() {
                // A lost quorum does not prevent the start.
                let _ = self.catch_up().await;
            }
            self.replay_while(is_needed).await?;
        }
        if at_risk().is_some_and(|initial| !initial.is_unused())
            && let Err(error) = self.snapshot_for_new_members().await
        {
            tracing::error!(%error, "the initial state is not durable yet; do not change it");
        }
        Ok(self)
    }

    /// Waits for the entries that are known to be committed, unless applying them depends on peers.
    async fn replay_while(&self, is_needed: impl Fn() -> bool) -> Result<(), BuildError> {
        let committed = self.raft_status().commit_index;
        while is_needed() {
            // A failure is known before the node has stopped.
            let is_too_old = self.typed_link().is_some_and(|link| link.version_failure().is_some());
            if !self.is_running() || is_too_old || self.application_failure().is_some() {
                return Err(BuildError::Stopped(self.stopped().await));
            }
            let status = self.raft_status();
            if status.applied_index >= committed.min(status.durable_index) || status.is_state_behind {
                break;
            }
            if self.wait_until_applied(self.id(), committed, CHECK_INTERVAL).await.is_err() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }
}
