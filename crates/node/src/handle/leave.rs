//! Removes a member, and waits until it is safe to stop.

use std::time::Duration;

use coracle_core::{Index, MemberRole, MembershipChange, NodeId, NodeRecord};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::handle::{Group, membership_error::MembershipError};

/// Interval at which a wait rechecks what the status does not announce.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between checks of the remaining voters.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Number of intervals for which a voter may be silent before it counts as down, which allows for a quick restart.
const SILENT_INTERVALS: u32 = 5;

impl Group {
    /// Removes a member, which may be this node or the leader, and waits until the removal is committed, so that the
    /// member can be stopped. A leader transfers leadership before it leaves. Works on any member, like
    /// [`Group::change_membership`], and returns the request's log index.
    ///
    /// # Errors
    /// See [`Group::change_membership`]. Also returns `StillMember` if the leader aborts the change. Returns `Unknown`
    /// after a few seconds if a majority of the remaining voters is down, or else after twice the promotion timeout.
    /// The member is then still needed, and [`Group::wait_until_removed`] waits for the outcome.
    pub async fn leave(&self, id: NodeId) -> Result<Index, MembershipError> {
        let index = self.change_membership(MembershipChange { set: Vec::new(), remove: vec![id] }).await?;
        let limit = self.shared.options.replica.raft.promotion_timeout.saturating_mul(2);
        let ended = async {
            tokio::select! {
                biased;
                removed = self.removal_since(id, index) => removed.map(drop),
                () = self.remaining_voters_are_down() => {
                    tracing::warn!(member = %id, "too few of the remaining voters are up to finish a removal; keep the member running");
                    Err(MembershipError::TimedOut)
                }
            }
        };
        match timeout(limit, ended).await {
            Ok(Ok(())) => Ok(index),
            // A member that is no longer a voter has been removed, and has already joined again.
            Ok(Err(MembershipError::StillMember { .. })) if !self.raft_status().membership.is_voter(id) => Ok(index),
            Ok(Err(aborted @ MembershipError::StillMember { .. })) => Err(aborted),
            Ok(Err(_)) | Err(_) => Err(MembershipError::Unknown),
        }
    }

    /// Waits up to `deadline` for a definite answer on a member's removal. `Ok` means that a committed membership lacks
    /// the node, so it can be stopped, and contains that membership's log index. Works on any member, including the one
    /// that leaves.
    ///
    /// # Errors
    /// Fails if the node stays a member or `deadline` passes.
    pub async fn wait_until_removed(&self, id: NodeId, deadline: Duration) -> Result<Index, MembershipError> {
        let ended = async {
            // This node's view may predate the request, or even the member's join.
            let index = loop {
                match self.read_barrier().await {
                    Ok(index) => break index,
                    Err(_) if id == self.id() && self.is_removed() => return Ok(self.raft_status().membership_index),
                    Err(_) if !self.is_running() => return Err(MembershipError::Stopped),
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            };
            self.removal_since(id, index).await
        };
        timeout(deadline, ended).await.unwrap_or(Err(MembershipError::TimedOut))
    }

    /// Waits until this node's log is committed up to `index`, and shows the outcome of a removal.
    async fn removal_since(&self, id: NodeId, index: Index) -> Result<Index, MembershipError> {
        let mut changes = self.shared.status.clone();
        loop {
            let status = changes.borrow_and_update().clone();
            let is_committed = status.commit_index >= index.max(status.membership_index);
            match status.membership.node(id).map(|node| node.role) {
                None if is_committed => return Ok(status.membership_index),
                Some(role) if is_committed && role != MemberRole::Retiring => {
                    let aborted = status.called_off.iter().rev().find(|change| change.nodes.contains(&id));
                    return Err(MembershipError::StillMember { reason: aborted.map(|change| change.reason) });
                }
                // A node that has missed the commit learns of its removal from its peers' refusals.
                _ if id == self.id() && self.is_removed() => return Ok(status.membership_index),
                _ if !self.is_running() => return Err(MembershipError::Stopped),
                _ => {}
            }
            if let Ok(Err(_)) = timeout(POLL_INTERVAL, changes.changed()).await {
                return Err(MembershipError::Stopped);
            }
        }
    }

    /// Returns once the voters that remain lack a responsive majority, both with and without those being promoted. The
    /// leader aborts a stalled promotion separately, and then finishes the removal.
    async fn remaining_voters_are_down(&self) {
        let interval = self.election_timeout_max().max(CHECK_INTERVAL_MIN);
        loop {
            sleep(interval).await;
            let mut questions = JoinSet::new();
            for &NodeRecord { id, role, .. } in &self.raft_status().membership.nodes {
                if matches!(role, MemberRole::Voter | MemberRole::Promotable) {
                    let node = self.clone();
                    questions.spawn(async move {
                        (role, node.wait_until_applied(id, Index::ZERO, SILENT_INTERVALS * interval).await.is_ok())
                    });
                }
            }
            let responses = questions.join_all().await;
            let voters: Vec<_> = responses.iter().copied().filter(|(role, _)| *role == MemberRole::Voter).collect();
            let has_majority =
                |asked: &[(MemberRole, bool)]| 2 * asked.iter().filter(|(_, is_up)| *is_up).count() > asked.len();
            if !has_majority(&voters) && !has_majority(&responses) {
                return;
            }
        }
    }
}
