//! Executes remote clients' typed requests, one attempt each. A client's bytes never enter the log unchecked (C39).

use std::{fmt::Display, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Error, HandleOptions, Result,
    auth::UserId,
    internal::{AttemptError, Failure},
    store::{IdempotencyKey, SessionId},
};
use coracle_node::{Consistency, internal::propose_unchecked};
use coracle_typed::{
    Caller, Protocol,
    internal::{Encoding, WAITING_QUERY_BYTES_MAX, reencode},
    wire::{CapExtension, Command, Query, Response, with_caller},
};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{
    TypedClient, TypedError,
    attempt::{FailedAttempt, RETRY_AFTER, UNCONFIRMED, check_session},
    catch_up,
    handle::{ANNOUNCEMENT_WAIT, encoded_answer, encoded_reply},
    waits::{Goal, Reached, Woken},
};
use crate::{Node, internal::probes};

/// Timeout for the entries that precede a node's first command. The client retries.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request's final result, which every further attempt would repeat.
type Outcome = std::result::Result<Bytes, TypedError>;

/// The memory for a reply or an answer, whose size is not known in advance (C34).
pub trait ResponseMemory: Send + 'static {
    /// Returns the number of reserved bytes.
    fn bytes(&self) -> usize;

    /// Returns an empty reservation for the same client.
    #[must_use]
    fn empty(&self) -> Self;

    /// Grows to `bytes` if that needs no waiting, and returns whether it did. It is called on the replica's thread.
    fn try_cover(&mut self, bytes: usize) -> bool;

    /// Releases the memory, and waits for at least `bytes`.
    fn reserve(&mut self, bytes: usize) -> impl Future<Output = Result<()>> + Send;
}

/// The client behind a request.
#[derive(Clone, Copy, Debug)]
pub enum Author {
    /// A trusted client in a cluster without users. Its sessions have no owner.
    Anyone,
    /// A user who may use any session.
    Admin(UserId),
    /// A user who may use only its own sessions.
    User(UserId),
}

impl Author {
    fn owner(self) -> Option<UserId> {
        if let Author::Admin(user) | Author::User(user) = self { Some(user) } else { None }
    }

    fn restricted_to(self) -> Option<UserId> {
        if let Author::User(user) = self { Some(user) } else { None }
    }
}

/// A command as this node's own handle would have encoded it.
#[derive(Debug)]
pub struct CheckedCommand {
    /// The version in the client's release, which defines what the command means.
    version: u32,
    /// The version in this release, which a replica needs in order to decode `payload`.
    own_version: u32,
    payload: Vec<u8>,
}

impl CheckedCommand {
    /// Decodes a client's command.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the client's release is newer, and the command may mean something else there.
    pub fn new<P: Protocol>(command: &[u8], claimed_version: u32) -> Result<(P::Command, CheckedCommand)> {
        let is_older = |command: &P::Command| claimed_version < P::required_version(command);
        let (command, payload) = reencode(command, is_older).map_err(|why| undecodable("command", &why))?;
        if P::refuses(&command) {
            return Err(Error::Unsupported("the command is retired; upgrade the client".to_owned()));
        }
        let own_version =
            if probes::CLAIMED_VERSION_TRUSTED.is_on() { claimed_version } else { P::required_version(&command) };
        if !(own_version.min(1)..=own_version).contains(&claimed_version) {
            return Err(Error::Unsupported(format!(
                "the command has version {claimed_version} in the client, but {own_version} on this node; upgrade the nodes before their clients"
            )));
        }
        Ok((command, CheckedCommand { version: claimed_version, own_version, payload }))
    }
}

/// A query as this node's own handle would have encoded it.
#[derive(Debug)]
pub struct CheckedQuery(Vec<u8>);

impl CheckedQuery {
    /// Decodes a client's query.
    ///
    /// # Errors
    /// See [`CheckedCommand::new`].
    pub fn new<P: Protocol>(query: &[u8]) -> Result<(P::Query, CheckedQuery)> {
        let (query, payload) = reencode::<P::Query>(query, |_| false).map_err(|why| undecodable("query", &why))?;
        Ok((query, CheckedQuery(payload)))
    }
}

fn undecodable(what: &str, why: &str) -> Error {
    Error::Unsupported(format!(
        "cannot deserialize the {what}: {why}; upgrade the nodes before their clients, or the clients if the nodes' release has removed this"
    ))
}

/// A typed state machine's entry point for a server. Each method fails with the error for one attempt.
#[derive(Clone)]
pub struct Gateway(Arc<TypedClient>);

#[expect(clippy::missing_errors_doc, reason = "the type's documentation covers all methods")]
impl Gateway {
    /// Fails if the node's state machine is not `P`.
    pub fn new<P: Protocol>(node: &Node) -> std::result::Result<Gateway, TypedError> {
        Ok(Gateway(node.typed::<P>()?.client))
    }

    /// Opens a session with this node's limits.
    pub async fn open_session(&self, author: Author) -> Result<SessionId> {
        self.prepare().await?;
        let opened = propose_unchecked(self.0.node(), Command::Open(self.0.limits).encode_for(author.owner())).await;
        let reply = opened.map_err(|error| self.error(error.into()))?;
        match Response::decode(&reply.data) {
            Some(Response::Done(_)) => Ok(SessionId(reply.index.0)),
            _ => Err(Error::Unsupported("users' sessions need a later cluster format".to_owned())),
        }
    }

    /// Checks that a session is open, and raises its floor.
    pub async fn touch(&self, author: Author, key: IdempotencyKey) -> Result<()> {
        self.attempt(key, Command::Touch(key).encode_for(author.restricted_to())).await.map(drop)
    }

    /// Proposes a command, and returns its encoded reply. Only a reply that the session has stored uses `memory`.
    pub async fn propose(
        &self,
        author: Author,
        caller: Option<Caller>,
        key: IdempotencyKey,
        command: CheckedCommand,
        memory: &mut impl ResponseMemory,
    ) -> Result<Outcome> {
        let CheckedCommand { version, own_version, payload } = command;
        self.prepare().await?;
        if version < own_version && !self.0.link.has_reached(own_version) {
            Box::pin(self.migrate_for(version, own_version)).await?;
        }
        if !self.0.link.has_reached(version) {
            // The session would cache a rejection, although the last member may be about to announce the version.
            let mut status = self.0.link.status();
            let _ = timeout(ANNOUNCEMENT_WAIT, status.wait_for(|it| it.versions.accepted().0 >= version)).await;
        }
        let once = (!probes::REMOTE_RETRY_REPEATED.is_on()).then_some(key);
        let command = Command::Apply { once, version, encoding: Encoding::Lossless, payload: &payload };
        let mut command = command.encode_for(author.restricted_to());
        if let Some(caller) = caller.filter(|_| self.0.link.has_context()) {
            command = with_caller(&caller, &command);
        }
        let mut response = self.attempt(key, command).await?;
        if Response::decode(&response) == Some(Response::Stored) {
            // This is rare, and boxing it keeps every proposal's future small.
            let fetch = self.read(Query::Reply(key.session, key.sequence), Consistency::Linearizable, memory);
            let unknown = |why: &dyn Display| Error::Unknown(format!("cannot fetch the reply: {why}"));
            response = match Box::pin(fetch).await {
                Ok(fetched) => fetched.map_err(|error| unknown(&error))?,
                Err(error @ Error::LimitExceeded { .. }) => return Ok(Err(TypedError::Reply(error.to_string()))),
                Err(error) => return Err(unknown(&error)),
            };
            self.check_session(key, &response)?;
        }
        Ok(encoded_reply(version, &response).map(|reply| response.slice_ref(reply)))
    }

    /// Answers a query with the encoded pair of the applied index and the answer.
    pub async fn query(
        &self,
        query: CheckedQuery,
        consistency: Consistency,
        memory: &mut impl ResponseMemory,
    ) -> Result<Outcome> {
        if self.0.is_too_early_for(consistency) {
            self.prepare().await?;
        }
        let response = self.read(Query::Ask(&query.0), consistency, memory).await?;
        Ok(response.and_then(|response| encoded_answer(&response).map(|answer| response.slice_ref(answer))))
    }

    /// Waits until the replica reflects every completed command, so that a wait's answers cannot go back.
    pub async fn start_wait(&self, query: &CheckedQuery) -> Result<()> {
        let got = query.0.len() as u64;
        let max = WAITING_QUERY_BYTES_MAX as u64;
        if got > max {
            return Err(Error::LimitExceeded { limit: "a waiting query".to_owned(), max, got });
        }
        if self.0.is_too_early_for(Consistency::Linearizable) {
            self.prepare().await?;
        }
        catch_up(self.0.node()).await.map_err(|error| self.error(FailedAttempt::from(error).ignoring_effect()))
    }

    /// Continues a [started](Gateway::start_wait) wait until it reaches its goal, or the leader changes. Returns `None`
    /// if the answer is large or the query has failed; then [read](Gateway::read_awaited) it.
    pub async fn wait(&self, author: Author, query: CheckedQuery, goal: Goal) -> Result<Option<Reached>> {
        match self.0.wait(author.owner(), &query.0.into(), goal).await {
            Woken::Reached(reached) => Ok(Some(reached)),
            Woken::Unread => Ok(None),
            Woken::Interrupted => Err(Error::Unavailable("the node's leader has changed".to_owned())),
        }
    }

    /// Answers a query for a wait. Returns `None` if the wait continues.
    pub async fn read_awaited(
        &self,
        query: &CheckedQuery,
        goal: Goal,
        memory: &mut impl ResponseMemory,
    ) -> Result<Option<std::result::Result<Reached, TypedError>>> {
        let response = self.read(Query::Ask(&query.0), Consistency::Stale, memory).await?;
        Ok(response.and_then(|response| goal.check(&response)).transpose())
    }

    /// Migrates the state to `own_version`, so that no older replica applies a command that this release has encoded.
    ///
    /// Until all members support that, fails with an error on which the client tries the other nodes. It is a temporary
    /// one, because no node accepts the command while the last old member restarts.
    async fn migrate_for(&self, version: u32, own_version: u32) -> Result<()> {
        let (supported, node) = self.0.link.status().borrow().versions.accepted();
        if supported < own_version {
            return Err(Error::Unavailable(format!(
                "the command has version {version} in the client, but {own_version} on this node, and member {node} is only known to support version {supported}; upgrade or remove it"
            )));
        }
        let proposed = propose_unchecked(self.0.node(), Command::Migrate(own_version).encode()).await;
        let reply = proposed.map_err(|error| self.error(FailedAttempt::from(error).ignoring_effect()))?;
        let migrated = encoded_reply(own_version, &reply.data).map(drop);
        migrated.map_err(|error| Error::Unavailable(format!("cannot migrate the state: {error}")))
    }

    /// Runs a query, and repeats it only if it has to wait for the memory for its response.
    async fn read(
        &self,
        query: Query<'_>,
        mut consistency: Consistency,
        memory: &mut impl ResponseMemory,
    ) -> Result<Outcome> {
        let query = query.encode();
        loop {
            let bytes = memory.bytes() as u64;
            let empty = memory.empty();
            let lent = Arc::new(Mutex::new(mem::replace(memory, empty)));
            let extension = CapExtension::new({
                let lent = Arc::clone(&lent);
                move |len| lent.lock().try_cover(len)
            });
            let reply = self.0.node().query(extension.cap(bytes).encode(&query), consistency).await;
            mem::swap(memory, &mut *lent.lock());
            let response = match reply {
                Ok(reply) => reply.data,
                Err(coracle_node::RequestError::Query(why)) => return Ok(Err(TypedError::Query(why))),
                Err(error) => return Err(self.error(FailedAttempt::from(error).ignoring_effect())),
            };
            match Response::decode(&response) {
                Some(Response::Unconfirmed) => return Err(Error::Unavailable(UNCONFIRMED.to_owned())),
                Some(Response::ExceedsCap(len)) => memory.reserve(usize::try_from(len).unwrap_or(usize::MAX)).await?,
                Some(Response::Panicked(why)) => {
                    tracing::error!("{why}");
                    return Ok(Err(TypedError::Query("the query panicked; see the node's log".to_owned())));
                }
                _ => return Ok(Ok(response)),
            }
            // The first attempt has waited for the state that the query must see.
            if matches!(consistency, Consistency::Linearizable | Consistency::Lease) {
                consistency = Consistency::Stale;
            }
        }
    }

    /// Commits the entries that precede this node's first command.
    async fn prepare(&self) -> Result<()> {
        if self.0.is_prepared() {
            return Ok(());
        }
        let options = HandleOptions { deadline: PREPARE_TIMEOUT, ..HandleOptions::default() };
        let failed = |error: TypedError| self.error(error.into());
        Box::pin(self.0.prepare(&options)).await.map_err(failed)
    }

    async fn attempt(&self, key: IdempotencyKey, command: Bytes) -> Result<Bytes> {
        if key.floor >= key.sequence {
            return Err(Error::Protocol("invalid idempotency key: the floor must be below the sequence".to_owned()));
        }
        let response = self.0.propose_entry(command).await.map_err(|error| self.error(error.into()))?;
        self.check_session(key, &response).map(|()| response)
    }

    fn check_session(&self, key: IdempotencyKey, response: &[u8]) -> Result<()> {
        check_session(key.session, response).map_err(|attempt| match attempt.failure() {
            Failure::SessionExpired => Error::SessionExpired(key.session),
            Failure::SessionFull => Error::Busy { retry_after: RETRY_AFTER },
            _ => self.error(attempt),
        })
    }

    fn error(&self, attempt: FailedAttempt) -> Error {
        // A panic's message may quote the state, or another user's command.
        let has_failed = self.0.node().application_failure().is_some();
        let summary = || coracle_node::StopReason::Application(String::new()).summary().to_owned();
        match self.0.error(attempt) {
            TypedError::Unknown(_) if has_failed => Error::Unknown(summary()),
            TypedError::Failed(_) if has_failed => Error::Unavailable(summary()),
            TypedError::Unknown(why) => Error::Unknown(why),
            TypedError::Unavailable(why) => Error::Unavailable(why),
            TypedError::TooLarge { max, got } => {
                Error::LimitExceeded { limit: "command_bytes_max".to_owned(), max, got }
            }
            // Another node may be running.
            error @ (TypedError::Stopped | TypedError::Failed(_)) => Error::Unavailable(error.to_string()),
            error => Error::Unsupported(error.to_string()),
        }
    }
}
