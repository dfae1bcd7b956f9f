//! `coracle restore --prefix`: loads a backup's keys into a running cluster.

use std::{collections::HashSet, fs, mem, time::Duration};

use coracle::{
    level::{
        Level, WriteBatch,
        machine::{BackupExpiry, BackupKey, BackupSummary},
        procedure::{is_client_key, split_claim},
    },
    storage::{Result, StorageError},
};
use coracle_redis::copy::{Row, with_prefix};
use serde_json::json;
use tokio::sync::mpsc;

use super::{LossArgs, blocking, source::Source};
use crate::{
    commands::records::{CollectionWriter, Record, Spool, Written, require_none_skipped, warn_of_forged_head},
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out,
        text::count,
    },
};

/// Maximum number of keys, and about the maximum size, of one write.
const BATCH_KEYS: u64 = 1000;
const BATCH_BYTES: usize = 1 << 20;

pub(super) async fn load(cluster: &ClusterArgs, backup: String, prefix: String, loss: LossArgs) -> Outcome {
    if backup == "-" || fs::metadata(&backup).is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        let text = "--prefix cannot be used with standard input or a pipe, because the backup is read twice";
        return Err(Failure::new(Code::Usage, text).hint("Write the backup to a file first."));
    }
    let level = connect::level(cluster)?;
    let (sender, batches) = mpsc::channel(1);
    let read = {
        let backup = backup.clone();
        let prefix = prefix.clone();
        blocking(move || read_keys(&backup, prefix.as_bytes(), loss, sender))
    };
    let (collections, stored) = tokio::join!(read, store(&level, batches));
    let stored = match (stored, collections) {
        (Ok(stored), Ok(Collections { spool, log_time, skipped })) => {
            let writer = CollectionWriter::new(&level, &spool, prefix.as_bytes(), log_time, None).with_complete_input();
            store_collections(writer, stored).await.map(|stored| (stored, skipped))
        }
        // If a write fails, the reader only reports that nobody takes its keys.
        (Err(failure), _) | (_, Err(failure)) => Err(failure),
    };
    connect::close(level).await;
    let (Stored { keys, internal }, skipped) = stored?;
    let text = format!("{} stored from {backup} under the prefix \"{prefix}\"", count(keys, "key", "keys"));
    out::result(cluster, json!({ "stored": keys + internal, "prefix": prefix }), text)?;
    require_none_skipped(skipped)
}

#[derive(Clone, Copy, Default)]
struct Stored {
    keys: u64,
    /// Number of internal rows, such as Redis scripts.
    internal: u64,
}

/// Stores all batches.
async fn store(level: &Level, mut batches: mpsc::Receiver<Batch>) -> Outcome<Stored> {
    let mut stored = Stored::default();
    while let Some(Batch { writes, keys, internal, .. }) = batches.recv().await {
        level.write(writes).await.map_err(|error| interrupted(error.into(), stored))?;
        stored = Stored { keys: stored.keys + keys - internal, internal: stored.internal + internal };
    }
    Ok(stored)
}

/// Stores the Redis collections. Returns `stored` with their number added.
async fn store_collections(mut writer: CollectionWriter<'_>, mut stored: Stored) -> Outcome<Stored> {
    while let Some(Written { stored: more, mut rejected, .. }) =
        writer.write_batch().await.map_err(|failure| interrupted(failure, stored))?
    {
        stored.keys += more;
        if let Some((_, failure)) = rejected.pop() {
            return Err(interrupted(failure, stored));
        }
    }
    Ok(stored)
}

fn interrupted(failure: Failure, stored: Stored) -> Failure {
    let stored = count(stored.keys, "key", "keys");
    failure.hint(format!("{stored} stored so far. Run the command again to store the rest."))
}

/// Keys that are stored together.
#[derive(Default)]
struct Batch {
    writes: WriteBatch,
    keys: u64,
    /// The part of `keys` that is internal rows.
    internal: u64,
    bytes: usize,
}

/// A backup's Redis collections.
struct Collections {
    spool: Spool,
    /// The time that hash field deadlines are relative to.
    log_time: Duration,
    /// Number of forged heads that were left out.
    skipped: u64,
}

/// Reads a backup's keys, and sends all except the Redis collections in batches.
fn read_keys(backup: &str, prefix: &[u8], loss: LossArgs, batches: mpsc::Sender<Batch>) -> Outcome<Collections> {
    // The first pass verifies the whole backup before anything is stored. It also finds the log time that the deadlines
    // are relative to, and the claims of renamed collections.
    let mut claims = HashSet::new();
    let summary = Source::open(backup, loss)?.read_keys(|key| {
        claims.extend(split_claim(&key.key).map(|_| [key.key.to_vec(), key.value.to_vec()]));
        Ok(())
    })?;
    let send = |batch: Batch| -> Result<()> {
        batches
            .blocking_send(batch)
            .map_err(|_| StorageError::Stopped("the cluster stopped accepting writes".to_owned()))
    };
    let mut batch = Batch::default();
    let mut spool = Spool::default();
    let mut failure = None;
    let mut skipped = 0;
    let read = Source::open(backup, loss)?.read_keys(|key| {
        let ttl = time_to_live(&key, &summary);
        if ttl == Some(Duration::ZERO) {
            return Ok(());
        }
        if let Row::Head(collection) = Row::of(&key.key, &key.value)
            && !collection.claims().into_iter().all(|(row, claim)| claims.contains(&[row.into(), claim.into()]))
        {
            warn_of_forged_head(&key.key);
            skipped += 1;
            return Ok(());
        }
        let added = spool.add(0, Record { key: key.key, value: key.value, ttl });
        let added = added.map_err(|error| StorageError::Stopped(failure.insert(error).to_string()))?;
        let Some(Record { key, value, ttl }) = added else { return Ok(()) };
        // Redis functions and settings have no meaning under another key, and must not replace the current ones.
        if !prefix.is_empty() && Row::of(&key, &value) == Row::Setting {
            return Ok(());
        }
        let name = with_prefix(&key, prefix);
        match ttl {
            None => batch.writes.put(&name, &value),
            Some(left) => batch.writes.put_with(&name, &value, left),
        };
        batch.keys += 1;
        batch.internal += u64::from(!is_client_key(&name));
        batch.bytes += name.len() + value.len();
        if batch.keys < BATCH_KEYS && batch.bytes < BATCH_BYTES {
            return Ok(());
        }
        send(mem::take(&mut batch))
    });
    read.map_err(|error| failure.unwrap_or(error))?;
    if batch.keys > 0 {
        // A failed write reports its own error.
        let _ = send(batch);
    }
    Ok(Collections { spool, log_time: Duration::from_millis(summary.time.as_millis()), skipped })
}

/// Returns a key's remaining TTL when the backup was taken, or `None` if the key does not expire.
fn time_to_live(key: &BackupKey, backup: &BackupSummary) -> Option<Duration> {
    let deadline = match key.expiry {
        BackupExpiry::Never => return None,
        BackupExpiry::At(deadline) => Some(deadline),
        BackupExpiry::Lease(id) => backup.leases.get(&id).map(|lease| lease.deadline),
    };
    Some(deadline.map_or(Duration::ZERO, |deadline| deadline.since(backup.time)))
}
