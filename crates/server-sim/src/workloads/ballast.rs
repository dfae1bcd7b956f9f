//! Data that leaves no room for a second copy. A node that lags has to give up its state (C35), no value may be lost,
//! and deleting the data always makes the cluster writable again (C30).

use std::ops::Range;

use anyhow::ensure;
use coracle::level::{KeyRange, Level};

use super::{Client, Workload, padded};
use crate::{
    clients::{ADMIN, Clients, eventually},
    trace::{note, violation},
};

const PREFIX: &str = "ballast/";
/// The values that exist during the faults. Together they take over a third of a disk.
const LOADED: Range<usize> = 0..160;
const VALUE_BYTES: usize = 128 << 10;

pub(super) struct Ballast;

fn row(number: usize) -> (String, String) {
    let key = format!("{PREFIX}{number}");
    (key.clone(), padded(&key, VALUE_BYTES))
}

impl Ballast {
    pub(super) fn load(clients: &Clients) -> Ballast {
        let db = clients.level(ADMIN, None);
        for (key, value) in LOADED.map(row) {
            eventually("a large value is written", || Ok(clients.block_on(db.put(&key, &value))?));
        }
        Ballast
    }
}

impl Workload for Ballast {
    fn clients(&self) -> usize {
        0
    }

    fn run(&self, _: &mut Client) {}

    fn check(&self, client: &mut Client) {
        for (key, value) in LOADED.map(row) {
            let found = eventually("a large value is read", || Ok(client.native(async |db| db.get(&key).await)?));
            if found.as_deref() != Some(value.as_bytes()) {
                violation(format_args!("{key} was lost"));
            }
        }
        let mut rows = (LOADED.end..).map(row);
        eventually("the disks reach their reserve", || {
            let mut results = rows.by_ref().map(|(key, value)| client.native(async |db| db.put(&key, &value).await));
            let failure = results.find_map(Result::err).map(|failure| failure.to_string()).unwrap_or_default();
            ensure!(failure.contains("no space left"), "{failure}");
            Ok(())
        });
        note("the disks are down to their reserve");
        let clear = async |db: &Level| db.clear(KeyRange::prefix(PREFIX)).await;
        eventually("a full cluster accepts deletions", || Ok(client.native(clear)?));
        for (key, value) in (0..16).map(row) {
            eventually("a cluster accepts writes after deletions", || {
                Ok(client.native(async |db| db.put(&key, &value).await)?)
            });
        }
    }
}
