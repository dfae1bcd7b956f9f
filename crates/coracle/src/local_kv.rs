//! The key-value store on the replica of this process.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::RejectReason;
use coracle_level::{
    Answer, BackupFeed, Call, ChangeFeed, ChangeStream, Command, CommandReply, Committed, Error, IdempotencyKey, Kv,
    KvPipeline, Limits, Pipeline, Query, QueryReply, ReadAt, ReadRequest, ReadResponse, Result, Revision, ScanPage,
    ScanSpec, SessionId, SessionLimits, Txn, UserFeed, UserId, Users, Value, Versioned, WatchSpec, WriteRequest,
    WriteResponse, decode_answer, decode_found, decode_reply, decode_updated, encode_command_of, encode_lookup_of,
    encode_ordered, encode_query, encode_query_of, encode_update_of, ended_watch,
};
use coracle_node::{Node, Reply};
use coracle_replica::{Consistency, RequestError};
use coracle_storage::SnapshotSource;
use futures_util::FutureExt;
use tokio::sync::oneshot;

use crate::pinned_revisions::{self, PinnedRevisions};

/// Suggested pause after `Busy`: about the time to commit the waiting requests.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Maximum time for which a node of a new cluster waits for a newer cluster format. The cluster switches moments after all members have started.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of log entries of a new cluster. Older clusters can keep their format for long, and calls must not wait for them.
const NEW_LOG_MAX: u64 = 100;

/// First cluster format with [`Call::After`].
const ORDER_FORMAT: u32 = 4;

/// Number of answers of the maximum size that may wait in a pipeline.
const ANSWERS_MAX: usize = 8;

/// The key-value store on the replica of this process. Writes and linearizable reads work on every node, not only on the leader.
#[derive(Clone)]
pub struct LocalKv {
    pub(crate) node: Node,
    /// Time of the first operation that needed a newer cluster format.
    awaited_since: Arc<OnceLock<Instant>>,
    limits: Limits,
    session_limits: SessionLimits,
    pinned: Arc<PinnedRevisions>,
    changes: Option<ChangeFeed>,
    backups: Option<BackupFeed>,
    /// Whether this node has applied the switch to a cluster format with updates and watches.
    has_updates: Arc<AtomicBool>,
    pub(crate) users: Option<UserFeed>,
    /// User on whose behalf commands are proposed and snapshots are held.
    pub(crate) user: UserId,
}

/// A request of the node that carries out a [`Call`].
enum Request {
    Command(Bytes, Decode),
    Query(Bytes, Consistency, Decode),
}

/// Result of a request of the node.
type Outcome = std::result::Result<Reply, RequestError>;

/// Decodes the result of a request.
type Decode = fn(&LocalKv, Outcome) -> Result<Answer>;

impl LocalKv {
    /// Creates the store on `node`, whose state machine must be a [`LevelMachine`](coracle_level::LevelMachine). Must be called within a tokio runtime.
    pub fn new(node: Node, limits: Limits, session_limits: SessionLimits) -> LocalKv {
        let pinned = Arc::new(PinnedRevisions::new(node.clone()));
        let has_updates = Arc::default();
        let (changes, backups, users, user) = (None, None, None, UserId::PROGRAM);
        let awaited_since = Arc::default();
        LocalKv { node, awaited_since, limits, session_limits, pinned, changes, backups, has_updates, users, user }
    }

    /// Adds watches. `changes` comes from the node's state machine: [`LevelMachine::changes`](coracle_level::LevelMachine::changes).
    #[must_use]
    pub fn with_changes(self, changes: ChangeFeed) -> LocalKv {
        LocalKv { changes: Some(changes), ..self }
    }

    /// Adds backups. `backups` comes from the node's state machine: [`LevelMachine::backups`](coracle_level::LevelMachine::backups).
    #[must_use]
    pub fn with_backups(self, backups: BackupFeed) -> LocalKv {
        LocalKv { backups: Some(backups), ..self }
    }

    /// Adds users. `users` comes from the node's state machine: [`LevelMachine::users`](coracle_level::LevelMachine::users).
    #[must_use]
    pub fn with_users(self, users: UserFeed) -> LocalKv {
        LocalKv { users: Some(users), ..self }
    }

    /// Checks the call's limits, and encodes it. A read at a pinned revision extends the pin.
    fn encode(&self, call: Call) -> Result<Request> {
        let (at, query, decode): (ReadAt, Bytes, Decode) = match call {
            Call::Commit { txn, once } => {
                self.limits.check(&txn)?;
                let command = encode_command_of(self.author(), &Command::Txn { txn, once });
                return Ok(Request::Command(command, LocalKv::decode_committed));
            }
            Call::Update { update, once } => {
                self.limits.check_update(&update)?;
                let command = encode_update_of(self.author(), &update, once);
                return Ok(Request::Command(command, LocalKv::decode_updated));
            }
            Call::After { previous, write } => return self.encode_ordered(previous, *write),
            Call::GetMany { at, keys } => {
                self.limits.check_keys(&keys)?;
                (at, encode_query(&Query::GetMany { at: at.revision(), keys }), LocalKv::decode_read)
            }
            Call::ContainsMany { at, keys } => {
                self.limits.check_keys(&keys)?;
                (at, encode_query(&Query::ContainsMany { at: at.revision(), keys }), LocalKv::decode_read)
            }
            Call::Page { at, scan } => {
                (at, encode_query(&Query::Page { at: at.revision(), scan }), LocalKv::decode_read)
            }
            Call::Lookup { at, lookup } => {
                (at, encode_lookup_of(self.user, at.revision(), &lookup), LocalKv::decode_found)
            }
            other => return Err(Error::Protocol(format!("this node does not support the call {other:?}"))),
        };
        let consistency = match at {
            ReadAt::Linearizable => Consistency::Linearizable,
            ReadAt::Lease => Consistency::Lease,
            ReadAt::Bounded(max_age) => Consistency::Bounded { max_age },
            ReadAt::Revision(revision) => {
                let is_applied = self.pinned.extend(self.user, revision) || self.node.applied_index().0 >= revision.0;
                // A pin is committed before its revision is known, so a linearizable read waits for it.
                // Unlike a wait for the revision itself, that also ends promptly if the revision does not exist.
                if is_applied { Consistency::Stale } else { Consistency::Linearizable }
            }
            ReadAt::Stale => Consistency::Stale,
            other => return Err(Error::Protocol(format!("this node does not support reads at {other:?}"))),
        };
        Ok(Request::Query(query, consistency, decode))
    }

    fn encode_ordered(&self, previous: u64, write: Call) -> Result<Request> {
        if !self.supports_order() {
            return Err(Error::Unsupported(format!("ordered writes need cluster format {ORDER_FORMAT}")));
        }
        if let Call::Commit { once: Some(once), .. } | Call::Update { once: Some(once), .. } = write
            && let Request::Command(command, decode) = self.encode(write)?
        {
            return Ok(Request::Command(encode_ordered(once.session, previous, &command), decode));
        }
        Err(Error::Protocol("only a write with an idempotency key can follow another one".to_owned()))
    }

    fn supports_order(&self) -> bool {
        self.users.as_ref().is_some_and(|users| users.format() >= ORDER_FORMAT)
    }

    fn decode_committed(&self, outcome: Outcome) -> Result<Answer> {
        match self.command_reply(outcome)? {
            CommandReply::Committed(committed) => Ok(Answer::Committed(committed)),
            other => Err(unexpected(&other)),
        }
    }

    fn decode_updated(&self, outcome: Outcome) -> Result<Answer> {
        decode_updated(&self.written(outcome)?).map(Answer::Updated)
    }

    fn decode_read(&self, outcome: Outcome) -> Result<Answer> {
        match self.query_reply(outcome)? {
            QueryReply::Values(read) => Ok(Answer::Values(read)),
            QueryReply::Contained(read) => Ok(Answer::Contained(read)),
            QueryReply::Page(read) => Ok(Answer::Page(read)),
            other => Err(unexpected(&other)),
        }
    }

    fn decode_found(&self, outcome: Outcome) -> Result<Answer> {
        decode_found(&self.answered(outcome)?).map(Answer::Found)
    }

    /// Returns whether a call takes more than one request of the node.
    fn needs_several_requests(&self, call: &Call) -> bool {
        match call {
            Call::Lookup { lookup: ReadRequest::Open { .. }, .. } => true,
            Call::Update { .. } | Call::Lookup { .. } => !self.has_updates.load(Ordering::Relaxed),
            _ => false,
        }
    }

    /// Checks that the cluster has a format with updates, so that no older version gets an update in its log.
    async fn check_updates(&self) -> Result<()> {
        if !self.has_updates.load(Ordering::Relaxed) {
            // A linearizable lookup waits until this node has applied a switch that was committed before.
            self.find(ReadAt::Linearizable, ReadRequest::TimesToLive(Vec::new())).await?;
        }
        Ok(())
    }

    /// Waits before another attempt if the cluster is new, and may soon have the format that an operation needs. Otherwise, returns the error.
    pub(crate) async fn wait_for_switch(&self, error: Error) -> Result<()> {
        // A restored cluster starts at a high index, but with a single member, which switches right away.
        let is_new = || self.node.log_end().1.0 <= NEW_LOG_MAX || self.node.status().members.len() == 1;
        if !matches!(error, Error::Unsupported(_)) || !is_new() {
            return Err(error);
        }
        if self.awaited_since.get_or_init(Instant::now).elapsed() >= SWITCH_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY_AFTER).await;
        Ok(())
    }

    /// Carries out a lookup. In a new cluster, waits for the format that it needs.
    async fn find(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        loop {
            match self.call(Call::Lookup { at, lookup: lookup.clone() }).await {
                Ok(Answer::Found(read)) => {
                    self.has_updates.store(true, Ordering::Relaxed);
                    return Ok(read);
                }
                Ok(other) => return Err(unexpected(&other)),
                // A scan works without this request, too.
                Err(error) if matches!(lookup, ReadRequest::Open { .. }) => return Err(error),
                Err(error) => self.wait_for_switch(error).await?,
            }
        }
    }

    /// Completes a request that pins a revision, also if the caller has dropped the future: otherwise the revision could stay pinned forever.
    /// Without the caller, the revision is released at once.
    async fn complete<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
        pinned: fn(&T) -> Option<Revision>,
    ) -> Result<T> {
        let ((sender, result), (received, is_received)) = (oneshot::channel(), oneshot::channel());
        let kv = self.clone();
        tokio::spawn(async move {
            let response = request.await;
            let revision = response.as_ref().ok().and_then(pinned);
            // Without the caller, the second channel is closed, too.
            let _ = sender.send(response);
            if is_received.await.is_err()
                && let Some(revision) = revision
            {
                // This fails only if the node has stopped.
                let _ = kv.release(revision).await;
            }
        });
        let response = result.await.unwrap_or(Err(Error::Closed));
        let _ = received.send(());
        response
    }

    async fn call(&self, call: Call) -> Result<Answer> {
        match self.encode(call)? {
            Request::Command(command, decode) => decode(self, self.node.propose(command).await),
            Request::Query(query, consistency, decode) => decode(self, self.node.query(query, consistency).await),
        }
    }

    async fn propose(&self, command: &Command) -> Result<CommandReply> {
        self.command_reply(self.node.propose(encode_command_of(self.author(), command)).await)
    }

    fn command_reply(&self, outcome: Outcome) -> Result<CommandReply> {
        decode_reply(&self.written(outcome)?)
    }

    /// Returns the encoded reply to a command.
    pub(crate) fn written(&self, outcome: Outcome) -> Result<Bytes> {
        outcome.map(|reply| reply.data).map_err(|error| match error {
            RequestError::Rejected(reason) => self.rejected(reason),
            RequestError::LowSpace => Error::LowSpace,
            RequestError::TooLarge { max, got } => {
                Error::LimitExceeded { limit: "command_bytes_max".to_owned(), max: max as u64, got: got as u64 }
            }
            _ => Error::Unknown(
                "the leader changed, the node stopped, or the command timeout passed before the write was acknowledged"
                    .to_owned(),
            ),
        })
    }

    fn query_reply(&self, outcome: Outcome) -> Result<QueryReply> {
        decode_answer(&self.answered(outcome)?)
    }

    /// Returns the encoded answer to a query. A query changes nothing, so the client may repeat one with an unknown outcome.
    fn answered(&self, outcome: Outcome) -> Result<Bytes> {
        outcome.map(|reply| reply.data).map_err(|error| match error {
            RequestError::Rejected(reason) => self.rejected(reason),
            _ if self.node.is_running() => Error::Unavailable("the leader changed during the read".to_owned()),
            _ => Error::Closed,
        })
    }

    fn rejected(&self, reason: RejectReason) -> Error {
        match reason {
            RejectReason::NotLeader { .. } => Error::NotLeader { leader: self.node.leader_client_address() },
            RejectReason::Busy => Error::Busy { retry_after: RETRY_AFTER },
            RejectReason::NoSpace => {
                Error::NoSpace(self.node.no_space().unwrap_or_else(|| "no space in the log".to_owned()))
            }
            RejectReason::NoQuorum => Error::Unavailable("no majority of the nodes answered in time".to_owned()),
            RejectReason::Stopped => Error::Closed,
            other => Error::Unavailable(format!("the node rejected the request: {other:?}")),
        }
    }
}

/// Returns the revision that an opened scan has pinned.
fn opened(read: &Versioned<ReadResponse>) -> Option<Revision> {
    matches!(&read.value, ReadResponse::Opened(ScanPage { more: true, .. })).then_some(read.revision)
}

fn unexpected(reply: &impl fmt::Debug) -> Error {
    Error::Protocol(format!("the state machine sent a reply of another kind: {reply:?}"))
}

#[async_trait]
impl Kv for LocalKv {
    async fn get_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>> {
        match self.call(Call::GetMany { at, keys }).await? {
            Answer::Values(read) => Ok(read),
            other => Err(unexpected(&other)),
        }
    }

    async fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<bool>>> {
        match self.call(Call::ContainsMany { at, keys }).await? {
            Answer::Contained(read) => Ok(read),
            other => Err(unexpected(&other)),
        }
    }

    async fn page(&self, at: ReadAt, scan: ScanSpec) -> Result<Versioned<ScanPage>> {
        match self.call(Call::Page { at, scan }).await? {
            Answer::Page(page) => Ok(page),
            other => Err(unexpected(&other)),
        }
    }

    async fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> Result<Committed> {
        match self.call(Call::Commit { txn, once }).await? {
            Answer::Committed(committed) => Ok(committed),
            other => Err(unexpected(&other)),
        }
    }

    async fn snapshot(&self, hold: Duration) -> Result<Revision> {
        let kv = self.clone();
        let pin = async move {
            let held = kv.node.query(encode_query_of(kv.user, &Query::Hold), Consistency::Linearizable).await;
            match kv.query_reply(held)? {
                QueryReply::Held(revision) => {
                    kv.pinned.add(kv.user, revision, hold);
                    Ok(revision)
                }
                other => Err(unexpected(&other)),
            }
        };
        self.complete(pin, |revision| Some(*revision)).await
    }

    async fn release(&self, revision: Revision) -> Result<()> {
        let Some(holder) = self.pinned.remove(self.user, revision, &self.table())? else { return Ok(()) };
        let node = self.node.clone();
        let released = tokio::spawn(async move { pinned_revisions::release(&node, holder, revision).await });
        released.await.map_or(Err(Error::Closed), |released| self.answered(released).map(drop))
    }

    async fn open_session(&self) -> Result<SessionId> {
        match self.propose(&Command::OpenSession { limits: self.session_limits }).await? {
            CommandReply::SessionOpened(session) => Ok(session),
            other => Err(unexpected(&other)),
        }
    }

    async fn close_session(&self, session: SessionId) -> Result<()> {
        self.propose(&Command::CloseSession { session }).await.map(drop)
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(LocalPipeline {
            requests: self.node.pipeline(self.limits.answer_bytes_max.saturating_mul(ANSWERS_MAX)),
            several: KvPipeline::new(Arc::new(self.clone())),
            failed: Vec::new(),
            kv: self.clone(),
        }))
    }

    async fn update(&self, update: WriteRequest, once: Option<IdempotencyKey>) -> Result<WriteResponse> {
        self.check_updates().await?;
        match self.call(Call::Update { update, once }).await? {
            Answer::Updated(updated) => Ok(updated),
            other => Err(unexpected(&other)),
        }
    }

    async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        let ReadRequest::Open { hold, .. } = lookup else { return self.find(at, lookup).await };
        let kv = self.clone();
        let open = async move {
            let read = kv.find(at, lookup).await;
            if let Some(revision) = read.as_ref().ok().and_then(opened) {
                kv.pinned.add(kv.user, revision, hold);
            }
            read
        };
        self.complete(open, opened).await
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let Some(changes) = self.changes.clone() else {
            return ended_watch(Error::Unsupported("the store was created without the changes of its node".to_owned()));
        };
        let node = self.node.clone();
        let begin = move || changes.watch_with_leader(spec, move || node.leadership().borrow().leader.is_some());
        if self.has_updates.load(Ordering::Relaxed) {
            return begin();
        }
        let kv = self.clone();
        let watch = async move { kv.check_updates().await.map_or_else(ended_watch, |()| begin()) };
        Box::pin(watch.flatten_stream())
    }

    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        let unsupported = || Error::Unsupported("the store was created without the backups of its node".to_owned());
        let request = self.backups.as_ref().ok_or_else(unsupported)?.request();
        self.answered(self.node.query(request.query.clone(), Consistency::Linearizable).await)?;
        request.snapshot().ok_or_else(|| Error::Protocol("the state machine has taken no snapshot".to_owned()))
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        let users: Arc<dyn Users> = Arc::new(self.clone());
        self.users.is_some().then_some(users)
    }
}

impl fmt::Debug for LocalKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalKv").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Many calls in flight, from one task. Nearly all of them are one request of the node each.
struct LocalPipeline {
    kv: LocalKv,
    /// The context of a request is the call's number and decoder.
    requests: coracle_node::Pipeline<(u64, Decode)>,
    /// Calls that take several requests each.
    several: KvPipeline,
    /// Calls that could not be encoded, by number.
    failed: Vec<(u64, Error)>,
}

impl Pipeline for LocalPipeline {
    fn push(&mut self, number: u64, call: Call) {
        if self.kv.needs_several_requests(&call) {
            return self.several.push(number, call);
        }
        match self.kv.encode(call) {
            Ok(Request::Command(command, decode)) => self.requests.propose((number, decode), command),
            Ok(Request::Query(query, consistency, decode)) => {
                self.requests.query((number, decode), query, consistency);
            }
            Err(error) => self.failed.push((number, error)),
        }
    }

    fn supports_order(&self) -> bool {
        self.kv.supports_order()
    }

    fn submit(&mut self) {
        self.requests.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let before = answers.len();
        answers.extend(self.failed.drain(..).map(|(number, error)| (number, Err(error))));
        // All parts are polled, because each of them may have to wake the task later.
        let _ = self.several.poll_answers(cx, answers);
        let kv = &self.kv;
        let polled = self.requests.poll_ended(cx, |(number, decode), outcome| {
            answers.push((number, decode(kv, outcome)));
        });
        if answers.len() > before { Poll::Ready(()) } else { polled }
    }
}
