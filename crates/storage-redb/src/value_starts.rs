//! A cache of the first bytes of the largest values.
//!
//! A value has a single checksum, so its start can only be verified by reading all of it. Entries are never outdated,
//! because a pointer always refers to the same bytes.

use std::{collections::HashMap, mem};

use coracle_storage::ValueStart;

use crate::row::Pointer;

/// A smaller value takes no longer to read than a few pages of the database.
pub(crate) const VALUE_BYTES_MIN: usize = 16 << 10;
/// Number of entries per generation, which fills a table of 2 MiB.
const ENTRIES_MAX: usize = if cfg!(test) { 4 } else { 14_336 };

type Start = [u8; ValueStart::BYTES];

/// Two generations of entries. An entry that is not used for a whole generation is dropped.
#[derive(Default)]
pub(crate) struct Starts {
    new: HashMap<Pointer, Start>,
    old: HashMap<Pointer, Start>,
}

impl Starts {
    pub(crate) fn get(&mut self, pointer: Pointer) -> Option<Start> {
        self.new.get(&pointer).copied().or_else(|| self.old.remove(&pointer).inspect(|it| self.insert(pointer, *it)))
    }

    /// Adds a value that was written or verified, if it is large enough.
    pub(crate) fn add(&mut self, pointer: Pointer, value: &[u8]) {
        if let Some(start) = value.first_chunk().filter(|_| value.len() >= VALUE_BYTES_MIN) {
            self.insert(pointer, *start);
        }
    }

    fn insert(&mut self, pointer: Pointer, start: Start) {
        if self.new.len() >= ENTRIES_MAX {
            self.old = mem::take(&mut self.new);
        }
        self.new.insert(pointer, start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_keeps_the_entries_in_use() {
        let pointer = |offset| Pointer { segment: 1, offset, len: VALUE_BYTES_MIN as u32, checksum: 0 };
        let mut starts = Starts::default();
        for number in 0..100 {
            starts.add(pointer(number), &[number as u8; VALUE_BYTES_MIN]);
            assert_eq!(starts.get(pointer(0)), Some([0; ValueStart::BYTES]));
            assert!(starts.new.len() + starts.old.len() <= 2 * ENTRIES_MAX);
        }
        assert_eq!((starts.get(pointer(1)), starts.get(pointer(99))), (None, Some([99; ValueStart::BYTES])));
    }
}
