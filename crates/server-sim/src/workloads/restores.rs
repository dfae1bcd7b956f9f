//! A backup that was taken under faults restores to exactly the state at its revision.
//!
//! The restore destroys the cluster, so it follows all other checks.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use coracle::{
    internal::read_backup,
    level::{Revision, machine::BackupExpiry},
};
use parking_lot::Mutex;

use super::{Client, Workload, archive, label, padded};
use crate::{
    clients::{ADMIN, Clients, Failure, eventually},
    cluster::Cluster,
    shape::pick,
    trace::{count, violation},
};

const PREFIX: &str = "restores/";
/// The prefixes of a Redis collection's rows and of its head, which background work rewrites.
const COLLECTION_ROW: &[u8] = b"!redis!";
const COLLECTION_HEAD: &[u8] = b"\0redis";

/// The revision of each write, or `None` if its outcome is unknown. Each key is written once.
static WRITES: Mutex<BTreeMap<String, Option<Revision>>> = Mutex::new(BTreeMap::new());
/// The backup that will be restored.
static BACKUP: Mutex<Option<Bytes>> = Mutex::new(None);

pub(super) struct Restores;

impl Workload for Restores {
    fn clients(&self) -> usize {
        2
    }

    fn run(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(if client.number == 0 { 12 } else { 1 }) {
            serial += 1;
            if client.number == 0 {
                keep_backup(&client.clients).ok();
                continue;
            }
            let key = format!("{PREFIX}{serial}");
            let value = padded(&key, pick(&mut client.rng, &[0, 0, 0, 2000]));
            match client.native(async |db| db.put(&key, value).await) {
                outcome @ (Ok(_) | Err(Failure::Unknown(_))) => WRITES.lock().insert(key, outcome.ok()),
                Err(_) => None,
            };
        }
    }

    fn check(&self, client: &mut Client) {
        if BACKUP.lock().is_none() {
            eventually("a backup is complete", || keep_backup(&client.clients));
        }
    }
}

fn keep_backup(clients: &Clients) -> Result<()> {
    let acknowledged = WRITES.lock().values().flatten().max().copied();
    let backup = download(clients)?;
    let (revision, _) = read(&backup);
    if Some(revision) < acknowledged {
        violation(format_args!("a backup at revision {revision} lacks the write at {acknowledged:?}"));
    }
    *BACKUP.lock() = Some(backup);
    Ok(())
}

fn download(clients: &Clients) -> Result<Bytes> {
    let admin = clients.native(ADMIN, None);
    clients.block_on(async {
        let mut backup = admin.backup().await?;
        let mut bytes = Vec::new();
        while let Some(piece) = backup.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    })
}

/// Returns a backup's revision, and the rows that only a client can change.
fn read(backup: &[u8]) -> (Revision, BTreeMap<Bytes, Bytes>) {
    let mut rows = BTreeMap::new();
    let contents = read_backup(backup, |row| {
        let is_collection = row.key.starts_with(COLLECTION_ROW) || row.value.starts_with(COLLECTION_HEAD);
        if row.expiry == BackupExpiry::Never && !is_collection {
            rows.insert(row.key, row.value);
        }
        Ok(())
    });
    let contents = contents.unwrap_or_else(|error| violation(format_args!("a backup is unreadable: {error}")));
    (Revision(contents.index.0), rows)
}

/// Replaces the cluster with one that is restored from the archive, the workload's backup, or else a new backup.
pub(crate) fn restore(cluster: &mut Cluster, clients: &Clients) -> Result<()> {
    let kept = archive::REPLAYED.lock().take().or(BACKUP.lock().take());
    let backup = kept.unwrap_or_else(|| eventually("a backup is complete", || download(clients)));
    let (revision, expected) = read(&backup);
    let old_term = highest_term(clients);
    cluster.restore(&backup)?;

    let (_, found) = read(&eventually("the restored cluster is backed up", || download(clients)));
    if let Some(key) = expected.keys().chain(found.keys()).find(|key| expected.get(*key) != found.get(*key)) {
        violation(format_args!("{key:?} was restored as {:?}, not {:?}", found.get(key), expected.get(key)));
    }
    let writes = WRITES.lock().clone();
    for host in 1..=clients.shape.nodes {
        check_writes(&eventually("a restored node is read", || read_writes(clients, host)), &writes, revision);
    }
    let db = clients.level(ADMIN, None);
    let next = eventually("the restored cluster is written", || Ok(clients.block_on(db.put("restored", "1"))?));
    if writes.values().flatten().chain([&revision]).any(|used| *used >= next) {
        violation(format_args!("the restored cluster has reused revision {next}"));
    }
    if let Some(term) = highest_term(clients).filter(|term| Some(*term) <= old_term) {
        violation(format_args!("the restored cluster has reused term {term}"));
    }
    count("clusters restored");
    Ok(())
}

/// Returns the highest term among the nodes that answer.
fn highest_term(clients: &Clients) -> Option<u64> {
    let views = clients.block_on(clients.native(ADMIN, None).statuses());
    views.into_iter().filter_map(|view| Some(view.status.ok()?.term)).max()
}

/// Returns the label of each of the workload's values.
fn read_writes(clients: &Clients, host: u8) -> Result<BTreeMap<String, String>> {
    let rows = clients.block_on(clients.level(ADMIN, Some(host)).prefix(PREFIX).collect_all())?;
    Ok(rows.into_iter().map(|(key, value)| (label(key), label(value))).collect())
}

/// Checks that exactly the writes up to the backup's revision were restored.
fn check_writes(found: &BTreeMap<String, String>, writes: &BTreeMap<String, Option<Revision>>, backup: Revision) {
    if let Some(row) = found.iter().find(|(key, label)| key != label || !writes.contains_key(*key)) {
        violation(format_args!("{row:?} was restored, but never written"));
    }
    for (key, revision) in writes.iter().filter_map(|(key, revision)| Some((key, (*revision)?))) {
        if found.contains_key(key) != (revision <= backup) {
            violation(format_args!("{key} at revision {revision} was restored from {backup} as {:?}", found.get(key)));
        }
        count("writes checked after a restore");
    }
}
