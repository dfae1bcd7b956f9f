//! Runs a task while the node leads.

use std::time::Duration;

use coracle_core::{ClusterId, Term};
use tokio::time::sleep;

use crate::{error::StopReason, handle::Group, internal::probes};

/// Delay before a new leader checks again that it has applied the earlier entries.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Identifies one leadership, for [`Group::while_leader`]. A later leader's token is greater.
///
/// That also holds across a restore or a recovery, which skips terms, so a receiver only needs to keep the highest
/// `term`. Only the clock orders two restores of one backup, unless the second uses `Recovery::skip_past`. Tokens from
/// different groups, or from unrelated clusters, have no meaningful order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct FencingToken {
    /// The leader's term.
    pub term: Term,
    /// The cluster's ID.
    pub cluster: ClusterId,
}

impl Group {
    /// Runs `task` whenever this node is the leader, and returns its output if it finishes.
    ///
    /// The task starts once the node has applied every entry from earlier leaders. Its future is dropped when the
    /// leadership ends, and `task` is called again for the next one.
    ///
    /// **An old and a new leader's tasks can overlap**, because a leader that is cut off or paused learns late that it
    /// has been replaced. Send the [`FencingToken`] with each effect, so that the receiver can reject an old leader, or
    /// give each effect a key by which the receiver drops repeats.
    ///
    /// ```
    /// # async fn example(node: coracle_node::Group) {
    /// let reporting = node.while_leader(|token| async move {
    ///     loop {
    ///         println!("sending reports in term {}", token.term);
    ///         tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    ///     }
    /// });
    /// let stopped: Result<(), _> = reporting.await;
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the reason if the node stops first.
    pub async fn while_leader<F: Future>(
        &self,
        mut task: impl FnMut(FencingToken) -> F,
    ) -> Result<F::Output, StopReason> {
        let mut leadership = self.shared.leadership.clone();
        loop {
            let elected = leadership.wait_for(|current| current.leader == Some(self.id())).await.map(|it| *it);
            let Ok(own) = elected else { break };
            let is_current = || *self.shared.leadership.borrow() == own;
            let leading = async {
                let starts_early = probes::LEADER_TASK_STARTS_EARLY.is_on();
                while !starts_early && (self.read_barrier().await.is_err() || !is_current()) {
                    sleep(RETRY_DELAY).await;
                }
                let cluster = self.raft_status().membership.cluster;
                task(FencingToken { cluster, term: own.term }).await
            };
            let has_stopped = tokio::select! {
                biased;
                has_stopped = async { leadership.wait_for(|current| *current != own).await.is_err() } => has_stopped,
                output = leading => return Ok(output),
            };
            if has_stopped {
                break;
            }
        }
        Err(self.stopped().await)
    }
}
