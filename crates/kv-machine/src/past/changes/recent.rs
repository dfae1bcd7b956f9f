//! A node's buffer of recent changes, for watches that start in the past or fall behind.

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{EntryBatch, LogTime};
use coracle_kv::{Change, KeyRange, Revision, Value};

use crate::command::{read_put, split_previous, split_user};

const BYTES_MAX: usize = 16 << 20;
const AGE_MAX: Duration = Duration::from_secs(600);
/// Approximate memory overhead per listed change.
const CHANGE_BYTES: usize = 128;
/// Number of trailing blocks that are searched linearly.
const NEAR: usize = 4;

/// A log entry's effect on the keys.
#[derive(Clone, Debug, Default)]
pub(super) enum Effect {
    #[default]
    None,
    /// A single put. The entry itself holds the key and value, so only the new value's metadata is stored here.
    Put { created: Revision, version: u64 },
    /// All other changes.
    List(Arc<[Change]>),
}

/// Effects of consecutive entries. Most entries come alone or in large runs, and a single effect needs no allocation.
#[derive(Clone, Debug)]
enum EffectList {
    One(Effect),
    Many(Arc<Vec<Effect>>),
}

impl EffectList {
    fn as_slice(&self) -> &[Effect] {
        match self {
            EffectList::One(effect) => std::slice::from_ref(effect),
            EffectList::Many(effects) => effects,
        }
    }
}

/// The effects of a run of entries. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct Block {
    /// The first effect's revision.
    first: u64,
    /// One effect per entry. Never empty.
    effects: EffectList,
    /// The entries, if any effect refers to them. They are shared with the in-memory log, so keeping them copies
    /// nothing.
    run: Option<EntryBatch>,
    bytes: usize,
    /// Log time at the last entry, which is cheaper than reading a clock for each run.
    time: LogTime,
}

impl Block {
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    pub(super) fn last(&self) -> u64 {
        self.first + self.effects.as_slice().len() as u64 - 1
    }

    /// Returns the entry payload at `revision`.
    fn data(&self, revision: u64) -> Option<&Bytes> {
        let run = self.run.as_ref()?;
        run.entries().get((revision - run.first().0) as usize).map(|entry| &entry.data)
    }

    /// Calls `each` with every changed key and its revision.
    pub(super) fn for_each_key(&self, mut each: impl FnMut(u64, &[u8])) {
        for (revision, effect) in (self.first..).zip(self.effects.as_slice()) {
            match effect {
                Effect::None => {}
                Effect::Put { .. } => {
                    if let Some((key, ..)) =
                        self.data(revision).and_then(|data| read_put(split_user(split_previous(data).1).1))
                    {
                        each(revision, key);
                    }
                }
                Effect::List(list) => list.iter().for_each(|change| each(revision, change.key())),
            }
        }
    }

    /// Returns the changes at `revision` to the keys in `range`. Without `values`, the values are empty.
    pub(super) fn changes(&self, revision: u64, range: &KeyRange, values: bool) -> Vec<Change> {
        let effect = revision.checked_sub(self.first).and_then(|at| self.effects.as_slice().get(at as usize));
        let mut changes = match effect {
            None | Some(Effect::None) => return Vec::new(),
            Some(Effect::Put { created, version }) => match self.data(revision) {
                Some(data) => put_change(data, revision, *created, *version, range).into_iter().collect(),
                None => Vec::new(),
            },
            Some(Effect::List(list)) => {
                list.iter().filter(|change| range.contains(change.key())).cloned().collect::<Vec<_>>()
            }
        };
        if !values {
            for change in &mut changes {
                if let Change::Put { value, .. } = change {
                    value.value = Bytes::new();
                }
            }
        }
        changes
    }
}

/// Returns a single-put entry's change, if its key is in `range`. The key and value share the entry's memory.
fn put_change(data: &Bytes, revision: u64, created: Revision, version: u64, range: &KeyRange) -> Option<Change> {
    let (key, value, _) = read_put(split_user(split_previous(data).1).1).filter(|(key, ..)| range.contains(key))?;
    let value = Value { value: data.slice_ref(value), created, modified: Revision(revision), version };
    Some(Change::Put { key: data.slice_ref(key), value })
}

/// The most recent blocks, bounded by size and age.
#[derive(Debug, Default)]
pub(super) struct Recent {
    /// Revision after which the buffer has all changes.
    start: u64,
    blocks: VecDeque<Block>,
    bytes: usize,
}

impl Recent {
    /// Clears the buffer, and restarts it after `revision`.
    pub(super) fn restart(&mut self, revision: u64) {
        *self = Recent { start: revision, ..Recent::default() };
    }

    pub(super) fn start(&self) -> u64 {
        self.start
    }

    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Block> {
        self.blocks.iter().rev()
    }

    /// Adds a block. Evicted blocks move to `removed`, so that the caller can free them outside the lock.
    pub(super) fn push(&mut self, block: Block, removed: &mut Vec<Block>) {
        let now = block.time;
        self.bytes += block.bytes;
        self.blocks.push_back(block);
        while self.blocks.len() > 1
            && let Some(oldest) = self.blocks.front()
            && (self.bytes > BYTES_MAX || now.since(oldest.time) > AGE_MAX)
        {
            self.start = oldest.last();
            self.bytes -= oldest.bytes;
            removed.extend(self.blocks.pop_front());
        }
    }

    /// Returns the first block with a revision after `revision`.
    pub(super) fn after(&self, revision: u64) -> Option<&Block> {
        // Most watchers need a recent block. A binary search would touch many others and miss the CPU cache.
        let near = self.blocks.iter().rev().take(NEAR).take_while(|block| block.last() > revision).count();
        let first = if near < NEAR {
            self.blocks.len() - near
        } else {
            self.blocks.partition_point(|block| block.last() <= revision)
        };
        self.blocks.get(first)
    }
}

/// Accumulates effects while entries are applied.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// The current entry's effect.
    current: Effect,
    /// Effects from earlier entries in the same run.
    done: Vec<Effect>,
    /// Whether an effect in `done` refers to its entry.
    has_puts: bool,
    /// Total list size in `done`.
    list_bytes: usize,
}

impl Effects {
    pub(super) fn set(&mut self, effect: Effect) {
        self.current = effect;
    }

    /// Finishes an entry. `following` is the number of entries left in its run.
    pub(super) fn end_entry(&mut self, following: usize) {
        match &self.current {
            Effect::None => {}
            Effect::Put { .. } => self.has_puts = true,
            Effect::List(list) => self.list_bytes += list.iter().map(change_bytes).sum::<usize>(),
        }
        // The last entry's effect stays in `current`.
        if following > 0 {
            if self.done.is_empty() {
                self.done.reserve_exact(following + 1);
            }
            self.done.push(mem::take(&mut self.current));
        }
    }

    /// Finishes a run, and returns its effects, if any.
    pub(super) fn end_run(&mut self, run: &EntryBatch, time: LogTime) -> Option<Block> {
        let Effects { current, mut done, has_puts, list_bytes } = mem::take(self);
        if !has_puts && list_bytes == 0 {
            return None;
        }
        let count = done.len() + 1;
        let effects = if done.is_empty() {
            EffectList::One(current)
        } else {
            done.push(current);
            EffectList::Many(Arc::new(done))
        };
        let run_bytes = if has_puts { run.size() } else { 0 };
        Some(Block {
            first: run.last().0 + 1 - count as u64,
            effects,
            run: has_puts.then(|| run.clone()),
            bytes: mem::size_of::<Block>() + count * mem::size_of::<Effect>() + list_bytes + run_bytes,
            time,
        })
    }
}

/// Estimates a listed change's memory use.
fn change_bytes(change: &Change) -> usize {
    let value = if let Change::Put { value, .. } = change { value.value.len() } else { 0 };
    CHANGE_BYTES + change.key().len() + value
}
