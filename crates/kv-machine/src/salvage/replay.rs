//! Applies log entries to a partial state.
//!
//! The real state machine executes each entry, with the unknown rows absent. If it has read one of them, the result is
//! meaningless, and every key that the entry might have written becomes unknown too.

use std::{collections::HashSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, Index};
use coracle_kv::collection::CLAIMS;
use coracle_storage::{KvBatch, KvOp, KvRoles, KvStore, Page, Result, ScanRange, StateMachine};
use parking_lot::Mutex;

use super::{
    Accuracy, PartialState,
    footprint::{Footprint, WriteId},
    ranges::{Span, kind, only, span},
};
use crate::{
    LevelMachine, LevelOptions,
    layout::{DATA, data_key},
};

/// The kinds of rows, besides current values, that can affect what an entry writes. The others hold the history, key
/// counts and comparisons.
const DECISIVE_KINDS: &[u8] = b"acefgklmopqrstuwxyz";

#[derive(Default)]
pub(super) struct Replay {
    /// Opened for the first entry.
    running: Option<(LevelMachine, Arc<Recorder>)>,
    /// Writes that their session may or may not have recorded as applied.
    undecided: HashSet<WriteId>,
}

impl PartialState {
    /// Accounts for the entries that follow [`applied`](PartialState::applied).
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if this version does not support the cluster format.
    pub fn apply(&mut self, entries: &EntryBatch) -> Result<()> {
        assert_eq!(entries.first(), self.applied.next(), "entries are applied in order");
        for (index, entry) in entries.iter() {
            let footprint = Footprint::of(entry);
            match self.execute(EntryBatch::new(index, entries.term(), [Entry::clone(entry)]), &footprint) {
                // The intact rows contradict each other, which is no reason to give up the keys.
                Err(error) if error.is_damage() => self.accuracy = Accuracy::Stalled,
                executed => executed?,
            }
            if self.accuracy == Accuracy::Stalled {
                footprint.keys.into_iter().chain(footprint.tables).for_each(|span| self.forget(span));
            }
            (self.applied, self.time) = (index, self.time.max(entry.log_time()));
        }
        Ok(())
    }

    /// Executes one entry, unless the state stalls.
    fn execute(&mut self, entry: EntryBatch, footprint: &Footprint) -> Result<()> {
        if self.replay.running.is_none() {
            self.start()?;
        }
        let Some((machine, recorder)) = self.replay.running.as_mut().filter(|_| self.accuracy != Accuracy::Stalled)
        else {
            return Ok(());
        };
        // In these situations, the outcome for one key depends on all the others.
        let is_coupled =
            !machine.size.allows(i64::MAX) || machine.expiry.expired_at().is_some() || !machine.past.hidden.is_empty();
        if is_coupled && self.accuracy == Accuracy::Approximate {
            self.accuracy = Accuracy::Stalled;
            return Ok(());
        }
        *recorder.accesses.lock() = Accesses { entry: Some(entry.first()), ..Accesses::default() };
        machine.apply(&[entry], &mut Vec::new())?;
        let Accesses { reads, writes, .. } = std::mem::take(&mut *recorder.accesses.lock());
        let is_undecided = footprint.id.iter().chain(&footprint.previous).any(|id| self.replay.undecided.contains(id));
        if !is_undecided && !reads.iter().any(|read| self.unknown.overlaps(read)) {
            return Ok(());
        }
        // A clear also decides which deletions later conditions can see.
        self.accuracy = if is_coupled || footprint.clears_range { Accuracy::Stalled } else { Accuracy::Approximate };
        // A claim decides whether a user may write a renamed collection's rows.
        let claims = data_key(CLAIMS);
        let lacks_claim = reads.iter().any(|read| read.start.starts_with(&claims) && self.unknown.overlaps(read));
        if footprint.is_blind && !is_undecided && !lacks_claim {
            self.rewritten.extend(writes.into_iter().filter(|row| self.unknown.contains(row)));
            return Ok(());
        }
        self.replay.undecided.extend(footprint.id.filter(|_| is_undecided || footprint.may_conflict));
        writes.iter().for_each(|row| _ = self.rewritten.remove(row));
        footprint.keys.iter().for_each(|span| self.forget(span.clone()));
        Ok(())
    }

    fn start(&mut self) -> Result<()> {
        if self.accuracy == Accuracy::Stalled || DECISIVE_KINDS.iter().any(|it| self.unknown.overlaps(&kind(*it))) {
            self.accuracy = Accuracy::Stalled;
            return Ok(());
        }
        let recorder = Arc::new(Recorder { kv: self.kv.clone(), accesses: Mutex::default() });
        let machine = LevelMachine::open(recorder.clone(), LevelOptions::default())?;
        // The machine has listed the visible keys in the hidden ranges, and will not look for others there.
        if !machine.past.hidden.is_empty() && self.unknown.overlaps(&kind(DATA)) {
            self.accuracy = Accuracy::Stalled;
        }
        self.replay.running = Some((machine, recorder));
        Ok(())
    }
}

/// The current values that an entry has read and written.
#[derive(Default)]
struct Accesses {
    /// `None` once the entry's batch is written. Later reads only maintain local indexes.
    entry: Option<Index>,
    reads: Vec<Span>,
    writes: Vec<Bytes>,
}

/// A store that records its accesses. The provided methods of [`KvStore`] all lead to the ones here.
struct Recorder {
    kv: Arc<dyn KvStore>,
    accesses: Mutex<Accesses>,
}

impl Recorder {
    fn record(&self, read: Span) {
        let mut accesses = self.accesses.lock();
        if accesses.entry.is_some() && read.start.first() == Some(&DATA) {
            accesses.reads.push(read);
        }
    }
}

impl KvStore for Recorder {
    fn applied(&self) -> Result<Option<Index>> {
        self.kv.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut accesses = self.accesses.lock();
        let rows = batch.iter().map(|(KvOp::Put(row, _) | KvOp::Delete(row))| row);
        accesses.writes.extend(rows.filter(|row| row.first() == Some(&DATA)).cloned());
        accesses.entry.take_if(|entry| *entry == applied);
        self.kv.write(batch, applied)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.record(only(key));
        self.kv.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let page = self.kv.scan(range, count_max, bytes_max)?;
        let mut read = range.clone();
        if let Some((last, _)) = page.last() {
            *if range.reverse { &mut read.from } else { &mut read.to } = Bound::Included(last.clone());
        }
        self.record(span(&read));
        Ok(page)
    }

    fn flush(&self) -> Result<Index> {
        self.kv.flush()
    }

    fn replace_begin(&self) -> Result<()> {
        self.kv.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.kv.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.kv.replace_end(applied)
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }
}
