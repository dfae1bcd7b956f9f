//! Iterates over a table's rows from both ends, in pages.

use std::{collections::VecDeque, fmt, iter::FusedIterator, marker::PhantomData, ops::Bound};

use bytes::{Buf, Bytes};
use coracle_level::KeyRange;
use coracle_storage::ScanRange;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    TableKey,
    layout::{row_key, rows_with},
    slot::Slot,
    space::{Fault, KEY_BYTES_MAX, Space},
};
use crate::internal::probes;

/// Pages start small and grow, because many scans end after a few rows.
const FIRST_PAGE_ROWS: usize = 4;
const PAGE_ROWS_MAX: usize = 1024;

/// The encoded keys and rows in a range.
pub(super) struct RawRange<'a> {
    slot: &'a Slot,
    /// The stored keys that neither end has read, if any.
    unread: Option<ScanRange>,
    prefix_len: usize,
    /// The rows that the front and the back have read ahead, each in its own direction.
    ahead: [VecDeque<(Bytes, Bytes)>; 2],
    page_rows: usize,
}

impl<'a> RawRange<'a> {
    pub(super) fn new(slot: &'a Slot, keys: KeyRange) -> RawRange<'a> {
        let number = slot.with(|space, table| {
            for bound in [&keys.from, &keys.to] {
                if let Bound::Included(key) | Bound::Excluded(key) = bound {
                    space.check_size(table, "key", key.len(), KEY_BYTES_MAX)?;
                }
            }
            space.charge(0).map(|()| space.extent(table).map(|extent| extent.number))
        });
        let prefix = number.map(|number| row_key(number, &[]));
        let unread = number.zip(prefix.as_deref()).map(|(number, prefix)| {
            let all = rows_with(prefix);
            let stored = |bound: Bound<Bytes>, unbounded| match bound {
                Bound::Unbounded => unbounded,
                bound => bound.map(|key| row_key(number, &key)),
            };
            ScanRange { from: stored(keys.from, all.from), to: stored(keys.to, all.to), reverse: false }
        });
        let prefix_len = prefix.map_or(0, |prefix| prefix.len());
        RawRange { slot, unread, prefix_len, ahead: Default::default(), page_rows: FIRST_PAGE_ROWS }
    }

    /// Returns the first or the last remaining row.
    pub(super) fn pull(&mut self, reverse: bool) -> Option<(Bytes, Bytes)> {
        self.slot.with(|space, _| {
            let end = usize::from(reverse);
            if self.ahead[end].is_empty() {
                self.read_ahead(space, reverse)?;
            }
            let Some((mut key, row)) = self.ahead[end].pop_front().or_else(|| self.ahead[1 - end].pop_back()) else {
                return Ok(None);
            };
            key.advance(self.prefix_len);
            space.charge(key.len() + row.len())?;
            Ok(Some((key, row)))
        })
    }

    fn read_ahead(&mut self, space: &mut Space, reverse: bool) -> Result<(), Fault> {
        let Some(mut unread) = self.unread.take() else { return Ok(()) };
        unread.reverse = reverse;
        let page = space.page(&unread, self.page_rows)?;
        if probes::READ_AHEAD_METERED.is_on() {
            page.iter().try_for_each(|(key, row)| space.charge(key.len() + row.len()))?;
        }
        if let Some((last, _)) = page.last() {
            *if reverse { &mut unread.to } else { &mut unread.from } = Bound::Excluded(last.clone());
            self.unread = Some(unread);
            self.page_rows = (self.page_rows * 4).min(PAGE_ROWS_MAX);
        }
        self.ahead[usize::from(reverse)] = page.into();
        Ok(())
    }
}

impl Iterator for RawRange<'_> {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<(Bytes, Bytes)> {
        self.pull(false)
    }
}

/// An iterator over a table's keys and values, from [`Table::range`](super::Table::range).
#[must_use = "a range reads nothing until it is iterated"]
pub struct Range<'a, K, V> {
    rows: RawRange<'a>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<'a, K: TableKey, V: Serialize + DeserializeOwned> Range<'a, K, V> {
    pub(super) fn new(rows: RawRange<'a>) -> Range<'a, K, V> {
        Range { rows, types: PhantomData }
    }

    fn pull(&mut self, reverse: bool) -> Option<(K, V)> {
        let (key, row) = self.rows.pull(reverse)?;
        Some((self.rows.slot.decode_key::<K>(key), self.rows.slot.decode_row(&row)))
    }
}

impl<K: TableKey, V: Serialize + DeserializeOwned> Iterator for Range<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.pull(false)
    }

    fn last(mut self) -> Option<(K, V)> {
        self.pull(true)
    }
}

impl<K: TableKey, V: Serialize + DeserializeOwned> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.pull(true)
    }
}

impl<K: TableKey, V: Serialize + DeserializeOwned> FusedIterator for Range<'_, K, V> {}

impl<K, V> fmt::Debug for Range<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Range").finish_non_exhaustive()
    }
}
