//! Handle of a running node.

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

/// A running node. Clones are cheap. Dropping the last clone shuts the node down.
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
    /// Starts a node: gives a new store an identity, listens for peers, bootstraps or joins a cluster if the store is empty, recovers the log, and runs the replica.
    /// A bootstrap with peers waits until all of them have started. Must be called within a tokio runtime with time enabled.
    ///
    /// # Errors
    /// Returns an error if the options contradict the store, the peers refuse this node, or the store, the transport or the environment fails.
    pub async fn start(
        options: NodeOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
        machine: Box<dyn StateMachine>,
    ) -> Result<Node, StartError> {
        crate::start::start(options, StartOptions::default(), None, store, transport, machine).await
    }

    /// Starts a node as [`Node::start`] does, with further options, on `runtime` instead of the current one.
    /// If `runtime` has threads of its own, the node also ends when the current runtime does.
    /// A transport with sockets runs on the runtime in which it was created: create it within [`NodeRuntime::enter`].
    ///
    /// # Errors
    /// Returns the errors of [`Node::start`], and an error if the bootstrap exceeds its timeout.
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

    /// Replicates a command, and returns the state machine's reply. Every node accepts commands, and forwards them to the leader.
    /// Dropping the future before it completes leaves the outcome unknown, and so does the [command timeout](StartOptions::command_timeout).
    ///
    /// # Errors
    /// Returns `Rejected` if the command surely has no effect, and `Unknown` if it may have one.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Reply, RequestError> {
        let command = command.into();
        let outcome = self.submit(|request| Input::Propose { request, command });
        match self.shared.command_timeout {
            Some(limit) => timeout(limit, outcome).await.unwrap_or(Err(RequestError::Unknown)),
            None => outcome.await,
        }
    }

    /// Sends a query to this node's state machine. `consistency` says how old the state may be.
    ///
    /// # Errors
    /// Returns an error if the node cannot answer with this consistency now, and [`RequestError::Query`] if an [external state](crate::ExternalState) cannot answer.
    pub async fn query(&self, query: impl Into<Bytes>, consistency: Consistency) -> Result<Reply, RequestError> {
        let query = query.into();
        self.submit(|request| Input::Query { request, query, consistency }).await
    }

    /// Creates a pipeline, through which one task can have many requests in flight.
    /// `answers_bytes_max` limits the bytes of answers that wait to be polled.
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

    /// Changes the interval between heartbeats and the range of election timeouts, for example after the network has become slower. Both apply at once, until the node stops.
    ///
    /// All nodes of a group need about the same values. To make them longer, change the followers first: they would otherwise miss the leader's heartbeats.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the values contradict each other or another option.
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

    /// Returns the runtime of the node's event loop.
    pub fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns the node's ID.
    pub fn id(&self) -> NodeId {
        self.shared.state.own().id
    }

    /// Returns the addresses for peers. Bound ports replace any port 0 of the options.
    pub fn addresses(&self) -> &[Address] {
        &self.shared.addresses
    }

    /// Returns the last published status. This does not interrupt the node's work.
    pub fn status(&self) -> NodeStatus {
        status::node_status(&self.shared)
    }

    /// Returns the term and the index of the last entry in the node's log, as last published.
    ///
    /// After the loss of a majority, the node with the highest pair has all committed entries that the others have.
    pub fn log_end(&self) -> (Term, Index) {
        self.shared.state.log_end()
    }

    /// Returns the last index that the state machine has applied. Much cheaper than [`Node::status`].
    pub fn applied_index(&self) -> Index {
        self.shared.status.borrow().applied_index
    }

    /// Returns the cluster format in force at the end of the node's log: 1 until the cluster switches to a later one.
    pub fn format(&self) -> u32 {
        self.shared.status.borrow().format()
    }

    /// Returns the leader's address for clients, if known.
    pub fn leader_client_address(&self) -> Option<String> {
        status::leader_client_address(&self.shared.status.borrow())
    }

    /// Returns a description of the missing space while the log waits for some. The node rejects commands meanwhile.
    pub fn no_space(&self) -> Option<String> {
        self.shared.state.no_space()
    }

    /// Returns the call to the [external state](crate::ExternalState) that has failed and is repeated. The node applies no further entries meanwhile.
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

    /// Subscribes to the node's observations from now on. A slow observer misses the oldest ones, and gets their number.
    /// The option [`events_max`](NodeOptions::events_max) limits the waiting observations.
    pub fn observe(&self, detail: Detail) -> Observer {
        self.shared.state.observers.clone().observe(detail, self.shared.options.events_max)
    }

    /// Waits until this node knows a leader, at most for `deadline`.
    pub async fn wait_for_leader(&self, deadline: Duration) -> Option<NodeId> {
        let mut status = self.shared.status.clone();
        let known = status.wait_for(|status| status.leader.is_some());
        let known = timeout(deadline, known).await.ok()?.ok()?;
        known.leader
    }

    /// Waits until the node has stopped, and returns the reason. The node has released its store by then.
    pub async fn stopped(&self) -> StopReason {
        let mut stopped = self.shared.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(StopReason::Shutdown),
            Err(_) => StopReason::Internal("the runtime ended before the node did".to_owned()),
        }
    }

    /// Shuts the node down: rejects new requests, gives those in flight a short time to complete, flushes the state, closes the transport, and waits for the node's threads.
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
