//! Cursors of SCAN, HSCAN and SSCAN.
//!
//! A cursor is a hash of the key after which the scan continues, so every node can find the key again.
//! A node remembers the last cursors that it has returned, and finds the others by a search.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

/// Number of cursors that a node remembers.
const REMEMBERED: usize = 1024;
/// Bits of a cursor. JavaScript clients have no larger integers.
const MASK: u64 = (1 << 53) - 1;

/// The last cursors that this node has returned.
#[derive(Debug, Default)]
pub(crate) struct Cursors(Mutex<VecDeque<(u64, Bytes)>>);

impl Cursors {
    /// Returns the cursor for a scan that continues after a key.
    pub(crate) fn add(&self, key: &[u8]) -> u64 {
        let cursor = cursor(key);
        let mut last = self.0.lock();
        if last.len() == REMEMBERED {
            last.pop_front();
        }
        // A clone would keep the whole answer of the store in memory.
        last.push_back((cursor, Bytes::copy_from_slice(key)));
        cursor
    }

    /// Returns the key of a cursor, if this node remembers it.
    pub(crate) fn find(&self, cursor: u64) -> Option<Bytes> {
        let last = self.0.lock();
        last.iter().rev().find(|(known, _)| *known == cursor).map(|(_, key)| key.clone())
    }
}

/// Returns the cursor of a key: its FNV-1a hash, which is never 0. All nodes and versions have the same.
pub(crate) fn cursor(key: &[u8]) -> u64 {
    let hash = key
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    ((hash ^ (hash >> 53)) & MASK).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_cursors_are_remembered() {
        let cursors = Cursors::default();
        let key = |number: usize| Bytes::from(format!("key {number}"));
        let first = cursors.add(&key(0));
        assert_eq!((cursors.find(first), cursors.find(first + 1)), (Some(key(0)), None));
        let last = (1..=REMEMBERED).map(|number| cursors.add(&key(number))).last().unwrap();
        assert_eq!((cursors.find(first), cursors.find(last)), (None, Some(key(REMEMBERED))));
    }

    #[test]
    fn cursors_are_the_same_on_all_nodes() {
        assert_eq!((cursor(b""), cursor(b"user:1")), (5_239_054_864_098_682, 8_332_831_223_192_404));
    }
}
