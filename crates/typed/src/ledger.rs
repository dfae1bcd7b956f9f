//! The replicated state around an application's own: sessions (C22), time and deadlines (C27), and versions (C20).
//!
//! It is stored as rows, so that an external state writes only those that change. Integers are big-endian.
//!
//! | Key | Value |
//! |---|---|
//! | `C` | log time (u64), first index covered by the `K` rows (u64) |
//! | `D`, deadline (u64) | empty |
//! | `K`, index of a command that had no effect (u64) | empty |
//! | `V` | state version (u32), then each member's ID (u64) and version (u32) |
//! | a lowercase letter, and more | a row of the session table |

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::RangeInclusive,
    sync::Arc,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::{Entry, EntryKind, Index, LogTime, Membership};
use coracle_level::{
    Error,
    machine::session_table::{Admission, SessionTable},
    store::IdempotencyKey,
};
use coracle_storage::{KvBatch, KvOp, Result, StorageError};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    ApplyContext, codec,
    link::{Link, Versions},
    wire::{Command, DIRECT_REPLY_BYTES_MAX, Query, REPLY_BYTES_MAX, Response, Skipped},
};

const CLOCK: u8 = b'C';
const DEADLINE: u8 = b'D';
const SKIPPED: u8 = b'K';
const VERSIONS: u8 = b'V';
/// Number of skipped commands that are remembered for change data capture.
const SKIPPED_MAX: usize = 1 << 16;

/// A ledger's rows, by key.
pub type Rows = BTreeMap<Bytes, Bytes>;

/// Decides which entries reach the application, and records what they did.
pub struct Ledger {
    link: Arc<Link>,
    sessions: SessionTable,
    versions: Versions,
    time: LogTime,
    deadlines: BTreeSet<u64>,
    /// Indexes of the commands from `skipped_from` on that had no effect.
    skipped: BTreeSet<u64>,
    skipped_from: u64,
    /// Changed rows, or `None` if the ledger is stored only in snapshots.
    changes: Option<BTreeMap<Bytes, Option<Bytes>>>,
}

/// The work that an entry leaves to the caller.
pub enum Step<C> {
    /// The entry is not a command, and is done.
    Nothing,
    /// The entry is a command with this reply.
    Reply(Bytes),
    /// Migrate the state, execute the command, and pass its reply to [`Ledger::finish`].
    Apply(C, Call),
    /// Wake the state machine, and pass the context to [`Ledger::schedule`].
    Wake(ApplyContext),
}

/// A command in progress.
pub struct Call {
    /// The versions to migrate to first, in order.
    pub migrations: RangeInclusive<u32>,
    /// The command's context.
    pub context: ApplyContext,
    /// `None` for a command without a session.
    once: Option<IdempotencyKey>,
}

impl Ledger {
    /// Creates the ledger of an empty state that is stored only in snapshots.
    pub(crate) fn new(link: Arc<Link>) -> Ledger {
        Ledger {
            link,
            sessions: SessionTable::new(false),
            versions: Versions::default(),
            time: LogTime::ZERO,
            deadlines: BTreeSet::new(),
            skipped: BTreeSet::new(),
            skipped_from: 0,
            changes: None,
        }
    }

    /// Loads a ledger. With `tracks_changes`, it collects changed rows for [`Ledger::take_changes`].
    ///
    /// # Errors
    /// Fails if a row is corrupt, or the state's version is above this code's.
    pub fn load(link: Arc<Link>, rows: Rows, tracks_changes: bool) -> Result<Ledger> {
        let mut ledger = Ledger { changes: tracks_changes.then(BTreeMap::new), ..Ledger::new(link) };
        for (key, value) in rows.iter().filter(|(key, _)| !key.first().is_some_and(u8::is_ascii_lowercase)) {
            let place = || format!("the record \"{}\"", key[..key.len().min(64)].escape_ascii());
            ledger.load_row(key, value).ok_or_else(|| StorageError::damaged(place(), "it cannot be decoded"))?;
        }
        check_version("the state", ledger.versions.state, ledger.link.supported())?;
        ledger.sessions = SessionTable::load(rows, tracks_changes)?;
        ledger.link.versions.send_replace(ledger.versions.clone());
        Ok(ledger)
    }

    fn load_row(&mut self, key: &[u8], mut value: &[u8]) -> Option<()> {
        let (&kind, mut number) = key.split_first()?;
        match (kind, number.len(), value.len()) {
            (CLOCK, 0, 16) => (self.time, self.skipped_from) = (LogTime::from_millis(value.get_u64()), value.get_u64()),
            (DEADLINE, 8, 0) => self.deadlines.extend([number.get_u64()]),
            (SKIPPED, 8, 0) => self.skipped.extend([number.get_u64()]),
            (VERSIONS, 0, len) if len % 12 == 4 => {
                self.versions.state = value.get_u32();
                while value.has_remaining() {
                    self.versions.members.insert(coracle_core::NodeId(value.get_u64()), value.get_u32());
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns all rows, which are the same on every replica.
    pub(crate) fn rows(&self) -> Vec<(Bytes, Bytes)> {
        let deadlines = self.deadlines.iter().map(|at| numbered(DEADLINE, *at));
        let numbers = deadlines.chain(self.skipped.iter().map(|index| numbered(SKIPPED, *index)));
        let mut rows = vec![self.clock_row(), self.versions_row()];
        rows.extend(numbers.map(|key| (key, Bytes::new())).chain(self.sessions.rows()));
        rows
    }

    fn clock_row(&self) -> (Bytes, Bytes) {
        let value = [self.time.as_millis().to_be_bytes(), self.skipped_from.to_be_bytes()].concat();
        (Bytes::from_static(&[CLOCK]), value.into())
    }

    fn versions_row(&self) -> (Bytes, Bytes) {
        let mut value = self.versions.state.to_be_bytes().to_vec();
        for (node, version) in &self.versions.members {
            value.put_u64(node.0);
            value.put_u32(*version);
        }
        (Bytes::from_static(&[VERSIONS]), value.into())
    }

    /// Returns the rows that have changed since the last call.
    pub fn take_changes(&mut self) -> KvBatch {
        let own = self.changes.as_mut().map(std::mem::take).unwrap_or_default();
        let own = own.into_iter().map(|(key, value)| match value {
            Some(value) => KvOp::Put(key, value),
            None => KvOp::Delete(key),
        });
        own.chain(self.sessions.take_changes()).collect()
    }

    fn note_row(&mut self, row: impl FnOnce(&Ledger) -> (Bytes, Bytes)) {
        if let Some((key, value)) = self.changes.is_some().then(|| row(self))
            && let Some(changes) = &mut self.changes
        {
            changes.insert(key, Some(value));
        }
    }

    fn note_number(&mut self, kind: u8, number: u64, exists: bool) {
        if let Some(changes) = &mut self.changes {
            changes.insert(numbered(kind, number), exists.then(Bytes::new));
        }
    }

    fn note_versions(&mut self) {
        self.note_row(Ledger::versions_row);
        self.link.versions.send_replace(self.versions.clone());
    }

    /// Returns the link to the node.
    pub fn link(&self) -> &Arc<Link> {
        &self.link
    }

    /// Returns the state's version.
    pub(crate) fn version(&self) -> u32 {
        self.versions.state
    }

    /// Returns the time of the last time entry.
    pub fn time(&self) -> LogTime {
        self.time
    }

    /// Returns the earliest deadline.
    pub fn next_deadline(&self) -> Option<LogTime> {
        self.deadlines.first().copied().map(LogTime::from_millis)
    }

    /// Applies an entry, except for the part that needs the application.
    ///
    /// # Errors
    /// Fails if the group has accepted a command whose version is above this code's (C20).
    pub fn step<C: DeserializeOwned>(&mut self, index: Index, entry: &Entry) -> Result<Step<C>> {
        match entry.kind {
            EntryKind::Command => self.command(index, &entry.data),
            EntryKind::Noop => Ok(entry.log_time().map_or(Step::Nothing, |time| self.advance(index, time))),
            EntryKind::Membership => {
                if let Ok(membership) = Membership::decode(entry.data.clone()) {
                    let recorded = |id| self.versions.members.get(&id).copied().unwrap_or(1);
                    self.versions.members = membership.nodes.iter().map(|node| (node.id, recorded(node.id))).collect();
                    self.note_versions();
                }
                Ok(Step::Nothing)
            }
        }
    }

    fn advance<C>(&mut self, index: Index, time: LogTime) -> Step<C> {
        self.time = self.time.max(time);
        self.note_row(Ledger::clock_row);
        let mut step = Step::Nothing;
        while let Some(due) = self.next_deadline().filter(|deadline| *deadline <= self.time) {
            self.deadlines.pop_first();
            self.note_number(DEADLINE, due.as_millis(), false);
            step = Step::Wake(ApplyContext::new(index, self.time, self.versions.state));
        }
        step
    }

    fn command<C: DeserializeOwned>(&mut self, index: Index, data: &[u8]) -> Result<Step<C>> {
        let done = || Response::Done(&[]).encode();
        let reply = match Command::decode(data) {
            Some(Command::Apply { once, version, payload }) => {
                let Some(reply) = self.admit(index, once) else {
                    return self.begin(index, Some(once), version, payload);
                };
                self.skip(index);
                reply
            }
            Some(Command::Single { version, payload }) => return self.begin(index, None, version, payload),
            Some(Command::Open(limits)) => {
                self.sessions.open(index, limits);
                done()
            }
            Some(Command::Touch(once)) => self.admit(index, once).unwrap_or_else(done),
            Some(Command::Announce(node, version)) => {
                self.versions.members.entry(node).and_modify(|recorded| *recorded = version);
                self.note_versions();
                done()
            }
            None => Response::Undecodable.encode(),
        };
        Ok(Step::Reply(reply))
    }

    /// Returns the reply to a command that must not be executed.
    fn admit(&mut self, index: Index, once: IdempotencyKey) -> Option<Bytes> {
        Some(match self.sessions.admit(index, once) {
            Admission::Execute => return None,
            Admission::Repeated(reply) => direct(reply),
            Admission::Rejected(Error::SessionExpired(_)) => Response::SessionExpired.encode(),
            Admission::Rejected(Error::LimitExceeded { .. }) => Response::SessionFull.encode(),
            Admission::Rejected(_) => Response::Undecodable.encode(),
        })
    }

    /// Checks the version of a new command, and decodes it. The session keeps a rejection, so that it holds for every
    /// attempt.
    fn begin<C: DeserializeOwned>(
        &mut self,
        index: Index,
        once: Option<IdempotencyKey>,
        version: u32,
        payload: &[u8],
    ) -> Result<Step<C>> {
        let state = self.versions.state;
        if version > state {
            let (supported, node) = self.versions.accepted();
            if version > supported {
                return Ok(self.reject(index, once, Response::Unsupported { node, supported }));
            }
            check_version(&format!("the command at index {index}"), version, self.link.supported())?;
        }
        let Ok(command) = codec::decode(payload) else { return Ok(self.reject(index, once, Response::Undecodable)) };
        if version > state {
            self.versions.state = version;
            self.note_versions();
        }
        let context = ApplyContext::new(index, self.time, version);
        Ok(Step::Apply(command, Call { migrations: state.saturating_add(1)..=version, context, once }))
    }

    fn reject<C>(&mut self, index: Index, once: Option<IdempotencyKey>, response: Response<'_>) -> Step<C> {
        let reply = response.encode();
        if let Some(once) = once {
            self.sessions.keep_reply(index, once, &reply);
        }
        self.skip(index);
        Step::Reply(reply)
    }

    fn skip(&mut self, index: Index) {
        self.skipped.insert(index.0);
        self.note_number(SKIPPED, index.0, true);
        if self.skipped.len() > SKIPPED_MAX
            && let Some(oldest) = self.skipped.pop_first()
        {
            self.skipped_from = oldest.saturating_add(1);
            self.note_number(SKIPPED, oldest, false);
            self.note_row(Ledger::clock_row);
        }
    }

    /// Records an executed command, and returns its encoded reply. The replies of a batch share `buffer`.
    pub fn finish(&mut self, call: Call, reply: &impl Serialize, buffer: &mut BytesMut) -> Bytes {
        self.schedule(&call.context);
        let Some(once) = call.once else { return respond(reply, DIRECT_REPLY_BYTES_MAX, buffer) };
        let index = call.context.index();
        let reply = respond(reply, REPLY_BYTES_MAX, buffer);
        self.sessions.keep_reply(index, once, &reply);
        if let Some(observer) = self.link.observer.get() {
            observer(index, once);
        }
        direct(reply)
    }

    /// Records the deadlines that the application has requested.
    #[inline]
    pub fn schedule(&mut self, context: &ApplyContext) {
        for deadline in context.deadlines() {
            if self.deadlines.insert(deadline.as_millis()) {
                self.note_number(DEADLINE, deadline.as_millis(), true);
            }
        }
    }

    /// Decodes an application's query, whose answer goes through [`Ledger::answer`].
    ///
    /// # Errors
    /// Returns the complete response to any other query.
    pub fn query<Q: DeserializeOwned>(&self, query: &[u8]) -> std::result::Result<Q, Bytes> {
        Err(match Query::decode(query) {
            Some(Query::Ask(payload)) => return codec::decode(payload).map_err(|_| Response::Undecodable.encode()),
            Some(Query::Version) => respond(&self.versions.accepted().0, usize::MAX, &mut BytesMut::new()),
            Some(Query::Reply(session, sequence)) => {
                let reply = self.sessions.reply(session, sequence);
                reply.map_or_else(|| Response::SessionExpired.encode(), Bytes::copy_from_slice)
            }
            Some(Query::Skipped(from, to)) => {
                let indexes = self.skipped.range(from.0..).copied().take_while(|index| *index <= to.0);
                let skipped: Skipped = (self.skipped_from, indexes.collect());
                respond(&skipped, usize::MAX, &mut BytesMut::new())
            }
            None => Response::Undecodable.encode(),
        })
    }

    /// Encodes the answer to an application's query.
    pub fn answer(applied: Index, answer: &impl Serialize) -> Bytes {
        respond(&(applied.0, answer), usize::MAX, &mut BytesMut::new())
    }
}

fn numbered(kind: u8, number: u64) -> Bytes {
    [&[kind][..], &number.to_be_bytes()].concat().into()
}

/// Encodes a result as a response.
fn respond(result: &impl Serialize, bytes_max: usize, buffer: &mut BytesMut) -> Bytes {
    Response::Done(&[]).put(buffer);
    let reason = match codec::encode(result, (&mut *buffer).writer()) {
        Ok(()) if buffer.len() <= bytes_max => return buffer.split().freeze(),
        Ok(()) => format!("reply too large: {} bytes, maximum {bytes_max}", buffer.len()),
        Err(reason) => reason,
    };
    *buffer = BytesMut::new();
    Response::Unencodable(&reason).encode()
}

/// Replaces a large reply with a note that the client should fetch it from its own replica.
#[inline]
fn direct(reply: Bytes) -> Bytes {
    if reply.len() <= DIRECT_REPLY_BYTES_MAX { reply } else { Response::Stored.encode() }
}

/// Returns the error that stops a node whose code is too old for `what`.
pub(crate) fn check_version(what: &str, version: u32, supported: u32) -> Result<()> {
    if version <= supported {
        return Ok(());
    }
    let reason = format!("it has version {version}, but this node supports up to {supported}; upgrade the application");
    Err(StorageError::io(format!("cannot use {what}"), io::Error::new(io::ErrorKind::Unsupported, reason)))
}
