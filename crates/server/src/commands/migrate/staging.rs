//! Replaces a key only once its new value is complete.
//!
//! Only the target knows whether it accepts every element. So the value is written under a temporary name, and renamed
//! after all its commands have been answered.

use std::{
    hash::{BuildHasher, RandomState},
    mem,
};

use bytes::Bytes;
use coracle_rdb::Key;

use super::target::{Purpose, Target};
use crate::common::exit::Outcome;

/// Maximum number of keys that wait to be renamed.
const KEYS_MAX: usize = 1000;
/// Amount of data after which they are renamed. Until then, the target needs room for their old values too.
const BYTES_MAX: usize = 4 << 20;
/// Maximum number of a key's bytes that start its temporary name. With the same prefix, it has the same permissions.
const PREFIX_BYTES_MAX: usize = 256;

pub(super) struct Staging {
    /// Makes the temporary names unique.
    next_id: u64,
    /// The keys, and their temporary names.
    keys: Vec<(Key, Bytes)>,
    /// [`Target::queued_bytes`] before the first of them.
    first_byte: usize,
}

impl Staging {
    pub(super) fn new() -> Staging {
        Staging { next_id: RandomState::new().hash_one(0), keys: Vec::new(), first_byte: 0 }
    }

    /// Commits if enough is waiting. All earlier keys must have been queued.
    pub(super) fn make_room(&mut self, target: &mut Target) -> Outcome {
        if self.keys.is_empty() {
            self.first_byte = target.queued_bytes;
        } else if self.keys.len() >= KEYS_MAX || target.queued_bytes.wrapping_sub(self.first_byte) >= BYTES_MAX {
            self.commit(target)?;
            self.first_byte = target.queued_bytes;
        }
        Ok(())
    }

    /// Returns the name under which to write a key.
    pub(super) fn add(&mut self, key: &Key) -> Bytes {
        self.next_id = self.next_id.wrapping_add(1);
        // After a usual separator, the name could fall under another role's prefix.
        let suffix = format!("~coracle-copy:{:016x}", self.next_id);
        let name = Bytes::from([&key.name[..key.name.len().min(PREFIX_BYTES_MAX)], suffix.as_bytes()].concat());
        self.keys.push((key.clone(), name.clone()));
        name
    }

    /// Renames the keys that are complete, and deletes whatever has been written of the others. A key that has
    /// expired meanwhile loses its old value too.
    pub(super) fn commit(&mut self, target: &mut Target) -> Outcome {
        let keys = mem::take(&mut self.keys);
        target.flush()?;
        for (Key { database, name, .. }, temporary) in &keys {
            if !target.has_failed(*database, name) {
                target.push(
                    *database,
                    Purpose::Key(name.clone()),
                    request!["RENAME", temporary.clone(), name.clone()],
                )?;
            }
        }
        target.flush()?;
        for (Key { database, name, .. }, temporary) in keys {
            if target.has_failed(database, &name) {
                target.push(database, Purpose::Key(name), request!["DEL", temporary])?;
            }
        }
        for (database, name) in mem::take(&mut target.expired) {
            target.push(database, Purpose::Key(name.clone()), request!["DEL", name])?;
        }
        target.flush()
    }
}
