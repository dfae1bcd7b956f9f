//! One group's in-memory log index: everything except the entry data.

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
};

use coracle_core::{Base, HardState, Index, LogRead, Term};
use coracle_storage::{LogShape, Result, StorageError};

use crate::{
    format::record::{EntryMeta, Outline, Record, RecordRef, RunMeta, RunRecord},
    segment::{LiveBytes, Segment},
};

/// Extent limits, in entries and in bytes. They keep each read and each relocation small.
const EXTENT_ENTRIES_MAX: usize = 64;
const EXTENT_BYTES: u64 = 64 * 1024;

#[derive(Debug, Default)]
pub(crate) struct GroupLog {
    pub(crate) hard_state: HardState,
    pub(crate) base: Base,
    pub(crate) shape: LogShape,
    /// Extents by the index of their first entry. Entries between them are damaged.
    extents: BTreeMap<Index, Extent>,
    /// Retained membership entries.
    pub(crate) memberships: BTreeSet<Index>,
    /// Entries whose data is damaged.
    pub(crate) damaged: BTreeSet<Index>,
    /// Number of changes since the log was opened, which lets a reader detect a concurrent write.
    pub(crate) changes: u64,
}

/// Consecutive entries of one term that are stored one after another in a segment.
#[derive(Debug)]
struct Extent {
    term: Term,
    live: LiveBytes,
    offset: u64,
    /// Size of each entry with its header. Never empty.
    sizes: Sizes,
}

/// An extent's entry sizes. If entries are written one by one, each extent holds a single entry, and needs no
/// allocation.
#[derive(Debug)]
enum Sizes {
    One(u32),
    Many(Box<[u32]>),
}

impl Sizes {
    fn new(sizes: &[u32]) -> Sizes {
        match sizes {
            [size] => Sizes::One(*size),
            sizes => Sizes::Many(sizes.into()),
        }
    }

    fn as_slice(&self) -> &[u32] {
        match self {
            Sizes::One(size) => slice::from_ref(size),
            Sizes::Many(sizes) => sizes,
        }
    }

    fn len(&self) -> usize {
        self.as_slice().len()
    }

    fn iter(&self) -> slice::Iter<'_, u32> {
        self.as_slice().iter()
    }
}

/// Location of an entry in a segment.
#[derive(Clone, Debug)]
pub(crate) struct EntryLocation {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    pub(crate) size: u32,
}

impl Extent {
    fn bytes(&self) -> u64 {
        self.sizes.iter().map(|size| u64::from(*size)).sum()
    }

    /// Keeps the first `count` entries and returns the others. Neither part may be empty.
    fn split(&mut self, count: usize) -> Extent {
        let (kept, rest) = self.sizes.as_slice().split_at(count);
        let kept = Sizes::new(kept);
        let sizes = Sizes::new(rest);
        self.sizes = kept;
        let offset = self.offset + self.bytes();
        let live = self.live.split(sizes.iter().map(|size| u64::from(*size)).sum());
        Extent { term: self.term, live, offset, sizes }
    }
}

impl GroupLog {
    /// Creates the log from the outline in a segment's first block. Entry locations are still unknown.
    pub(crate) fn begin(record: Record) -> GroupLog {
        let base = record.base.unwrap_or_default();
        let outline = record.outline.unwrap_or_default();
        GroupLog {
            hard_state: record.hard_state.unwrap_or_default(),
            shape: LogShape::recovered(&base, outline.terms, outline.last_index),
            base,
            memberships: outline.memberships.into_iter().collect(),
            ..GroupLog::default()
        }
    }

    /// Returns the outline for a segment's first block.
    pub(crate) fn outline(&self) -> Outline {
        Outline {
            last_index: self.shape.last_index(),
            terms: self.shape.terms().to_vec(),
            memberships: self.memberships.iter().copied().collect(),
        }
    }

    /// Applies a change whose data was written to `segment` at `offset`, and returns the offset after that data. The
    /// caller updates `shape`.
    pub(crate) fn apply(&mut self, change: &RecordRef<'_>, segment: &Arc<Segment>, offset: u64) -> u64 {
        let RecordRef { truncate_from, base, hard_state, .. } = change;
        self.changes += 1;
        self.apply_parts(*truncate_from, change.run_metas(), *base, *hard_state, segment, offset)
    }

    /// Applies a change that was read from `segment`, with its data at `offset`. The caller updates `shape`.
    pub(crate) fn replay(&mut self, record: &Record, segment: &Arc<Segment>, offset: u64) {
        let Record { truncate_from, base, hard_state, runs, .. } = record;
        let runs = runs.iter().map(RunRecord::meta);
        self.apply_parts(*truncate_from, runs, base.as_ref(), *hard_state, segment, offset);
    }

    fn apply_parts(
        &mut self,
        truncate_from: Option<Index>,
        runs: impl Iterator<Item = RunMeta<impl ExactSizeIterator<Item = EntryMeta>>>,
        base: Option<&Base>,
        hard_state: Option<HardState>,
        segment: &Arc<Segment>,
        mut offset: u64,
    ) -> u64 {
        if let Some(from) = truncate_from {
            self.truncate(from);
        }
        for run in runs {
            if run.replaces {
                self.clear(run.first, run.first.plus(run.entries.len() as u64 - 1));
            }
            offset = self.insert(run, segment, offset);
        }
        if let Some(base) = base {
            self.compact(base.index);
            self.base = base.clone();
        }
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        offset
    }

    fn truncate(&mut self, from: Index) {
        self.cut(from);
        self.extents.split_off(&from);
        self.memberships.split_off(&from);
        self.damaged.split_off(&from);
    }

    fn compact(&mut self, base: Index) {
        let next = base.next();
        self.cut(next);
        self.extents = self.extents.split_off(&next);
        self.memberships = self.memberships.split_off(&next);
        self.damaged = self.damaged.split_off(&next);
    }

    /// Forgets the entry locations from `first` to `last`.
    fn clear(&mut self, first: Index, last: Index) {
        self.cut(first);
        self.cut(last.next());
        // Remove them one by one: splitting and rejoining the map would take time linear in its size, for every
        // relocated run.
        let gone: Vec<Index> = self.extents.range(first..=last).map(|(index, _)| *index).collect();
        for index in &gone {
            self.extents.remove(index);
        }
        for set in [&mut self.damaged, &mut self.memberships] {
            let gone: Vec<Index> = set.range(first..=last).copied().collect();
            for index in &gone {
                set.remove(index);
            }
        }
    }

    /// Splits the extent that spans `index`, if there is one, so that an extent begins at `index`.
    fn cut(&mut self, index: Index) {
        let Some((first, extent)) = self.extents.range_mut(..index).next_back() else { return };
        let count = (index.0 - first.0) as usize;
        if count < extent.sizes.len() {
            let rest = extent.split(count);
            self.extents.insert(index, rest);
        }
    }

    fn insert(
        &mut self,
        run: RunMeta<impl ExactSizeIterator<Item = EntryMeta>>,
        segment: &Arc<Segment>,
        mut offset: u64,
    ) -> u64 {
        let RunMeta { first: mut index, term, mut entries, .. } = run;
        while entries.len() > 0 {
            let (sizes, bytes) = self.next_sizes(index, &mut entries);
            let next = index.plus(sizes.len() as u64);
            let live = LiveBytes::new(segment.clone(), bytes);
            self.extents.insert(index, Extent { term, live, offset, sizes });
            offset += bytes;
            index = next;
        }
        offset
    }

    /// Returns the next extent's entry sizes, individually and in total. Also records its membership entries.
    fn next_sizes(&mut self, first: Index, entries: &mut impl ExactSizeIterator<Item = EntryMeta>) -> (Sizes, u64) {
        let mut sizes = [0; EXTENT_ENTRIES_MAX];
        let mut count = 0;
        let mut bytes = 0;
        while count < EXTENT_ENTRIES_MAX
            && bytes < EXTENT_BYTES
            && let Some(entry) = entries.next()
        {
            if entry.is_membership() {
                self.memberships.insert(first.plus(count as u64));
            }
            sizes[count] = entry.size() as u32;
            bytes += entry.size() as u64;
            count += 1;
        }
        (Sizes::new(&sizes[..count]), bytes)
    }

    /// Marks all entries without a known location as damaged. Fails if there are more than `damaged_max`.
    pub(crate) fn mark_gaps(&mut self, damaged_max: usize) -> std::result::Result<(), String> {
        let mut next = self.shape.base().next();
        let end = self.shape.last_index().next();
        let firsts = self.extents.iter().map(|(first, extent)| (*first, extent.sizes.len() as u64));
        for (first, count) in firsts.chain([(end, 0)]) {
            let missing = first.0.saturating_sub(next.0) as usize;
            if missing + self.damaged.len() > damaged_max {
                return Err(format!("more than {damaged_max} entries are damaged or missing"));
            }
            self.damaged.extend((next.0..first.0).map(Index));
            next = first.plus(count);
        }
        Ok(())
    }

    /// Checks a read's range. Returns the last index to read, or the final result if the entries are compacted.
    pub(crate) fn check_read(&self, from: Index, to: Index) -> Result<std::result::Result<Index, LogRead>> {
        let base = self.shape.base();
        let last = self.shape.last_index();
        if from <= base {
            return Ok(Err(LogRead::Compacted));
        }
        if from > last || from > to {
            return Err(StorageError::Invalid(format!("cannot read from {from} to {to}: the log ends at {last}")));
        }
        Ok(Ok(to.min(last)))
    }

    /// Returns the entry locations from `from` to `to`. Stops before the first damaged entry or once `bytes_max` is
    /// reached, but returns at least one entry unless `from` is damaged.
    pub(crate) fn locations(&self, from: Index, to: Index, bytes_max: usize) -> Vec<EntryLocation> {
        let mut locations: Vec<EntryLocation> = Vec::new();
        if from > to {
            return locations;
        }
        let mut left = bytes_max;
        let begin = self.extents.range(..=from).next_back().map_or(from, |(first, _)| *first);
        for location in self.extents.range(begin..=to).flat_map(|(first, extent)| extent.locations(*first)) {
            if location.index < from {
                continue;
            }
            let is_next = location.index == from.plus(locations.len() as u64);
            let fits = location.size as usize <= left || locations.is_empty();
            if location.index > to || !is_next || !fits || self.damaged.contains(&location.index) {
                break;
            }
            left = left.saturating_sub(location.size as usize);
            locations.push(location);
        }
        locations
    }

    /// Returns where the log's tail starts. The tail is the longest undamaged suffix of at most `bytes_max` bytes.
    pub(crate) fn tail_start(&self, bytes_max: usize) -> Index {
        let mut begin = self.shape.last_index().next();
        let mut left = bytes_max as u64;
        for (first, extent) in self.extents.iter().rev() {
            let bytes = extent.bytes();
            if bytes > left || first.plus(extent.sizes.len() as u64) != begin {
                break;
            }
            left -= bytes;
            begin = *first;
        }
        let damaged = self.damaged.last().map_or(Index::ZERO, |damaged| damaged.next());
        begin.max(damaged)
    }

    /// Returns the first indexes of all extents in a segment.
    pub(crate) fn extents_in(&self, number: u64) -> impl Iterator<Item = Index> {
        self.extents
            .iter()
            .filter(move |(_, extent)| extent.live.segment().header.number == number)
            .map(|(first, _)| *first)
    }

    /// Returns the entry locations in the extent that begins at `first`, if it is still in that segment.
    pub(crate) fn entries_in_extent(&self, number: u64, first: Index) -> Vec<EntryLocation> {
        let extent = self.extents.get(&first).filter(|extent| extent.live.segment().header.number == number);
        extent.map(|extent| extent.locations(first).collect()).unwrap_or_default()
    }
}

impl Extent {
    fn locations(&self, first: Index) -> impl Iterator<Item = EntryLocation> {
        let mut offset = self.offset;
        self.sizes.iter().enumerate().map(move |(at, size)| {
            let location = EntryLocation {
                index: first.plus(at as u64),
                term: self.term,
                segment: self.live.segment().clone(),
                offset,
                size: *size,
            };
            offset += u64::from(*size);
            location
        })
    }
}
