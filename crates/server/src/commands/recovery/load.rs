//! `coracle restore --prefix` and `--only`: load a backup's keys into a running cluster.

use std::{
    collections::HashSet,
    fs, io, mem,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle::{
    client::Client,
    core::{ClusterId, LogTime},
    level::store::KvExt,
    level::{
        Condition, Error, Expiry, KeyRange, Level, Step, Transaction, WriteBatch,
        machine::{BackupExpiry, BackupKey, BackupSummary},
        procedure::{is_client_key, split_claim},
        store::WriteRequest,
    },
    storage::StorageError,
};
use coracle_app::internal::recovery::{LossArgs, PointArgs, Source, blocking};
use coracle_redis::copy::{Row, SCRIPTS, with_prefix, without_reserved};
use futures_util::{StreamExt, stream::FuturesUnordered};
use serde_json::{Value as Json, json};
use tempfile::NamedTempFile;
use tokio::{runtime::Handle, sync::mpsc};

use crate::{
    commands::records::{
        CollectionWriter, Record, Spool, Written, log_time, require_none_skipped, warn_of_forged_head,
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        input, out,
        text::{self, count},
    },
};

/// Maximum number of keys, and about the maximum size, of one write.
const BATCH_KEYS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;

/// The keys to load, and their treatment.
#[derive(Clone)]
pub(super) struct Selection {
    /// Prepended to each key.
    prefix: String,
    /// The ranges in which a key must lie in the backup.
    only: Option<Vec<KeyRange>>,
    overwrites: bool,
    /// Whether the cluster's Redis scripts and functions stay as they are. Their rows refer to each other, so they
    /// cannot be kept one by one.
    keeps_scripts: bool,
}

impl Selection {
    pub(super) fn new(prefix: String, only: Option<&str>, overwrites: bool) -> Selection {
        let only = only.map(|only| without_reserved(KeyRange::prefix(only)));
        Selection { prefix, only, overwrites, keeps_scripts: false }
    }

    fn includes(&self, key: &[u8]) -> bool {
        self.only.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(key)))
    }

    /// Returns whether all keys are loaded under their own names.
    fn is_whole(&self) -> bool {
        self.prefix.is_empty() && self.only.is_none()
    }
}

pub(super) async fn load(
    cluster: &ClusterArgs,
    backup: String,
    mut selection: Selection,
    mut point: PointArgs,
    loss: LossArgs,
) -> Outcome {
    if backup == "-" || fs::metadata(&backup).is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        let option = if selection.only.is_some() { "--only" } else { "--prefix" };
        let text = format!("{option} cannot be used with standard input or a pipe, because the backup is read twice");
        return Err(Failure::new(Code::Usage, text).hint("Write the backup to a file first."));
    }
    let client = connect::client(cluster)?;
    let level = connect::level_on(client.clone(), cluster.timeout());
    if selection.is_whole() && !selection.overwrites {
        selection.keeps_scripts = level.prefix(SCRIPTS).limit(1).next().await.transpose()?.is_some();
    }
    if point.until.is_some() && selection.only.is_some() {
        point.cluster = Some(ClusterId(connect::cluster_id(&client, cluster.timeout()).await?));
    }
    let (sender, batches) = mpsc::channel(1);
    let read = {
        let backup = backup.clone();
        let selection = selection.clone();
        let level = level.clone();
        blocking(move || {
            let (saved, archive) = save_replayed(&backup, &point)?.unzip();
            let open = || match &saved {
                Some(file) => Ok(Source::of_reader(&backup, input::open(file.path())?)),
                None => Source::open(&backup, loss),
            };
            let wall_time = || Handle::current().block_on(wall_time(&client, &level));
            Ok((read_keys(open, wall_time, &selection, sender)?, archive))
        })
    };
    let Selection { prefix, overwrites, .. } = &selection;
    let (collections, stored) = tokio::join!(read, store(&level, batches, *overwrites));
    let stored = match (stored, collections) {
        (Ok(stored), Ok((Collections { spool, log_time, skipped, expired }, archive))) => {
            let writer = CollectionWriter::new(&level, &spool, prefix.as_bytes(), log_time, None).with_complete_input();
            let stored = store_collections(writer.overwriting(*overwrites), stored).await;
            stored.map(|stored| (stored, skipped, expired, archive))
        }
        // If a write fails, the reader only reports that nobody takes its keys.
        (Err(failure), _) | (_, Err(failure)) => Err(failure),
    };
    connect::close(level).await;
    let (Stored { keys, internal, kept }, skipped, expired, archive) = stored?;
    let mut text = format!("{} stored from {backup}", count(keys, "key", "keys"));
    if selection.only.is_none() || !prefix.is_empty() {
        text += &format!(" under the prefix \"{prefix}\"");
    }
    if kept > 0 {
        text += &format!("; kept {}, which --overwrite would replace", count(kept, "existing key", "existing keys"));
    }
    if expired > 0 {
        text += &format!("; skipped {}", count(expired, "expired key", "expired keys"));
    }
    if selection.keeps_scripts {
        text += "; kept the cluster's Redis scripts and functions";
    }
    let mut json = json!({ "stored": keys + internal, "kept": kept, "expired": expired, "prefix": prefix });
    if let Some(archive) = archive {
        json["archive"] = archive;
    }
    out::result(cluster, json, text)?;
    require_none_skipped(skipped)
}

/// Returns the earliest time that it can be on the cluster's wall clock, or `None` if the cluster has none (C41).
async fn wall_time(client: &Client, level: &Level) -> Outcome<Option<SystemTime>> {
    // The leader records its time before any command.
    match level.kv().update(WriteRequest::KeepAlive(Vec::new()), None).await {
        Err(Error::Unsupported(_)) => return Ok(None),
        recorded => recorded?,
    };
    let now = log_time(level).await?;
    let log_start = async |endpoint: &String| {
        client.check_reads(endpoint).await?;
        Ok::<_, Failure>(client.inspect(endpoint).await?.log_start_ms)
    };
    let endpoints = client.endpoints();
    let mut answers: FuturesUnordered<_> = endpoints.iter().map(log_start).collect();
    // Without an answer, expired keys would come back.
    let mut start = Err(Failure::new(Code::Unavailable, "no node has reported the cluster's clock"));
    while !matches!(start, Ok(Some(_)))
        && let Some(answer) = answers.next().await
    {
        start = answer.or(start);
    }
    let millis = start?.and_then(|start| u64::try_from(now.as_millis()).ok()?.checked_add_signed(start));
    Ok(millis.and_then(|millis| UNIX_EPOCH.checked_add(Duration::from_millis(millis))))
}

/// Saves an archive's state as a temporary backup file, and describes it. Returns `None` for any other source.
fn save_replayed(archive: &str, point: &PointArgs) -> Outcome<Option<(NamedTempFile, Json)>> {
    let Some((mut replayed, json)) = point.replay_keys(archive)? else { return Ok(None) };
    let saved =
        NamedTempFile::new_in(&point.scratch).and_then(|mut file| io::copy(&mut replayed, &mut file).map(|_| file));
    saved.map(|file| Some((file, json))).map_err(|error| {
        Failure::io("could not save the replayed keys", &error).hint("Set TMPDIR to a directory with more free space.")
    })
}

#[derive(Clone, Copy, Default)]
struct Stored {
    keys: u64,
    /// Number of internal rows, such as Redis scripts.
    internal: u64,
    /// Number of keys that were not stored because they exist.
    kept: u64,
}

/// Stores all batches.
async fn store(level: &Level, mut batches: mpsc::Receiver<Vec<Record>>, overwrites: bool) -> Outcome<Stored> {
    let mut stored = Stored::default();
    while let Some(mut batch) = batches.recv().await {
        let offered = batch.len();
        let written = if overwrites { put_all(level, &batch).await } else { put_absent(level, &mut batch).await };
        written.map_err(|error| rejected(error, &batch, stored))?;
        let keys = batch.iter().filter(|record| is_client_key(&record.key)).count();
        stored.keys += keys as u64;
        stored.internal += (batch.len() - keys) as u64;
        stored.kept += (offered - batch.len()) as u64;
    }
    Ok(stored)
}

async fn put_all(level: &Level, batch: &[Record]) -> Result<(), Error> {
    let mut writes = WriteBatch::default();
    for Record { key, value, ttl } in batch {
        match ttl {
            None => writes.put(key, value),
            Some(left) => writes.put_with(key, value, *left),
        };
    }
    level.write(writes).await?;
    Ok(())
}

/// Stores the keys that do not exist, and removes the others from `batch`. Each retry has fewer keys, unless clients
/// keep creating and deleting them.
async fn put_absent(level: &Level, batch: &mut Vec<Record>) -> Result<(), Error> {
    while !batch.is_empty() {
        let put = |Record { key, value, ttl }: &Record| Step::Put {
            key: key.clone(),
            value: value.clone(),
            expiry: ttl.map_or(Expiry::Never, Expiry::After),
        };
        let conditions = batch.iter().map(|record| Condition::Absent(record.key.clone())).collect();
        let then = batch.iter().map(put).collect();
        if level.transact(Transaction { conditions, then, otherwise: Vec::new() }).await?.succeeded() {
            break;
        }
        let mut exists = level.contains_many(batch.iter().map(|record| &record.key)).await?.into_iter();
        batch.retain(|_| exists.next() == Some(false));
    }
    Ok(())
}

/// Stores the Redis collections. Returns `stored` with their number added.
///
/// A rejected collection does not keep out the others, because a second run would stop at it again.
async fn store_collections(mut writer: CollectionWriter<'_>, mut stored: Stored) -> Outcome<Stored> {
    let mut last_rejection = None;
    let mut left_out = 0;
    while let Some(Written { stored: more, kept, rejected, .. }) =
        writer.write_batch().await.map_err(|failure| interrupted(failure, stored))?
    {
        stored.keys += more;
        stored.kept += kept;
        for (_, failure) in rejected {
            left_out += 1;
            if let Some(earlier) = last_rejection.replace(failure) {
                out::message(format_args!("warning: {}", earlier.message));
            }
        }
    }
    let Some(failure) = last_rejection else { return Ok(stored) };
    let stored = count(stored.keys, "key", "keys");
    let left_out = count(left_out, "collection", "collections");
    Err(failure.hint(format!("{stored} stored, and {left_out} left out.")))
}

/// Describes a batch's failure, and names the key if it is too long.
fn rejected(error: Error, batch: &[Record], stored: Stored) -> Failure {
    let too_long = match &error {
        Error::LimitExceeded { limit, got, .. } if limit == "key_bytes_max" => {
            batch.iter().find(|record| record.key.len() as u64 >= *got)
        }
        _ => None,
    };
    let Some(record) = too_long else { return interrupted(error.into(), stored) };
    let stored = count(stored.keys, "key", "keys");
    Failure::new(Code::Refused, format!("cannot store key \"{}\": {error}", text::line(&record.key)))
        .hint(format!("{stored} stored so far. Use a shorter --prefix, or select other keys with --only."))
}

fn interrupted(failure: Failure, stored: Stored) -> Failure {
    let stored = count(stored.keys, "key", "keys");
    failure.hint(format!("{stored} stored so far. Run the command again to store the rest."))
}

/// A backup's Redis collections.
struct Collections {
    spool: Spool,
    /// The time that hash field deadlines are relative to.
    log_time: Duration,
    /// Number of forged heads that were left out.
    skipped: u64,
    /// Number of selected keys of any type whose TTLs have ended.
    expired: u64,
}

/// Reads a backup's keys, and sends all except the Redis collections in batches.
fn read_keys(
    open: impl Fn() -> Outcome<Source>,
    wall_time: impl FnOnce() -> Outcome<Option<SystemTime>>,
    selection: &Selection,
    batches: mpsc::Sender<Vec<Record>>,
) -> Outcome<Collections> {
    // The first pass verifies the whole backup before anything is stored. It also finds the log time that the deadlines
    // are relative to, and the claims of renamed collections.
    let mut claims = HashSet::new();
    let mut has_deadlines = false;
    let summary = open()?.read_keys(|key| {
        has_deadlines |= matches!(key.expiry, BackupExpiry::At(_)) && selection.includes(&key.key);
        claims.extend(split_claim(&key.key).map(|_| [key.key.to_vec(), key.value.to_vec()]));
        Ok(())
    })?;
    let send = |batch: Vec<Record>| -> Result<(), StorageError> {
        batches
            .blocking_send(batch)
            .map_err(|_| StorageError::Stopped("the cluster stopped accepting writes".to_owned()))
    };
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut spool = Spool::default();
    let mut failure = None;
    let mut skipped = 0;
    let mut expired = 0;
    let now = backup_time(&summary, wall_time()?, has_deadlines);
    let read = open()?.read_keys(|key| {
        let ttl = time_to_live(&key, &summary, now);
        let row = Row::of(&key.key, &key.value);
        let is_wanted = match &row {
            // A renamed collection's elements may still be under its former key.
            Row::Element(owner) => selection.includes(&owner.key) || !claims.is_empty(),
            // Redis functions and settings have no meaning under another key, and must not replace the current ones.
            Row::Setting => selection.is_whole() && !(selection.keeps_scripts && key.key.starts_with(SCRIPTS)),
            _ => selection.includes(&key.key),
        };
        if !is_wanted || ttl == Some(Duration::ZERO) {
            expired += u64::from(is_wanted && is_client_key(&key.key));
            return Ok(());
        }
        if let Row::Head(collection) = row
            && !collection.claims().into_iter().all(|(row, claim)| claims.contains(&[row.into(), claim.into()]))
        {
            warn_of_forged_head(&key.key);
            skipped += 1;
            return Ok(());
        }
        let added = spool.add(0, Record { key: key.key, value: key.value, ttl });
        let added = added.map_err(|error| StorageError::Stopped(failure.insert(error).to_string()))?;
        let Some(Record { key, value, ttl }) = added else { return Ok(()) };
        let key = with_prefix(&key, selection.prefix.as_bytes());
        // A condition repeats the key.
        bytes += key.len() * if selection.overwrites { 1 } else { 2 } + value.len();
        batch.push(Record { key, value, ttl });
        if batch.len() < BATCH_KEYS && bytes < BATCH_BYTES {
            return Ok(());
        }
        bytes = 0;
        send(mem::take(&mut batch))
    });
    read.map_err(|error| failure.unwrap_or(error))?;
    if !batch.is_empty() {
        // A failed write reports its own error.
        let _ = send(batch);
    }
    Ok(Collections { spool, log_time: now.since(LogTime::ZERO), skipped, expired })
}

/// Returns the time that the backup's clock has reached at the cluster's `wall_time`.
fn backup_time(summary: &BackupSummary, wall_time: Option<SystemTime>, has_deadlines: bool) -> LogTime {
    if wall_time.is_none() && has_deadlines {
        out::message(format_args!(
            "warning: the cluster has no agreed wall clock, so keys get the TTLs that they had in the backup"
        ));
    }
    wall_time.map_or(summary.time, |now| summary.time_at(now))
}

/// Returns a key's remaining TTL at `now`, or `None` if the key does not expire. Leases stand still in a backup.
fn time_to_live(key: &BackupKey, backup: &BackupSummary, now: LogTime) -> Option<Duration> {
    match key.expiry {
        BackupExpiry::Never => None,
        BackupExpiry::At(deadline) => Some(deadline.since(now)),
        BackupExpiry::Lease(id) => {
            Some(backup.leases.get(&id).map_or(Duration::ZERO, |lease| lease.deadline.since(backup.time)))
        }
    }
}
