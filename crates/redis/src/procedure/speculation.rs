//! Writes that the executor has proposed, but that its replica may not have applied yet.
//!
//! An entry's conditions cover only the head of each collection read, so its procedure must see exactly the rows that
//! belong to that head (C33). Every entry that writes a row also writes the head, with a random stamp. Rows and heads
//! therefore match as long as entries leave the overlay in only two ways:
//!
//! - In order, once this replica has applied them. The leader's answer is not enough, because it can arrive first.
//! - All at once, when none is in flight. The next procedure then sees the replica alone. If the replica lags, its head
//!   is old too, and the entry is rejected.
//!
//! A [long procedure](super::long)'s staged rows never enter the overlay, so no procedure runs while its head is there.

use std::collections::VecDeque;

use bytes::Bytes;
use coracle_level::{Revision, internal::simulator::limit, procedure::Effect};

use super::outbox;
use crate::{data::Overlay, internal::probes};

/// Maximum number and total size of speculative entries.
const ENTRIES_MAX: (usize, usize) = (1024, 8 << 20);
/// The size that each row counts for besides its bytes. Everybody's later entries wait until it is applied, and until
/// the row that it replaces is collected.
const ROW_WORK_BYTES: usize = 1 << 10;

struct Entry {
    number: u64,
    written: Vec<Bytes>,
    bytes: usize,
    /// Known once the entry has committed.
    revision: Option<Revision>,
}

#[derive(Default)]
pub(super) struct Speculation {
    overlay: Overlay,
    /// Sorted by number.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The last retired entry's revision.
    floor: Revision,
}

impl Speculation {
    /// Returns the overlay for a replica that has applied this revision, or `None` if the replica has moved backwards.
    pub(super) fn over(&self, applied: Revision) -> Option<&Overlay> {
        (applied >= self.floor || probes::ROWS_RETIRED_ON_ANSWER.is_on()).then_some(&self.overlay)
    }

    pub(super) fn is_full(&self) -> bool {
        let (entries_max, bytes_max) = limit(ENTRIES_MAX, (8, 64 << 10));
        let is_full = self.entries.len() >= entries_max || self.bytes >= bytes_max;
        probes::SPECULATION_FULL.reach_if(is_full);
        is_full
    }

    /// Adds all a procedure's writes, including those staged ahead of its entry. Returns their size.
    pub(super) fn add(&mut self, number: u64, writes: &[(Bytes, Effect)]) -> usize {
        writes.iter().for_each(|(key, effect)| drop(self.overlay.write(key.clone(), effect.clone(), number)));
        let written = writes.iter().map(|(key, _)| key.clone()).collect();
        let bytes = work(writes);
        self.bytes += bytes;
        self.entries.push_back(Entry { number, written, bytes, revision: None });
        bytes
    }

    pub(super) fn commit(&mut self, number: u64, revision: Revision) {
        if let Ok(at) = self.entries.binary_search_by_key(&number, |entry| entry.number) {
            self.entries[at].revision = Some(revision);
        }
    }

    /// Removes the oldest entries that the replica has already applied.
    pub(super) fn retire(&mut self, applied: impl FnOnce() -> Revision) {
        if self.entries.front().is_none_or(|entry| entry.revision.is_none()) {
            return;
        }
        let applied = if probes::ROWS_RETIRED_ON_ANSWER.is_on() { Revision(u64::MAX) } else { applied() };
        while let Some(revision) = self.entries.front().and_then(|entry| entry.revision).filter(|it| *it <= applied)
            && let Some(Entry { number, written, bytes, .. }) = self.entries.pop_front()
        {
            (self.bytes, self.floor) = (self.bytes - bytes, self.floor.max(revision));
            written.into_iter().for_each(|key| self.overlay.retire(key, number));
        }
    }
}

/// Returns the size of writes, including the work for their rows.
pub(super) fn work(writes: &[(Bytes, Effect)]) -> usize {
    writes.iter().map(|write| ROW_WORK_BYTES + outbox::size(write)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c34_one_entry_with_many_small_rows_fills_the_speculation() {
        let mut speculation = Speculation::default();
        let rows = Vec::from_iter((0..10_000_u16).map(|row| (row.to_be_bytes().to_vec().into(), Effect::Delete)));
        speculation.add(1, &rows[..1000]);
        assert!(!speculation.is_full());
        speculation.add(2, &rows);
        assert!(speculation.is_full());
    }
}
