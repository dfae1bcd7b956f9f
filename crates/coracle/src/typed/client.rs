//! The untyped half of a handle: sessions, retries, and the announcement of the node's version.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{NodeId, RejectReason};
use coracle_level::{
    Error, HandleOptions, Result,
    handle::Sessions,
    internal::Backoff,
    store::{Answer, Backend, Call, IdempotencyKey, SessionId, SessionLimits},
};
use coracle_node::{Consistency, Node, Reply, RequestError, WeakNode};
use coracle_typed::{
    internal::Link,
    wire::{Command, Query, Response},
};
use tokio::time::sleep;

use super::TypedError;

/// Pause before a command is repeated whose session was full: about the time to commit the earlier ones.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Longest pause between two attempts to announce a version.
const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_millis(500);

/// State that all typed handles on a node share.
pub(crate) struct TypedClient {
    pub(crate) link: Arc<Link>,
    backend: Arc<SessionBackend>,
    sessions: Sessions,
}

impl TypedClient {
    /// Creates the client, and starts the task that announces the node's version. The first command opens a session.
    pub(crate) fn start(node: Node, link: Arc<Link>, limits: SessionLimits) -> Arc<TypedClient> {
        node.runtime().spawn(announce(node.downgrade(), node.id(), &link));
        let backend = Arc::new(SessionBackend { node, limits });
        Arc::new(TypedClient { link, sessions: Sessions::new(backend.clone()), backend })
    }

    pub(super) fn node(&self) -> &Node {
        &self.backend.node
    }

    /// Executes a command once, and returns the response that its session holds.
    pub(super) fn propose(
        &self,
        version: u32,
        payload: &[u8],
        options: &HandleOptions,
    ) -> impl Future<Output = Result<Bytes>> {
        let attempt = move |once| self.attempt(once, Command::Apply { once, version, payload }.encode());
        self.sessions.send(&*self.backend, options, attempt)
    }

    async fn attempt(&self, once: IdempotencyKey, command: Bytes) -> Result<Bytes> {
        let mut response = self.node().propose(command).await.map_err(failed)?.data;
        if Response::decode(&response) == Some(Response::Stored) {
            let fetch = Query::Reply(once.session, once.sequence).encode();
            // This is rare, and boxing it keeps every proposal's future small.
            let fetched = Box::pin(self.node().query(fetch, Consistency::Linearizable)).await;
            response = fetched.map_err(|error| Error::Unknown(format!("cannot fetch the reply: {error}")))?.data;
        }
        check_session(once.session, &response).map(|()| response)
    }

    /// Retries a query until the replica responds.
    pub(super) async fn query(
        &self,
        query: Bytes,
        consistency: Consistency,
        options: &HandleOptions,
    ) -> std::result::Result<Bytes, TypedError> {
        let attempt = || async { self.node().query(query.clone(), consistency).await.map_err(failed) };
        Sessions::retry(options, attempt).await.map(|reply| reply.data).map_err(TypedError::from_attempt)
    }
}

/// Converts an error for the retry loop that typed handles share with the key-value store.
pub(super) fn failed(error: RequestError) -> Error {
    match error {
        RequestError::Rejected(RejectReason::Stopped) => Error::Closed,
        RequestError::Rejected(RejectReason::NotLeader { .. }) => Error::Unavailable("no leader".to_owned()),
        RequestError::Rejected(reason) => Error::Unavailable(reason.to_string()),
        RequestError::LowSpace => Error::Unavailable(error.to_string()),
        RequestError::TooLarge { max, got } => {
            Error::LimitExceeded { limit: "command_bytes_max".to_owned(), max: max as u64, got: got as u64 }
        }
        RequestError::Query(why) => Error::Rejected(why),
        _ => Error::Unknown("the leader changed, the node stopped or the request timed out".to_owned()),
    }
}

/// Returns an error if the session has rejected a command.
fn check_session(session: SessionId, response: &[u8]) -> Result<()> {
    match Response::decode(response) {
        Some(Response::SessionExpired) => Err(Error::SessionExpired(session)),
        Some(Response::SessionFull) => Err(Error::Busy { retry_after: RETRY_AFTER }),
        _ => Ok(()),
    }
}

/// Serves the two calls through which a session pool opens and checks its sessions.
struct SessionBackend {
    node: Node,
    limits: SessionLimits,
}

impl Backend for SessionBackend {
    async fn call(&self, call: Call) -> Result<Answer> {
        let propose = |command: Command<'_>| self.node.propose(command.encode());
        match call {
            Call::OpenSession => {
                let Reply { index, .. } = propose(Command::Open(self.limits)).await.map_err(failed)?;
                Ok(Answer::Session(SessionId(index.0)))
            }
            Call::Commit { once: Some(once), .. } => {
                let reply = propose(Command::Touch(once)).await.map_err(failed)?;
                check_session(once.session, &reply.data).map(|()| Answer::Done)
            }
            _ => Err(Error::Unsupported("a typed state machine has no key-value store".to_owned())),
        }
    }
}

/// Records the node's version in the log whenever the record differs: after an upgrade, a downgrade or a join. Between
/// those, the task only waits for the versions to change. It ends when the node and its state machine are dropped.
fn announce(node: WeakNode, id: NodeId, link: &Link) -> impl Future<Output = ()> + use<> {
    let (mut versions, supported) = (link.versions(), link.supported());
    async move {
        let mut backoff = Backoff::new(RETRY_AFTER, ANNOUNCE_PAUSE_MAX);
        while versions.wait_for(|versions| versions.must_announce(id, supported)).await.is_ok() {
            let Some(node) = node.upgrade().filter(Node::is_running) else { return };
            let is_recorded = Box::pin(node.propose(Command::Announce(id, supported).encode())).await.is_ok();
            drop(node);
            if is_recorded {
                // This replica may apply the entry much later than the leader.
                let _ = versions.changed().await;
            } else {
                sleep(backoff.next_pause()).await;
            }
        }
    }
}
