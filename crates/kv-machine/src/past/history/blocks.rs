//! Key counts by block, which make the cost of counting a range nearly independent of its size.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | block | `b`, first key | version byte, number of keys up to the next block (2^64 - 1 if not counted yet) |
//!
//! The rows exist while history is enabled. They are local: each replica builds its own, and snapshots do not contain
//! them. They count hidden rows until those are reclaimed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use coracle_core::ClusterFormat;
use coracle_kv::KeyRange;
use coracle_storage::{KvStore, Result};

use crate::layout::RangeRows;
use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    batch::Batch,
    layout::{self, RowScan, VERSION, after_version, damaged, numbered_key},
};

/// Row kind for blocks.
const BLOCK: u8 = b'b';

/// Number of keys in a new block. A block is split above twice this number, and merged below it.
const KEYS: u64 = if cfg!(test) { 2 } else { 96 };
/// Maximum number of blocks that one step splits off.
const STEP_BLOCKS: usize = 16;
const UNCOUNTED: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(crate) struct Blocks {
    /// Key count for each block, by its first key. A non-empty map always contains the empty key.
    counts: BTreeMap<Bytes, u64>,
    /// Blocks that may have to be split.
    large: BTreeSet<Bytes>,
    /// Blocks whose stored rows are outdated.
    dirty: BTreeSet<Bytes>,
    /// Number of keys created since the last split.
    created: usize,
}

impl Blocks {
    pub(super) fn start(&mut self) {
        self.stop();
        self.set(Bytes::new(), UNCOUNTED);
    }

    pub(super) fn stop(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.counts).into_keys());
        self.large.clear();
    }

    fn set(&mut self, first: Bytes, count: u64) {
        if count > 2 * KEYS {
            self.large.insert(first.clone());
        }
        self.dirty.insert(first.clone());
        self.counts.insert(first, count);
    }

    /// Returns the last block that starts within a bound.
    fn before(&self, end: Bound<&[u8]>) -> Option<(Bytes, u64)> {
        let (first, count) = self.counts.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
        Some((first.clone(), *count))
    }

    /// Accounts for a created or deleted key.
    pub(crate) fn record(&mut self, key: &[u8], growth: i64) {
        self.created += usize::from(growth > 0);
        let block = (growth != 0).then(|| self.before(Bound::Included(key))).flatten();
        let Some((first, count)) = block.filter(|(_, count)| *count != UNCOUNTED) else { return };
        let count = count.saturating_add_signed(growth);
        match (growth < 0).then(|| self.before(Bound::Excluded(&first))).flatten() {
            Some((previous, others)) if count == 0 || others.saturating_add(count) < KEYS => {
                self.counts.remove(&first);
                self.dirty.insert(first);
                self.set(previous, others.saturating_add(count));
            }
            _ => self.set(first, count),
        }
    }

    /// Splits some large blocks. The store must have all applied changes. Returns whether more remain.
    pub(crate) fn split(&mut self, kv: &dyn KvStore) -> Result<bool> {
        for _ in 0..STEP_BLOCKS + std::mem::take(&mut self.created) / KEYS as usize {
            let Some(first) = self.large.pop_first() else { break };
            let Some(count) = self.counts.get(&first).copied().filter(|count| *count > 2 * KEYS) else { continue };
            let next = self.counts.range::<Bytes, _>((Bound::Excluded(&first), Bound::Unbounded)).next();
            let to = next.map_or(Bound::Unbounded, |(next, _)| Bound::Excluded(next.clone()));
            let block = KeyRange { from: Bound::Included(first.clone()), to };
            let mut seen = 0;
            let mut middle = None;
            layout::visit_keys(kv, block.data(false), KEYS as usize + 1, |row| {
                if seen == KEYS {
                    middle = Some(Bytes::copy_from_slice(layout::user_key(row)));
                } else {
                    seen += 1;
                }
                middle.is_none()
            })?;
            self.set(first, seen);
            if let Some(middle) = middle {
                self.set(middle, if count == UNCOUNTED { count } else { count - KEYS });
            }
        }
        Ok(!self.large.is_empty())
    }

    /// Returns the number of keys in a range, unless some of its blocks are not counted yet. The store must have all
    /// applied changes.
    pub(crate) fn count(&self, kv: &dyn KvStore, range: &KeyRange) -> Result<Option<u64>> {
        if range.is_empty() {
            return Ok(Some(0));
        }
        let first = self.before(Bound::Included(range.start().unwrap_or_default()));
        let within = self.counts.range::<Bytes, _>((range.from.as_ref(), range.to.as_ref()));
        if first.is_none_or(|(_, count)| count == UNCOUNTED) || within.clone().any(|(_, count)| *count == UNCOUNTED) {
            return Ok(None);
        }
        let scan = |from, to| layout::count_keys(kv, &KeyRange { from, to });
        let KeyRange { from, to } = range.clone();
        let (Some((first, _)), Some((last, partial))) = (within.clone().next(), within.clone().next_back()) else {
            return scan(from, to).map(Some);
        };
        let whole = within.map(|(_, count)| count).sum::<u64>() - partial;
        Ok(Some(scan(from, Bound::Excluded(first.clone()))? + whole + scan(Bound::Included(last.clone()), to)?))
    }
}

impl Table for Blocks {
    const MIRRORED_KINDS: &[u8] = &[BLOCK];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let mut blocks = Blocks::default();
        for row in RowScan::new(kv, layout::all(BLOCK)) {
            let (row, value) = row?;
            let count = after_version(&row, &value, 8)?.try_into().map(u64::from_be_bytes);
            blocks.set(Bytes::copy_from_slice(&row[1..]), count.map_err(|_| damaged(&row, "it is not a key count"))?);
        }
        blocks.dirty.clear();
        if !blocks.counts.contains_key(&[][..]) && kv.get(&[super::EXTENT])?.is_some() {
            blocks.start();
        }
        *self = blocks;
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        while let Some(first) = self.dirty.pop_first() {
            let value = || self.counts.get(&first).map(|count| numbered_key(VERSION, *count, &[]));
            batch.set_table(|| ([&[BLOCK][..], &first].concat().into(), value()));
        }
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        std::iter::empty()
    }

    fn check(_: &[u8], _: &Bytes, _: SnapshotInfo) -> Result<Option<bool>> {
        Ok(None)
    }
}
