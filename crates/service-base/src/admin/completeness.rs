//! Decides when a node's user table can be used to authenticate clients.
//!
//! A partially replayed state may lack users, and an empty table would admit everyone. Once a table is complete, it
//! stays so: a rebuild keeps the last one published (C31), and a snapshot replaces it in one step.

use std::time::Duration;

use coracle::{
    Node, NodeRole,
    core::Index,
    level::{Error, ReadAt, Result, wire::is_user_command},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::internal::probes;

/// Time after startup for which a node looks for a leader before it relies on its own log.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after startup for which clients wait for the table, unless the node is cut off.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const WAITING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longer, because each check may read the end of the log.
const INCOMPLETE_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const INCOMPLETE: &str =
    "this node has not caught up with its cluster, so it cannot authenticate clients yet";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Table {
    /// Incomplete, but expected soon enough that clients wait for it.
    Awaited,
    Incomplete,
    Complete,
}

/// Tracks whether the node's user table is complete. The default is complete.
#[derive(Clone)]
pub(crate) struct Completeness(watch::Receiver<Table>);

impl Default for Completeness {
    fn default() -> Completeness {
        Completeness(watch::channel(Table::Complete).1)
    }
}

impl Completeness {
    /// Spawns a task on `tasks` that monitors the node until its table is complete.
    pub(crate) fn follow(node: &Node, tasks: &mut JoinSet<()>) -> Completeness {
        if probes::INCOMPLETE_USER_TABLE.is_on() {
            return Completeness::default();
        }
        if node.kv().users().is_none() || has_replayed(node) && continues_stored_users(node) {
            return Completeness::default();
        }
        let (node, (table, receiver)) = (node.clone(), watch::channel(Table::Awaited));
        tasks.spawn(async move {
            let confirmed = async {
                while node.kv().get_many(ReadAt::Linearizable, Vec::new()).await.is_err() {
                    sleep(WAITING_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = confirmed => {}
                () = complete_without_quorum(&node, &table) => {}
            }
            table.send_replace(Table::Complete);
        });
        Completeness(receiver)
    }

    pub(crate) fn is_complete(&self) -> bool {
        *self.0.borrow() == Table::Complete
    }

    /// Checks that the table is complete. Waits for it if the node has only just started.
    ///
    /// # Errors
    /// [`Error::Unavailable`], so that the client tries another node instead of doubting its credentials.
    pub(crate) async fn check(&self) -> Result<()> {
        if self.is_complete() {
            return Ok(());
        }
        let _ = self.0.clone().wait_for(|table| *table != Table::Awaited).await;
        if self.is_complete() { Ok(()) } else { Err(Error::Unavailable(INCOMPLETE.to_owned())) }
    }
}

/// Returns once the node's own data shows that its table is complete. Meanwhile, times out the waiting clients.
async fn complete_without_quorum(node: &Node, table: &watch::Sender<Table>) {
    let started = Instant::now();
    loop {
        // A node with a full disk cannot catch up with its leader.
        let status = node.raft_status();
        let is_cut_off = started.elapsed() >= LEADER_TIMEOUT && (status.leader.is_none() || status.is_full);
        // The stored commit index lags (C6), so a lost state may have applied any entry in the log.
        if has_replayed(node)
            && (continues_stored_users(node) || is_cut_off && !node.has_unapplied(is_user_command).await)
        {
            return;
        }
        if is_cut_off || started.elapsed() >= WAIT_TIMEOUT {
            table.send_replace(Table::Incomplete);
            sleep(INCOMPLETE_POLL_INTERVAL).await;
        } else {
            sleep(WAITING_POLL_INTERVAL).await;
        }
    }
}

/// Returns whether the node has users, and started from a stored state. Such a state contains every user change that
/// the node published, except while its disk was full.
fn continues_stored_users(node: &Node) -> bool {
    node.has_stored_users() && node.kv().users().is_some_and(|users| !users.table().is_empty())
}

/// Returns whether the node is a member, and has applied everything that it knows to be committed.
fn has_replayed(node: &Node) -> bool {
    let is_member = !matches!(node.status().role(), Some(NodeRole::Joining | NodeRole::Removed));
    let status = node.raft_status();
    // The role can change before the status that commits the membership is published.
    let has_joined = is_member
        && status.membership.node(status.id).is_some()
        && (status.leader.is_none() || status.membership_index <= status.commit_index);
    // A node that bootstraps the cluster writes the first entry itself, so that entry says nothing about what the
    // cluster has done since.
    has_joined && !status.is_state_behind && status.applied_index >= status.commit_index.max(Index(2))
}
