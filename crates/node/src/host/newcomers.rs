//! Keeps nodes without a peer certificate from joining a cluster that has users (C1).

use std::{sync::Weak, time::Duration};

use coracle_core::{MemberRole, NodeRecord, Status};
use coracle_replica::JoinAnswer;
use tokio::time::{Instant, timeout};

use crate::{
    bootstrap::join_requests::not_yet,
    cluster::users::{Barrier, UserSource, Users, no_certificate},
    handle::WeakGroup,
    host::{HostedGroup, Listener},
};

const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

impl Listener {
    /// On the leader, returns the answer for a node that may not add itself to the group, or not yet.
    pub(super) fn turn_away(&self, hosted: &HostedGroup, status: &Status, node: &NodeRecord) -> Option<JoinAnswer> {
        let is_member = (status.membership.node(node.id))
            .is_some_and(|known| known.incarnation == node.incarnation && known.role != MemberRole::Retiring);
        let answer = if self.is_trusted || is_member { None } else { self.check_users(hosted) };
        if matches!(answer, Some(JoinAnswer::Refused(_)))
            && let Some(suppressed) = hosted.state.refused_log.permit()
        {
            let addresses = node.addresses.join(",");
            tracing::warn!(target: "coracle::audit", member = %node.id, addresses, suppressed, "join refused");
        }
        answer
    }

    /// Returns an answer unless the group is known to have no users.
    fn check_users(&self, hosted: &HostedGroup) -> Option<JoinAnswer> {
        let UserSource(users) = hosted.state.users.source.get()?;
        if !hosted.has_caught_up() {
            return Some(not_yet("the leader is checking whether the cluster has users"));
        }
        match users() {
            Users::Absent => None,
            Users::Present => Some(no_certificate()),
            Users::InCompanion => {
                let companion = hosted.state.companion.get().and_then(Weak::upgrade);
                match companion.and_then(|companion| self.hosted(companion.group())) {
                    Some(companion) => self.check_users(&companion),
                    None => Some(not_yet("the leader does not run the key-value store, which may have users")),
                }
            }
        }
    }
}

impl HostedGroup {
    /// Returns whether the replica has recently passed a read barrier. If not, starts one for the next request.
    fn has_caught_up(&self) -> bool {
        let Some(node) = self.node.as_ref().and_then(WeakGroup::upgrade) else { return false };
        let term = node.raft_status().term;
        let mut barrier = self.state.users.barrier.lock();
        if barrier.is_recent(term) {
            return true;
        }
        if !matches!(std::mem::replace(&mut *barrier, Barrier::Running), Barrier::Running) {
            drop(barrier);
            let state = self.state.clone();
            node.runtime().clone().spawn(async move {
                // The task keeps the node alive in the meantime.
                let passed = timeout(BARRIER_TIMEOUT, node.read_barrier()).await;
                *state.users.barrier.lock() = match passed {
                    Ok(Ok(_)) => Barrier::Passed { term, at: Instant::now() },
                    _ => Barrier::Missing,
                };
            });
        }
        false
    }
}
