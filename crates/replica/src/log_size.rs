//! Estimated size of the log.

use std::collections::VecDeque;

use coracle_core::{Index, Persist, Recovered};

/// Minimum size of a segment. The size of the log is counted for whole segments of entries.
const SEGMENT_BYTES: u64 = 64 << 10;

/// Size of the retained log, by segment.
#[derive(Debug)]
pub(crate) struct LogSize {
    /// Segments in order, without gaps.
    segments: VecDeque<Segment>,
    /// Total size of the segments.
    bytes: u64,
    /// Total number of bytes ever appended.
    appended: u64,
}

#[derive(Debug)]
struct Segment {
    first: Index,
    last: Index,
    bytes: u64,
}

impl LogSize {
    /// Estimates the size of the recovered log. Entries that were not loaded are assumed to have the average size of
    /// the others.
    pub(crate) fn new(recovered: &Recovered) -> LogSize {
        let mut size = LogSize { segments: VecDeque::new(), bytes: 0, appended: 0 };
        let tail_bytes: u64 = recovered.tail.iter().map(|run| run.size() as u64).sum();
        let tail_entries: u64 = recovered.tail.iter().map(|run| run.len() as u64).sum();
        let tail_first = recovered.tail.first().map_or(recovered.last_index.next(), |run| run.first());
        let older = tail_first.prev().0.saturating_sub(recovered.base.index.0);
        if older > 0 {
            let bytes = (tail_bytes / tail_entries.max(1)).saturating_mul(older);
            size.append(recovered.base.index.next(), tail_first.prev(), bytes);
        }
        for run in &recovered.tail {
            size.append(run.first(), run.last(), run.size() as u64);
        }
        size
    }

    /// Updates the size after a write.
    pub(crate) fn record(&mut self, write: &Persist) {
        if let Some(from) = write.truncate_from {
            self.truncate(from);
        }
        for run in &write.entries {
            self.append(run.first(), run.last(), run.size() as u64);
        }
        if let Some(base) = &write.base {
            self.drop_up_to(base.index);
        }
    }

    /// Returns the size of the log in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the total number of bytes ever appended.
    pub(crate) fn appended(&self) -> u64 {
        self.appended
    }

    /// Returns the size of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let later = self.segments.iter().rev().take_while(|segment| segment.last > index);
        later.map(|segment| segment.bytes_of(segment.last.0 - index.0.max(segment.first.0 - 1))).sum()
    }

    /// Returns the lowest index after which the log has at most `bytes`, to the precision of a segment.
    pub(crate) fn index_before_last(&self, bytes: u64) -> Index {
        let mut sum = 0;
        for segment in self.segments.iter().rev() {
            sum += segment.bytes;
            if sum > bytes {
                return segment.last;
            }
        }
        Index::ZERO
    }

    fn append(&mut self, first: Index, last: Index, bytes: u64) {
        self.bytes += bytes;
        self.appended += bytes;
        match self.segments.back_mut() {
            Some(segment) if segment.bytes < SEGMENT_BYTES => {
                segment.last = last;
                segment.bytes += bytes;
            }
            _ => self.segments.push_back(Segment { first, last, bytes }),
        }
    }

    fn truncate(&mut self, from: Index) {
        while let Some(segment) = self.segments.back_mut() {
            if segment.last < from {
                return;
            }
            let kept = from.0.saturating_sub(segment.first.0);
            self.bytes -= segment.bytes;
            if kept > 0 {
                segment.bytes = segment.bytes_of(kept);
                segment.last = from.prev();
                self.bytes += segment.bytes;
                return;
            }
            self.segments.pop_back();
        }
    }

    fn drop_up_to(&mut self, index: Index) {
        while let Some(segment) = self.segments.front_mut() {
            if segment.first > index {
                return;
            }
            let kept = segment.last.0.saturating_sub(index.0);
            self.bytes -= segment.bytes;
            if kept > 0 {
                segment.bytes = segment.bytes_of(kept);
                segment.first = index.next();
                self.bytes += segment.bytes;
                return;
            }
            self.segments.pop_front();
        }
    }
}

impl Segment {
    /// Returns the size of `count` entries, assuming that all entries of the segment have the same size.
    fn bytes_of(&self, count: u64) -> u64 {
        let entries = self.last.0 - self.first.0 + 1;
        (u128::from(self.bytes) * u128::from(count) / u128::from(entries)) as u64
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Base, Entry, EntryBatch, EntryBatches, Term, WriteSeq};

    use super::*;

    fn write(first: u64, count: usize, bytes: usize) -> Persist {
        let entries: Vec<Entry> = (0..count).map(|_| Entry::command(vec![0; bytes])).collect();
        let entries = if count == 0 { Vec::new() } else { vec![EntryBatch::new(Index(first), Term(1), entries)] };
        Persist {
            ticket: WriteSeq(1),
            truncate_from: None,
            repaired: EntryBatches::new(),
            entries: entries.into(),
            hard_state: None,
            base: None,
        }
    }

    fn empty() -> LogSize {
        LogSize { segments: VecDeque::new(), bytes: 0, appended: 0 }
    }

    #[test]
    fn truncation_and_compaction_reduce_the_size() {
        let mut size = empty();
        for i in 0..20 {
            size.record(&write(i * 10 + 1, 10, 10_000));
        }
        let entry = size.bytes() / 200;
        size.record(&Persist { truncate_from: Some(Index(151)), ..write(0, 0, 0) });
        assert!(size.bytes().abs_diff(150 * entry) <= 20);
        let base = Base { index: Index(100), ..Base::default() };
        size.record(&Persist { base: Some(base.into()), ..write(0, 0, 0) });
        assert!(size.bytes().abs_diff(50 * entry) <= 20);
        assert_eq!(size.index_before_last(u64::MAX), Index::ZERO);
        assert_eq!(size.bytes_after(Index(150)), 0);
        assert!(size.bytes_after(Index(125)).abs_diff(25 * entry) <= 20);
        assert_eq!(size.bytes_after(Index(3)), size.bytes());
        let index = size.index_before_last(20 * entry);
        assert!(index > Index(100) && index <= Index(150), "{index}");
        size.record(&Persist { truncate_from: Some(Index(101)), ..write(0, 0, 0) });
        assert_eq!(size.bytes(), 0);
    }

    #[test]
    fn small_writes_share_a_segment() {
        let mut size = empty();
        for i in 1..=10_000 {
            size.record(&write(i, 1, 100));
        }
        assert!(size.segments.len() < 20);
    }
}
