//! A test cluster's handle, which moves between nodes as a remote client does.

use std::{
    fmt,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    HandleOptions,
    internal::{AttemptError, Failure, SessionHost, SessionPool, retry},
    store::{IdempotencyKey, SessionId},
};
use coracle_node::Consistency;
use coracle_typed::{
    Connection, Permit, Protocol, Watch,
    internal::{Encoding, decode_answer, encode_command, encode_query, encode_waiting_query, watch_with},
    wire::{Command, Query},
};
use tokio::time::timeout;

use super::{
    TypedClient, TypedError,
    attempt::FailedAttempt,
    handle::{ANNOUNCEMENT_WAIT, decode_reply, encoded_answer},
    waits::{Goal, Reached},
};
use crate::Node;

/// Time after which a request moves to the next node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle that follows a test cluster through crashes, restarts and partitions, from
/// [`TestCluster::handle`](crate::testing::TestCluster::handle). Cloning is cheap.
///
/// It uses the running nodes whose state machine is `M`, and moves on from one that fails. It owns its sessions, so a
/// command takes effect exactly once, even if its node crashes.
pub struct ClusterHandle<M> {
    nodes: Arc<Nodes>,
    machine: PhantomData<fn() -> M>,
}

struct Nodes {
    running: Box<dyn Fn() -> Vec<Arc<TypedClient>> + Send + Sync>,
    /// Number of moves, which selects the current node.
    moves: AtomicUsize,
    sessions: SessionPool,
    options: HandleOptions,
}

impl<M: Protocol> ClusterHandle<M> {
    pub(crate) fn new(running: impl Fn() -> Vec<Node> + Send + Sync + 'static, deadline: Duration) -> ClusterHandle<M> {
        let running = move || running().iter().filter_map(|node| Some(node.typed::<M>().ok()?.client)).collect();
        let options = HandleOptions { deadline, ..HandleOptions::default() };
        let nodes =
            Nodes { running: Box::new(running), moves: AtomicUsize::new(0), sessions: SessionPool::default(), options };
        ClusterHandle { nodes: Arc::new(nodes), machine: PhantomData }
    }
}

impl Nodes {
    /// Makes one attempt on the current node, and moves on if another might do better.
    async fn attempt<T, F>(&self, send: impl FnOnce(Arc<TypedClient>, HandleOptions) -> F) -> Result<T, FailedAttempt>
    where
        F: Future<Output = Result<T, FailedAttempt>>,
    {
        let moves = self.moves.load(Ordering::Relaxed);
        let mut running = (self.running)();
        if running.is_empty() {
            return Err(TypedError::Unavailable("no running node has this state machine".to_owned()).into());
        }
        let node = running.swap_remove(moves % running.len());
        let options = HandleOptions { deadline: ATTEMPT_TIMEOUT, ..HandleOptions::default() };
        let silent = |_| Err(FailedAttempt::unknown("the node did not respond".to_owned()));
        let failed = match timeout(ATTEMPT_TIMEOUT, send(node, options)).await.unwrap_or_else(silent) {
            Ok(value) => return Ok(value),
            Err(failed) if matches!(failed.error, TypedError::Stopped | TypedError::Failed(_)) => {
                TypedError::Unavailable(failed.to_string()).into()
            }
            Err(failed) => failed,
        };
        if matches!(failed.failure(), Failure::Temporary(_) | Failure::Unknown) {
            let _ = self.moves.compare_exchange(moves, moves + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
        Err(failed)
    }

    async fn propose(&self, version: u32, payload: &[u8]) -> Result<Bytes, FailedAttempt> {
        let attempt = |once| {
            self.attempt(move |node, options| async move {
                node.prepare(&options).await?;
                // The session would cache a rejection, although the last member may be about to announce the version.
                let mut status = node.link.status();
                let _ = timeout(ANNOUNCEMENT_WAIT, status.wait_for(|it| it.versions.accepted().0 >= version)).await;
                let command = Command::Apply { once: Some(once), version, encoding: Encoding::Lossless, payload };
                node.attempt(once, command.encode()).await
            })
        };
        self.sessions.send(self, &self.options, attempt).await
    }

    /// Returns a node that reflects every completed command.
    async fn current(&self) -> Result<Arc<TypedClient>, TypedError> {
        let start =
            |node: Arc<TypedClient>, options| async move { Ok(node.start_wait(&options).await.map(|()| node)?) };
        retry(&self.options, || self.attempt(start)).await.map_err(|failed| failed.error)
    }

    async fn query(&self, query: &[u8]) -> Result<Bytes, TypedError> {
        let ask = |node: Arc<TypedClient>, options| async move {
            node.start_wait(&options).await?;
            Ok(node.query(Query::Ask(query).encode(), Consistency::Stale, &options).await?)
        };
        retry(&self.options, || self.attempt(ask)).await.map_err(|failed| failed.error)
    }

    async fn wait(&self, query: &Bytes, goal: Goal) -> Result<Reached, TypedError> {
        loop {
            match self.current().await?.continue_wait(query, goal, &self.options).await {
                Ok(Some(reached)) => return Ok(reached),
                Ok(None) | Err(TypedError::Stopped | TypedError::Failed(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

#[async_trait]
impl SessionHost<FailedAttempt> for Nodes {
    async fn open(&self) -> Result<SessionId, FailedAttempt> {
        self.attempt(|node, _| async move { node.open().await }).await
    }

    async fn touch(&self, key: IdempotencyKey) -> Result<(), FailedAttempt> {
        self.attempt(|node, _| async move { node.touch(key).await }).await
    }
}

impl<M: Protocol> Connection for ClusterHandle<M> {
    type Machine = M;

    fn propose(&self, command: M::Command) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        let version = M::required_version(&command);
        let payload = encode_command::<M>(&command);
        async move {
            let response = Box::pin(self.nodes.propose(version, &payload?)).await.map_err(|failed| failed.error)?;
            decode_reply(Encoding::Lossless, version, &response)
        }
    }

    fn query(&self, query: M::Query) -> impl Future<Output = Result<M::Answer, TypedError>> + Send {
        let query = encode_query(&query);
        async move { Ok(decode_answer(encoded_answer(&Box::pin(self.nodes.query(&query?)).await?)?)?.1) }
    }

    fn watch(&self, query: M::Query) -> Watch<M::Answer> {
        let nodes = Arc::clone(&self.nodes);
        watch_with(&query, move |query, known| {
            let nodes = Arc::clone(&nodes);
            async move { nodes.wait(&query, Goal::Change(known)).await.map(Reached::into_answer) }
        })
    }

    fn permit(&self, query: M::Query) -> impl Future<Output = Result<Permit, TypedError>> + Send {
        let query = encode_waiting_query(&query);
        async move { self.nodes.wait(&query?, Goal::Permit).await.map(Reached::into_permit) }
    }
}

impl<M> Clone for ClusterHandle<M> {
    fn clone(&self) -> ClusterHandle<M> {
        ClusterHandle { nodes: Arc::clone(&self.nodes), machine: PhantomData }
    }
}

impl<M> fmt::Debug for ClusterHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterHandle").finish_non_exhaustive()
    }
}
