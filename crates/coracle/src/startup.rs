//! The work between starting a node and returning it to the application.

use std::time::Duration;

use coracle_core::Index;
use coracle_node::{Problem, ProblemKind, StopReason};
use coracle_typed::wire::Command;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::{BuildError, Node};

/// Interval at which a replay checks that it can still make progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of maximum election timeouts to wait for a leader. The other nodes may only start after this one.
const LEADER_TIMEOUTS: u32 = 3;

/// The time that a process's latest run of starts has waited for leaders, and when the last wait ended. Groups that
/// start one after another share one limit, as if they had started together.
#[derive(Default)]
pub(crate) struct LeaderWaits(Mutex<Option<(Duration, Instant)>>);

impl LeaderWaits {
    /// Runs `wait` for the remaining part of `limit`. A pause of that length starts a new run.
    async fn run(&self, limit: Duration, wait: impl Future<Output = ()>) {
        let start = Instant::now();
        let latest = self.0.lock().filter(|(_, ended)| ended.elapsed() < limit);
        let waited = latest.map_or(Duration::ZERO, |(waited, _)| waited);
        let _ = timeout(limit.saturating_sub(waited), wait).await;
        *self.0.lock() = Some((waited + start.elapsed(), Instant::now()));
    }
}

impl Node {
    /// Replays the log, so that a release that cannot apply it never appears healthy, and stores the initial state.
    pub(crate) async fn finish_start(self, waits: &LeaderWaits) -> Result<Node, BuildError> {
        // No entry can fail in the key-value store (C20), and operators need its node even while it cannot apply any.
        if self.parts.local.is_some() {
            return Ok(self);
        }
        match self.replay_log(waits).await {
            Ok(()) => self.adopt_initial_state().await,
            // The group has been deleted, or its process is shutting down.
            Err(BuildError::Stopped(StopReason::Shutdown)) => {}
            Err(error) => return Err(error),
        }
        Ok(self)
    }

    async fn replay_log(&self, waits: &LeaderWaits) -> Result<(), BuildError> {
        // A cluster that has just been bootstrapped has nothing to replay.
        if self.group().raft_status().last_index == Index(1) && !self.lacks_initial_state() {
            return Ok(());
        }
        self.replay_committed().await?;
        // The stored commit index lags, so only a leader can tell whether the last entries are committed.
        let limit = self.group().election_timeout_max().saturating_mul(LEADER_TIMEOUTS);
        let catch_up = async {
            if self.wait_for_leader(limit).await.is_some() {
                // A lost quorum does not prevent the start.
                let _ = self.group().catch_up().await;
            }
        };
        waits.run(limit, catch_up).await;
        self.replay_committed().await
    }

    /// Makes a snapshot take the place of an initial state that the log does not store.
    async fn adopt_initial_state(&self) {
        // An entry that is not known to be committed may yet show that the value has changed. The node's background
        // task takes the snapshot once it has caught up.
        let is_declaration = |data: &[u8]| matches!(Command::decode(data), Some(Command::Declare(_)));
        if self.lacks_initial_state()
            && self.group().raft_status().applied_index > Index::ZERO
            && !self.group().has_unapplied(is_declaration).await
            && let Err(error) = self.group().snapshot_for_new_members().await
        {
            tracing::error!(%error, "the initial state is not stored yet; do not change it");
        }
    }

    /// Returns whether the entries depend on the value that the application has passed, and the log will not store it.
    fn lacks_initial_state(&self) -> bool {
        self.typed_link().is_some_and(|link| {
            let initial = link.initial();
            (!initial.is_unused() || link.is_initial_oversized())
                && initial.is_at_risk(self.group().raft_status().base_index)
        })
    }

    pub(crate) fn initial_state_problem(&self) -> Option<Problem> {
        let cause = "the initial state is not stored, so a release that changes it would rewrite history".to_owned();
        let step = "Keep the value unchanged. If this lasts, fix the snapshot error in the node's log, and restart it.";
        self.lacks_initial_state().then(|| Problem::warning(ProblemKind::InitialState, cause, step))
    }

    /// Waits for the entries that are known to be committed, unless applying them depends on peers.
    async fn replay_committed(&self) -> Result<(), BuildError> {
        let committed = self.group().raft_status().commit_index;
        loop {
            // A failure is known before the node has stopped.
            if !self.is_running() || self.group().application_failure().is_some() {
                return Err(BuildError::Stopped(self.stopped().await));
            }
            let status = self.group().raft_status();
            // This follows the status, in which a suspended state counts as behind.
            if let Some(reason) = self.suspension() {
                self.shutdown().await;
                return Err(BuildError::Stopped(coracle_node::StopReason::Application(reason)));
            }
            if status.applied_index.plus(status.waiting_fillers) >= committed.min(status.durable_index)
                || status.is_state_behind
            {
                break;
            }
            if self.wait_until_applied(self.id(), committed, CHECK_INTERVAL).await.is_err() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }
}
