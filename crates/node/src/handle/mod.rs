//! The public handle to a running node.

use std::{
    fmt,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Config, Index, NodeId, Status, Term};
use coracle_replica::{Consistency, Input, Reply, RequestError, RequestId};
use coracle_storage::{StateMachine, Store};
use coracle_transport::{Address, Transport};
use tokio::{
    runtime::Handle,
    sync::{broadcast, oneshot, watch},
    time::timeout,
};

use crate::{
    Configuration, Detail, GroupOptions, Leadership, NodeEvent, NodeOptions, NodeRuntime, NodeStatus, Observer,
    Pipeline, StartError, StartOptions, StateFailure, StopReason,
    inbox::{Inbox, Lifecycle, Request, Waiter},
    shared_state::SharedNodeState,
    status::{self, StoreInfo},
};

/// A handle to a running node. Cloning is cheap, and dropping the last clone shuts the node down.
///
/// Use [`status`](Node::status) for the node's current state, and [`observe`](Node::observe) to follow changes.
#[derive(Clone)]
pub struct Node {
    pub(crate) shared: Arc<Shared>,
}

/// State that all handles of a node share. It does not keep the node's store open, so handles may outlive the node.
pub(crate) struct Shared {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) state: Arc<SharedNodeState>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) store: Arc<StoreInfo>,
    pub(crate) addresses: Vec<Address>,
    pub(crate) status: watch::Receiver<Arc<Status>>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) events: broadcast::Sender<NodeEvent>,
    pub(crate) options: GroupOptions,
    pub(crate) stopped: watch::Receiver<Option<StopReason>>,
    pub(crate) next_request: AtomicU64,
    pub(crate) runtime: Handle,
    /// Maximum time of a command.
    pub(crate) command_timeout: Option<Duration>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.inbox.advance(Lifecycle::ShuttingDown);
    }
}

impl Node {
    /// Starts a node: assigns an identity to a new store, listens for peers, bootstraps or joins a cluster if the store is empty, recovers the log and runs the replica.
    /// Bootstrapping waits until all peers are up. Must be called within a tokio runtime that has time enabled.
    ///
    /// # Errors
    /// Fails if the options do not match the store, if the peers reject this node, or on a storage, transport or operating system error.
    pub async fn start(
        options: NodeOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Node, StartError> {
        crate::start::start(options, StartOptions::default(), None, store, transport, machine).await
    }

    /// Like [`Node::start`], but takes additional startup options and runs on `runtime`.
    /// If `runtime` has its own threads, the node still stops when the current runtime shuts down.
    /// A socket transport runs on the runtime that it was created in, so create it inside [`NodeRuntime::enter`].
    ///
    /// # Errors
    /// See [`Node::start`]. Also fails if the bootstrap times out.
    pub async fn start_on(
        runtime: &NodeRuntime,
        options: NodeOptions,
        start: StartOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Node, StartError> {
        let starting = crate::start::start(options, start, Some(runtime.clone()), store, transport, machine);
        runtime.start_node(starting).await
    }

    /// Replicates a command and returns the state machine's reply. Any node accepts commands and forwards them to the leader.
    /// If the future is dropped or the [command timeout](crate::StartOptions::command_timeout) expires, the command may or may not take effect.
    ///
    /// # Errors
    /// Returns `Rejected` if the command definitely had no effect, and `Unknown` if it may have been applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Reply, RequestError> {
        let command = command.into();
        let outcome = self.submit(|request| Input::Propose { request, command });
        match self.shared.command_timeout {
            Some(limit) => timeout(limit, outcome).await.unwrap_or(Err(RequestError::Unknown)),
            None => outcome.await,
        }
    }

    /// Queries this node's state machine. `consistency` controls how stale the result may be.
    ///
    /// # Errors
    /// Fails if the node cannot currently provide that consistency. Returns [`RequestError::Query`] if an [external state](crate::ExternalState) fails the query.
    pub async fn query(&self, query: impl Into<Bytes>, consistency: Consistency) -> Result<Reply, RequestError> {
        let query = query.into();
        self.submit(|request| Input::Query { request, query, consistency }).await
    }

    /// Creates a pipeline, which lets one task keep many requests in flight.
    /// `answers_bytes_max` limits the total size of the replies waiting to be polled.
    pub fn pipeline<T>(&self, answers_bytes_max: usize) -> Pipeline<T> {
        Pipeline::new(self.clone(), answers_bytes_max)
    }

    pub(crate) fn next_request(&self) -> RequestId {
        RequestId(self.shared.next_request.fetch_add(1, Ordering::Relaxed))
    }

    /// Passes a request to the event loop, and waits for its outcome. Dropping the future cancels the request.
    pub(crate) async fn submit(&self, input: impl FnOnce(RequestId) -> Input) -> Result<Reply, RequestError> {
        let id = self.next_request();
        self.submit_as(id, input(id)).await
    }

    /// Submits a request whose input names `id`.
    pub(crate) async fn submit_as(&self, id: RequestId, input: Input) -> Result<Reply, RequestError> {
        let inbox = &self.shared.inbox;
        let (waiter, outcome) = oneshot::channel();
        inbox.push_requests([Request { id, input, waiter: Waiter::One(waiter) }]);
        let mut cancel = CancelOnDrop { inbox, id: Some(id) };
        let outcome = outcome.await;
        cancel.id = None;
        // The event loop drops a waiter only when it stops, after the replica has seen the request.
        outcome.unwrap_or(Err(RequestError::Unknown))
    }

    /// Changes the heartbeat interval and election timeout, for example because network latency has increased. The change applies immediately and lasts until the node stops.
    ///
    /// All nodes in a group need similar values. When increasing them, update the followers first, so that they do not time out between heartbeats.
    ///
    /// # Errors
    /// Fails without changing anything if the values conflict with each other or with another option.
    pub fn set_timeouts(
        &self,
        heartbeat_interval: Duration,
        election_timeout: RangeInclusive<Duration>,
    ) -> Result<(), Configuration> {
        let (election_timeout_min, election_timeout_max) = election_timeout.into_inner();
        let raft = self.shared.options.replica.raft.clone();
        let timeouts = Config { heartbeat_interval, election_timeout_min, election_timeout_max, ..raft };
        timeouts.validate()?;
        self.shared.inbox.push_timeouts(timeouts);
        Ok(())
    }

    /// Returns the runtime that the node's event loop runs on.
    pub fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns the node ID.
    pub fn id(&self) -> NodeId {
        self.shared.state.own().id
    }

    /// Returns the advertised peer addresses, with port 0 replaced by the bound port.
    pub fn addresses(&self) -> &[Address] {
        &self.shared.addresses
    }

    /// Returns the node's current status: its role, leader, log positions and members. This reads the last published status, so it never interrupts the node.
    pub fn status(&self) -> NodeStatus {
        status::node_status(&self.shared)
    }

    /// Returns the term and index of the last log entry, as last published.
    ///
    /// After quorum loss, the node with the highest pair holds every committed entry that the other survivors hold.
    pub fn log_end(&self) -> (Term, Index) {
        self.shared.state.log_end()
    }

    /// Returns the applied index. Much cheaper than [`Node::status`].
    pub fn applied_index(&self) -> Index {
        self.shared.status.borrow().applied_index
    }

    /// Returns the cluster format in effect at the end of the log. It is 1 until the cluster upgrades.
    pub fn format(&self) -> u32 {
        self.shared.status.borrow().format()
    }

    /// Returns the leader's client address, if known.
    pub fn leader_client_address(&self) -> Option<String> {
        status::leader_client_address(&self.shared.status.borrow())
    }

    /// Describes the space shortage if the log is blocked by a full disk. The node rejects commands until space is available.
    pub fn no_space(&self) -> Option<String> {
        self.shared.state.no_space()
    }

    /// Returns the failed [external state](crate::ExternalState) call that is being retried, if any. No further entries are applied until it succeeds.
    pub fn state_failure(&self) -> Option<StateFailure> {
        self.shared.state.external()?.failure()
    }

    /// Returns whether the node accepts requests.
    pub fn is_running(&self) -> bool {
        self.shared.inbox.is_running()
    }

    /// Subscribes to the node's events from now on. A receiver that is too slow misses the oldest events, and gets their number.
    pub fn events(&self) -> broadcast::Receiver<NodeEvent> {
        self.shared.events.subscribe()
    }

    /// Subscribes to the node's events. Up to [`events_max`](crate::NodeOptions::events_max) observations are buffered; a slower observer loses the oldest and is told how many it missed.
    pub fn observe(&self, detail: Detail) -> Observer {
        self.shared.state.observers.clone().observe(detail, self.shared.options.events_max)
    }

    /// Waits up to `deadline` for a leader to be known, and returns its ID.
    pub async fn wait_for_leader(&self, deadline: Duration) -> Option<NodeId> {
        let mut status = self.shared.status.clone();
        let known = status.wait_for(|status| status.leader.is_some());
        let known = timeout(deadline, known).await.ok()?.ok()?;
        known.leader
    }

    /// Waits until the node has stopped and released its store, and returns why it stopped.
    pub async fn stopped(&self) -> StopReason {
        let mut stopped = self.shared.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(StopReason::Shutdown),
            Err(_) => StopReason::Internal("the runtime shut down while the node was running".to_owned()),
        }
    }

    /// Shuts the node down gracefully: rejects new requests, briefly waits for those in flight, flushes the state, closes the transport and waits for the node's threads to exit.
    pub async fn shutdown(&self) -> StopReason {
        self.shared.inbox.advance(Lifecycle::ShuttingDown);
        self.stopped().await
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .field("addresses", &self.shared.addresses)
            .finish_non_exhaustive()
    }
}

/// Cancels a request whose future is dropped before the outcome is known.
struct CancelOnDrop<'a> {
    inbox: &'a Inbox,
    id: Option<RequestId>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inbox.cancel([id]);
        }
    }
}
