//! Notices writes during `export redis`, by reading the source again. The Redis port has no revisions to compare.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{BufRead, BufReader, BufWriter, Seek},
};

use coracle_rdb::{Item, Key, Kind};
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use super::{loader::temporary_file_failure, report::key_name};
use crate::common::exit::Outcome;

/// Size above which the fingerprints wait in a temporary file.
const IN_MEMORY_BYTES: usize = 8 << 20;
/// Milliseconds by which two readings of one deadline may differ, since each node converts it to Unix time itself.
const TOLERANCE: i64 = 2000;

/// A summary of a key, without anything that changes while nobody writes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// The database and the name, which is the order in which keys are read.
    place: (u64, Vec<u8>),
    expires_at: Option<i64>,
    /// Number of items that have been added, if their order matters.
    position: Option<u64>,
    /// Sum of the hashes of all items that have no deadline of their own.
    lasting: u64,
    fields: Option<ExpiringFields>,
}

/// The hash fields that have a deadline.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ExpiringFields {
    sum: u64,
    first_deadline: i64,
    last_deadline: i64,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Fingerprint {
    pub(super) fn new(key: &Key, kind: Kind) -> Fingerprint {
        Fingerprint {
            place: (key.database, key.name.to_vec()),
            expires_at: key.expires_at,
            position: matches!(kind, Kind::String | Kind::List).then_some(0),
            lasting: 0,
            fields: None,
        }
    }

    pub(super) fn add(&mut self, item: &Item) {
        self.position = self.position.map(|position| position + 1);
        let lasting = match item {
            Item::Element(element) => hash((self.position, element)),
            Item::Member(name, score) => hash((name, score.to_bits())),
            Item::Field(field) => {
                let sum = hash((&field.name, &field.value));
                if let Some(at) = field.expires_at {
                    return self.add_expiring(sum, at);
                }
                sum
            }
            Item::Entry(entry) => hash((entry.id.0, entry.id.1, &entry.words)),
            Item::State(state) => {
                let groups = state.groups.iter().map(|group| {
                    let pending = group.pending.iter().map(|it| (it.id.0, it.id.1, it.consumer, it.deliveries));
                    let consumers = Vec::from_iter(group.consumers.iter().map(|consumer| &consumer.name));
                    hash((&group.name, group.last_id.0, group.last_id.1, consumers, Vec::from_iter(pending)))
                });
                hash((state.last_id.0, state.last_id.1, Vec::from_iter(groups)))
            }
        };
        self.lasting = self.lasting.wrapping_add(lasting);
    }

    fn add_expiring(&mut self, field: u64, at: i64) {
        let all = self.fields.get_or_insert(ExpiringFields { sum: 0, first_deadline: at, last_deadline: at });
        all.sum = all.sum.wrapping_add(field);
        all.first_deadline = all.first_deadline.min(at);
        all.last_deadline = all.last_deadline.max(at);
    }

    /// Returns whether expiry alone can have removed the key by the Unix time `now`.
    fn may_be_gone(&self, now: i64) -> bool {
        let last_field = self.fields.filter(|_| self.lasting == 0).map(|fields| fields.last_deadline);
        self.expires_at.into_iter().chain(last_field).any(|at| at <= now + TOLERANCE)
    }

    /// Returns whether expiry and lease renewals alone can have turned the key into `later` by the Unix time `now`.
    fn may_become(&self, later: &Fingerprint, now: i64) -> bool {
        let is_deadline_kept = match (self.expires_at, later.expires_at) {
            (Some(before), Some(after)) => after >= before - TOLERANCE,
            (before, after) => before == after,
        };
        let are_fields_kept = match (self.fields, later.fields) {
            (Some(before), _) if before.first_deadline <= now + TOLERANCE => true,
            (before, after) => before.map(|fields| fields.sum) == after.map(|fields| fields.sum),
        };
        // A large key can expire between two of its pages.
        let has_expired = later.expires_at.is_some_and(|at| at <= now);
        is_deadline_kept && (has_expired || are_fields_kept && self.lasting == later.lasting)
    }

    fn name(&self) -> String {
        key_name(self.place.0, &self.place.1)
    }
}

/// The fingerprints of the copied keys, in order.
pub(super) struct Copied(BufWriter<SpooledTempFile>);

impl Copied {
    pub(super) fn new() -> Copied {
        Copied(BufWriter::new(SpooledTempFile::new(IN_MEMORY_BYTES)))
    }

    /// Adds the keys in the next page of a scan.
    pub(super) fn add(&mut self, page: Vec<Fingerprint>) -> Outcome {
        let write = |print| serde_json::to_writer(&mut self.0, &print).map_err(|it| temporary_file_failure(it.into()));
        sorted(page).into_iter().try_for_each(write)
    }

    pub(super) fn into_check(self) -> Outcome<Check> {
        let mut file = self.0.into_inner().map_err(|error| temporary_file_failure(error.into_error()))?;
        file.rewind().map_err(temporary_file_failure)?;
        Ok(Check { rest: BufReader::new(file), next: None })
    }
}

fn sorted(mut page: Vec<Fingerprint>) -> Vec<Fingerprint> {
    page.sort_unstable_by(|one, other| one.place.cmp(&other.place));
    page
}

/// Compares a second scan with the copied keys. Its methods take the source's Unix time after the keys were read, and
/// return the name of a key that was written or deleted.
pub(super) struct Check {
    rest: BufReader<SpooledTempFile>,
    next: Option<Fingerprint>,
}

impl Check {
    pub(super) fn page(&mut self, page: Vec<Fingerprint>, now: i64) -> Outcome<Option<String>> {
        for current in sorted(page) {
            if let Some(deleted) = self.skip_missing(Some(&current), now)? {
                return Ok(Some(deleted));
            }
            let copied = self.next.take_if(|copied| copied.place == current.place);
            if !copied.is_some_and(|copied| copied.may_become(&current, now)) {
                return Ok(Some(current.name()));
            }
        }
        Ok(None)
    }

    pub(super) fn finish(mut self, now: i64) -> Outcome<Option<String>> {
        self.skip_missing(None, now)
    }

    /// Skips the copied keys before `current`, or all that remain. The source no longer has them.
    fn skip_missing(&mut self, current: Option<&Fingerprint>, now: i64) -> Outcome<Option<String>> {
        loop {
            if self.next.is_none() && !self.rest.fill_buf().map_err(temporary_file_failure)?.is_empty() {
                let read = Fingerprint::deserialize(&mut serde_json::Deserializer::from_reader(&mut self.rest));
                self.next = Some(read.map_err(|error| temporary_file_failure(error.into()))?);
            }
            match self.next.take_if(|copied| current.is_none_or(|current| copied.place < current.place)) {
                Some(missing) if missing.may_be_gone(now) => {}
                missing => return Ok(missing.map(|missing| missing.name())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_rdb::Field;

    use super::*;

    const NOW: i64 = 100_000;

    /// Returns a hash's fingerprint. Each field has a name and maybe a deadline.
    fn print(name: &'static str, expires_at: Option<i64>, fields: &[(&'static str, Option<i64>)]) -> Fingerprint {
        let mut print = Fingerprint::new(&Key { database: 0, name: name.into(), expires_at }, Kind::Hash);
        for (name, expires_at) in fields.iter().copied() {
            print.add(&Item::Field(Field { name: name.into(), value: "v".into(), expires_at }));
        }
        print
    }

    fn is_changed(before: Fingerprint, after: Option<Fingerprint>) -> bool {
        let mut copied = Copied::new();
        copied.add(vec![print("z", None, &[]), before, print("a", None, &[])]).unwrap();
        let mut check = copied.into_check().unwrap();
        let page = [print("a", None, &[]), print("z", None, &[])].into_iter().chain(after).collect();
        check.page(page, NOW).unwrap().or_else(|| check.finish(NOW).unwrap()).is_some()
    }

    #[test]
    fn only_expiry_and_renewals_leave_a_key_unchanged() {
        let [past, future, later] = [NOW - 1, 2 * NOW, 3 * NOW].map(Some);
        let plain = [("f", None), ("g", None)];
        for (before, after, expected) in [
            (print("k", None, &plain), Some(print("k", None, &[("g", None), ("f", None)])), false),
            (print("k", None, &plain), Some(print("k", None, &[("f", None)])), true),
            (print("k", None, &plain), Some(print("k", future, &plain)), true),
            (print("k", future, &plain), Some(print("k", None, &plain)), true),
            (print("k", future, &plain), Some(print("k", later, &plain)), false),
            (print("k", later, &plain), Some(print("k", future, &plain)), true),
            (print("k", past, &plain), None, false),
            (print("k", future, &plain), None, true),
            (print("k", past, &plain), Some(print("l", None, &plain)), true),
            (print("k", None, &[("f", None), ("g", past)]), Some(print("k", None, &[("f", None)])), false),
            (print("k", None, &[("f", None), ("g", future)]), Some(print("k", None, &[("f", None)])), true),
            (print("k", None, &[("f", past)]), None, false),
            (print("k", None, &[("f", past), ("g", None)]), None, true),
        ] {
            let case = format!("{before:?} {after:?}");
            assert_eq!(is_changed(before, after), expected, "{case}");
        }
    }
}
