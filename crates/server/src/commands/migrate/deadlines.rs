//! Decides the deadlines that the target receives.
//!
//! A cluster expires keys by itself. One that follows a source would therefore lose a key whose TTL the source extends
//! just in time, because it learns of that later. So all deadlines are postponed while it follows, and the source's
//! deletions remove the expired keys. The cluster carries the deadlines through renames and copies, and a last pass
//! brings them forward again.

use std::{
    collections::HashSet,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;

use super::{
    connection::{Connection, Request, words},
    target::{Purpose, Target},
};
use crate::common::exit::Outcome;

/// Time by which deadlines are postponed, in milliseconds. It must exceed the lag.
pub(super) const DELAY_MILLIS: i64 = 86_400_000;
/// The latest deadline that Redis accepts for a hash field, in Unix milliseconds. It is in the year 4199.
const FIELD_DEADLINE_MAX: i64 = (1 << 46) - 1;

pub(super) fn unix_millis() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

pub(super) struct Deadlines {
    delay: i64,
    has_keys: bool,
    has_fields: bool,
}

impl Deadlines {
    pub(super) fn new(is_following: bool) -> Deadlines {
        Deadlines { delay: if is_following { DELAY_MILLIS } else { 0 }, has_keys: false, has_fields: false }
    }

    /// Returns the target's deadline for a key.
    pub(super) fn for_key(&mut self, at: i64) -> i64 {
        self.has_keys = true;
        at.saturating_add(self.delay)
    }

    /// Like [`Deadlines::for_key`], for a hash field.
    pub(super) fn for_field(&mut self, at: i64) -> i64 {
        self.has_fields = true;
        // Only a cluster gets a delay, and it accepts later deadlines.
        at.min(FIELD_DEADLINE_MAX) + self.delay
    }

    /// Brings all postponed deadlines forward.
    pub(super) fn restore(&self, target: &mut Target) -> Outcome {
        if !self.has_keys && !self.has_fields {
            return Ok(());
        }
        let mut reader = target.connection.duplicate()?;
        let databases = reader.databases()?;
        let mut done = 0;
        let total = databases.iter().map(|(_, keys)| keys).sum();
        for (database, _) in databases {
            reader.scan_keys(database, |reader, keys| {
                target.report.keys("restoring TTLs", done, Some((done, total)))?;
                done += keys.len() as u64;
                let mut push = |request| target.push(database, Purpose::Change, request);
                if self.has_fields {
                    self.restore_hashes(reader, &keys, &mut push)?;
                }
                let deadlines: Vec<i64> = reader.call_all(&for_each("PEXPIRETIME", &keys))?;
                let mut expiring = keys.into_iter().zip(deadlines).filter(|(_, at)| *at > 0);
                expiring.try_for_each(|(key, at)| push(request!["PEXPIREAT", key, (at - self.delay).to_string()]))
            })?;
        }
        target.flush()
    }

    /// Restores the field deadlines in those keys that are hashes.
    fn restore_hashes(
        &self,
        reader: &mut Connection,
        keys: &[Bytes],
        push: &mut dyn FnMut(Request) -> Outcome,
    ) -> Outcome {
        let mut restore = |key: &Bytes, name: &Bytes, at: i64| {
            push(request!["HPEXPIREAT", key.clone(), (at - self.delay).to_string(), "FIELDS", "1", name.clone()])
        };
        let types: Vec<String> = reader.call_all(&for_each("TYPE", keys))?;
        let hashes: Vec<&Bytes> =
            keys.iter().zip(types).filter(|(_, kind)| kind == "hash").map(|(key, _)| key).collect();
        // Most hashes fit into one page, so those are read together.
        let scans: Vec<Request> =
            hashes.iter().map(|key| request!["HSCAN", (*key).clone(), "0", "COUNT", "128", "NOVALUES"]).collect();
        let mut small = Vec::new();
        for (key, (cursor, names)) in hashes.into_iter().zip(reader.call_all::<(String, Vec<Vec<u8>>)>(&scans)?) {
            if cursor == "0" {
                small.extend((!names.is_empty()).then(|| (key, words(names))));
                continue;
            }
            // A scan can return a field twice.
            let mut restored = HashSet::new();
            reader.scan(&request!["HSCAN", key.clone()], |reader, page| {
                let names: Vec<Bytes> = page.into_iter().step_by(2).collect();
                let fields = names.iter().zip(field_deadlines(reader, key, &names)?);
                fields
                    .filter(|(name, at)| *at > 0 && restored.insert((*name).clone()))
                    .try_for_each(|(name, at)| restore(key, name, at))
            })?;
        }
        let requests: Vec<Request> = small.iter().map(|(key, names)| deadlines_request(key, names)).collect();
        for ((key, names), deadlines) in small.iter().zip(reader.call_all::<Vec<i64>>(&requests)?) {
            names.iter().zip(deadlines).filter(|(_, at)| *at > 0).try_for_each(|(name, at)| restore(key, name, at))?;
        }
        Ok(())
    }
}

/// Returns a command for each key.
pub(super) fn for_each(command: &'static str, keys: &[Bytes]) -> Vec<Request> {
    keys.iter().map(|key| request![command, key.clone()]).collect()
}

/// Returns each field's deadline, or -1 if it has none, or -2 if it is gone.
pub(super) fn field_deadlines(reader: &mut Connection, key: &Bytes, names: &[Bytes]) -> Outcome<Vec<i64>> {
    if names.is_empty() { Ok(Vec::new()) } else { reader.call(&deadlines_request(key, names)) }
}

fn deadlines_request(key: &Bytes, names: &[Bytes]) -> Request {
    [&request!["HPEXPIRETIME", key.clone(), "FIELDS", names.len().to_string()], names].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_deadline_stays_within_the_maximum_of_redis() {
        let max = 70_368_744_177_663;
        for (at, expected) in [(5, 5), (max, max), (max + 1, max), (i64::MAX, max)] {
            assert_eq!(Deadlines::new(false).for_field(at), expected);
            assert_eq!(Deadlines::new(true).for_field(at) - DELAY_MILLIS, expected);
        }
    }
}
