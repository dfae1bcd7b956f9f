//! Large range deletes, from cluster format 15 on.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | hidden ranges | `a` | version byte, list of [`Clear`]s, work owed |
//! | reclaimed value, local | `a`, revision of its clear (u64), key | see [`snapshot`] |
//!
//! The entry only records the range. A row in it that was written before that entry is hidden: it belongs to the past,
//! although it is still stored as a current value. Time entries [reclaim](reclaim) such rows in steps, and so does a
//! write to one of their keys. Both follow the log, so all replicas have the same rows at the same index.

pub(crate) mod ranges;
mod reclaim;
pub(crate) mod snapshot;
mod step;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use coracle_core::{
    ClusterFormat::{self, V0_1_3},
    LogTime,
};
use coracle_kv::KeyRange;
use coracle_storage::{Detail, KvStore, Result, internal::simulator::limit};
use serde::{Deserialize, Serialize};

use self::{ranges::Pieces, snapshot::Saved};
use crate::{
    batch::Batch,
    command,
    head::ValueHead,
    layout::{self, RangeRows, SCAN_ROWS, VERSION, damaged},
    tables::{Row, SnapshotInfo, Table},
    updates::CLEARED_KEYS_MAX,
};

/// Row key for the table, and row kind for reclaimed values.
const HIDDEN: u8 = b'a';
/// Number of bytes per additional unit of work.
const UNIT_BYTES: usize = 1024;

/// Amounts that are part of the cluster format. Only tests and the simulator use other values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Maximum number of keys that a clear deletes at once, if hiding them costs clients nothing.
    pub(crate) early_keys: usize,
    /// Maximum number of keys that a clear deletes at once otherwise.
    pub(crate) late_keys: usize,
    /// Minimum work per time entry. A small row is one unit.
    pub(crate) step: u64,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { early_keys: limit(4096, 1), late_keys: CLEARED_KEYS_MAX, step: limit(2000, 2) }
    }
}

/// The unfinished range deletes from one entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clear {
    pub(crate) revision: u64,
    /// Disjoint ranges, without the parts that time entries have reclaimed.
    pub(crate) ranges: Vec<KeyRange>,
    /// The position in the revision's changes for the next reclaimed key.
    changes: u32,
}

impl Clear {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    pub(crate) fn overlaps(&self, other: &KeyRange) -> bool {
        self.ranges.iter().any(|range| ranges::overlap(range, other))
    }
}

/// The unfinished clears in revision order. A copy stays correct for reads up to the revision at which it was taken,
/// because a deleted value never returns.
pub(crate) type Clears = Arc<Vec<Clear>>;

/// Returns the revision that deleted a stored value, if it is hidden.
pub(crate) fn deleted_at(clears: &[Clear], key: &[u8], head: ValueHead) -> Option<u64> {
    clears.iter().find(|clear| head.modified.0 < clear.revision && clear.contains(key)).map(|clear| clear.revision)
}

/// The hidden ranges, including unwritten changes.
#[derive(Debug, Default)]
pub(crate) struct Hidden {
    pub(crate) clears: Clears,
    /// Work that the next time entries must add to keep up with writes to the ranges.
    owed: u64,
    /// The keys in the ranges that were written again, which lets an entry skip the hidden rows between them. It is
    /// derived from the rows, and means nothing outside the ranges.
    survivors: BTreeSet<Bytes>,
    pub(crate) saved: Saved,
    pub(crate) pace: Pace,
    is_dirty: bool,
}

impl Hidden {
    pub(crate) fn is_empty(&self) -> bool {
        self.clears.is_empty()
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.clears.iter().flat_map(|clear| &clear.ranges)
    }

    fn covers(&self, key: &[u8]) -> bool {
        self.clears.iter().any(|clear| clear.contains(key))
    }

    pub(crate) fn deleted_at(&self, key: &[u8], head: ValueHead) -> Option<u64> {
        deleted_at(&self.clears, key, head)
    }

    /// Returns whether a key that has a data row is hidden.
    pub(crate) fn hides(&self, key: &[u8]) -> bool {
        self.covers(key) && !self.survivors.contains(key)
    }

    /// Returns the first revision from `first` on that has keys left to reclaim in a range.
    pub(crate) fn first_overlap(&self, first: u64, range: &KeyRange) -> Option<u64> {
        self.clears.iter().find(|clear| clear.revision >= first && clear.overlaps(range)).map(|clear| clear.revision)
    }

    /// Splits a range into hidden and other pieces, in scan order.
    pub(crate) fn pieces(&self, range: &KeyRange, reverse: bool) -> Pieces {
        ranges::pieces(range, self.ranges(), reverse)
    }

    /// Returns the visible keys in a hidden piece.
    pub(crate) fn survivors(&self, piece: &KeyRange, reverse: bool) -> impl Iterator<Item = &Bytes> {
        let mut keys = self.survivors.range::<Bytes, _>((piece.from.as_ref(), piece.to.as_ref()));
        std::iter::from_fn(move || if reverse { keys.next_back() } else { keys.next() })
    }

    /// Hides the rows that were written before `revision`.
    pub(crate) fn add(&mut self, revision: u64, ranges: Vec<KeyRange>) {
        let clear = Clear { revision, ranges, changes: 0 };
        self.survivors.retain(|key| !clear.contains(key));
        self.clears_mut().push(clear);
    }

    fn clears_mut(&mut self) -> &mut Vec<Clear> {
        self.is_dirty = true;
        Arc::make_mut(&mut self.clears)
    }

    fn row(&self) -> Option<Row> {
        let value = || command::encode(VERSION, &(&*self.clears, self.owed), 64);
        (!self.is_empty()).then(|| (Bytes::from_static(&[HIDDEN]), value()))
    }
}

impl Table for Hidden {
    const MIRRORED_KINDS: &[u8] = &[HIDDEN];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let (clears, owed) = kv.get(&[HIDDEN])?.map(|value| decode(&value)).transpose()?.unwrap_or_default();
        let mut survivors = BTreeSet::new();
        for range in clears.iter().flat_map(|clear| &clear.ranges) {
            layout::visit_rows(kv, range.data(false), SCAN_ROWS, Detail::Start, |row, start| {
                let (key, (head, _)) = (layout::user_key(row), ValueHead::decode_start(row, start)?);
                survivors.extend(deleted_at(&clears, key, head).is_none().then(|| Bytes::copy_from_slice(key)));
                Ok(true)
            })?;
        }
        let saved = Saved::load(kv)?;
        *self = Hidden { clears: Arc::new(clears), owed, survivors, saved, pace: self.pace, is_dirty: false };
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.is_dirty) {
            batch.set_table(|| (Bytes::from_static(&[HIDDEN]), self.row().map(|(_, value)| value)));
        }
    }

    fn record(&mut self, row: &[u8], _: Option<ValueHead>, after: Option<ValueHead>) {
        let key = layout::user_key(row);
        if !self.covers(key) {
            return;
        }
        match after {
            None => drop(self.survivors.remove(key)),
            // Reclamation has to pass this row, and must still gain on the writers.
            Some(head) if self.survivors.insert(Bytes::copy_from_slice(key)) => {
                (self.owed, self.is_dirty) = (self.owed.saturating_add(2 * work(row, head)), true);
            }
            Some(_) => {}
        }
    }

    fn next_work(&self, now: LogTime, _: ClusterFormat) -> Option<LogTime> {
        (!self.is_empty()).then_some(now)
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        self.row().into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [HIDDEN] => {
                let is_consistent = decode(value)?.0.iter().all(|clear| clear.revision <= snapshot.revision);
                snapshot.since(V0_1_3, row, is_consistent)?
            }
            [HIDDEN, ..] => {
                let ((revision, _), (head, _)) = (layout::parse_numbered(row)?, ValueHead::decode(row, value)?);
                head.created <= head.modified && head.modified.0 < revision && revision <= snapshot.revision
            }
            _ => return Ok(None),
        }))
    }
}

fn decode(value: &[u8]) -> Result<(Vec<Clear>, u64)> {
    let (clears, owed): (Vec<Clear>, u64) =
        command::decode(VERSION, "hidden ranges", value).map_err(|error| damaged(&[HIDDEN], &error.to_string()))?;
    let is_valid = clears.is_sorted_by(|one, next| one.revision < next.revision)
        && clears.iter().all(|clear| clear.revision > 0 && !clear.ranges.is_empty());
    if is_valid { Ok((clears, owed)) } else { Err(damaged(&[HIDDEN], "invalid hidden ranges")) }
}

fn work(row: &[u8], head: ValueHead) -> u64 {
    1 + ((row.len() + head.value_len) / UNIT_BYTES) as u64
}
