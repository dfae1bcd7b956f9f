//! Cursors for `SCAN` and its variants.
//!
//! A cursor combines a random tag, which is constant throughout a scan, with the next name's hash. Any node can
//! therefore find the name again by searching. To avoid the search, a node caches the cursors that it has returned. It
//! also caches each tag's latest name, which is a good starting point if a client alternates between nodes.

use std::{collections::HashMap, mem};

use bytes::Bytes;
use coracle_level::procedure::fingerprint;
use parking_lot::Mutex;

/// Bit widths for the tag and the hash. JavaScript clients cannot represent integers above 53 bits.
const TAG_BITS: u32 = 9;
const HASH_BITS: u32 = 44;
/// Maximum size of each cache generation.
const GENERATION_BYTES: usize = 8 << 20;
/// Approximate memory overhead per cached name.
const ENTRY_BYTES: usize = 100;

/// A cursor other than 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Cursor(u64);

impl Cursor {
    /// Returns `None` for 0, and for other numbers that no node returns.
    pub(crate) fn parse(number: u64) -> Option<Cursor> {
        (1..1 << TAG_BITS).contains(&(number >> HASH_BITS)).then_some(Cursor(number))
    }

    /// Returns the cursor with which a scan continues at a name.
    pub(crate) fn new(previous: Option<Cursor>, name: &[u8]) -> Cursor {
        let tag = previous.map_or_else(|| fastrand::u64(1..1 << TAG_BITS), Cursor::tag);
        Cursor(tag << HASH_BITS | fingerprint(name) >> (u64::BITS - HASH_BITS))
    }

    pub(crate) fn number(self) -> u64 {
        self.0
    }

    pub(crate) fn points_to(self, name: &[u8]) -> bool {
        Cursor::new(Some(self), name) == self
    }

    fn tag(self) -> u64 {
        self.0 >> HASH_BITS
    }
}

/// Caches the names behind this node's recent cursors. A scope is a hash that distinguishes scanned ranges.
#[derive(Debug, Default)]
pub(crate) struct Cursors(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    /// Names by scope and either cursor or tag, the newer generation first.
    names: [HashMap<(u64, u64), Bytes>; 2],
    /// The newer generation's size.
    bytes: usize,
}

impl Cursors {
    pub(crate) fn add(&self, scope: u64, cursor: Cursor, name: &[u8]) {
        // A slice would keep the whole page in memory.
        let name = Bytes::copy_from_slice(name);
        let mut generations = self.0.lock();
        if generations.bytes >= GENERATION_BYTES {
            *generations = Generations { names: [HashMap::new(), mem::take(&mut generations.names[0])], bytes: 0 };
        }
        generations.bytes += ENTRY_BYTES + name.len();
        generations.names[0].extend([((scope, cursor.0), name.clone()), ((scope, cursor.tag()), name)]);
    }

    /// Returns the cursor's name if this node remembers it, and otherwise a name that is probably shortly before it.
    pub(crate) fn nearest(&self, scope: u64, cursor: Cursor) -> Option<Bytes> {
        let generations = self.0.lock();
        let find = |number| generations.names.iter().find_map(|names| names.get(&(scope, number)));
        find(cursor.0).or_else(|| find(cursor.tag())).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_cursor_leads_to_the_latest_name_of_its_scan() {
        let cursors = Cursors::default();
        let first = Cursor::new(None, b"a");
        let [second, third] = [b"b", b"c"].map(|name| Cursor::new(Some(first), name));
        cursors.add(1, first, b"a");
        cursors.add(1, second, b"b");
        assert_eq!([first, second, third].map(|cursor| cursors.nearest(1, cursor).unwrap()), ["a", "b", "b"]);
        assert_eq!(cursors.nearest(2, first), None);
    }

    #[test]
    fn old_cursors_are_forgotten() {
        let cursors = Cursors::default();
        let name = vec![0; GENERATION_BYTES / 2];
        let cursor = Cursor::new(None, &name);
        (0..5).for_each(|scope| cursors.add(scope, cursor, &name));
        assert_eq!([1, 2].map(|scope| cursors.nearest(scope, cursor).is_some()), [false, true]);
    }

    #[test]
    fn cursors_fit_into_a_double() {
        let cursor = Cursor::new(None, b"user:1");
        assert!(cursor.number() < 1 << 53 && cursor.points_to(b"user:1") && !cursor.points_to(b"user:2"));
        assert_eq!([cursor.number(), 0, 17, 1 << 53].map(Cursor::parse), [Some(cursor), None, None, None]);
    }
}
