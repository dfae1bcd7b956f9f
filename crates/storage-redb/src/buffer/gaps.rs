//! Key ranges that are known to be empty, so that scans skip their tombstones.
//!
//! A queue is read from its front. Without these ranges, each read would walk over every item consumed since the last
//! merge.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use coracle_storage::ScanRange;

use super::changes::Changes;
use crate::internal::probes;

/// Maximum number of gaps. Forgetting a gap costs one more walk over its tombstones.
const GAPS_MAX: usize = 1024;

/// Disjoint key ranges without rows.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// Exclusive end of each gap, by its inclusive start.
    ends: BTreeMap<Bytes, Bytes>,
    /// Incremented whenever the write buffer is replaced. Until then, that buffer holds every row that was put during a
    /// scan.
    version: u64,
}

impl Gaps {
    /// Returns a value to pass to [`Gaps::record`].
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Invalidates what scans in progress have found, after the write buffer was replaced.
    pub(crate) fn end_version(&mut self) {
        self.version += 1;
    }

    pub(crate) fn clear(&mut self) {
        self.ends.clear();
    }

    /// Forgets all gaps, including those that scans in progress have found, after the rows were replaced.
    pub(crate) fn invalidate(&mut self) {
        self.end_version();
        self.clear();
    }

    /// Records that a scan, which began at `version`, found no rows from `start` up to but excluding `end`.
    ///
    /// Scans run concurrently with writes, so only a put into that range in `changed` invalidates the result.
    pub(crate) fn record(&mut self, version: u64, start: &[u8], end: &[u8], changed: &Changes) {
        let has_put = || changed.range(Bound::Included(start), Bound::Excluded(end)).any(|(_, value)| value.is_some());
        if start < end && !probes::EMPTY_RANGE_CHANGED.finds(version != self.version || has_put()) {
            self.add(start, end);
        }
    }

    fn add(&mut self, start: &[u8], end: &[u8]) {
        if self.ends.len() >= GAPS_MAX {
            self.clear();
        }
        // Copy the keys, because they may keep a whole page in memory.
        let mut start = Bytes::copy_from_slice(start);
        let mut end = Bytes::copy_from_slice(end);
        while let Some((other_start, other_end)) = self.last_from(&end).filter(|(_, other_end)| **other_end >= start) {
            let other_start = other_start.clone();
            end = end.max(other_end.clone());
            self.ends.remove(&other_start);
            start = start.min(other_start);
        }
        self.ends.insert(start, end);
    }

    /// Splits the gap that contains a key that is being put.
    pub(crate) fn put(&mut self, key: &[u8]) {
        let Some((start, end)) = self.containing(key) else { return };
        let start = start.clone();
        let end = end.clone();
        let after = successor(key);
        if start == key {
            self.ends.remove(&start);
        } else {
            self.ends.insert(start, Bytes::copy_from_slice(key));
        }
        if after < end && self.ends.len() < GAPS_MAX {
            self.ends.insert(after, end);
        }
    }

    /// Extends the gaps that adjoin a key that is being deleted.
    pub(crate) fn delete(&mut self, key: &[u8]) {
        if self.last_from(key).is_some_and(|(_, end)| end == key) {
            self.add(key, &successor(key));
        }
    }

    /// Advances a scan's starting bound past a gap.
    pub(crate) fn skip(&self, range: &mut ScanRange) {
        if self.ends.is_empty() {
            return;
        }
        if !range.reverse {
            if let Some((_, end)) = self.containing(&first_key(&range.from)) {
                range.from = Bound::Included(end.clone());
            }
        } else if let Some(end) = end_key(&range.to) {
            let below = self.ends.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&end[..]))).next_back();
            if let Some((start, _)) = below.filter(|(_, gap_end)| **gap_end >= end) {
                range.to = Bound::Excluded(start.clone());
            }
        }
    }

    /// Returns the last gap that starts at or before a key.
    fn last_from(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.ends.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }

    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.last_from(key).filter(|(_, end)| key < &end[..])
    }
}

/// Returns the lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Converts a lower bound to an inclusive one.
pub(crate) fn first_key(from: &Bound<Bytes>) -> Bytes {
    match from {
        Bound::Unbounded => Bytes::new(),
        Bound::Included(key) => key.clone(),
        Bound::Excluded(key) => successor(key),
    }
}

/// Converts an upper bound to an exclusive one.
pub(crate) fn end_key(to: &Bound<Bytes>) -> Option<Bytes> {
    match to {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(successor(key)),
        Bound::Excluded(key) => Some(key.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(gaps: &Gaps, reverse: bool) -> Bound<Bytes> {
        let mut range = ScanRange { from: Bound::Included("b".into()), to: Bound::Excluded("y".into()), reverse };
        gaps.skip(&mut range);
        if reverse { range.to } else { range.from }
    }

    #[test]
    fn put_splits_a_gap_and_delete_joins_it_again() {
        let mut gaps = Gaps::default();
        gaps.add(b"b", b"y");
        gaps.put(b"m");
        assert_eq!(start(&gaps, false), Bound::Included("m".into()));
        assert_eq!(start(&gaps, true), Bound::Excluded("m\0".into()));
        gaps.delete(b"m");
        assert_eq!(start(&gaps, false), Bound::Included("y".into()));
    }

    #[test]
    fn scan_records_nothing_if_a_put_may_have_entered_its_range() {
        for (key, is_frozen, expected) in [(b"m", false, "b"), (b"z", true, "b"), (b"z", false, "y")] {
            let mut gaps = Gaps::default();
            let mut changed = Changes::default();
            let version = gaps.version();
            changed.set(b"c", None);
            changed.set(key, Some(&Bytes::new()));
            if is_frozen {
                gaps.end_version();
            }
            gaps.record(version, b"b", b"y", &changed);
            assert_eq!(start(&gaps, false), Bound::Included(expected.into()));
        }
    }
}
