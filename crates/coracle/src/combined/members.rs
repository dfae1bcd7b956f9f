//! Membership calls that wait for both groups. They change only the main group, which the store follows.

use std::{future::ready, ops::RangeInclusive, time::Duration};

use coracle_core::{Index, MemberRole, NodeId};
use coracle_node::{Configuration, JoinRole, MemberStatus, MembershipError, NodeRole, NodeStatus};
use coracle_transport::Address;
use tokio::time::{Instant, sleep, timeout};

use super::POLL_INTERVAL;
use crate::Node;

/// Time that `join` and `leave` give the store to follow.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that this node has to apply a removal, unless it misses its own.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Returns [the node's status](coracle_node::Group::status).
    ///
    /// With a [key-value store](crate::Builder::key_value_store) beside a typed state machine, a member is `promotable`
    /// or `retiring` until both groups have completed its change. Everything else describes the typed group.
    pub fn status(&self) -> NodeStatus {
        let mut status = self.group().status();
        if !self.knows_store() {
            return status;
        }
        let in_store = self.running_store().map(|store| store.group().status().members).unwrap_or_default();
        let is_voter = |member: &MemberStatus| member.role() == Some(MemberRole::Voter);
        for member in status.members.iter_mut().filter(|member| is_voter(member)) {
            // A replica that is still joining knows only that it has no vote itself.
            let is_known = member.is_self || !in_store.is_empty();
            if is_known && !in_store.iter().any(|other| other.id == member.id && is_voter(other)) {
                "promotable".clone_into(&mut member.role);
            }
        }
        for mut member in in_store {
            if status.members.iter().all(|known| known.id != member.id) {
                "retiring".clone_into(&mut member.role);
                member.progress = None;
                status.members.push(member);
            }
        }
        status
    }

    /// [Adds a node](coracle_node::Group::join) to the cluster, including its [key-value
    /// store](crate::Builder::key_value_store).
    ///
    /// # Errors
    /// Also returns [`MembershipError::Unknown`] if the store has not added the node after a minute. It keeps trying,
    /// and the call can be repeated.
    pub async fn join(&self, address: &Address, role: JoinRole) -> Result<NodeId, MembershipError> {
        let id = self.group().join(address, role).await?;
        if self.has_store().await {
            let is_listed = |store: coracle_node::Group| ready(store.raft_status().membership.node(id).is_some());
            self.wait_for_store(FOLLOW_TIMEOUT, is_listed).await.ok_or(MembershipError::Unknown)?;
        }
        Ok(id)
    }

    /// Like [`Node::join`], but takes an address as the builders do, such as `"/ip4/10.0.0.4/tcp/9490"`.
    ///
    /// # Errors
    /// See [`Node::join`]. Also fails if the address is invalid.
    pub async fn join_at(&self, address: impl ToString, role: JoinRole) -> Result<NodeId, MembershipError> {
        let address = address.to_string().parse()?;
        self.join(&address, role).await
    }

    /// [Waits for a promotion](coracle_node::Group::wait_until_voter), including that in the [key-value
    /// store](crate::Builder::key_value_store).
    ///
    /// # Errors
    /// Fails if the member remains a learner or `deadline` passes.
    pub async fn wait_until_voter(&self, id: NodeId, deadline: Duration) -> Result<Index, MembershipError> {
        let started = Instant::now();
        let index = self.group().wait_until_voter(id, deadline).await?;
        if self.has_store().await {
            let votes = |store: coracle_node::Group| async move {
                store.raft_status().membership.is_voter(id) && store.wait_until_voter(id, deadline).await.is_ok()
            };
            let promoted = self.wait_for_store(deadline.saturating_sub(started.elapsed()), votes).await;
            promoted
                .ok_or_else(|| if self.is_running() { MembershipError::TimedOut } else { MembershipError::Stopped })?;
        }
        Ok(index)
    }

    /// [Removes a member](coracle_node::Group::leave) from the cluster, including its [key-value
    /// store](crate::Builder::key_value_store), and waits until it can be stopped.
    ///
    /// # Errors
    /// Also returns [`MembershipError::Unknown`] if the store has not removed the member after a minute. Keep the
    /// member running, and repeat the call.
    pub async fn leave(&self, id: NodeId) -> Result<Index, MembershipError> {
        let is_listed = |node: &coracle_node::Group| node.raft_status().membership.node(id).is_some();
        // A node that has left can no longer catch up.
        let had_store = self.has_store().await;
        let is_repeat = !is_listed(self.group()) && self.running_store().is_some_and(|store| is_listed(store.group()));
        let index =
            if is_repeat { self.group().raft_status().membership_index } else { self.group().leave(id).await? };
        let has_rejoined = is_listed(self.group()) && self.group().status().role() != Some(NodeRole::Removed);
        if !has_rejoined && (had_store || self.knows_store_at(self.group().raft_status().membership_index).await) {
            self.wait_for_store_removal(id, FOLLOW_TIMEOUT).await.ok_or(MembershipError::Unknown)?;
        }
        Ok(index)
    }

    /// [Waits for a definite answer](coracle_node::Group::wait_until_removed) on a member's removal, including that
    /// from the [key-value store](crate::Builder::key_value_store).
    ///
    /// # Errors
    /// Fails if the node stays a member or `deadline` passes.
    pub async fn wait_until_removed(&self, id: NodeId, deadline: Duration) -> Result<Index, MembershipError> {
        let started = Instant::now();
        let index = self.group().wait_until_removed(id, deadline).await?;
        if self.knows_store_at(index).await {
            let removed = self.wait_for_store_removal(id, deadline.saturating_sub(started.elapsed())).await;
            removed
                .ok_or_else(|| if self.is_running() { MembershipError::TimedOut } else { MembershipError::Stopped })?;
        }
        Ok(index)
    }

    /// [Changes the timeouts](coracle_node::Group::set_timeouts), including those of a running [key-value
    /// store](crate::Builder::key_value_store).
    ///
    /// # Errors
    /// Fails without changing anything if the values conflict with each other or with another option.
    pub fn set_timeouts(
        &self,
        heartbeat_interval: Duration,
        election_timeout: RangeInclusive<Duration>,
    ) -> Result<(), Configuration> {
        self.group().set_timeouts(heartbeat_interval, election_timeout.clone())?;
        self.running_store().map_or(Ok(()), |store| store.group().set_timeouts(heartbeat_interval, election_timeout))
    }

    /// Returns whether the store was created before `index`. A store that is created later lacks the removed member.
    async fn knows_store_at(&self, index: Index) -> bool {
        if self.parts.combined.is_some() && !self.knows_store() {
            let _ = self.wait_until_applied(self.id(), index, APPLY_TIMEOUT).await;
        }
        self.knows_store()
    }

    async fn wait_for_store_removal(&self, id: NodeId, deadline: Duration) -> Option<()> {
        let is_removed =
            |store: coracle_node::Group| async move { store.wait_until_removed(id, deadline).await.is_ok() };
        self.wait_for_store(deadline, is_removed).await
    }

    /// Polls the store until `is_done`. Returns `None` if `deadline` passes or the node stops.
    async fn wait_for_store<F: Future<Output = bool>>(
        &self,
        deadline: Duration,
        is_done: impl Fn(coracle_node::Group) -> F,
    ) -> Option<()> {
        let waiting = async {
            let store = self.parts.combined.as_ref()?.started(self.group()).await?;
            while !is_done(store.group().clone()).await {
                store.is_running().then_some(())?;
                sleep(POLL_INTERVAL).await;
            }
            Some(())
        };
        timeout(deadline, waiting).await.ok()?
    }
}
