//! The calls that a node passes unchanged to its own Raft group.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Index, MembershipChange, NodeId, Term, Withdrawal};
use coracle_node::{
    AppliedError, Detail, FencingToken, MemberRequestError, MembershipError, MetadataError, NodeMeasurements, Observer,
    PeerStatistics, StateFailure, StopReason, Subscription, TransferError, UpgradeStatus,
};
use coracle_replica::{Consistency, Reply, RequestError};
use coracle_transport::Address;

#[cfg(doc)]
use crate::Group;
use crate::Node;

impl Node {
    /// Returns the cluster format that this node uses. See [`Group::format`].
    pub fn format(&self) -> u32 {
        self.group().format()
    }

    /// Returns why this node serves only backups, if it does. See [`Group::withdrawal`].
    pub fn withdrawal(&self) -> Option<Withdrawal> {
        self.group().withdrawal()
    }

    /// Changes this node's priority in elections. See [`Group::set_leader_priority`].
    pub fn set_leader_priority(&self, priority: u8) {
        self.group().set_leader_priority(priority)
    }

    /// Returns the node ID. See [`Group::id`].
    pub fn id(&self) -> NodeId {
        self.group().id()
    }

    /// Returns the advertised peer addresses, with port 0 replaced by the bound port. See [`Group::addresses`].
    pub fn addresses(&self) -> &[Address] {
        self.group().addresses()
    }

    /// Returns the configured client address, if any. See [`Group::client_address`].
    pub fn client_address(&self) -> Option<&str> {
        self.group().client_address()
    }

    /// Returns whether the node accepts requests. See [`Group::is_running`].
    pub fn is_running(&self) -> bool {
        self.group().is_running()
    }

    /// Returns whether this node was the leader when it last published its status. See [`Group::is_leader`].
    pub fn is_leader(&self) -> bool {
        self.group().is_leader()
    }

    /// Returns the term and index of the last log entry, as last published. See [`Group::log_end`].
    pub fn log_end(&self) -> (Term, Index) {
        self.group().log_end()
    }

    /// Returns traffic and replication statistics for the other members, ordered by ID. See [`Group::peers`].
    pub fn peers(&self) -> Vec<PeerStatistics> {
        self.group().peers()
    }

    /// Returns the latency histograms and event counters. See [`Group::measurements`].
    pub fn measurements(&self) -> NodeMeasurements {
        self.group().measurements()
    }

    /// Returns whether the upgrade to this release is final, and what it waits for. See [`Group::upgrade_status`].
    pub fn upgrade_status(&self) -> UpgradeStatus {
        self.group().upgrade_status()
    }

    /// Returns why the state machine has suspended this replica, if it has: this release would lose data, or a majority
    /// has contradicted its state. See [`Group::suspension`].
    pub fn suspension(&self) -> Option<String> {
        self.group().suspension()
    }

    /// Returns the failed [external state](crate::ExternalState) call that is being retried, if any. See
    /// [`Group::state_failure`].
    pub fn state_failure(&self) -> Option<StateFailure> {
        self.group().state_failure()
    }

    /// Subscribes to the node's events. See [`Group::observe`].
    pub fn observe(&self, detail: Detail) -> Observer {
        self.group().observe(detail)
    }

    /// Subscribes to the committed commands at index `from` and later, for change data capture. See
    /// [`Group::subscribe`].
    pub fn subscribe(&self, from: Index) -> Subscription {
        self.group().subscribe(from)
    }

    /// Replicates a command and returns the state machine's reply. See [`Group::propose`].
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Reply, RequestError> {
        self.group().propose(command).await
    }

    /// Like [`Node::propose`], but also waits up to `deadline` for `member` to apply the command. See
    /// [`Group::propose_applied_on`].
    pub async fn propose_applied_on(
        &self,
        member: NodeId,
        command: impl Into<Bytes>,
        deadline: Duration,
    ) -> Result<Reply, AppliedError> {
        self.group().propose_applied_on(member, command, deadline).await
    }

    /// Queries this node's state machine. See [`Group::query`].
    pub async fn query(&self, query: impl Into<Bytes>, consistency: Consistency) -> Result<Reply, RequestError> {
        self.group().query(query, consistency).await
    }

    /// Like a [stale](Consistency::Stale) [query](Node::query), but also answered after a
    /// [withdrawal](Node::withdrawal), when the state may have diverged from the cluster's. See
    /// [`Group::rescue_query`].
    pub async fn rescue_query(&self, query: impl Into<Bytes>) -> Result<Reply, RequestError> {
        self.group().rescue_query(query).await
    }

    /// Waits until this node has applied every command that any node acknowledged before the call, and returns the
    /// index it has reached. See [`Group::read_barrier`].
    pub async fn read_barrier(&self) -> Result<Index, RequestError> {
        self.group().read_barrier().await
    }

    /// Waits up to `deadline` for a leader to be known, and returns its ID. See [`Group::wait_for_leader`].
    pub async fn wait_for_leader(&self, deadline: Duration) -> Option<NodeId> {
        self.group().wait_for_leader(deadline).await
    }

    /// Waits up to `deadline` for `member`, which may be this node, to apply the entry at `index`. See
    /// [`Group::wait_until_applied`].
    pub async fn wait_until_applied(
        &self,
        member: NodeId,
        index: Index,
        deadline: Duration,
    ) -> Result<(), AppliedError> {
        self.group().wait_until_applied(member, index, deadline).await
    }

    /// Runs `task` whenever this node is the leader, and returns its output if it finishes. See
    /// [`Group::while_leader`].
    pub async fn while_leader<F: Future>(&self, task: impl FnMut(FencingToken) -> F) -> Result<F::Output, StopReason> {
        self.group().while_leader(task).await
    }

    /// Returns this node's view of a member's metadata, which is empty until the member sets it. See
    /// [`Group::metadata`].
    pub fn metadata(&self, member: NodeId) -> Option<Bytes> {
        self.group().metadata(member)
    }

    /// Sets this node's metadata, such as its rack or a service address, and waits up to `deadline` for it to be
    /// committed. See [`Group::set_metadata`].
    pub async fn set_metadata(&self, metadata: impl Into<Bytes>, deadline: Duration) -> Result<(), MetadataError> {
        self.group().set_metadata(metadata, deadline).await
    }

    /// Installs a handler for requests that other members send with [`Node::ask_member`]. See
    /// [`Group::answer_members`].
    pub fn answer_members<F>(&self, answer: impl Fn(Bytes) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        self.group().answer_members(answer)
    }

    /// Sends a request to the application on another member and returns its response. See [`Group::ask_member`].
    pub async fn ask_member(
        &self,
        member: NodeId,
        request: impl Into<Bytes>,
        deadline: Duration,
    ) -> Result<Bytes, MemberRequestError> {
        self.group().ask_member(member, request, deadline).await
    }

    /// Changes the group's membership and waits for the change to commit. See [`Group::change_membership`].
    pub async fn change_membership(&self, change: MembershipChange) -> Result<Index, MembershipError> {
        self.group().change_membership(change).await
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter, and returns the new leader. See
    /// [`Group::transfer`].
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.group().transfer(to).await
    }

    /// Makes the node avoid leadership for `duration`: a leader hands over, and a follower lets others campaign first.
    /// See [`Group::weaken`].
    pub fn weaken(&self, duration: Duration) {
        self.group().weaken(duration)
    }

    /// Takes a snapshot and compacts the log as far as the snapshot is durable. See [`Group::snapshot`].
    pub async fn snapshot(&self) -> Result<Index, RequestError> {
        self.group().snapshot().await
    }

    /// Waits until this replica is [suspended](Node::suspension), and returns the reason. See [`Group::suspended`].
    pub async fn suspended(&self) -> Option<String> {
        self.group().suspended().await
    }

    /// Waits until the node has stopped and released its store, and returns why it stopped. See [`Group::stopped`].
    pub async fn stopped(&self) -> StopReason {
        self.group().stopped().await
    }

    /// Shuts the node down gracefully: rejects new requests, briefly waits for those in flight, flushes the state,
    /// closes the transport and waits for the node's threads to exit. See [`Group::shutdown`].
    pub async fn shutdown(&self) -> StopReason {
        self.group().shutdown().await
    }
}
