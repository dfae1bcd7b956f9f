//! Key ranges.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A range of keys, in lexicographic byte order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRange {
    /// Lower bound.
    pub from: Bound<Bytes>,
    /// Upper bound.
    pub to: Bound<Bytes>,
}

impl KeyRange {
    /// The range of all keys.
    pub const ALL: KeyRange = KeyRange { from: Bound::Unbounded, to: Bound::Unbounded };

    /// An empty range.
    pub const NONE: KeyRange = KeyRange { from: Bound::Excluded(Bytes::new()), to: Bound::Excluded(Bytes::new()) };

    /// Splits the range after `key`, in scan order, into the visited part, including `key`, and the rest.
    pub fn split(&self, key: &Bytes, reverse: bool) -> (KeyRange, KeyRange) {
        let upto = Bound::Included(key.clone());
        let after = Bound::Excluded(key.clone());
        if reverse {
            let seen = KeyRange { from: upto, to: self.to.clone() };
            (seen, KeyRange { from: self.from.clone(), to: after })
        } else {
            let seen = KeyRange { from: self.from.clone(), to: upto };
            (seen, KeyRange { from: after, to: self.to.clone() })
        }
    }

    /// Returns the range of all keys.
    pub fn all() -> KeyRange {
        KeyRange { from: Bound::Unbounded, to: Bound::Unbounded }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: impl AsRef<[u8]>) -> KeyRange {
        let key = Bytes::copy_from_slice(key.as_ref());
        KeyRange { from: Bound::Included(key.clone()), to: Bound::Included(key) }
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        let prefix = prefix.as_ref();
        let to = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                Bound::Excluded(end.into())
            }
            None => Bound::Unbounded,
        };
        KeyRange { from: Bound::Included(Bytes::copy_from_slice(prefix)), to }
    }

    /// Converts a standard range such as `"a".."b"`.
    pub fn new<K: AsRef<[u8]>>(range: impl RangeBounds<K>) -> KeyRange {
        let copy = |bound: Bound<&K>| bound.map(|key| Bytes::copy_from_slice(key.as_ref()));
        KeyRange { from: copy(range.start_bound()), to: copy(range.end_bound()) }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        RangeBounds::<Bytes>::contains(self, key)
    }

    /// Returns the key if the range was built like [`KeyRange::key`].
    pub fn single_key(&self) -> Option<&Bytes> {
        match (&self.from, &self.to) {
            (Bound::Included(from), Bound::Included(to)) if from == to => Some(from),
            _ => None,
        }
    }

    /// Returns the key in the lower bound.
    pub fn start(&self) -> Option<&[u8]> {
        match &self.from {
            Bound::Included(from) | Bound::Excluded(from) => Some(from),
            Bound::Unbounded => None,
        }
    }

    /// Returns whether all keys in the range start with `prefix`.
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        if prefix.is_empty() {
            return true;
        }
        self.start().is_some_and(|from| from >= prefix)
            && match (&self.to, KeyRange::prefix(prefix).to) {
                (_, Bound::Unbounded) => true,
                (Bound::Included(to), Bound::Included(end) | Bound::Excluded(end)) => *to < end,
                (Bound::Excluded(to), Bound::Included(end) | Bound::Excluded(end)) => *to <= end,
                (Bound::Unbounded, _) => false,
            }
    }

    /// Returns `true` if no key can fall in the range.
    pub fn is_empty(&self) -> bool {
        match (&self.from, &self.to) {
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to)) => from >= to,
            (Bound::Excluded(from), Bound::Included(to)) => from >= to,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_before_the_next_prefix() {
        let range = KeyRange::prefix(b"a\xff");
        assert!(range.contains(b"a\xff") && range.contains(b"a\xff\xff\xff"));
        assert!(!range.contains(b"a\xfe") && !range.contains(b"b"));
        assert_eq!(KeyRange::prefix(b"\xff\xff").to, Bound::Unbounded);
        assert!(KeyRange::prefix(b"").contains(b""));
    }

    #[test]
    fn bounds_are_those_of_std_ranges() {
        let range = KeyRange::new("a"..="c");
        assert!(range.contains(b"a") && range.contains(b"c") && !range.contains(b"ca"));
        assert!(!KeyRange::new("a".."c").contains(b"c"));
        assert!(KeyRange::new("c".."a").is_empty() && KeyRange::new("a".."a").is_empty());
        assert!(!KeyRange::key("a").is_empty() && KeyRange::key("a").contains(b"a"));
    }
}
