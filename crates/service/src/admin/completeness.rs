//! Decides when a node's user table can be used to authenticate clients.
//!
//! A state that is still being replayed lacks users, and an empty table would admit everyone. Once a table is complete,
//! it stays so: a rebuild keeps the last one published (C31), and a snapshot replaces it in one step.

use std::time::Duration;

use coracle::{
    Node, NodeRole,
    level::{Error, ReadAt, Result},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

/// Time after the start for which a node without users looks for a leader, whose cluster may have added some.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after the start until which clients wait for the table instead of being rejected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const INCOMPLETE: &str =
    "this node has not caught up with its cluster, so it cannot authenticate clients yet";

/// Tells whether the node's user table is complete. The default is complete.
#[derive(Clone)]
pub(crate) struct Completeness {
    is_complete: watch::Receiver<bool>,
    started: Instant,
}

impl Default for Completeness {
    fn default() -> Completeness {
        Completeness { is_complete: watch::channel(true).1, started: Instant::now() }
    }
}

impl Completeness {
    /// Follows a node with a task on `tasks`, until its table is complete.
    pub(crate) fn follow(node: &Node, tasks: &mut JoinSet<()>) -> Completeness {
        let (node, started) = (node.clone(), Instant::now());
        if is_complete_locally(&node, started) {
            return Completeness::default();
        }
        let (complete, is_complete) = watch::channel(false);
        tasks.spawn(async move {
            let confirmed = async {
                while node.kv().get_many(ReadAt::Linearizable, Vec::new()).await.is_err() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let replayed = async {
                while !is_complete_locally(&node, started) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = confirmed => {}
                () = replayed => {}
            }
            complete.send_replace(true);
        });
        Completeness { is_complete, started }
    }

    pub(crate) fn is_complete(&self) -> bool {
        *self.is_complete.borrow()
    }

    /// Checks that the table is complete. Waits for it if the node has only just started.
    ///
    /// # Errors
    /// [`Error::Unavailable`], so that the client tries another node instead of doubting its credentials.
    pub(crate) async fn check(&self) -> Result<()> {
        if !self.is_complete() {
            let mut is_complete = self.is_complete.clone();
            let _ = timeout_at(self.started + WAIT_TIMEOUT, is_complete.wait_for(|it| *it)).await;
        }
        if self.is_complete() { Ok(()) } else { Err(Error::Unavailable(INCOMPLETE.to_owned())) }
    }
}

/// Returns whether the node's own data shows that its table is complete, which needs no quorum.
fn is_complete_locally(node: &Node, started: Instant) -> bool {
    let Some(users) = node.kv().users() else { return true };
    let is_member = !matches!(node.status().role(), Some(NodeRole::Joining | NodeRole::Removed));
    let status = node.raft_status();
    // The role can change before the status that commits the membership is published.
    let has_joined = is_member
        && status.membership.node(status.id).is_some()
        && (status.leader.is_none() || status.membership_index <= status.commit_index);
    // A stored state has every user that it ever published. A lost one may have applied any entry in the log, because
    // the stored commit index lags (C6).
    let required = if node.has_stored_users() { status.commit_index } else { status.last_index };
    if !has_joined || status.is_state_behind || status.applied_index < required {
        return false;
    }
    // The first user may have been added while this node was down. A node with a full disk cannot find out.
    let is_cut_off = started.elapsed() >= LEADER_TIMEOUT && (status.leader.is_none() || status.is_full);
    is_cut_off || !users.table().is_empty()
}
