//! Many keys with values of all sizes, which keep the storage engine flushing, merging and collecting. A full store
//! recovers when they are deleted.

use std::collections::{BTreeMap, BTreeSet};

use coracle::level::WriteBatch;
use parking_lot::Mutex;

use super::{Client, Workload, label, padded};
use crate::{
    clients::{Failure, Outcome, eventually},
    shape::pick,
    trace::{count, violation},
};

const PREFIX: &str = "values/";
const KEYS: usize = 400;

/// The possible labels of a key's value. `None` stands for a missing key.
#[derive(Clone, Debug, Default)]
struct Expected {
    /// The last one that was acknowledged or read.
    latest: Option<String>,
    /// These writes may take effect at any later time.
    unknown: BTreeSet<Option<String>>,
}

/// There is one client, so it knows what each key holds.
#[derive(Default)]
pub(super) struct Values(Mutex<BTreeMap<String, Expected>>);

fn key(number: usize) -> String {
    format!("{PREFIX}{number:03}")
}

impl Workload for Values {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(3) {
            serial += 1;
            // A few keys are rewritten often, also while the collector moves their values.
            let first = if client.rng.bool() { client.rng.usize(..KEYS) } else { 0 };
            let keys = first..(first + pick(&mut client.rng, &[1, 5, 30])).min(KEYS);
            let outcome = match client.rng.u8(..8) {
                0..=4 => self.write(client, keys, Some(serial)),
                5 => self.write(client, keys, None),
                _ => self.read(client, keys),
            };
            if outcome.is_err_and(|failure| failure.to_string().contains("quota")) {
                count("writes beyond the quota");
            }
        }
        if client.shape().quota_bytes.is_some() {
            eventually("a full store accepts deletions", || Ok(self.write(client, 0..KEYS, None)?));
        }
    }

    fn check(&self, client: &mut Client) {
        for host in 1..=client.shape().nodes {
            client.move_to(Some(host));
            eventually("all values are read", || Ok(self.read(client, 0..KEYS)?));
        }
        client.move_to(None);
    }
}

impl Values {
    /// Writes the keys in one batch, or deletes them.
    fn write(&self, client: &mut Client, keys: std::ops::Range<usize>, serial: Option<u32>) -> Outcome<()> {
        let (mut batch, mut labels, range) = (WriteBatch::new(), Vec::new(), key(keys.start)..key(keys.end));
        for number in keys {
            let label = serial.map(|serial| format!("{number}.{serial}"));
            match &label {
                Some(label) => batch.put(key(number), padded(label, pick(&mut client.rng, &[0, 0, 200, 2000, 9000]))),
                None => batch.del(key(number)),
            };
            labels.push((key(number), label));
        }
        let outcome = match serial.is_none() && client.rng.bool() {
            true => client.native(async |db| db.clear(range).await.map(drop)),
            false => client.native(async |db| db.write(batch).await.map(drop)),
        };

        let expected = &mut *self.0.lock();
        for (key, label) in labels {
            match outcome {
                Ok(()) => expected.entry(key).or_default().latest = label,
                Err(Failure::Unknown(_)) => drop(expected.entry(key).or_default().unknown.insert(label)),
                Err(_) => {}
            }
        }
        outcome
    }

    fn read(&self, client: &mut Client, keys: std::ops::Range<usize>) -> Outcome<()> {
        let rows = client.native(async |db| db.scan(key(keys.start)..key(keys.end)).collect_all().await)?;
        let mut found: BTreeMap<String, String> =
            rows.into_iter().map(|(key, value)| (label(key), label(value))).collect();
        for key in keys.map(key) {
            let (found, mut all) = (found.remove(&key), self.0.lock());
            let expected = all.entry(key.clone()).or_default();
            if found != expected.latest && !expected.unknown.contains(&found) {
                violation(format_args!("{key} is {found:?}, not {expected:?}"));
            }
            // Several deletions may be pending.
            expected.unknown.retain(|label| label.is_none() || *label != found);
            expected.latest = found;
        }
        Ok(())
    }
}
