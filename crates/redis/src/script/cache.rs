//! Scripts that EVALSHA finds by their hash. Clients resend a script that was evicted.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use coracle_level::auth::{User, UserId, UserRole};
use parking_lot::{Mutex, MutexGuard};

use super::{
    parse::{Statement, parse},
    sha1,
};
use crate::{cpu, error, resp::Reply};

/// Maximum number of scripts that a node caches, and maximum length of each.
const SCRIPTS_MAX: usize = 500;
const SCRIPT_BYTES_MAX: usize = 16 << 10;

/// Script cache of a node. No user can remove another user's scripts, unless it may write all keys.
#[derive(Default)]
pub(crate) struct Scripts(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    entries: HashMap<String, Entry>,
    /// Number of lookups so far, which orders the entries by their last use.
    clock: u64,
}

struct Entry {
    script: Arc<[Statement]>,
    /// Users that have sent the script.
    owners: BTreeSet<UserId>,
    used: u64,
}

impl Scripts {
    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.0.lock()
    }

    pub(super) fn get(&self, hash: &str) -> Option<Arc<[Statement]>> {
        let Cache { entries, clock } = &mut *self.lock();
        let entry = entries.get_mut(hash)?;
        *clock += 1;
        entry.used = *clock;
        Some(entry.script.clone())
    }

    /// Caches a script for a user. Returns its hash and the parsed script.
    pub(super) fn add(&self, user: &User, code: &[u8]) -> Result<(String, Arc<[Statement]>), Reply> {
        if code.len() > SCRIPT_BYTES_MAX {
            return Err(Reply::error(format!("ERR script too large, maximum {SCRIPT_BYTES_MAX} bytes")));
        }
        cpu::charge(4 * code.len());
        let hash = sha1::hex(code);
        let script = match self.get(&hash) {
            Some(script) => script,
            None => {
                cpu::charge(cpu::ITEM * (code.len() + SCRIPTS_MAX));
                parse(code).map_err(|reason| Reply::error(format!("ERR invalid script: {reason}")))?.into()
            }
        };
        let mut cache = self.lock();
        if cache.entries.len() >= SCRIPTS_MAX && !cache.entries.contains_key(&hash) {
            cache.evict();
        }
        cache.clock += 1;
        let entry = Entry { script: script.clone(), owners: BTreeSet::new(), used: cache.clock };
        cache.entries.entry(hash.clone()).or_insert(entry).owners.insert(user.id);
        Ok((hash, script))
    }

    /// Removes all scripts for a user that may write all keys, and only the user's own scripts for other writers.
    pub(super) fn flush(&self, user: &User) -> Result<(), Reply> {
        user.check_writer().map_err(|error| error::from_store(&error))?;
        cpu::charge(cpu::ITEM * SCRIPTS_MAX);
        let writes_all = user.is_admin() || user.roles.contains(&UserRole::Write("".into()));
        self.lock().entries.retain(|_, entry| {
            entry.owners.remove(&user.id);
            !writes_all && !entry.owners.is_empty()
        });
        Ok(())
    }
}

impl Cache {
    /// Removes the least recently used script among those whose owners have the most scripts.
    fn evict(&mut self) {
        let mut counts: BTreeMap<UserId, usize> = BTreeMap::new();
        for owner in self.entries.values().flat_map(|entry| &entry.owners) {
            *counts.entry(*owner).or_default() += 1;
        }
        // A shared script is as safe as its most modest owner makes it.
        let rank = |entry: &Entry| (entry.owners.iter().map(|owner| counts[owner]).min(), u64::MAX - entry.used);
        if let Some(hash) = self.entries.iter().max_by_key(|(_, entry)| rank(entry)).map(|(hash, _)| hash.clone()) {
            self.entries.remove(&hash);
        }
    }
}
