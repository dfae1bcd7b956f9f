//! Key counts per key space, from cluster format 9 on.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | key counts | `n` | version byte, number of spaces (u16), keys and expiring keys of each, first uncounted row |
//!
//! Keys from before the format switch are counted in steps, like the [data size](crate::size).

use std::ops::Bound;

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{
    ClusterFormat::{self, V0_1_2},
    LogTime,
};
use coracle_kv::{
    collection::{SPACES_MAX, client_ranges, space},
    procedure::KeyCount,
};
use coracle_storage::{Detail, KvStore, Result, ScanRange};

use crate::layout::RangeRows;
use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    LevelMachine,
    batch::Batch,
    head::{KeyExpiry, ValueHead},
    layout::{self, FIRST_SCAN_ROWS, damaged},
};

pub(crate) const KEY_COUNTS: u8 = b'n';

/// The running counts, including unwritten changes.
#[derive(Debug)]
pub(crate) struct KeyCounts {
    /// Counts by space, up to the highest space that has had a key.
    spaces: Vec<KeyCount>,
    /// First row not yet counted, or `None` once all are. Before format 9, no row is counted.
    uncounted: Option<Bytes>,
    /// Whether the stored row is outdated.
    is_dirty: bool,
}

impl Default for KeyCounts {
    fn default() -> KeyCounts {
        KeyCounts { spaces: Vec::new(), uncounted: Some(Bytes::from_static(&[layout::DATA])), is_dirty: false }
    }
}

impl KeyCounts {
    pub(crate) fn decode(value: &[u8]) -> Result<KeyCounts> {
        let invalid = || damaged(&[KEY_COUNTS], "invalid key counts");
        let mut rest = layout::after_version(&[KEY_COUNTS], value, 2)?;
        let len = usize::from(rest.get_u16());
        if len > SPACES_MAX || rest.len() < 16 * len {
            return Err(invalid());
        }
        let spaces = (0..len).map(|_| KeyCount { keys: rest.get_u64(), expiring: rest.get_u64() }).collect();
        let uncounted = match rest.first() {
            None => None,
            Some(&layout::DATA) => Some(Bytes::copy_from_slice(rest)),
            Some(_) => return Err(invalid()),
        };
        Ok(KeyCounts { spaces, uncounted, is_dirty: false })
    }

    pub(crate) fn row(&self) -> (Bytes, Bytes) {
        let cursor = self.uncounted.as_deref().unwrap_or_default();
        let mut value = Vec::with_capacity(3 + 16 * self.spaces.len() + cursor.len());
        value.put_u8(layout::VERSION);
        value.put_u16(self.spaces.len() as u16);
        for count in &self.spaces {
            value.put_u64(count.keys);
            value.put_u64(count.expiring);
        }
        value.put_slice(cursor);
        (Bytes::from_static(&[KEY_COUNTS]), value.into())
    }

    /// Returns the counts by space, once all keys are counted. Later spaces are empty.
    pub(crate) fn totals(&self) -> Option<&[KeyCount]> {
        self.uncounted.is_none().then_some(&self.spaces)
    }

    /// Marks the store as empty, so that there is nothing to count.
    pub(crate) fn start_empty(&mut self) {
        self.uncounted = None;
    }
}

impl Table for KeyCounts {
    const MIRRORED_KINDS: &[u8] = &[KEY_COUNTS];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        *self = kv.get(&[KEY_COUNTS])?.map(|value| KeyCounts::decode(&value)).transpose()?.unwrap_or_default();
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.is_dirty) {
            batch.put_table(|| self.row());
        }
    }

    fn record(&mut self, row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
        let expires = |head: Option<ValueHead>| head.map(|head| head.expiry != KeyExpiry::Never);
        let before = expires(before);
        let after = expires(after);
        if before == after || self.uncounted.as_ref().is_some_and(|first| row >= &first[..]) {
            return;
        }
        let Some(space) = space(layout::user_key(row)) else { return };
        if self.spaces.len() <= space {
            self.spaces.resize(space + 1, KeyCount::default());
        }
        let count = &mut self.spaces[space];
        count.keys = count.keys.saturating_add_signed(i64::from(after.is_some()) - i64::from(before.is_some()));
        count.expiring =
            count.expiring.saturating_add_signed(i64::from(after == Some(true)) - i64::from(before == Some(true)));
        self.is_dirty = true;
    }

    fn next_work(&self, now: LogTime, format: ClusterFormat) -> Option<LogTime> {
        (format >= V0_1_2 && self.uncounted.is_some()).then_some(now)
    }

    fn rows(&self, format: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        (format >= V0_1_2).then(|| self.row()).into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [KEY_COUNTS] => snapshot.since(V0_1_2, row, KeyCounts::decode(value).map(|_| true)?)?,
            _ => return Ok(None),
        }))
    }
}

impl LevelMachine {
    /// Returns the counts by space, unless they are incomplete or still include hidden keys.
    pub(crate) fn exact_key_counts(&self) -> Option<&[KeyCount]> {
        self.key_counts.totals().filter(|_| self.past.hidden.is_empty())
    }

    /// Counts the next keys. All earlier entries must be in the store, and this entry may only have deleted keys.
    pub(crate) fn count_keys(&mut self, (rows_max, bytes_max): (usize, usize)) -> Result<()> {
        let LevelMachine { kv, batch, key_counts: counts, .. } = self;
        let Some(first) = counts.uncounted.take_if(|_| self.format >= V0_1_2) else { return Ok(()) };
        let mut rows = 0;
        let mut bytes = 0;
        for range in client_ranges() {
            let range = range.data(false);
            let is_ahead = matches!(&range.from, Bound::Included(from) if *from > first);
            let range = if is_ahead { range } else { ScanRange { from: Bound::Included(first.clone()), ..range } };
            layout::visit_rows(&**kv, range, FIRST_SCAN_ROWS, Detail::Start, |row, start| {
                if rows == rows_max || bytes >= bytes_max {
                    counts.uncounted = Some(Bytes::copy_from_slice(row));
                    return Ok(false);
                }
                (rows, bytes) = (rows + 1, bytes + row.len() + start.len);
                if batch.row(row).is_none() {
                    counts.record(row, None, Some(ValueHead::decode_start(row, start)?.0));
                }
                Ok(true)
            })?;
            if counts.uncounted.is_some() {
                break;
            }
        }
        counts.is_dirty = true;
        counts.write(batch);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn row_keeps_its_encoding() {
        let spaces = vec![KeyCount { keys: 2, expiring: 1 }];
        let uncounted = Some(Bytes::from("dk"));
        let (row, value) = KeyCounts { spaces, uncounted, is_dirty: false }.row();
        assert_eq!((&row[..], &value[..]), (&b"n"[..], &b"\x02\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01dk"[..]));
    }

    proptest! {
        #[test]
        fn any_row_that_decodes_is_canonical(
            rest in prop::collection::vec(prop::sample::select(&b"\0\0\x01d"[..]), 0..24),
        ) {
            let value = [&[layout::VERSION], &rest[..]].concat();
            if let Ok(counts) = KeyCounts::decode(&value) {
                prop_assert_eq!(&counts.row().1[..], &value[..]);
            }
        }
    }
}
