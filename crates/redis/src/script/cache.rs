//! Scripts cached only on this node, because the command that sent them could not write.

use std::collections::HashMap;

use bytes::Bytes;
use coracle_level::auth::{User, UserRole};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Digest;

/// Maximum script count and total size.
const CAPACITY: (usize, usize) = (500, 32 << 20);

/// The users who may flush a script, besides those who may write all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Owner {
    /// The script was sent by a user who may write all keys, or by users with different roles.
    Everyone,
    /// The script was sent only by users whose roles have this hash.
    Roles(u64),
}

impl Owner {
    /// Returns the owner for scripts that a user sends. `None` means a user who may write all keys.
    pub(crate) fn of(user: Option<&User>) -> Owner {
        let role = |role: &UserRole| match role {
            UserRole::Read(prefix) => Digest::of(&[b"r", &prefix[..]].concat()).short(),
            UserRole::Write(prefix) => Digest::of(&[b"w", &prefix[..]].concat()).short(),
            _ => 0,
        };
        user.map_or(Owner::Everyone, |user| Owner::Roles(user.roles.iter().map(role).fold(0, u64::wrapping_add)))
    }

    /// Returns a script's new owner after `sender` has sent it again.
    pub(crate) fn shared_with(self, sender: Owner) -> Owner {
        if self == sender { self } else { Owner::Everyone }
    }

    pub(crate) fn may_flush(self, owner: Owner) -> bool {
        self == Owner::Everyone || self == owner
    }
}

/// A bounded cache. Clients send a script again if it has been evicted.
///
/// Each method takes the number of times that the cluster's scripts have been flushed, which invalidates older entries.
#[derive(Debug, Default)]
pub(crate) struct LocalCache(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    scripts: HashMap<Digest, Entry>,
    bytes: usize,
    /// Number of uses so far, which orders the entries.
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    source: Bytes,
    owner: Owner,
    flushes: u64,
    used: u64,
}

impl LocalCache {
    pub(crate) fn get(&self, digest: Digest, flushes: u64) -> Option<Bytes> {
        let Entries { scripts, clock, .. } = &mut *self.0.lock();
        let entry = scripts.get_mut(&digest).filter(|entry| entry.flushes == flushes)?;
        *clock += 1;
        entry.used = *clock;
        Some(entry.source.clone())
    }

    pub(crate) fn add(&self, digest: Digest, source: &[u8], owner: Owner, flushes: u64) {
        let entries = &mut *self.0.lock();
        entries.clock += 1;
        if let Some(entry) = entries.scripts.get_mut(&digest) {
            (entry.owner, entry.flushes, entry.used) = (entry.owner.shared_with(owner), flushes, entries.clock);
            return;
        }
        // A slice would keep the whole request buffer alive.
        let entry = Entry { source: Bytes::copy_from_slice(source), owner, flushes, used: entries.clock };
        entries.scripts.insert(digest, entry);
        entries.bytes += source.len();
        while entries.scripts.len() > CAPACITY.0 || entries.bytes > CAPACITY.1 {
            entries.evict();
        }
    }

    /// Removes the scripts that a user may flush.
    pub(crate) fn flush(&self, user: Owner) {
        let entries = &mut *self.0.lock();
        entries.scripts.retain(|_, entry| !user.may_flush(entry.owner));
        entries.bytes = entries.scripts.values().map(|entry| entry.source.len()).sum();
    }
}

impl Entries {
    /// Evicts the least recently used script from the owner with the most scripts.
    fn evict(&mut self) {
        let mut counts: HashMap<Owner, usize> = HashMap::new();
        self.scripts.values().for_each(|entry| *counts.entry(entry.owner).or_default() += 1);
        let victim = self.scripts.iter().max_by_key(|(_, entry)| (counts[&entry.owner], u64::MAX - entry.used));
        if let Some(digest) = victim.map(|(digest, _)| *digest) {
            self.bytes -= self.scripts.remove(&digest).map_or(0, |entry| entry.source.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_scripts_evict_only_their_owners_scripts() {
        let cache = LocalCache::default();
        let digest = |number: usize| Digest::of(&number.to_le_bytes());
        for number in 0..2 * CAPACITY.0 {
            cache.add(digest(number), b"return", Owner::Roles(number.min(1) as u64), 0);
        }
        let is_cached = |number| cache.get(digest(number), 0).is_some();
        assert_eq!([0, 1, 2 * CAPACITY.0 - 1].map(is_cached), [true, false, true]);
        assert_eq!(cache.get(digest(0), 1), None);
    }
}
