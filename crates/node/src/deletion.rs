//! Deletion of replicas and whole groups (C32).

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use coracle_core::{GroupId, Index, Membership, MembershipChange, NodeId, Status};
use coracle_replica::{Tombstone, TombstoneError};
use coracle_storage::{RecoveredLog, StorageError};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    MembershipError,
    bootstrap::{
        persist::membership_state,
        tombstone::{self, Deletion},
    },
    cluster::{
        removal::{RemovalMessage, Standing, ask_members},
        shared_state::{MembershipState, SharedNodeState},
    },
    error::{Configuration, StartError},
    groups::Groups,
    host::{GroupHost, HostedGroup, Reservation},
    inbox::Lifecycle,
    internal::probes,
    process::Process,
};

/// Timeout for a removal that is in progress.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval for such a removal.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between scans for replicas whose group was deleted while this process was away.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of groups that such a scan checks at a time.
const ORPHAN_CHECKS_MAX: usize = 64;

/// Error from deleting a replica or a group.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// This process has never hosted a replica for the group.
    #[error("this process has no replica of group {group}")]
    NotFound {
        /// The group.
        group: GroupId,
    },
    /// Neither this replica nor a reachable member has seen a committed removal.
    #[error("this process is still a member of group {group}, as far as it can tell; remove it with `leave` first")]
    NotRemoved {
        /// The group.
        group: GroupId,
    },
    /// The group is starting or being deleted, or is running when the call requires it to be stopped.
    #[error("group {group} is in use in this process; shut it down, or wait until it has started")]
    InUse {
        /// The group.
        group: GroupId,
    },
    /// Deleting a whole group needs a running replica that is a member.
    #[error(
        "this process is not a running member of group {group}; start the group first, or delete it from another member"
    )]
    NotRunning {
        /// The group.
        group: GroupId,
    },
    /// The other members could not be removed.
    #[error("cannot remove the other members of group {group}: {source}")]
    Members {
        /// The group.
        group: GroupId,
        /// The membership change's outcome.
        source: MembershipError,
    },
    /// The store cannot delete groups.
    #[error("the {engine} store does not support deleting groups")]
    Unsupported {
        /// The store's engine.
        engine: &'static str,
    },
    /// The process has been shut down.
    #[error("the process has been shut down")]
    Closed,
    /// The store failed. If the tombstone was written, calling again finishes the deletion.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<StartError> for DeleteError {
    fn from(error: StartError) -> DeleteError {
        match error {
            StartError::Closed => DeleteError::Closed,
            StartError::Storage(error) => DeleteError::Storage(error),
            StartError::Configuration(Configuration::GroupTaken { group }) => DeleteError::InUse { group },
            other => DeleteError::Storage(StorageError::Stopped(other.to_string())),
        }
    }
}

impl Groups {
    /// Deletes this process's replica after it has been removed from the group, and reclaims its space. A running
    /// replica is shut down first.
    ///
    /// Remove the process with [`Group::leave`](crate::Group::leave) beforehand. This call waits for a removal that is
    /// in progress, and asks the other members if the replica has missed it. A tombstone remains, so the group can only
    /// start here again by joining, as a learner. Deleting a replica twice is not an error.
    ///
    /// State that your state machine keeps outside the node's store is yours to delete afterwards.
    ///
    /// # Errors
    /// Returns [`DeleteError::NotRemoved`], and deletes nothing, unless the removal is committed.
    pub async fn delete_replica(&self, group: GroupId) -> Result<(), DeleteError> {
        let process = &self.process;
        check_support(process)?;
        let mut known = None;
        if let Some(hosted) = process.host.hosted(group) {
            let view = || View::of_running(&hosted.state).ok_or(DeleteError::InUse { group });
            known = Some(wait_for_removal(process, group, view).await?);
            probes::REPLICA_DELETION.widen();
            stop(process, &hosted).await;
        }
        let Some(stopped) = Stopped::read(process, group).await? else { return Ok(()) };
        // The node may have been added again just before the replica stopped.
        let view = View {
            standing: Standing::latest(known.into_iter().chain(stopped.view.standing.clone())),
            ..stopped.view.clone()
        };
        let (tombstone, is_group_deleted) = match wait_for_removal(process, group, || Ok(view.clone())).await? {
            Standing::Removed { index, membership, .. } => {
                (stopped.checked_tombstone(self.id(), index, &membership)?, false)
            }
            _ => (stopped.unchecked_tombstone(), true),
        };
        stopped.delete(process, tombstone, is_group_deleted).await
    }

    /// Deletes a whole group, on every member. The group must be running here, with this process as a voter.
    ///
    /// This removes all other members, deletes the local replica, and notifies the others, which delete theirs in the
    /// background. A process that is down deletes its replica soon after it has started the group again, provided that
    /// it can reach this one. The group's number cannot be bootstrapped again in these processes.
    ///
    /// # Errors
    /// Fails if the group has no quorum. If the call fails or is cancelled after the others were removed, the group
    /// lives on in this process alone; start it if it has stopped, and call this again.
    pub async fn delete_group(&self, group: GroupId) -> Result<(), DeleteError> {
        let process = &self.process;
        let own = self.id();
        check_support(process)?;
        let (Some(node), Some(hosted)) = (process.host.node(group), process.host.hosted(group)) else {
            return match process.host.is_group_deleted(group) {
                true => self.delete_replica(group).await,
                false => Err(DeleteError::NotRunning { group }),
            };
        };
        let failed = |source| DeleteError::Members { group, source };
        // A replica that is catching up does not know the members yet, and would mistake itself for the last member.
        if hosted.state.membership() != MembershipState::Member {
            return Err(DeleteError::NotRunning { group });
        }
        let members = node.raft_status().membership.clone();
        let remove: Vec<NodeId> = members.nodes.iter().map(|node| node.id).filter(|id| *id != own).collect();
        if !remove.is_empty() {
            node.change_membership(MembershipChange { set: Vec::new(), remove }).await.map_err(failed)?;
        }
        let mut status = node.shared.status.clone();
        let is_alone = timeout(REMOVAL_TIMEOUT, status.wait_for(|status| is_last_member(status)))
            .await
            .is_ok_and(|waited| waited.is_ok());
        if is_alone {
            probes::GROUP_DELETION.widen();
            stop(process, &hosted).await;
        }
        // Another node may have joined just before the replica stopped.
        let last = node.raft_status();
        if !is_alone || !is_last_member(&last) {
            return Err(failed(MembershipError::Unknown));
        }
        if let Some(stopped) = Stopped::read(process, group).await? {
            let tombstone = stopped.checked_tombstone(own, last.membership_index, &last.membership)?;
            stopped.delete(process, tombstone, true).await?;
        }
        ask_members(&process.transport, &members, own, RemovalMessage::GroupDeleted { group }).await;
        Ok(())
    }

    /// Deletes a stopped replica although its removal is not committed.
    ///
    /// Use this only after the group has lost its quorum and another process has recovered it as a new cluster, so that
    /// this process can join that cluster. In a working group, it has the effect of a lost disk: writes that only a
    /// bare majority holds are at risk.
    ///
    /// # Errors
    /// Returns [`DeleteError::InUse`] if the group is running.
    pub async fn abandon_replica(&self, group: GroupId) -> Result<(), DeleteError> {
        check_support(&self.process)?;
        let Some(stopped) = Stopped::read(&self.process, group).await? else { return Ok(()) };
        let tombstone = stopped.unchecked_tombstone();
        stopped.delete(&self.process, tombstone, false).await
    }
}

fn check_support(process: &Process) -> Result<(), DeleteError> {
    let store = process.resources()?.store;
    if store.roles().deletion.is_some() { Ok(()) } else { Err(DeleteError::Unsupported { engine: store.engine() }) }
}

fn is_last_member(status: &Status) -> bool {
    status.membership_index <= status.commit_index
        && matches!(&status.membership.nodes[..], [only] if only.id == status.id)
}

async fn stop(process: &Process, hosted: &HostedGroup) {
    hosted.inbox.advance(Lifecycle::ShuttingDown);
    process.host.wait_until_gone(hosted).await;
}

/// A replica's own knowledge of its membership.
#[derive(Clone)]
struct View {
    members: Membership,
    /// `None` while the replica is catching up, since its log may then omit the node without a removal.
    standing: Option<Standing>,
}

impl View {
    fn new(members: Membership, standing: Standing, state: MembershipState) -> View {
        let is_catching_up = matches!(standing, Standing::Removed { .. }) && state != MembershipState::Removed;
        View { members, standing: (!is_catching_up).then_some(standing) }
    }

    fn of_running(state: &SharedNodeState) -> Option<View> {
        let status = state.status()?;
        let standing = Standing::new(status.id, &status.membership, status.membership_index, status.commit_index);
        Some(View::new(status.membership.clone(), standing, state.membership()))
    }

    /// Returns the latest standing that this replica or any member knows.
    async fn consult(&self, process: &Process, group: GroupId) -> Option<Standing> {
        let node = process.identity.node;
        let cluster = self.members.cluster;
        let answers =
            ask_members(&process.transport, &self.members, node, RemovalMessage::Ask { group, cluster, node });
        Standing::latest(answers.await.into_iter().chain(self.standing.clone()))
    }
}

/// Returns the evidence of this node's removal, after waiting for one that is in progress.
async fn wait_for_removal(
    process: &Process,
    group: GroupId,
    view: impl Fn() -> Result<View, DeleteError>,
) -> Result<Standing, DeleteError> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    loop {
        match view()?.consult(process, group).await {
            Some(standing @ (Standing::Removed { .. } | Standing::GroupDeleted)) => return Ok(standing),
            Some(Standing::Leaving(_)) if Instant::now() < deadline => sleep(REMOVAL_INTERVAL).await,
            _ => return Err(DeleteError::NotRemoved { group }),
        }
    }
}

/// A replica that cannot start until this value is dropped.
struct Stopped {
    group: GroupId,
    log: RecoveredLog,
    view: View,
    reservation: Reservation,
}

impl Stopped {
    /// Reads a replica from the store. Returns `None` if it is deleted, after finishing the deletion if necessary.
    async fn read(process: &Process, group: GroupId) -> Result<Option<Stopped>, DeleteError> {
        let resources = process.resources()?;
        let reservation = process.host.clone().reserve(group).map_err(StartError::from)?;
        let cluster = resources.identity.cluster(group).ok_or(DeleteError::NotFound { group })?;
        let node = process.identity.node;
        let incarnation = process.identity.incarnation;
        let reading = resources.blocking(move |resources| {
            let log = resources.store.log();
            if let Some((deletion, true)) = tombstone::read(&*log, group)? {
                // Even after a finished deletion, a refused start may have opened the state machine's data again.
                tombstone::finish(resources, group, deletion)?;
                return Ok(None);
            }
            let log = log.recover(group, 0)?;
            let RecoveredLog { hard_state, base, memberships, .. } = &log;
            let first =
                || (base.membership_index, base.membership.clone().unwrap_or(Membership::new(cluster, Vec::new())));
            let (index, members) = memberships.last().cloned().unwrap_or_else(first);
            let standing = Standing::new(node, &members, index, hard_state.commit_index.max(base.index));
            let view = View::new(members, standing, membership_state(node, incarnation, &log));
            Ok(Some(Stopped { group, log, view, reservation }))
        });
        Ok(reading.await?)
    }

    /// Returns the tombstone if the committed `membership` at `index` shows that the group does not need this replica.
    fn checked_tombstone(&self, node: NodeId, index: Index, membership: &Membership) -> Result<Tombstone, DeleteError> {
        Tombstone::new(node, &self.log, (index, membership)).map_err(|error| match error {
            TombstoneError::Damaged { .. } => StorageError::damaged("the log", error.to_string()).into(),
            _ => DeleteError::NotRemoved { group: self.group },
        })
    }

    fn unchecked_tombstone(&self) -> Tombstone {
        Tombstone::abandon(self.view.members.cluster, &self.log)
    }

    /// Deletes the replica. Once started, this runs to completion even if the caller is cancelled.
    async fn delete(self, process: &Process, tombstone: Tombstone, is_group_deleted: bool) -> Result<(), DeleteError> {
        let Stopped { group, reservation, .. } = self;
        let deletion = Deletion { tombstone, is_group_deleted, is_finished: false };
        let host = process.host.clone();
        let resources = process.resources()?;
        let deleting = resources.blocking(move |resources| {
            let _reservation = reservation;
            tombstone::begin(resources, group, deletion)?;
            host.set_deleted(group, deletion);
            probes::TOMBSTONE_WRITTEN.widen();
            tombstone::finish(resources, group, deletion)?;
            tracing::info!(%group, is_group_deleted, "deleted a replica");
            Ok(())
        });
        Ok(deleting.await?)
    }
}

/// Deletes running replicas whose group another process has deleted. Checks groups that were reported as deleted, and
/// groups that stay leaderless, since this process may have missed the report.
pub(crate) async fn delete_orphans(process: Weak<Process>, host: Arc<GroupHost>) {
    let mut leaderless = BTreeSet::new();
    let mut due = Instant::now() + ORPHAN_INTERVAL;
    loop {
        let suspects = match timeout_at(due, host.suspects()).await {
            Ok(reported) => reported,
            Err(_) => {
                due = Instant::now() + ORPHAN_INTERVAL;
                let earlier = std::mem::replace(&mut leaderless, leaderless_groups(&host));
                &earlier & &leaderless
            }
        };
        let mut checks = JoinSet::new();
        for group in suspects {
            if checks.len() >= ORPHAN_CHECKS_MAX {
                checks.join_next().await;
            }
            let Some(process) = process.upgrade() else { return };
            checks.spawn(delete_if_orphaned(process, group));
        }
        while checks.join_next().await.is_some() {}
    }
}

fn leaderless_groups(host: &GroupHost) -> BTreeSet<GroupId> {
    let lacks_leader = |state: &SharedNodeState| {
        state.membership() == MembershipState::Removed || state.status().is_some_and(|status| status.leader.is_none())
    };
    host.select(lacks_leader).iter().map(|hosted| hosted.state.group()).collect()
}

async fn delete_if_orphaned(process: Arc<Process>, group: GroupId) {
    let Some(view) = process.host.hosted(group).and_then(|hosted| View::of_running(&hosted.state)) else { return };
    if view.consult(&process, group).await != Some(Standing::GroupDeleted) {
        return;
    }
    probes::ORPHAN_DELETED.reach();
    if let Err(error) = (Groups { process }).delete_replica(group).await {
        tracing::warn!(%group, %error, "cannot delete the replica of a deleted group");
    }
}
