//! The key-value store served by the embedded node.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{FORMAT_MIN, RejectReason};
use coracle_level::{
    Error, ReadAt, Result, Revision,
    auth::{UserId, Users},
    internal::resuming_watch,
    machine::{
        BackupFeed, ChangeFeed, ProcedureFeed, UserFeed,
        wire::{Decode, EncodedCall, Query, encode_call, encode_ordered, encode_query_of},
    },
    procedure::{Leadership, LocalReplica, StateReader},
    store::{
        Answer, Call, ChangeStream, Kv, KvExt, KvPipeline, Limits, Pipeline, ReadRequest, SessionLimits, WatchSpec,
        ended_watch,
    },
};
use coracle_node::{Group, Reply};
use coracle_replica::{Consistency, RequestError};
use coracle_storage::SnapshotSource;
use futures_util::FutureExt;
use tokio::sync::oneshot;

use crate::{
    internal::probes,
    long_keys,
    open::compatible_key_bytes_max,
    pinned_revisions::{self, PinnedRevisions},
};

/// Suggested backoff after `Busy`: about the time to commit the queued requests.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Number of maximum-size answers that a pipeline may buffer.
const ANSWERS_MAX: usize = 8;

/// The key-value store served by an embedded node. Writes and linearizable reads work on followers as well as on the
/// leader.
#[derive(Clone)]
pub struct LocalKv {
    pub(crate) node: Group,
    limits: Limits,
    /// Longest row key that earlier releases accept on this node's storage, if they have a limit.
    compatible_key_bytes_max: Option<usize>,
    session_limits: SessionLimits,
    pinned: Arc<PinnedRevisions>,
    pub(crate) changes: Option<ChangeFeed>,
    backups: Option<BackupFeed>,
    procedures: Option<Arc<ProcedureFeed>>,
    /// See [`LocalReplica::procedure_snapshots`].
    holds_for_procedures: bool,
    pub(crate) users: Option<UserFeed>,
    /// User on whose behalf commands are proposed and snapshots are held.
    pub(crate) user: UserId,
}

/// The node's response to a command or query.
type Response = std::result::Result<Reply, RequestError>;

impl LocalKv {
    /// Creates a store on `node`, whose state machine must be a [`LevelMachine`](coracle_level::machine::LevelMachine).
    /// Must be called within a tokio runtime.
    pub fn new(node: Group, limits: Limits, session_limits: SessionLimits) -> LocalKv {
        let pinned = Arc::new(PinnedRevisions::new(node.clone()));
        let changes = None;
        let backups = None;
        let users = None;
        let user = UserId::PROGRAM;
        LocalKv {
            compatible_key_bytes_max: compatible_key_bytes_max(&node.status().engine),
            node,
            procedures: None,
            holds_for_procedures: false,
            limits,
            session_limits,
            pinned,
            changes,
            backups,
            users,
            user,
        }
    }

    /// Enables watches. Get `changes` from the node's state machine with
    /// [`LevelMachine::changes`](coracle_level::machine::LevelMachine::changes).
    #[must_use]
    pub fn with_changes(self, changes: ChangeFeed) -> LocalKv {
        LocalKv { changes: Some(changes), ..self }
    }

    /// Enables backups. Get `backups` from the node's state machine with
    /// [`LevelMachine::backups`](coracle_level::machine::LevelMachine::backups).
    #[must_use]
    pub fn with_backups(self, backups: BackupFeed) -> LocalKv {
        LocalKv { backups: Some(backups), ..self }
    }

    /// Enables user management. Get `users` from the node's state machine with
    /// [`LevelMachine::users`](coracle_level::machine::LevelMachine::users).
    #[must_use]
    pub fn with_users(self, users: UserFeed) -> LocalKv {
        LocalKv { users: Some(users), ..self }
    }

    /// Enables procedures.
    pub(crate) fn with_procedures(self, procedures: Arc<ProcedureFeed>) -> LocalKv {
        LocalKv { procedures: Some(procedures), ..self }
    }

    /// Checks a call against the limits, and encodes it.
    fn encode(&self, call: Call) -> Result<EncodedCall> {
        if let Call::After { previous, write } = call {
            return self.encode_ordered(previous, *write);
        }
        self.limits.check_call(&call)?;
        if let Some(bytes_max) = self.compatible_key_bytes_max {
            long_keys::check(&call, bytes_max, &self.node)?;
        }
        let author = call.read_at().is_none().then_some(self.user);
        let is_for_procedure = self.holds_for_procedures && matches!(call, Call::Snapshot { .. });
        Ok(match encode_call(call, author, self.user, self.session_limits)? {
            EncodedCall::Query(_, at, decode) if is_for_procedure => {
                EncodedCall::Query(encode_query_of(self.user, &Query::HoldForProcedure), at, decode)
            }
            encoded => encoded,
        })
    }

    fn encode_ordered(&self, previous: u64, write: Call) -> Result<EncodedCall> {
        if let Call::Commit { once: Some(key), .. } | Call::Update { once: Some(key), .. } = write
            && let EncodedCall::Command(command, decode) = self.encode(write)?
        {
            return Ok(EncodedCall::Command(encode_ordered(key.session, previous, &command), decode));
        }
        Err(Error::Protocol("an ordered write requires an idempotency key".to_owned()))
    }

    pub(crate) async fn backup_at(&self, consistency: Consistency) -> Result<Box<dyn SnapshotSource>> {
        let unsupported =
            || Error::Unsupported("backups are disabled; enable them with LocalKv::with_backups".to_owned());
        let request = self.backups.as_ref().ok_or_else(unsupported)?.request();
        let query = request.query.clone();
        self.answered(match consistency {
            Consistency::Stale => self.node.rescue_query(query).await,
            _ => self.node.query(query, consistency).await,
        })?;
        request.snapshot().ok_or_else(|| Error::Protocol("the state machine did not take the backup".to_owned()))
    }

    /// Returns the consistency for the node's query. Reading from a snapshot also resets its idle timeout.
    fn consistency(&self, at: ReadAt) -> Consistency {
        match at {
            ReadAt::Lease => Consistency::Lease,
            ReadAt::Bounded(max_age) => Consistency::Bounded { max_age },
            ReadAt::Revision(revision) => {
                let is_applied = self.pinned.extend(self.user, revision) || self.node.applied_index().0 >= revision.0;
                // A pin is committed before its revision is known, so a linearizable read waits for it.
                // Unlike a wait for the revision itself, that also ends promptly if the revision does not exist.
                if is_applied { Consistency::Stale } else { Consistency::Linearizable }
            }
            ReadAt::Stale => Consistency::Stale,
            _ => Consistency::Linearizable,
        }
    }

    /// Returns whether a call needs more than a single command or query.
    fn needs_several_requests(&self, call: &Call) -> bool {
        match call.uncapped() {
            Call::Snapshot { .. } | Call::Release(_) | Call::Lookup { lookup: ReadRequest::Open { .. }, .. } => true,
            Call::Lookup { .. } => self.is_state_below_floor(),
            _ => false,
        }
    }

    /// Returns whether the state has yet to reach the format floor, so that it may lack lookups and watches.
    fn is_state_below_floor(&self) -> bool {
        self.users.as_ref().is_some_and(|users| users.format() < FORMAT_MIN)
    }

    /// Waits until the state has reached the format floor, as it has after any linearizable read.
    pub(crate) async fn reach_floor(&self) -> Result<()> {
        if self.is_state_below_floor() {
            Box::pin(self.get_many(ReadAt::Linearizable, Vec::new())).await?;
        }
        Ok(())
    }

    /// Executes a lookup. It may be stale, so it waits for the floor only if the state cannot answer it.
    async fn look_up(&self, call: Call) -> Result<Answer> {
        if self.is_state_below_floor() {
            match self.request(call.clone()).await {
                Err(Error::Unsupported(_)) => self.reach_floor().await?,
                answer => return answer,
            }
        }
        self.request(call).await
    }

    /// Executes a call that may take a snapshot. It runs in its own task, which releases the snapshot if the caller is
    /// cancelled; otherwise the snapshot would leak.
    async fn hold(&self, call: Call, hold: Duration) -> Result<Answer> {
        let ((sender, result), (received, is_received)) = (oneshot::channel(), oneshot::channel());
        let kv = self.clone();
        tokio::spawn(async move {
            let is_lookup = matches!(call, Call::Lookup { .. });
            let answer = if is_lookup { kv.look_up(call).await } else { kv.request(call).await };
            let revision = answer.as_ref().ok().and_then(Answer::held_revision);
            if let Some(revision) = revision {
                probes::PIN_REGISTRATION.widen();
                kv.pinned.add(kv.user, revision, hold);
            }
            // If the caller is gone, the second channel is closed too.
            let _ = sender.send(answer);
            if is_received.await.is_err()
                && let Some(revision) = revision
            {
                // This fails only if the node has stopped.
                let _ = kv.release_snapshot(revision).await;
            }
        });
        let answer = result.await.unwrap_or(Err(Error::Closed));
        let _ = received.send(());
        answer
    }

    async fn release_snapshot(&self, revision: Revision) -> Result<Answer> {
        if let Some(holder) = self.pinned.remove(self.user, revision, &self.table())? {
            let node = self.node.clone();
            let released = tokio::spawn(async move { pinned_revisions::release(&node, holder, revision).await });
            self.answered(released.await.map_err(|_| Error::Closed)?)?;
        }
        Ok(Answer::Done)
    }

    /// Executes a call as a single command or query.
    async fn request(&self, call: Call) -> Result<Answer> {
        match self.encode(call)? {
            EncodedCall::Command(command, decode) => decode(&self.written(self.node.propose(command).await)?),
            EncodedCall::Query(query, at, decode) => {
                decode(&self.answered(self.node.query(query, self.consistency(at)).await)?)
            }
        }
    }

    /// Returns the encoded reply to a command.
    pub(crate) fn written(&self, response: Response) -> Result<Bytes> {
        response.map(|reply| reply.data).map_err(|error| match error {
            RequestError::Rejected(reason) => self.rejected(reason),
            RequestError::LowSpace => Error::LowSpace,
            RequestError::TooLarge { max, got } => {
                Error::LimitExceeded { limit: "command_bytes_max".to_owned(), max: max as u64, got: got as u64 }
            }
            _ => Error::Unknown(
                "the write was not acknowledged: the leader changed, the node stopped or the command timed out"
                    .to_owned(),
            ),
        })
    }

    /// Returns the encoded answer to a query. A query changes nothing, so the client may retry it after an unknown
    /// outcome.
    fn answered(&self, response: Response) -> Result<Bytes> {
        response.map(|reply| reply.data).map_err(|error| match error {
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
            RejectReason::NoQuorum => Error::Unavailable("timed out waiting for a quorum".to_owned()),
            RejectReason::Stopped => Error::Closed,
            RejectReason::ChangeInProgress => Error::Unavailable("a membership change is in progress".to_owned()),
            RejectReason::PeersMissing | RejectReason::FormatTooOld => Error::Unavailable(reason.to_string()),
            RejectReason::Withdrawn => {
                let why = self.node.withdrawal().map(|why| format!("{why}, so ")).unwrap_or_default();
                Error::Unavailable(format!("{why}{reason}"))
            }
            _ => Error::Unavailable("the node rejected the request".to_owned()),
        }
    }
}

#[async_trait::async_trait]
impl Kv for LocalKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        if let Some(hold) = call.hold() {
            return self.hold(call, hold).await;
        }
        match *call.uncapped() {
            Call::Release(revision) => self.release_snapshot(revision).await,
            Call::Lookup { .. } => self.look_up(call).await,
            _ => self.request(call).await,
        }
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(LocalPipeline {
            requests: self.node.pipeline(self.limits.answer_bytes_max.saturating_mul(ANSWERS_MAX)),
            several: KvPipeline::new(Arc::new(self.clone())),
            failed: Vec::new(),
            kv: self.clone(),
        }))
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let Some(changes) = self.changes.clone() else {
            return ended_watch(Error::Unsupported(
                "watches are disabled; enable them with LocalKv::with_changes".to_owned(),
            ));
        };
        let node = self.node.clone();
        let kv = Arc::new(self.clone());
        let open = move |spec| {
            let node = node.clone();
            changes.watch_with_leader(spec, move || node.raft_status().leader.is_some())
        };
        let begin = move || resuming_watch(kv, spec, open);
        if !self.is_state_below_floor() {
            return begin();
        }
        let kv = self.clone();
        let watch = async move { kv.reach_floor().await.map_or_else(ended_watch, |()| begin()) };
        Box::pin(watch.flatten_stream())
    }

    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        self.backup_at(Consistency::Linearizable).await
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        let users: Arc<dyn Users> = Arc::new(self.clone());
        self.users.is_some().then_some(users)
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Some(Arc::new(Replica { state: self.procedures.clone()?, kv: self.clone() }))
    }
}

/// The node's replica, for procedures.
struct Replica {
    kv: LocalKv,
    state: Arc<ProcedureFeed>,
}

#[async_trait]
impl LocalReplica for Replica {
    fn state(&self) -> Arc<dyn StateReader> {
        self.state.clone()
    }

    fn user(&self) -> UserId {
        self.kv.user
    }

    fn leadership(&self) -> Leadership {
        let status = self.kv.node.raft_status();
        Leadership { term: status.term.0, is_leader: status.leader == Some(status.id) }
    }

    fn value_bytes_max(&self) -> usize {
        self.kv.limits.value_bytes_max
    }

    fn live_watch(&self, spec: WatchSpec) -> Option<ChangeStream> {
        let node = self.kv.node.clone();
        Some(self.kv.changes.as_ref()?.watch_with_leader(spec, move || node.raft_status().leader.is_some()))
    }

    fn watch_without_large_deletes(&self, spec: WatchSpec) -> Option<ChangeStream> {
        Some(self.kv.changes.as_ref()?.watch_without_large_deletes(spec))
    }

    fn procedure_snapshots(&self) -> Option<Arc<dyn coracle_level::store::Kv>> {
        Some(Arc::new(LocalKv { holds_for_procedures: true, ..self.kv.clone() }))
    }

    async fn wait_for_support(&self) {
        // The caller's next request fails for the same reason.
        let _ = self.kv.reach_floor().await;
    }
}

impl fmt::Debug for LocalKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalKv").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Keeps many calls in flight from one task. Nearly every call maps to a single node request.
struct LocalPipeline {
    kv: LocalKv,
    /// Each request's context is the call number, whether it is a command, and its decoder.
    requests: coracle_node::Pipeline<(u64, bool, Decode)>,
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
            Ok(EncodedCall::Command(command, decode)) => self.requests.propose((number, true, decode), command),
            Ok(EncodedCall::Query(query, at, decode)) => {
                self.requests.query((number, false, decode), query, self.kv.consistency(at));
            }
            Err(error) => self.failed.push((number, error)),
        }
    }

    fn supports_order(&self) -> bool {
        true
    }

    fn submit(&mut self) {
        self.requests.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let before = answers.len();
        answers.extend(self.failed.drain(..).map(|(number, error)| (number, Err(error))));
        // Poll every part, because any of them may have to wake the task later.
        let _ = self.several.poll_answers(cx, answers);
        let kv = &self.kv;
        let polled = self.requests.poll_ended(cx, |(number, is_command, decode), response| {
            let bytes = if is_command { kv.written(response) } else { kv.answered(response) };
            answers.push((number, bytes.and_then(|bytes| decode(&bytes))));
        });
        if answers.len() > before { Poll::Ready(()) } else { polled }
    }
}
