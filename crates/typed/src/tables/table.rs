//! The fields of a state with tables.

use std::{fmt, marker::PhantomData};

use coracle_level::codec::{Encode, EncodeRange};
use serde::{Serialize, de::DeserializeOwned};

use super::{Range, TableKey, range::RawRange, slot::Slot, space::Space};

/// An ordered map that a node keeps on its storage. Use it as a field of a state that derives `Tables`.
///
/// Reads return owned values, so write a changed value back with [`insert`](Table::insert). They see the command's own
/// writes. No method returns an error: exceeding a limit ends the command without any effect, and a storage failure is
/// the node's to handle.
///
/// Outside a node, a table lives in memory, for unit tests and the initial state. Exceeding a limit then panics.
///
/// ```
/// use coracle_typed::tables::{Prefix, Table};
///
/// let mut scores = Table::<(String, u32), u64>::default();
/// scores.insert(("ada", 1), &70);
/// scores.insert(("ada", 2), &90);
/// scores.insert(("bob", 1), &50);
/// assert_eq!(scores.get(("bob", 1)), Some(50));
/// assert_eq!(scores.range(Prefix("ada")).next_back(), Some((("ada".to_owned(), 2), 90)));
/// ```
pub struct Table<K, V> {
    pub(super) slot: Slot,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Table<K, V> {
        Table { slot: Slot::default(), types: PhantomData }
    }
}

impl<K: TableKey, V: Serialize + DeserializeOwned> Table<K, V> {
    /// Returns a key's value.
    pub fn get(&self, key: impl Encode<K>) -> Option<V> {
        self.slot.get(&self.slot.encode_key(&key)).map(|row| self.slot.decode_row(&row))
    }

    /// Returns whether a key has a value.
    pub fn contains_key(&self, key: impl Encode<K>) -> bool {
        self.slot.get(&self.slot.encode_key(&key)).is_some()
    }

    /// Sets a key's value, and returns the old one.
    pub fn insert(&mut self, key: impl Encode<K>, value: &V) -> Option<V> {
        let old = self.slot.replace(&self.slot.encode_key(&key), Some(self.slot.encode_row(value)));
        old.map(|row| self.slot.decode_row(&row))
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: impl Encode<K>) -> Option<V> {
        self.slot.replace(&self.slot.encode_key(&key), None).map(|row| self.slot.decode_row(&row))
    }

    /// Iterates over the rows in a range, such as `..`, `"a".."c"` or a [`Prefix`](super::Prefix), from either end.
    /// Only the rows that it yields count as work.
    pub fn range(&self, range: impl EncodeRange<K>) -> Range<'_, K, V> {
        Range::new(RawRange::new(&self.slot, self.slot.encoded(range.encode_range(&[]))))
    }
}

impl<K, V> Table<K, V> {
    /// Returns the number of rows, in constant time.
    pub fn len(&self) -> u64 {
        self.slot.len()
    }

    /// Returns whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all rows, in constant time. The node frees their space in the background.
    pub fn clear(&mut self) {
        self.slot.with(Space::clear);
    }
}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("len", &self.len()).finish_non_exhaustive()
    }
}

/// One optional value in a state that derives `Tables`, such as a counter or a setting. It works like a row.
pub struct Single<T> {
    pub(super) slot: Slot,
    value: PhantomData<fn() -> T>,
}

impl<T> Default for Single<T> {
    fn default() -> Single<T> {
        Single { slot: Slot::default(), value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> Single<T> {
    /// Returns the value.
    pub fn get(&self) -> Option<T> {
        self.slot.get(&[]).map(|row| self.slot.decode_row(&row))
    }

    /// Sets the value, and returns the old one.
    pub fn set(&mut self, value: &T) -> Option<T> {
        self.slot.replace(&[], Some(self.slot.encode_row(value))).map(|row| self.slot.decode_row(&row))
    }

    /// Removes the value, and returns it.
    pub fn take(&mut self) -> Option<T> {
        self.slot.replace(&[], None).map(|row| self.slot.decode_row(&row))
    }
}

impl<T> fmt::Debug for Single<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Single").finish_non_exhaustive()
    }
}
