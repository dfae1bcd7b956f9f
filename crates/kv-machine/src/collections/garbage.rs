//! Garbage-collects elements whose collection was removed, from cluster format 9 on.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | removed collection | `c`, position (u64) | version byte, the collection's version, its key |
//! | queue | `w` | version byte, first position, position after the last, work owed |
//!
//! The entry that removes a head only queues its collection, and time entries delete the elements in bounded steps.
//! While the queue is not empty, each added element enlarges the next step, so clients cannot outrun the collector.
//!
//! The queue can be as long as the key space, so it is not held in memory. Its rows are immutable, and a replica
//! deletes finished rows only while no snapshot is being read, so they need no old versions.

use std::{ops::Bound, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{
    ClusterFormat::{self, V0_1_2, V0_1_3},
    LogTime, TIME_RESOLUTION,
};
use coracle_kv::{
    KeyRange,
    collection::{ELEMENTS, GUARDS, claim_row, elements_prefix},
};
use coracle_storage::{KvStore, Result, ScanRange, internal::simulator::limit};

use crate::internal::probes;
use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    LevelMachine,
    batch::Batch,
    commit::Cause,
    head::ValueHead,
    layout::{self, FIRST_SCAN_ROWS, RowScan, VERSION, after_version, damaged, numbered_key, parse_numbered},
    transaction::Changes,
};

/// Row kind for queued collections.
pub(crate) const ENDED: u8 = b'c';
/// Row key and kind for the [`Queue`].
pub(crate) const QUEUE: u8 = b'w';

/// Minimum work per time entry, if that much is queued. A small row is one unit. Like the other amounts, this is part
/// of the cluster format.
pub(crate) const STEP: u64 = 1000;
/// Maximum work per time entry. The remainder carries over.
const STEP_MAX: u64 = 100_000;
/// Fixed cost per collection, excluding its elements.
const COLLECTION_WORK: u64 = 4;
/// Number of bytes per additional unit.
const UNIT_BYTES: usize = 1024;

/// The queue's replicated state, excluding its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Queue {
    first: u64,
    end: u64,
    /// Work that the next time entries must do to keep up with the writes.
    owed: u64,
}

impl Queue {
    pub(crate) fn row(self) -> (Bytes, Bytes) {
        let mut value = vec![VERSION];
        [self.first, self.end, self.owed].into_iter().for_each(|number| value.put_u64(number));
        (Bytes::from_static(&[QUEUE]), value.into())
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Queue> {
        let mut rest = after_version(&[QUEUE], value, 24)?;
        let queue = Queue { first: rest.get_u64(), end: rest.get_u64(), owed: rest.get_u64() };
        let is_valid = rest.is_empty() && queue.first <= queue.end;
        if is_valid { Ok(queue) } else { Err(damaged(&[QUEUE], "invalid garbage queue")) }
    }
}

/// The garbage collection queue, including unwritten changes.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    queue: Queue,
    /// The queue as last written to the store.
    written: Queue,
    /// This replica has deleted all rows before this position.
    trimmed: u64,
    /// Shared with each [`QueuedRows`].
    readers: Arc<()>,
}

/// Queue rows, which stay in the store until this is dropped.
#[derive(Clone)]
pub(crate) struct QueuedRows {
    pub(crate) range: ScanRange,
    _reader: Arc<()>,
}

impl Garbage {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.first == self.queue.end
    }

    /// Returns the position after the last collection.
    pub(crate) fn end(&self) -> u64 {
        self.queue.end
    }

    /// Returns whether a full step of work is queued. Anything less can wait for the next regular time entry.
    pub(crate) fn is_overdue(&self) -> bool {
        !self.is_empty() && self.queue.owed >= step_min()
    }

    /// Returns the queued collections' rows, if any.
    pub(crate) fn queued_rows(&self) -> Option<QueuedRows> {
        let rows = || QueuedRows { range: rows(self.queue.first, self.queue.end), _reader: self.readers.clone() };
        (!self.is_empty()).then(rows)
    }

    pub(crate) fn add(&mut self, key: &[u8], version: u64, batch: &mut Batch) {
        batch.set(numbered_key(ENDED, self.queue.end, &[]), Some(numbered_key(VERSION, version, key)));
        self.queue.end = self.queue.end.saturating_add(1);
        self.queue.owed = self.queue.owed.saturating_add(collection_work(key));
    }

    /// Deletes up to `limit` finished queue rows, unless a snapshot may still need them.
    pub(crate) fn trim(&mut self, kv: &dyn KvStore, mut limit: u64, batch: &mut Batch) -> Result<()> {
        if self.trimmed == self.queue.first
            || probes::GARBAGE_QUEUE_IN_SNAPSHOT.finds(Arc::strong_count(&self.readers) > 1)
        {
            return Ok(());
        }
        let finished = rows(std::mem::replace(&mut self.trimmed, self.queue.first), self.queue.first);
        layout::visit(kv, finished, layout::SCAN_ROWS, |row, _| {
            if limit == 0 {
                self.trimmed = parse_numbered(row)?.0;
                return Ok(false);
            }
            limit -= 1;
            batch.set(Bytes::copy_from_slice(row), None);
            Ok(true)
        })
    }
}

impl Table for Garbage {
    const MIRRORED_KINDS: &[u8] = &[QUEUE];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let queue = kv.get(&[QUEUE])?.map_or(Ok(Queue::default()), |value| Queue::decode(&value))?;
        *self = Garbage { queue, written: queue, ..Garbage::default() };
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        if std::mem::replace(&mut self.written, self.queue) != self.queue {
            batch.put_table(|| self.queue.row());
        }
    }

    /// Accounts for a change to the current value in `row`. `None` means that the key is absent.
    fn record(&mut self, row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
        if !self.is_empty() && layout::user_key(row).starts_with(ELEMENTS) {
            let work = |head: Option<ValueHead>| head.map_or(0, |head| element_work(row, head));
            self.queue.owed = self.queue.owed.saturating_add(work(after).saturating_sub(work(before)));
        }
    }

    /// Returns when the next step is due, given the current log time.
    fn next_work(&self, time: LogTime, _: ClusterFormat) -> Option<LogTime> {
        (!self.is_empty()).then(|| if self.is_overdue() { time } else { time.after(TIME_RESOLUTION) })
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        (self.queue.end > 0).then(|| self.queue.row()).into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [ENDED, ..] => parse(row, value).map(|_| true)?,
            [QUEUE] => snapshot.since(V0_1_2, row, Queue::decode(value).map(|_| true)?)?,
            _ => return Ok(None),
        }))
    }
}

/// Returns the row range for positions `first..end`.
fn rows(first: u64, end: u64) -> ScanRange {
    let from = numbered_key(ENDED, first, &[]);
    let to = numbered_key(ENDED, end, &[]);
    ScanRange { from: Bound::Included(from), to: Bound::Excluded(to), reverse: false }
}

/// Decodes a queue row into the collection's position, version and key.
pub(crate) fn parse<'a>(row: &[u8], value: &'a [u8]) -> Result<(u64, u64, &'a [u8])> {
    let ((position, rest), mut value) = (parse_numbered(row)?, after_version(row, value, 8)?);
    if rest.is_empty() { Ok((position, value.get_u64(), value)) } else { Err(damaged(row, "invalid queue position")) }
}

fn step_min() -> u64 {
    limit(STEP, 16)
}

fn collection_work(key: &[u8]) -> u64 {
    COLLECTION_WORK + (key.len() / UNIT_BYTES) as u64
}

fn element_work(row: &[u8], head: ValueHead) -> u64 {
    1 + ((row.len() + head.value_len) / UNIT_BYTES) as u64
}

impl LevelMachine {
    /// Deletes the next elements from collections queued before position `end`. Those must have been queued by earlier
    /// entries, all earlier entries must be in the store, and this entry may only have deleted keys.
    pub(crate) fn collect_garbage(&mut self, index: u64, end: u64) -> Result<()> {
        let Queue { first, owed, .. } = self.garbage.queue;
        if first == end {
            return Ok(());
        }
        let step = owed.clamp(step_min(), STEP_MAX);
        let mut room = step;
        let mut changes = Changes::default();
        let mut next = end;
        for queued in RowScan::new(&*self.kv, rows(first, end)) {
            let (row, value) = queued?;
            let (position, version, key) = parse(&row, &value)?;
            room = room.saturating_sub(collection_work(key));
            if room == 0 || !self.take_elements(key, version, &mut room, &mut changes)? {
                probes::GARBAGE_STEP_INCOMPLETE.reach();
                next = position;
                break;
            }
        }
        self.commit(index, changes, Cause::Garbage)?;
        let queue = &mut self.garbage.queue;
        queue.first = next;
        queue.owed = if next < end {
            owed.saturating_sub(step).saturating_add(step_min())
        } else {
            COLLECTION_WORK.saturating_mul(queue.end - end)
        };
        self.garbage.trim(&*self.kv, (next - first).saturating_add(STEP), &mut self.batch)?;
        self.garbage.write(&mut self.batch);
        Ok(())
    }

    /// Adds deletes for a collection's elements to `changes` while there is room. Returns whether it finished.
    fn take_elements(&self, key: &[u8], version: u64, room: &mut u64, changes: &mut Changes) -> Result<bool> {
        // The head may have been restored, or moved to a guard or claim. Its next removal requeues it.
        let claim = (self.format >= V0_1_3 && !probes::CLAIMS_IGNORED.is_on()).then(|| claim_row(key, version));
        for holder in [key, &[GUARDS, key].concat()].into_iter().chain(claim.as_deref()) {
            let is_held = self.stored(holder)?.is_some_and(|head| head.collection == Some(version));
            if probes::COLLECTION_STILL_HELD.finds(is_held) {
                return Ok(true);
            }
        }
        let elements = KeyRange::prefix(elements_prefix(key, version));
        let mut found = Vec::new();
        let is_finished = self.values().visit((&elements, false), FIRST_SCAN_ROWS, false, |row, head, _| {
            let has_room = *room > 0;
            if has_room && self.batch.row(row).is_none() {
                *room = room.saturating_sub(element_work(row, head));
                found.push((Bytes::copy_from_slice(row), head));
            }
            has_room
        })?;
        found.into_iter().try_for_each(|(row, head)| changes.delete(row, Some(head)))?;
        Ok(is_finished)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rows_keep_their_encoding() {
        let mut garbage = Garbage::default();
        let mut batch = Batch::new(true);
        garbage.add(b"k", 258, &mut batch);
        garbage.write(&mut batch);
        let stored = |row: &[u8]| batch.row(row).cloned().flatten().unwrap();
        assert_eq!(stored(b"c\0\0\0\0\0\0\0\0")[..], *b"\x02\0\0\0\0\0\0\x01\x02k");
        assert_eq!(stored(b"w")[..], *b"\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x04");
    }

    proptest! {
        #[test]
        fn any_row_that_decodes_is_canonical(rest in prop::collection::vec(0..3_u8, 0..27), row: Vec<u8>) {
            let value = [&[VERSION], &rest[..]].concat();
            if let Ok(queue) = Queue::decode(&value) {
                prop_assert_eq!(&queue.row().1[..], &value[..]);
            }
            prop_assert_eq!(parse(&row, &value).is_ok(), row.len() == 9 && rest.len() >= 8);
        }
    }
}
