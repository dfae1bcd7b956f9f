//! Decides when a node's user table can be used to authenticate clients.
//!
//! A partially replayed state may lack users, and an empty table would admit everyone. Once a table is complete, it
//! stays so: a rebuild keeps the last one published (C31), and a snapshot replaces it in one step.
//!
//! The store beside a typed state machine may not exist yet. The node then has no users until it applies the store's
//! creation, and knows them only once it has caught up with the store.

use std::time::Duration;

use coracle::{
    Node, NodeRole, Problem, ProblemKind,
    core::{Index, Withdrawal},
    internal::StoreState,
    level::{Error, ReadAt, Result, machine::wire::is_user_command, store::KvExt},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::internal::probes;

/// Time after startup for which a node looks for a leader before it relies on its own log.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after startup for which clients wait for the table, unless the node is cut off.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const WAITING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longer, because each check may read the end of the log.
const INCOMPLETE_POLL_INTERVAL: Duration = Duration::from_millis(500);

const INCOMPLETE: &str = "this node has not caught up with its cluster, so it cannot authenticate clients yet";
const LACKS_STORE: &str = "this node does not run its cluster's key-value store, so it cannot authenticate clients";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Table {
    /// Incomplete, but expected soon enough that clients wait for it.
    Awaited,
    Incomplete,
    /// Empty for as long as the store does not exist.
    WithoutStore,
    Complete,
}

/// Tracks whether the node's user table is complete. The default is complete.
#[derive(Clone)]
pub(crate) struct Completeness {
    table: watch::Receiver<Table>,
    node: Option<Node>,
}

impl Default for Completeness {
    fn default() -> Completeness {
        Completeness { table: watch::channel(Table::Complete).1, node: None }
    }
}

impl Completeness {
    /// Spawns a task on `tasks` that monitors the node until its table is complete.
    pub(crate) async fn follow(node: &Node, tasks: &mut JoinSet<()>) -> Completeness {
        if probes::INCOMPLETE_USER_TABLE.is_on() {
            return Completeness::default();
        }
        let is_complete = matches!(StoreState::of(node), StoreState::Running(store) if has_replayed(store) && continues_stored_users(store));
        if node.kv().users().is_none() {
            return Completeness::without_users(node, tasks).await;
        }
        if is_complete {
            return Completeness::default();
        }
        let (table, receiver) = watch::channel(Table::Awaited);
        let completeness = Completeness { table: receiver, node: Some(node.clone()) };
        let node = node.clone();
        tasks.spawn(async move {
            let store = wait_for_store(&node, &table).await;
            let confirmed = async {
                while store.kv().get_many(ReadAt::Linearizable, Vec::new()).await.is_err() {
                    sleep(WAITING_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = confirmed => {}
                () = complete_without_quorum(store, &table) => {}
            }
            table.send_replace(Table::Complete);
        });
        completeness
    }

    /// Follows a node that has no key-value store, although the other members may have one.
    async fn without_users(node: &Node, tasks: &mut JoinSet<()>) -> Completeness {
        if !StoreState::can_be_beside(node) {
            return Completeness::default();
        }
        let (table, mut receiver) = watch::channel(Table::Awaited);
        tasks.spawn(look_for_creation(node.clone(), table));
        if node.group().raft_status().leader.is_some() {
            // This usually takes one round trip, and keeps the server from starting unready.
            let _ = receiver.wait_for(|table| *table != Table::Awaited).await;
        }
        Completeness { table: receiver, node: Some(node.clone()) }
    }

    pub(crate) fn is_complete(&self) -> bool {
        let table = *self.table.borrow();
        match (table, &self.node) {
            (Table::WithoutStore, Some(node)) => match StoreState::of(node) {
                StoreState::NotCreated => true,
                StoreState::Joining => false,
                StoreState::Running(_) => node.kv().users().is_none(),
            },
            _ => table == Table::Complete,
        }
    }

    /// Checks that the table is complete. Waits for it if the node has only just started.
    ///
    /// # Errors
    /// [`Error::Unavailable`], so that the client tries another node instead of doubting its credentials.
    pub(crate) async fn check(&self) -> Result<()> {
        if self.is_complete() {
            return Ok(());
        }
        let _ = self.table.clone().wait_for(|table| *table != Table::Awaited).await;
        if self.is_complete() { Ok(()) } else { Err(Error::Unavailable(self.problem().cause)) }
    }

    /// Describes why the table is not complete.
    pub(super) fn problem(&self) -> Problem {
        let lacks_store =
            |node: &Node| matches!(StoreState::of(node), StoreState::Joining) && node.kv().users().is_none();
        let (cause, step) = match self.node.as_ref().is_some_and(lacks_store) {
            true => (LACKS_STORE, "Restart it with `key_value_store(true)`."),
            false => (INCOMPLETE, "Wait for it to catch up, and check that the cluster has a leader."),
        };
        Problem::critical(ProblemKind::UsersUnknown, cause, step)
    }
}

/// Returns once a node without the option would have applied the store's creation, as far as it can tell.
async fn look_for_creation(node: Node, table: watch::Sender<Table>) {
    let started = Instant::now();
    while !matches!(timeout(LEADER_TIMEOUT, StoreState::confirmed(&node)).await, Ok(Ok(_))) {
        let is_cut_off = is_cut_off(&node, started);
        if is_cut_off && !StoreState::is_about_to_exist(&node).await {
            break;
        }
        pause(&table, is_cut_off, started).await;
    }
    table.send_replace(Table::WithoutStore);
}

/// Returns the group that holds the users, once it runs on this node.
async fn wait_for_store<'a>(node: &'a Node, table: &watch::Sender<Table>) -> &'a Node {
    let mut awaited_since = Instant::now();
    loop {
        let is_confirmed = *table.borrow() == Table::WithoutStore;
        let state = match StoreState::of(node) {
            // A replica that is replaying its log may not have reached the creation yet.
            StoreState::NotCreated if !is_confirmed => {
                timeout(LEADER_TIMEOUT, StoreState::confirmed(node)).await.ok().and_then(std::result::Result::ok)
            }
            state => Some(state),
        };
        table.send_replace(match state {
            Some(StoreState::NotCreated) => {
                awaited_since = Instant::now();
                Table::WithoutStore
            }
            _ if awaited_since.elapsed() < WAIT_TIMEOUT => Table::Awaited,
            _ => Table::Incomplete,
        });
        if let Some(StoreState::Running(store)) = state {
            return store;
        }
        sleep(WAITING_POLL_INTERVAL).await;
    }
}

/// Returns once the node's own data shows that its table is complete. Meanwhile, times out the waiting clients.
async fn complete_without_quorum(node: &Node, table: &watch::Sender<Table>) {
    let started = Instant::now();
    loop {
        let is_cut_off = is_cut_off(node, started);
        // The stored commit index lags (C6), so a lost state may have applied any entry in the log.
        if has_replayed(node)
            && (continues_stored_users(node) || is_cut_off && !node.group().has_unapplied(is_user_command).await)
        {
            return;
        }
        pause(table, is_cut_off, started).await;
    }
}

fn is_cut_off(node: &Node, started: Instant) -> bool {
    let status = node.group().raft_status();
    // A node with a full disk cannot catch up with its leader.
    started.elapsed() >= LEADER_TIMEOUT && (status.leader.is_none() || status.is_full)
}

/// Waits for the next check. Times out the waiting clients once the table is overdue.
async fn pause(table: &watch::Sender<Table>, is_cut_off: bool, started: Instant) {
    if is_cut_off || started.elapsed() >= WAIT_TIMEOUT {
        table.send_replace(Table::Incomplete);
        sleep(INCOMPLETE_POLL_INTERVAL).await;
    } else {
        sleep(WAITING_POLL_INTERVAL).await;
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
    let status = node.group().raft_status();
    // The role can change before the status that commits the membership is published.
    let has_joined = is_member
        && status.membership.node(status.id).is_some()
        && (status.leader.is_none() || status.membership_index <= status.commit_index);
    // A node that bootstraps the cluster writes the first entry itself, so that entry says nothing about what the
    // cluster has done since. The exception is an only member that has withdrawn, which may never write another.
    let is_alone = matches!(node.withdrawal(), Some(Withdrawal::AddressInOtherCluster { .. }));
    let first = if is_alone { Index::ZERO } else { Index(2) };
    let applied = status.applied_index.plus(status.waiting_fillers);
    has_joined && !status.is_state_behind && applied >= status.commit_index.max(first)
}
