//! Tracks the keys that differ from the source's, and the keys to which later changes spread that.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use bytes::Bytes;

use super::connection::number;

/// The hashes of the keys that differ. The database is ignored, so `SWAPDB` needs no tracking.
#[derive(Default)]
pub(super) struct Differences {
    hashes: HashSet<u64>,
    hasher: RandomState,
}

impl Differences {
    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, key: &[u8]) -> bool {
        self.hashes.insert(self.hasher.hash_one(key))
    }

    /// Returns a differing key from which a change derives another key's value.
    pub(super) fn source<'a>(&self, request: &'a [Bytes]) -> Option<&'a Bytes> {
        if self.hashes.is_empty() {
            return None;
        }
        keys(request).0.iter().find(|key| self.hashes.contains(&self.hasher.hash_one(&key[..])))
    }
}

/// Returns the keys that a change in a replication stream writes.
pub(super) fn written(request: &[Bytes]) -> Vec<&Bytes> {
    keys(request).1
}

/// Returns the database into which a `MOVE` or `COPY` writes, if it names one.
pub(super) fn other_database(request: &[Bytes]) -> Option<u64> {
    let database = match request {
        [name, _, database] if name.eq_ignore_ascii_case(b"MOVE") => database,
        [name, _, _, options @ ..] if name.eq_ignore_ascii_case(b"COPY") => {
            &options.windows(2).rfind(|pair| pair[0].eq_ignore_ascii_case(b"DB"))?[1]
        }
        _ => return None,
    };
    number(database)
}

/// Returns the keys from which a change derives other keys, and the keys that it writes.
fn keys(request: &[Bytes]) -> (&[Bytes], Vec<&Bytes>) {
    let words = |from: usize, len: usize| request.get(from..request.len().min(from.saturating_add(len))).unwrap_or(&[]);
    let count = || request.get(2).and_then(|word| number(word)).unwrap_or(0);
    let name = request.first().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase()).unwrap_or_default();
    let (sources, written) = match &*name {
        "rename" | "renamenx" | "lmove" | "lmovem" | "rpoplpush" | "smove" => (words(1, 1), words(1, 2)),
        "move" => (words(1, 1), words(1, 1)),
        "copy" => (words(1, 1), words(2, 1)),
        "sinterstore" | "sunionstore" | "sdiffstore" | "pfmerge" => (words(2, usize::MAX), words(1, 1)),
        "zinterstore" | "zunionstore" | "zdiffstore" => (words(3, count()), words(1, 1)),
        "zrangestore" | "geosearchstore" => (words(2, 1), words(1, 1)),
        "bitop" => (words(3, usize::MAX), words(2, 1)),
        "sort" | "georadius" | "georadiusbymember" => {
            let is_store = |word: &Bytes| [&b"STORE"[..], b"STOREDIST"].iter().any(|it| word.eq_ignore_ascii_case(it));
            let option = words(0, request.len().saturating_sub(1)).iter().rposition(is_store);
            (words(1, 1), option.map_or(&[][..], |at| words(at + 1, 1)))
        }
        "mset" | "msetnx" => return (&[], request.iter().skip(1).step_by(2).collect()),
        "del" | "unlink" => (&[][..], words(1, usize::MAX)),
        "eval" | "evalsha" => (&[][..], words(3, count())),
        "xgroup" => (&[][..], words(2, 1)),
        "function" | "swapdb" | "flushdb" | "flushall" => (&[][..], &[][..]),
        _ => (&[][..], words(1, 1)),
    };
    (sources, written.iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_and_written_keys_are_found() {
        for (line, sources, written) in [
            ("LMOVE a b LEFT RIGHT", "a", "a b"),
            ("copy a b db 2", "a", "b"),
            ("ZUNIONSTORE a 2 b c WEIGHTS 1 2", "b c", "a"),
            ("BITOP AND a b c", "b c", "a"),
            ("SORT a STORE store", "a", "store"),
            ("MSET a 1 b 2", "", "a b"),
            ("ZDIFFSTORE a 18446744073709551615 b", "b", "a"),
            ("RENAME", "", ""),
        ] {
            let request: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let found = keys(&request);
            assert_eq!(found.0.join(&b' '), sources.as_bytes(), "{line}");
            assert_eq!(Vec::from_iter(found.1.into_iter().cloned()).join(&b' '), written.as_bytes(), "{line}");
        }
    }
}
