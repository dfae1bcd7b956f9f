//! Audit of all replicas: their replies, answers, states and watches have to agree with the model.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, Index};
use coracle_level::{
    machine::{
        ChangeFeed, LevelMachine, LevelOptions,
        internal::ComparisonFeed,
        wire::{Query, decode_answer, encode_query},
    },
    store::{ScanSpec, WriteRequest},
};
use coracle_replica::Reply;
use coracle_storage::{Intercepted, Interceptor, KvStore, Queried, Result, SnapshotReader, StateMachine};
use parking_lot::Mutex;

use super::{
    history::History,
    model::{Model, compare},
    watchers::Watchers,
};
use crate::{Bug, Counts, bugs};

/// Model of the store, and the differences that the replicas have shown.
pub(super) struct Audit {
    pub(super) model: Model,
    watchers: Watchers,
    history: History,
    /// Number of state machines that were opened.
    opened: u64,
    /// Comparisons of the last of them.
    pub(super) comparisons: Option<ComparisonFeed>,
    /// Description of the first difference.
    difference: Option<String>,
}

/// Replica, as watchers see it.
pub(super) struct Replica {
    /// Number of the state machine. A restarted replica has another one.
    pub(super) number: u64,
    pub(super) changes: ChangeFeed,
    /// Last index of the state that was opened or installed. The replica has the changes after it.
    pub(super) start: u64,
}

/// Compares a state machine's results with the model.
struct Audited {
    replica: Replica,
    /// Index that the state must reach after a rebuild before it is visible again.
    required: Index,
    audit: Arc<Mutex<Audit>>,
}

impl Audit {
    pub(super) fn new(watchers: Watchers, history: History) -> Audit {
        Audit { model: Model::default(), watchers, history, opened: 0, comparisons: None, difference: None }
    }

    /// Returns the description of the first difference.
    pub(super) fn difference(&self) -> Option<&String> {
        self.difference.as_ref()
    }

    /// Returns the situations that the watchers and the model have reached.
    pub(super) fn milestones(&self) -> Counts {
        let mut milestones = self.watchers.milestones.clone();
        milestones.add(&self.model.milestones);
        milestones
    }

    /// Returns the update, or another one that uses the history.
    pub(super) fn vary(&mut self, update: WriteRequest) -> WriteRequest {
        self.history.vary(&self.model, update)
    }

    fn note(&mut self, result: std::result::Result<(), String>) {
        if let Err(difference) = result {
            self.difference.get_or_insert(difference);
        }
    }

    /// Checks that a client has received the reply to its command. Returns the index of the entry that executed the
    /// command.
    pub(super) fn check_client(&mut self, reply: &Reply) -> Index {
        let Some((seen, executed)) = self.model.reply(reply.index.0) else { return reply.index };
        let Reply { data, index } = reply;
        let differs = || format!("a client received {data:?} for the command at {index}, but the replicas {seen:?}");
        let checked = if seen == data { Ok(()) } else { Err(differs()) };
        self.note(checked);
        Index(executed)
    }

    /// Replays the entries that no other replica has applied before.
    fn replay(&mut self, entries: &[EntryBatch]) {
        for (index, entry) in entries.iter().flat_map(EntryBatch::iter) {
            if index.0 == self.model.newest() + 1 {
                self.model.replay(entry);
            }
        }
    }

    fn check_replies(&mut self, entries: &[EntryBatch], replies: &[Bytes]) {
        let commands = entries.iter().flat_map(EntryBatch::iter).filter(|(_, entry)| entry.kind == EntryKind::Command);
        for ((index, _), reply) in commands.zip(replies) {
            let checked = self.model.check_reply(index.0, reply);
            self.note(checked);
        }
    }

    fn check_answer(&mut self, applied: Index, query: &[u8], answer: &[u8]) {
        let Some(expected) = self.model.answer(applied.0, query) else { return };
        let checked = compare(&expected, &decode_answer(answer));
        self.note(checked.map_err(|differs| format!("the answer to a query at {applied} is {differs}")));
    }

    /// Reads the watches after the state of a replica has changed.
    fn read_watches(&mut self, replica: &Replica, applied: Index) {
        let read = self.watchers.read(&self.model, replica, applied.0);
        self.note(read);
    }
}

/// Opens an audited state machine on the data of a disk.
pub(super) fn open(kv: Arc<dyn KvStore>, audit: &Arc<Mutex<Audit>>, bug: Option<Bug>) -> Result<Box<dyn StateMachine>> {
    let machine = LevelMachine::open(kv, LevelOptions::default())?;
    let mut opened = audit.lock();
    opened.opened += 1;
    opened.comparisons = Some(machine.comparisons());
    let number = opened.opened;
    drop(opened);
    let replica = Replica { number, changes: machine.changes(), start: machine.applied().applied.0 };
    let machine = bugs::wrap_level(Box::new(machine), bug, number);
    Ok(Box::new(Intercepted::new(machine, Audited { replica, required: Index::ZERO, audit: audit.clone() })))
}

impl Audited {
    fn checked_query(&mut self, inner: &mut dyn StateMachine, query: &[u8]) -> Result<Bytes> {
        let answer = inner.query(query)?;
        self.audit.lock().check_answer(inner.applied().applied, query, &answer);
        Ok(answer)
    }
}

impl Interceptor for Audited {
    fn apply(&mut self, inner: &mut dyn StateMachine, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        // Entries count even if the state machine fails, because some of their changes may already be on the disk.
        self.audit.lock().replay(entries);
        let before = replies.len();
        inner.apply(entries, replies)?;
        let audit = &mut *self.audit.lock();
        let applied = inner.applied().applied;
        audit.check_replies(entries, &replies[before..]);
        if applied >= self.required {
            audit.read_watches(&self.replica, applied);
            if let Some(probe) = audit.history.draw(&audit.model, applied.0) {
                let checked = audit.history.check(&audit.model, inner, &probe)?;
                audit.note(checked);
            }
        }
        Ok(())
    }

    fn query(&mut self, inner: &mut dyn StateMachine, query: &[u8]) -> Result<Queried> {
        let applied = inner.applied().applied;
        let required = self.required;
        if applied < required {
            self.audit
                .lock()
                .note(Err(format!("a query reads the state at {applied}, but it was at {required} before")));
        }
        self.checked_query(inner, query).map(Queried::Answer)
    }

    fn install(&mut self, inner: &mut dyn StateMachine, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        inner.install(index, snapshot)?;
        if index >= self.required {
            self.replica.start = index.0;
            self.audit.lock().read_watches(&self.replica, index);
        }
        Ok(())
    }

    /// Returns the hash of the state, after a comparison of all keys at all pinned revisions and at the newest one.
    fn state_hash(&mut self, inner: &mut dyn StateMachine) -> Option<u64> {
        let pinned: Vec<_> = self.audit.lock().model.pinned(inner.applied().applied.0).map(Some).collect();
        for at in pinned.into_iter().chain([None]) {
            let from = Bound::Unbounded;
            let to = Bound::Unbounded;
            let scan = ScanSpec { from, to, reverse: false, limit: 10_000, values: true };
            self.checked_query(inner, &encode_query(&Query::Page { at, scan })).ok()?;
        }
        inner.state_hash()
    }

    fn set_aside(&mut self, inner: &mut dyn StateMachine, reason: &str, required: Index) -> Result<()> {
        inner.set_aside(reason, required)?;
        (self.required, self.replica.start) = (required, required.0);
        if required > Index::ZERO {
            let audit = &mut *self.audit.lock();
            let ended = audit.watchers.replica_rebuilds(&audit.model, self.replica.number);
            audit.note(ended);
        }
        Ok(())
    }
}

impl Drop for Audited {
    fn drop(&mut self) {
        self.audit.lock().watchers.replica_stopped(self.replica.number);
    }
}
