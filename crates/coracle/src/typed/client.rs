//! The untyped half of a handle: sessions, retries, and encoding selection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_core::RejectReason;
use coracle_level::{
    Error, HandleOptions, Result,
    handle::Sessions,
    store::{Answer, Backend, Call, IdempotencyKey, SessionId, SessionLimits},
};
use coracle_node::{Consistency, Node, Reply, RequestError};
use coracle_typed::{
    internal::{CHECKED_FORMAT, Encoding, Link},
    wire::{Command, Query, Response},
};
use tokio::sync::OnceCell;

use super::{TypedError, chores};

/// Backoff before retrying a command whose session was full: about the time to commit the earlier commands.
const RETRY_AFTER: Duration = Duration::from_millis(20);
pub(super) const UNCONFIRMED: &str = "a skipped entry is not recorded in the log yet, which needs a quorum and cluster format 15; upgrade or remove members that run 0.1.2 or are lost";

/// State that all typed handles on a node share.
pub(crate) struct TypedClient {
    pub(crate) link: Arc<Link>,
    backend: Arc<SessionBackend>,
    sessions: Sessions,
    /// Whether a command has committed since startup, after any format switch that was due.
    has_awaited_switch: AtomicBool,
    /// Set once the entries that precede the first command are committed.
    prepared: OnceCell<()>,
}

impl TypedClient {
    /// Creates the client, and starts its background task. The first command opens a session.
    pub(crate) fn start(node: Node, link: Arc<Link>, limits: SessionLimits) -> Arc<TypedClient> {
        node.runtime().spawn(chores::run(node.downgrade(), &link));
        let backend = Arc::new(SessionBackend { node, limits });
        Arc::new(TypedClient {
            link,
            sessions: Sessions::new(backend.clone()),
            backend,
            has_awaited_switch: false.into(),
            prepared: OnceCell::new(),
        })
    }

    pub(super) fn node(&self) -> &Node {
        &self.backend.node
    }

    /// Returns the encoding for a command, on a replica that has not applied the switch to checked commands.
    ///
    /// The replica may only be lagging, or the cluster may be so new that its first command waits for the switch.
    pub(super) async fn settle_encoding(&self, options: &HandleOptions) -> std::result::Result<Encoding, TypedError> {
        if self.has_awaited_switch.load(Ordering::Relaxed) && self.node().format() < CHECKED_FORMAT {
            return Ok(self.link.encoding());
        }
        let catch_up = || chores::catch_up(self.node());
        let attempt = || async {
            catch_up().await.map_err(failed)?;
            if self.link.encoding() == Encoding::Legacy {
                // No session has this ID, so the command changes nothing.
                let nothing = Command::Touch(IdempotencyKey { session: SessionId(0), sequence: 1, floor: 0 });
                self.node().propose_unchecked(nothing.encode()).await.map_err(failed)?;
                catch_up().await.map_err(failed)?;
            }
            Ok(())
        };
        Sessions::retry(options, attempt).await.map_err(|error| self.error_before_command(error))?;
        self.has_awaited_switch.store(true, Ordering::Relaxed);
        Ok(self.link.encoding())
    }

    #[inline]
    pub(super) fn is_prepared(&self) -> bool {
        self.prepared.initialized()
    }

    /// Records the node's version and the initial state, unless an earlier call has done so.
    pub(super) async fn prepare(&self, options: &HandleOptions) -> std::result::Result<(), TypedError> {
        let attempt = || async {
            match self.prepared.get_or_try_init(|| chores::prepare(self.node(), &self.link)).await {
                Ok(_) => Ok(Ok(())),
                Err(RequestError::SnapshotRefused(why)) => Ok(Err(why)),
                Err(error) => Err(failed(error)),
            }
        };
        let prepared = Sessions::retry(options, attempt).await.map_err(|error| self.error_before_command(error))?;
        prepared.map_err(|why| TypedError::Codec(format!("cannot store the initial state: {why}")))
    }

    /// Converts the retry loop's last error, and adds the reason if the state machine has stopped the node.
    pub(super) fn error(&self, error: Error) -> TypedError {
        let failure = self.node().application_failure().or(self.link.version_failure());
        match (TypedError::from_attempt(error), failure) {
            (TypedError::Stopped | TypedError::Unavailable(_), Some(why)) => TypedError::Failed(why.to_owned()),
            (TypedError::Unknown(_), Some(why)) => TypedError::Unknown(format!("the node has stopped: {why}")),
            (error, _) => error,
        }
    }

    /// Like [`TypedClient::error`], while the application's command has not been proposed.
    fn error_before_command(&self, error: Error) -> TypedError {
        self.error(if let Error::Unknown(why) = error { Error::Unavailable(why) } else { error })
    }

    /// Returns the error for a node that has stopped.
    pub(super) fn stopped(&self) -> TypedError {
        self.error(Error::Closed)
    }

    /// Executes a command once, and returns the response that its session holds.
    pub(super) fn propose(
        &self,
        version: u32,
        encoding: Encoding,
        payload: &[u8],
        options: &HandleOptions,
    ) -> impl Future<Output = Result<Bytes>> {
        let command = move |once| Command::Apply { once: Some(once), version, encoding, payload }.encode();
        let attempt = move |once| self.attempt(once, command(once));
        self.sessions.send(&*self.backend, options, attempt)
    }

    async fn attempt(&self, once: IdempotencyKey, command: Bytes) -> Result<Bytes> {
        let mut response = self.node().propose_unchecked(command).await.map_err(failed)?.data;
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
        let attempt = || async {
            let response = self.node().query(query.clone(), consistency).await.map_err(failed)?.data;
            let is_withheld = Response::decode(&response) == Some(Response::Unconfirmed);
            if is_withheld { Err(Error::Unavailable(UNCONFIRMED.to_owned())) } else { Ok(response) }
        };
        Sessions::retry(options, attempt).await.map_err(|error| self.error(error))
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
        Some(Response::Unconfirmed) => Err(Error::Unknown(UNCONFIRMED.to_owned())),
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
        let propose = |command: Command<'_>| self.node.propose_unchecked(command.encode());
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
