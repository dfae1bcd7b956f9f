//! Search in ordered keys that reads few cache lines.
//!
//! The head of a key is its first four bytes after the prefix that all keys share. The heads are next to each other in
//! memory. A search compares heads, and then mostly one key. A binary search in the keys would wait for the memory at
//! each step.

use std::cmp::Ordering;

/// Maximum number of heads that a search compares without halving their range. The processor loads these at the same
/// time.
const SCANNED_MAX: usize = 64;
/// Number of further heads for which memory is reserved at once.
const ROOM_HEADS: usize = 8;

/// Heads of different keys in ascending order. The caller keeps the keys, and `key_at` returns the one at a position.
#[derive(Debug, Default)]
pub(super) struct Heads {
    /// Length of a prefix that all keys share.
    prefix_len: usize,
    heads: Vec<u32>,
}

impl Heads {
    /// Computes the heads of `len` keys.
    pub(super) fn new<'a>(len: usize, key_at: impl Fn(usize) -> &'a [u8]) -> Heads {
        let Some(last) = len.checked_sub(1) else { return Heads::default() };
        let prefix_len = key_at(0).iter().zip(key_at(last)).take_while(|(one, other)| one == other).count();
        let mut heads = Vec::with_capacity(len + ROOM_HEADS);
        heads.extend((0..len).map(|at| head(key_at(at), prefix_len)));
        Heads { prefix_len, heads }
    }

    /// Returns the position of a key, or `Err` with the position where it would be inserted.
    pub(super) fn find<'a>(&self, key: &[u8], key_at: impl Fn(usize) -> &'a [u8]) -> Result<usize, usize> {
        let Some(last) = self.heads.len().checked_sub(1) else { return Err(0) };
        let head = head(key, self.prefix_len);
        let mut low = self.count(|other| other < head);
        // Most heads are unique, which saves the second scan.
        let mut high = match self.heads[low..] {
            [_, second, ..] if second == head => self.count(|other| other <= head),
            [first, ..] if first == head => low + 1,
            _ => low,
        };
        while low < high {
            let middle = (low + high) / 2;
            match compare(key_at(middle), key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        // Heads only order keys that have the prefix.
        match self.compare_prefix(key, key_at(low.min(last))) {
            Ordering::Less => Err(0),
            Ordering::Equal => Err(low),
            Ordering::Greater => Err(last + 1),
        }
    }

    /// Adds the head of the key that the caller has inserted at a position.
    pub(super) fn insert<'a>(&mut self, at: usize, key_at: impl Fn(usize) -> &'a [u8]) {
        let key = key_at(at);
        let len = self.heads.len() + 1;
        let neighbour = if at == 0 { 1 } else { at - 1 };
        if len == 1 || self.compare_prefix(key, key_at(neighbour)).is_ne() {
            *self = Heads::new(len, key_at);
            return;
        }
        if self.heads.len() == self.heads.capacity() {
            self.heads.reserve_exact(ROOM_HEADS);
        }
        self.heads.insert(at, head(key, self.prefix_len));
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.heads.remove(at);
        if self.heads.capacity() / 2 > self.heads.len() + ROOM_HEADS {
            self.heads.shrink_to(self.heads.len() + ROOM_HEADS);
        }
    }

    /// Compares the beginning of a key with the shared prefix. `known` is any key that has a head.
    fn compare_prefix(&self, key: &[u8], known: &[u8]) -> Ordering {
        compare(key.get(..self.prefix_len).unwrap_or(key), &known[..self.prefix_len])
    }

    /// Counts the leading heads for which `is_before` holds.
    fn count(&self, is_before: impl Fn(u32) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.heads.len();
        while high - low > SCANNED_MAX {
            let middle = (low + high) / 2;
            if is_before(self.heads[middle]) { low = middle } else { high = middle }
        }
        low + self.heads[low..high].iter().map(|head| u32::from(is_before(*head))).sum::<u32>() as usize
    }
}

/// Returns the four bytes after a prefix as a number. Zeros replace missing bytes.
fn head(key: &[u8], prefix_len: usize) -> u32 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    match rest.first_chunk() {
        Some(bytes) => u32::from_be_bytes(*bytes),
        None => rest.iter().zip([24, 16, 8]).map(|(byte, shift)| u32::from(*byte) << shift).sum(),
    }
}

/// Compares two keys. Most keys differ within a few words, and comparing those here is faster than a call of the
/// standard comparison.
pub(super) fn compare(mut one: &[u8], mut other: &[u8]) -> Ordering {
    while let (Some((left, one_rest)), Some((right, other_rest))) = (one.split_first_chunk(), other.split_first_chunk())
    {
        let left = u64::from_be_bytes(*left);
        let right = u64::from_be_bytes(*right);
        if left != right {
            return left.cmp(&right);
        }
        (one, other) = (one_rest, other_rest);
    }
    one.iter().cmp(other)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    /// Returns keys that mostly share a prefix, often have the same head, and often end with zeros.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let prefix =
            prop_oneof![50 => Just(&b"a shared prefix"[..]), 1 => Just(&b"a shared"[..]), 1 => Just(&b"b"[..])];
        (prefix, prop::collection::vec(0..3_u8, 0..8)).prop_map(|(prefix, rest)| [prefix, &rest].concat())
    }

    proptest! {
        #[test]
        fn search_matches_a_binary_search(changes in prop::collection::vec((key(), key()), 0..250)) {
            let mut heads = Heads::default();
            let mut keys = Vec::<Vec<u8>>::new();
            for (changed, other) in changes {
                for key in [&changed, &other] {
                    prop_assert_eq!(heads.find(key, |at| &keys[at]), keys.binary_search(key));
                }
                match keys.binary_search(&changed) {
                    Ok(at) => {
                        keys.remove(at);
                        heads.remove(at);
                    }
                    Err(at) => {
                        keys.insert(at, changed);
                        heads.insert(at, |at| &keys[at]);
                    }
                }
            }
        }
    }

    #[test]
    fn search_reads_one_key_if_the_heads_differ() {
        let keys: Vec<_> = (0..1000).map(|number| format!("a shared prefix/{number:04}/name").into_bytes()).collect();
        let heads = Heads::new(keys.len(), |at| &keys[at]);
        for (at, key) in keys.iter().enumerate() {
            let reads = Cell::new(0);
            let key_at = |at: usize| {
                reads.set(reads.get() + 1);
                &keys[at][..]
            };
            assert_eq!((heads.find(key, key_at), reads.get()), (Ok(at), 1));
        }
    }
}
