//! Changes that are not in the tree yet.
//!
//! A sled batch costs several file writes and wakes all threads in sled's pool. One batch per applied entry is
//! unnecessary, because the log contains any changes that a crash loses. Changes are therefore buffered, and written to
//! the tree as one batch with the applied index.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use coracle_storage::{KvOp, ScanRange};

/// Maximum number of changes. Larger batches would block the log for too long.
const CHANGES_MAX: usize = 512;
/// Maximum total size of changed keys and values.
const BYTES_MAX: usize = 1024 * 1024;

/// Changes that are not in the tree yet.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// Newest value of each changed key, or `None` if the key was deleted.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
}

impl Pending {
    pub(super) fn add(&mut self, op: &KvOp) {
        // Copy the bytes, because they would otherwise keep a whole network frame in memory.
        let (key, value) = match op {
            KvOp::Put(key, value) => (key, Some(Bytes::copy_from_slice(value))),
            KvOp::Delete(key) => (key, None),
        };
        self.bytes += value.as_ref().map_or(0, Bytes::len);
        match self.changes.get_mut(key) {
            Some(known) => {
                self.bytes -= known.as_ref().map_or(0, Bytes::len);
                *known = value;
            }
            None => {
                self.bytes += key.len();
                self.changes.insert(Bytes::copy_from_slice(key), value);
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.changes.len() >= CHANGES_MAX || self.bytes >= BYTES_MAX
    }

    pub(super) fn clear(&mut self) {
        *self = Pending::default();
    }

    /// Returns a key's pending change, or `None` if the key has not changed.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.changes.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        self.changes.iter()
    }

    /// Returns the changes in a range, in scan order. The range must not be empty.
    pub(super) fn range(&self, range: &ScanRange) -> Box<dyn Iterator<Item = (&Bytes, &Option<Bytes>)> + '_> {
        let bounds: (Bound<&Bytes>, Bound<&Bytes>) = (range.from.as_ref(), range.to.as_ref());
        let changes = self.changes.range::<Bytes, _>(bounds);
        if range.reverse { Box::new(changes.rev()) } else { Box::new(changes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, len: usize) -> KvOp {
        KvOp::Put(key.to_owned().into(), vec![0; len].into())
    }

    #[test]
    fn size_counts_only_the_newest_values() {
        let mut pending = Pending::default();
        for op in [put("a", 10), put("b", 5), put("a", 3), KvOp::Delete("b".into()), put("b", 1)] {
            pending.add(&op);
        }
        assert_eq!((pending.changes.len(), pending.bytes), (2, 2 + 3 + 1));
        assert!(!pending.is_full());
        pending.add(&put("c", BYTES_MAX));
        assert!(pending.is_full());
        pending.clear();
        assert_eq!((pending.changes.len(), pending.bytes), (0, 0));
        (0..CHANGES_MAX).for_each(|i| pending.add(&put(&i.to_string(), 0)));
        assert!(pending.is_full());
    }
}
