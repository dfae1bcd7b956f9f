//! A Bloom filter over a frozen buffer's keys. Most reads are for other keys, and searching each buffer for them costs
//! several cache misses.

use xxhash_rust::xxh3::xxh3_64;

/// Keys per filter word, for a false positive rate of about 1 %.
const KEYS_PER_WORD: usize = 4;

/// A key's hash, computed once for all filters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> KeyHash {
        KeyHash(xxh3_64(key))
    }

    /// Returns the key's word index in a filter of `words` words, and its bit mask. All bits share a word, so a probe
    /// is one memory access.
    fn position(self, words: usize) -> (usize, u64) {
        let bits = (0..4).fold(0, |bits, bit| bits | 1 << (self.0 >> (6 * bit) & 63));
        ((((self.0 >> 32) * words as u64) >> 32) as usize, bits)
    }
}

#[derive(Debug)]
pub(crate) struct Filter(Box<[u64]>);

impl Filter {
    /// Creates the filter for about `count` keys.
    pub(crate) fn new<'a>(count: usize, keys: impl Iterator<Item = &'a [u8]>) -> Filter {
        let mut words = vec![0; count / KEYS_PER_WORD + 1];
        for key in keys {
            let (word, bits) = KeyHash::of(key).position(words.len());
            words[word] |= bits;
        }
        Filter(words.into())
    }

    pub(crate) fn may_contain(&self, hash: KeyHash) -> bool {
        let (word, bits) = hash.position(self.0.len());
        self.0[word] & bits == bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_passes_its_keys_and_few_others() {
        let keys: Vec<_> = (0..20_000).map(|key| format!("key/{key}").into_bytes()).collect();
        let (own, others) = keys.split_at(10_000);
        let filter = Filter::new(own.len(), own.iter().map(Vec::as_slice));
        let passed = |keys: &[Vec<u8>]| keys.iter().filter(|key| filter.may_contain(KeyHash::of(key))).count();
        assert_eq!(passed(own), own.len());
        assert!(passed(others) < 200, "{}", passed(others));
    }
}
