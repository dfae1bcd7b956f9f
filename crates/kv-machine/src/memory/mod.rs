//! An in-memory key-value store, without a cluster.

mod watch;

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{ClusterFormat::V0_1_3, Entry, EntryBatch, LogTime, Term};
use coracle_kv::{
    Answer, Call, ChangeStream, Effect, Error, Expiry, Kv, Limits, LocalReplica, ReadRequest, Result, Revision,
    SessionLimits, UserCommand, UserId, UserTable, Users, WatchSpec, WriteRequest,
    limits::expiries,
    procedure::{Leadership, StateReader},
    resume::resuming_watch,
};
use coracle_storage::{SnapshotSource, StateMachine, StorageError, Timed};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::watch::ExpiringWatch;
use crate::unknown_variant;
use crate::{
    LevelMachine, LevelOptions, UserFeed,
    command::{self, EncodedCall, Query},
    deadlines::HoldDeadlines,
};

/// An in-memory [`Kv`], for tests and applications without a cluster. It runs the same state machine as a replica,
/// without replication.
///
/// Keys expire according to tokio's clock, which tests can pause.
pub struct MemoryKv {
    inner: Arc<Mutex<Inner>>,
    limits: Limits,
    session_limits: SessionLimits,
    users: UserFeed,
    /// User on whose behalf commands are executed.
    user: UserId,
}

struct Inner {
    machine: LevelMachine,
    deadlines: HoldDeadlines,
    /// The instant that corresponds to log time zero.
    started: Instant,
    /// Log time as of the last time entry.
    time: LogTime,
}

impl Default for MemoryKv {
    fn default() -> MemoryKv {
        MemoryKv::new()
    }
}

impl fmt::Debug for MemoryKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryKv").finish_non_exhaustive()
    }
}

impl MemoryKv {
    /// Creates an empty store with the default limits.
    pub fn new() -> MemoryKv {
        MemoryKv::with_limits(Limits::default(), SessionLimits::default())
    }

    /// Creates an empty store. Limits are capped at [`Limits::CEILING`].
    pub fn with_limits(limits: Limits, session_limits: SessionLimits) -> MemoryKv {
        let limits = limits.clamped();
        let options = LevelOptions { limits: limits.clone(), ..LevelOptions::default() };
        let machine = LevelMachine::open(Arc::new(coracle_storage::MemoryKvStore::default()), options);
        let Ok(mut machine) = machine else { unreachable!("opening an empty map in memory cannot fail") };
        machine.restore_format((V0_1_3, V0_1_3.number()), 0);
        let users = machine.users();
        let inner = Inner { machine, deadlines: HoldDeadlines::new(), started: Instant::now(), time: LogTime::ZERO };
        MemoryKv { inner: Arc::new(Mutex::new(inner)), limits, session_limits, users, user: UserId::PROGRAM }
    }

    /// Returns a handle to the same store that acts on a user's behalf.
    fn of_user(&self, user: UserId) -> MemoryKv {
        let MemoryKv { inner, limits, session_limits, users, user: _ } = self;
        let inner = inner.clone();
        let limits = limits.clone();
        let users = users.clone();
        MemoryKv { inner, limits, session_limits: *session_limits, users, user }
    }
}

impl Inner {
    /// Applies an entry. Returns the reply to a command.
    fn apply(&mut self, entry: Entry) -> Result<Bytes> {
        let index = self.machine.applied().applied.next();
        let mut replies = Vec::new();
        self.machine.apply(&[EntryBatch::new(index, Term(1), [entry])], &mut replies).map_err(storage_error)?;
        Ok(replies.pop().unwrap_or_default())
    }

    fn release(&mut self, holder: UserId, revision: Revision) -> Result<()> {
        let query = command::encode_query_of(holder, &Query::Release(revision));
        command::decode_answer(&self.machine.query(&query).map_err(storage_error)?).map(drop)
    }

    /// Removes expired keys, leases and pins.
    fn expire(&mut self) -> Result<()> {
        for (revision, holder) in self.deadlines.expired_with_holders(Instant::now().into_std()) {
            self.release(holder, revision)?;
        }
        let now = self.now();
        // Each time entry deletes a limited number of keys.
        while self.machine.next_deadline().is_some_and(|next| next <= now) {
            self.apply_time(now)?;
        }
        Ok(())
    }

    fn now(&self) -> LogTime {
        LogTime::from_millis(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Advances the log time, as a leader does before it appends commands.
    fn update_time(&mut self) -> Result<()> {
        let now = self.now();
        if now.since(self.time) >= self.machine.format.time_resolution() { self.apply_time(now) } else { Ok(()) }
    }

    fn apply_time(&mut self, now: LogTime) -> Result<()> {
        self.time = now;
        self.apply(Entry::time(now)).map(drop)
    }
}

#[async_trait::async_trait]
impl Kv for MemoryKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.limits.check_call(&call)?;
        let mut inner = self.inner.lock();
        inner.expire()?;
        match call.uncapped() {
            Call::Release(revision) => {
                if let Some(holder) = inner.deadlines.release_of(self.user, *revision, &self.users.table())? {
                    inner.release(holder, *revision)?;
                }
                return Ok(Answer::Done);
            }
            Call::Update { update, .. } if has_deadline(update) => inner.update_time()?,
            Call::Lookup {
                lookup:
                    ReadRequest::TimesToLive(_)
                    | ReadRequest::Lease(_)
                    | ReadRequest::Leases { .. }
                    | ReadRequest::Deadlines(_),
                ..
            } if inner.machine.next_deadline().is_some() => inner.update_time()?,
            _ => {}
        }
        let hold = call.hold();
        let answer = match command::encode_call(call, Some(self.user), self.user, self.session_limits)? {
            EncodedCall::Command(command, decode) => decode(&inner.apply(Entry::command(command))?)?,
            EncodedCall::Query(query, at, decode) => {
                if let Some(revision) = at.revision() {
                    inner.deadlines.touch_of(self.user, revision, Instant::now().into_std());
                }
                decode(&inner.machine.query(&query).map_err(storage_error)?)?
            }
        };
        if let Some((revision, hold)) = answer.held_revision().zip(hold) {
            inner.deadlines.hold_of(self.user, revision, hold, Instant::now().into_std());
        }
        Ok(answer)
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let open = |kv: &MemoryKv, spec| -> ChangeStream {
            let changes = kv.inner.lock().machine.changes().watch(spec);
            Box::pin(ExpiringWatch::new(changes, &kv.inner))
        };
        if !self.inner.lock().machine.past.history.is_enabled() {
            return open(self, spec);
        }
        let kv = Arc::new(self.of_user(self.user));
        resuming_watch(kv.clone(), spec, move |spec| open(&kv, spec))
    }

    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        let mut inner = self.inner.lock();
        inner.expire()?;
        inner.machine.snapshot().map_err(storage_error)
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        Some(Arc::new(self.of_user(UserId::PROGRAM)))
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Some(Arc::new(self.of_user(self.user)))
    }
}

#[async_trait]
impl LocalReplica for MemoryKv {
    fn state(&self) -> Arc<dyn StateReader> {
        self.inner.lock().machine.procedures()
    }

    fn user(&self) -> UserId {
        self.user
    }

    fn leadership(&self) -> Leadership {
        Leadership { term: 1, is_leader: true }
    }

    fn value_bytes_max(&self) -> usize {
        self.limits.value_bytes_max
    }

    async fn wait_for_support(&self) {}
}

#[async_trait]
impl Users for MemoryKv {
    fn table(&self) -> Arc<UserTable> {
        self.users.table()
    }

    fn version(&self) -> u64 {
        self.users.version()
    }

    async fn changed(&self, version: u64) {
        self.users.changed(version).await;
    }

    async fn administer(&self, command: UserCommand) -> Result<()> {
        let command = Entry::command(command::encode_user_command(&command));
        command::decode_administered(&self.inner.lock().apply(command)?)
    }

    fn store_of(&self, user: UserId) -> Arc<dyn Kv> {
        Arc::new(self.of_user(user))
    }
}

/// Returns whether an update sets a deadline, which depends on the log's time.
#[deny(clippy::wildcard_enum_match_arm)]
fn has_deadline(update: &WriteRequest) -> bool {
    match update {
        WriteRequest::Transaction(transaction) => {
            expiries(transaction).any(|expiry| matches!(expiry, Expiry::After(_)))
        }
        WriteRequest::Grant(_)
        | WriteRequest::GrantWithId(..)
        | WriteRequest::KeepAlive(_)
        | WriteRequest::Pin { .. } => true,
        WriteRequest::Effects(effects) => effects.writes.iter().any(|(_, effect)| {
            matches!(
                effect,
                Effect::Put(_, Expiry::After(_)) | Effect::Expire(Expiry::After(_)) | Effect::Edit(_, Expiry::After(_))
            )
        }),
        WriteRequest::Revoke(_) | WriteRequest::Unpin(_) | WriteRequest::Signal(_) | WriteRequest::History(_) => false,
        _ => unknown_variant(),
    }
}

/// Converts a storage error, which the in-memory map never returns.
fn storage_error(error: StorageError) -> Error {
    Error::Unknown(error.to_string())
}

#[cfg(test)]
mod tests;
