//! Backups: exported snapshots, and their reader.
//!
//! A backup uses the same format as other [snapshots](super::snapshot).

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::{Bytes, BytesMut};
use coracle_core::LogTime;
use coracle_kv::{LeaseId, Revision, collection::is_client_key};
use coracle_storage::{Page, Result, SnapshotReader, SnapshotSource, StorageError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{
    comparison, expiry, format,
    head::{KeyExpiry, StoredValue},
    layout, leases,
    outages::{self, Outages},
    past::{deletions, history},
    snapshot, users,
};

/// Tag byte for a backup query, followed by the request number. Such a query never leaves the process.
const BACKUP: u8 = 0xff;

type Sender = oneshot::Sender<Box<dyn SnapshotSource>>;

/// Requests backups from a [`LevelMachine`](crate::LevelMachine) owned by a replica. Clones refer to the same
/// state machine.
#[derive(Clone, Default)]
pub struct BackupFeed(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    last: u64,
    waiting: BTreeMap<u64, Sender>,
}

/// Request for a backup. The caller sends [`query`](BackupRequest::query) to the state machine, and then takes the
/// [`snapshot`](BackupRequest::snapshot).
pub struct BackupRequest {
    /// Query that makes the state machine take the snapshot. Its answer is empty.
    pub query: Bytes,
    snapshot: oneshot::Receiver<Box<dyn SnapshotSource>>,
}

impl BackupRequest {
    /// Returns the snapshot that the query took, or `None` if the query has not reached the feed's state machine.
    pub fn snapshot(mut self) -> Option<Box<dyn SnapshotSource>> {
        self.snapshot.try_recv().ok()
    }
}

impl BackupFeed {
    /// Creates a request. Send its `query` to the state machine, then call its `snapshot` method to get the state as of
    /// that query.
    pub fn request(&self) -> BackupRequest {
        let (sender, snapshot) = oneshot::channel();
        let mut requests = self.0.lock();
        // Queries fail without a leader, so earlier requests may never be served.
        requests.waiting.retain(|_, waiting| !waiting.is_closed());
        requests.last += 1;
        let number = requests.last;
        requests.waiting.insert(number, sender);
        BackupRequest { query: layout::numbered_key(BACKUP, number, &[]), snapshot }
    }

    /// Returns the channel on which to deliver the snapshot for a backup query, or `None` for other queries.
    pub(super) fn take(&self, query: &[u8]) -> Option<Sender> {
        let number = query.strip_prefix(&[BACKUP])?.try_into().map(u64::from_be_bytes).ok()?;
        self.0.lock().waiting.remove(&number)
    }
}

/// A backup's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The backup's revision, which is the last log index it includes.
    pub revision: Revision,
    /// The cluster format required to restore the backup.
    pub format: u32,
    /// The log time at that revision, plus the outages that TTLs have counted. Deadlines use the same clock.
    pub time: LogTime,
    pub(super) outages: Outages,
    /// Number of keys, including the Redis port's internal rows.
    pub keys: u64,
    /// Number of keys without those rows, so that a Redis collection counts as one.
    pub client_keys: u64,
    /// Number of users.
    pub users: u64,
    /// Leases, by ID.
    pub leases: BTreeMap<LeaseId, BackupLease>,
}

/// A lease in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupLease {
    /// The TTL granted by each renewal.
    pub ttl: Duration,
    /// When the lease expires, by the backup's [clock](BackupSummary::time).
    pub deadline: LogTime,
}

/// A key-value pair in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupKey {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the key expires.
    pub expiry: BackupExpiry,
}

/// When a key in a backup expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupExpiry {
    /// The key never expires.
    Never,
    /// The key expires at this time, by the backup's [clock](BackupSummary::time).
    At(LogTime),
    /// The key expires with the lease.
    Lease(LeaseId),
}

impl From<KeyExpiry> for BackupExpiry {
    fn from(expiry: KeyExpiry) -> BackupExpiry {
        match expiry {
            KeyExpiry::Never => BackupExpiry::Never,
            KeyExpiry::At(time) => BackupExpiry::At(time),
            KeyExpiry::Lease(id) => BackupExpiry::Lease(LeaseId(id)),
        }
    }
}

/// Reads and verifies a whole backup, calling `visit` for each key in ascending order.
///
/// # Errors
/// Fails if the backup is corrupt, truncated or unreadable, or if `visit` fails.
pub fn read_backup(
    from: &mut SnapshotReader<'_>,
    mut visit: impl FnMut(BackupKey) -> Result<()>,
) -> Result<BackupSummary> {
    let mut reader = snapshot::Reader::open(from)?;
    let mut summary = BackupSummary::empty(Revision(reader.revision));
    while let Some(rows) = reader.rows()? {
        summary.add(&rows, &mut visit)?;
    }
    Ok(summary)
}

impl BackupSummary {
    /// Returns what [`time`](BackupSummary::time) has become by `now`, since the TTLs of keys run on in a backup. They
    /// stand still if it holds no wall time, as before cluster format 26.
    pub fn time_at(&self, now: SystemTime) -> LogTime {
        let now = i64::try_from(now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
        let passed = self.outages.origin().map_or(0, |origin| now.saturating_sub(origin.latest).max(0));
        self.time.max(LogTime::from_millis(passed.unsigned_abs()))
    }

    fn empty(revision: Revision) -> BackupSummary {
        let time = LogTime::ZERO;
        let leases = BTreeMap::new();
        BackupSummary {
            revision,
            format: 1,
            time,
            outages: Outages::default(),
            keys: 0,
            client_keys: 0,
            users: 0,
            leases,
        }
    }

    /// Adds one frame's rows to the summary, and calls `visit` for each key.
    fn add(&mut self, rows: &Page, mut visit: impl FnMut(BackupKey) -> Result<()>) -> Result<()> {
        for (row, value) in rows {
            match row.first() {
                Some(&layout::DATA) => {
                    let StoredValue { head, value } = StoredValue::decode(row, value.clone())?;
                    self.keys += 1;
                    self.client_keys += u64::from(is_client_key(&row[1..]));
                    visit(BackupKey { key: row.slice(1..), value, expiry: head.expiry.into() })?;
                }
                Some(&users::USER) => self.users += 1,
                Some(&leases::LEASE) => {
                    let (id, lease) = leases::parse(row, value)?;
                    // The time precedes the outages, which precede the leases.
                    let deadline = self.outages.key_time(lease.deadline);
                    self.leases.insert(LeaseId(id), BackupLease { ttl: lease.ttl, deadline });
                }
                Some(_) if row[..] == *outages::ROW => {
                    self.outages = Outages::decode(value)?;
                    self.time = self.outages.key_time(self.time);
                }
                Some(&expiry::TIME) => self.time = expiry::decode_time(value)?,
                Some(&format::ROW) => self.format = format::decode(value)?.1,
                _ => {}
            }
        }
        Ok(())
    }
}

/// Rewrites a snapshot's rows for a new cluster that starts at `revision`.
pub(super) fn restart_at(revision: u64, rows: &mut Page) -> Result<()> {
    deletions::restart_at(revision, rows);
    // The new cluster has different members, and starts its own replica comparisons.
    rows.retain(|(row, _)| row[..] != [comparison::COMPARISON]);
    history::restart_at(revision, rows)
}

/// Converts a backup into a new cluster's first snapshot, at a later revision.
///
/// Keys, leases and users keep their revisions and IDs. The record of past changes is dropped: the old cluster may have
/// made changes that the backup lacks, so [`Condition::Unchanged`](coracle_kv::Condition::Unchanged) must fail for any
/// revision from before the restore.
pub struct BackupCopy<'a, 'b> {
    reader: snapshot::Reader<&'a mut SnapshotReader<'b>>,
    /// First frame, read early because its checksum covers the revision in the header.
    first: Option<Page>,
}

impl<'a, 'b> BackupCopy<'a, 'b> {
    /// Reads and verifies the backup's header and first frame.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or unreadable.
    pub fn open(from: &'a mut SnapshotReader<'b>) -> Result<BackupCopy<'a, 'b>> {
        let mut reader = snapshot::Reader::open(from)?;
        let first = reader.rows()?;
        Ok(BackupCopy { reader, first })
    }

    /// Returns the backup's own revision.
    pub fn revision(&self) -> Revision {
        Revision(self.reader.revision)
    }

    /// Verifies the remaining frames, and streams a snapshot at `revision` to `write`. Returns the original backup's
    /// summary.
    ///
    /// # Errors
    /// Fails if `revision` is below the backup's, or if the backup is corrupt or unreadable. Errors from `write` are
    /// propagated.
    pub fn write(mut self, revision: Revision, mut write: impl FnMut(&[u8]) -> Result<()>) -> Result<BackupSummary> {
        let mut summary = BackupSummary::empty(self.revision());
        if revision < summary.revision {
            let text = format!("revision {revision} is below the backup's revision {}", summary.revision);
            return Err(StorageError::Invalid(text));
        }
        let mut writer = snapshot::Writer::default();
        let mut out = BytesMut::new();
        writer.write_header(self.reader.version, revision.0, &mut out);
        let mut next = self.first;
        while let Some(mut rows) = next {
            summary.add(&rows, |_| Ok(()))?;
            restart_at(revision.0, &mut rows)?;
            writer.write_rows(&rows, &mut out);
            write(&out)?;
            out.clear();
            next = self.reader.rows()?;
        }
        writer.write_end(&mut out);
        write(&out)?;
        Ok(summary)
    }
}
