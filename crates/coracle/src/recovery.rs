//! Reading a stopped node's data, and restoring clusters from backups.

use std::{
    fs,
    io::{self, BufReader, Read},
    ops::Bound,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::{Buf, Bytes};
use coracle_core::{
    Base, ClusterId, FORMAT_MAX, GroupId, HardState, Incarnation, Index, LogRead, MemberRole, Membership, NodeId,
    NodeRecord, Recovered, SnapshotMeta, Term,
};
use coracle_level::{
    Revision,
    machine::{BackupCopy, BackupSummary, LevelMachine, LevelOptions},
};
use coracle_replica::{Start, recover};
use coracle_storage::{
    Identity, KvStore, LogBatch, LogStore, ScanRange, SnapshotSource, StateMachine, StorageError, Store, files,
};

use crate::{
    BuildError, StorageUrl, StoreOptions, incomplete_restore::part_of, open::open_stopped, open_store_with,
    overlay::Overlay,
};

/// Group of a node in a process of its own.
const GROUP: GroupId = GroupId(1);
/// Maximum size of the entries that are read from the log at once.
const ENTRY_BYTES: usize = 4 << 20;
/// Number of rows that are read at once.
const PAGE_ROWS: usize = 4096;
/// Number of bytes of a backup or of rows that are read or written at once.
const PIECE_BYTES: usize = 1 << 20;
/// Minimum number of revisions that a restore skips, to cover those that the old cluster issued after the backup.
const REVISION_GAP: u64 = 1_000_000_000;
/// Highest revision at which a restored cluster may start. JavaScript and Lua represent integers exactly only below
/// 2^53, and this leaves 10^15 revisions until then. Unix time in microseconds reaches it in the year 2223.
const START_REVISION_MAX: u64 = 8_000_000_000_000_000;

/// Error from reading a stopped node's data or restoring a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The location contains no node data.
    #[error("no node data found in {place}")]
    NoNode {
        /// Location of the data.
        place: String,
    },
    /// The node never joined a cluster.
    #[error("the node in {place} never joined a cluster and has no data")]
    NoCluster {
        /// Location of the data.
        place: String,
    },
    /// The node was waiting for a snapshot from the leader, and has no usable state.
    #[error("the node in {place} has incomplete data: its state is older than its first log entry")]
    Incomplete {
        /// Location of the data.
        place: String,
    },
    /// A restore needs an empty location.
    #[error("{place} already contains node data")]
    NotEmpty {
        /// Location of the data.
        place: String,
    },
    /// A newer version wrote the data.
    #[error("unsupported cluster format {found}: this version supports up to {supported}")]
    Format {
        /// The data's format.
        found: u32,
        /// The newest format that this version supports.
        supported: u32,
    },
    /// The data belongs to a custom state machine.
    #[error("{place} contains no key-value data: it belongs to {machine}; use the application that wrote it")]
    CustomMachine {
        /// Location of the data.
        place: String,
        /// The state machine that owns the data.
        machine: coracle_storage::MachineId,
    },
    /// The requested revision would move the data back in time.
    #[error("revision {requested} is too low: the data is already at revision {backup}")]
    RevisionTooLow {
        /// The requested revision.
        requested: Revision,
        /// The backup's revision.
        backup: Revision,
    },
    /// The starting revision, whether requested or derived from the clock, is too close to 2^53.
    #[error("revision {revision} is too high: a restored cluster must start at or below {max} to stay below 2^53")]
    RevisionTooHigh {
        /// The revision at which the cluster would start.
        revision: Revision,
        /// Highest allowed starting revision.
        max: Revision,
    },
    /// The store cannot be opened, read or written.
    #[error(transparent)]
    Store(#[from] BuildError),
}

impl From<StorageError> for RecoveryError {
    fn from(error: StorageError) -> RecoveryError {
        RecoveryError::Store(error.into())
    }
}

/// A stopped node's key-value data. The store stays locked until this is dropped.
///
/// Opening it makes only the repairs that a normal start would make, so the node can be restarted afterwards.
pub struct StoppedNode {
    identity: Identity,
    start: Start,
    machine: LevelMachine,
    log: Arc<dyn LogStore>,
    damaged_state: Option<String>,
}

impl StoppedNode {
    /// Opens a stopped node's data.
    ///
    /// # Errors
    /// Fails if there is no data, if the node is running, or if the data is too corrupt for a normal start to repair.
    pub fn open(url: &StorageUrl, options: &StoreOptions) -> Result<StoppedNode, RecoveryError> {
        let place = || url.to_string();
        let store = open_stopped(url, options)?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        let identity = store.identity()?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        check_format(identity.format())?;
        if let Some(machine) = crate::stored_machine::find_custom(&*store, GROUP)? {
            return Err(RecoveryError::CustomMachine { place: place(), machine });
        }
        let (log, snapshots) = (store.log(), store.snapshots(GROUP)?);
        let (data, damaged_state) = open_data(&*store, url)?;
        let mut machine = LevelMachine::open(Arc::new(data), LevelOptions::default())?;
        let start = recover(&*log, &*snapshots, &mut machine, GROUP, 0)?;
        let start = start.filter(|start| start.recovered.last_index > Index::ZERO);
        let start = start.ok_or_else(|| RecoveryError::NoCluster { place: place() })?;
        if start.recovered.applied < start.recovered.base.index {
            return Err(RecoveryError::Incomplete { place: place() });
        }
        Ok(StoppedNode { identity, start, machine, log, damaged_state })
    }

    /// Returns the node's identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the log's metadata, without its entries.
    pub fn log(&self) -> &Recovered {
        &self.start.recovered
    }

    /// Describes any corrupt snapshots. The node does not need them.
    pub fn damaged_snapshots(&self) -> &[String] {
        &self.start.damaged_snapshots
    }

    /// Describes the corruption, if the key-value data is corrupt. Both the node and its backup then rebuild the data
    /// from the snapshot and the log.
    pub fn damaged_state(&self) -> Option<&str> {
        self.damaged_state.as_deref()
    }

    /// Returns the latest membership in the log.
    pub fn membership(&self) -> Option<&Membership> {
        let Recovered { memberships, base, .. } = self.log();
        memberships.last().map(|(_, latest)| latest).or(base.membership.as_ref())
    }

    /// Returns the term and index of the last entry that a backup can include. This is the end of the log, or the entry
    /// before the first corrupt entry that has not been applied.
    pub fn end(&self) -> (Term, Index) {
        let Recovered { base, terms, damaged, last_index, applied, .. } = self.log();
        let damaged = damaged.iter().find(|damaged| *damaged > applied);
        let end = damaged.map_or(*last_index, |damaged| Index(damaged.0 - 1));
        let term = terms.iter().rev().find(|(first, _)| *first <= end).map_or(base.term, |(_, term)| *term);
        (term, end)
    }

    /// Returns a backup that includes every entry up to [`end`](StoppedNode::end).
    ///
    /// The last few entries may be uncommitted, so their clients saw an unknown outcome. They are included because
    /// omitting them could lose acknowledged writes.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn backup(&mut self) -> Result<BackupReader, RecoveryError> {
        let (_, end) = self.end();
        let mut replies = Vec::new();
        while self.machine.applied().applied < end {
            let next = self.machine.applied().applied.next();
            match self.log.read(GROUP, next, end, ENTRY_BYTES)? {
                LogRead::Entries(entries) => self.machine.apply(&entries, &mut replies)?,
                LogRead::Compacted => return Err(StorageError::Compacted { base: next }.into()),
                LogRead::Damaged { at } => {
                    return Err(StorageError::damaged("the log", format!("entry {at} cannot be read")).into());
                }
            }
            replies.clear();
        }
        Ok(BackupReader::new(self.machine.snapshot()?))
    }
}

/// Opens the key-value data of a stopped node. If it is damaged, and a start would rebuild it, returns empty data and a
/// description of the damage.
fn open_data(store: &dyn Store, url: &StorageUrl) -> Result<(Overlay, Option<String>), StorageError> {
    let mut kv = store.kv(GROUP);
    let is_rebuilt = matches!(url, StorageUrl::File { .. });
    if is_rebuilt {
        kv = kv.and_then(|kv| read_rows(&*kv).map(|()| kv));
    }
    match kv {
        Err(error @ StorageError::Damaged { .. }) if is_rebuilt => Ok((Overlay::empty(), Some(error.to_string()))),
        kv => Ok((Overlay::new(kv?)?, None)),
    }
}

/// Reads all rows, because most damage is only found then.
fn read_rows(kv: &dyn KvStore) -> Result<(), StorageError> {
    let mut range = ScanRange::all();
    while let Some((last, _)) = kv.scan(&range, PAGE_ROWS, PIECE_BYTES)?.pop() {
        range.from = Bound::Excluded(last);
    }
    Ok(())
}

/// Streams a backup as it is being taken.
pub struct BackupReader {
    source: Box<dyn SnapshotSource>,
    piece: Bytes,
}

impl BackupReader {
    /// Wraps a backup source, such as the result of [`Kv::backup`](coracle_level::store::Kv::backup).
    pub fn new(source: Box<dyn SnapshotSource>) -> BackupReader {
        BackupReader { source, piece: Bytes::new() }
    }
}

impl Read for BackupReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.source.read(PIECE_BYTES).map_err(io::Error::other)? {
                Some(piece) => self.piece = piece,
                None => return Ok(0),
            }
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

/// A cluster restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredCluster {
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// The first node's ID.
    pub node: NodeId,
    /// A summary of the backup.
    pub backup: BackupSummary,
    /// The revision that the new cluster starts at. New revisions and lease IDs are greater.
    pub revision: Revision,
}

/// Restores a backup into a new single-node cluster at `url`, which must be empty. Other nodes can join once the node
/// has started.
///
/// The cluster and the node get new IDs, so nodes and clients from the original cluster are rejected.
///
/// The cluster starts at the backup's revision plus 10^9, or at the Unix time in microseconds if that is larger, so it
/// does not reuse revisions or lease IDs that were issued after the backup. Only the clock keeps two restores of the
/// same backup apart; use [`restore_at`] if it cannot be trusted.
///
/// A new directory is built as `NAME.part` and renamed when it is complete. The next restore into the same directory
/// deletes a leftover `NAME.part`. A node refuses to start on an [incomplete restore](crate::incomplete_restore()).
///
/// # Errors
/// Fails if the location is not empty, the backup is corrupt, or the store cannot be written.
pub fn restore(
    url: &StorageUrl,
    options: &StoreOptions,
    cluster_name: &str,
    backup: &mut dyn Read,
) -> Result<RestoredCluster, RecoveryError> {
    restore_at(url, options, cluster_name, backup, None)
}

/// Like [`restore`], but starts the cluster at `revision` if one is given. Choose a revision above any that clients
/// may have seen.
///
/// # Errors
/// As for [`restore`]. Also fails if `revision` is below the backup's revision or above 8 × 10^15.
pub fn restore_at(
    url: &StorageUrl,
    options: &StoreOptions,
    cluster_name: &str,
    backup: &mut dyn Read,
    revision: Option<Revision>,
) -> Result<RestoredCluster, RecoveryError> {
    let directory = match url {
        StorageUrl::File { path, .. } | StorageUrl::Sled { path } if !path.exists() => path,
        // An existing directory may be a mount point, whose name cannot change.
        _ => return create(url, options, cluster_name, backup, revision),
    };
    let part = part_of(directory);
    if part.exists() {
        let is_empty = fs::read_dir(&part).is_ok_and(|mut files| files.next().is_none());
        if !is_empty && !part.join("lock").is_file() {
            // No restore has created this directory.
            return Err(RecoveryError::NotEmpty { place: part.display().to_string() });
        }
        // Another process may still write this data, and has locked it then.
        let _lock = files::lock(&part)?;
        fs::remove_dir_all(&part).map_err(files::io("delete", &part))?;
    }
    let mut unfinished = url.clone();
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = &mut unfinished {
        path.clone_from(&part);
    }
    let created = create(&unfinished, options, cluster_name, backup, revision);
    // The lock is free when the store has completed its writes.
    let _lock = match files::lock(&part) {
        Ok(lock) => lock,
        Err(error) => return created.and(Err(error.into())),
    };
    let restored = created.and_then(|restored| Ok(files::rename(&part, directory).map(|()| restored)?));
    if restored.is_err() {
        // The caller gets the first error.
        let _ = fs::remove_dir_all(&part);
    }
    restored
}

/// Writes the data of a new cluster to the empty place `url`.
fn create(
    url: &StorageUrl,
    options: &StoreOptions,
    cluster_name: &str,
    backup: &mut dyn Read,
    requested: Option<Revision>,
) -> Result<RestoredCluster, RecoveryError> {
    let store = open_store_with(url, options)?;
    if store.identity()?.is_some() || !store.log().recover(GROUP, 0)?.is_empty() {
        return Err(RecoveryError::NotEmpty { place: url.to_string() });
    }
    // An unfinished snapshot marks an interrupted restore, so it must exist before the first read can block.
    let mut snapshot = store.snapshots(GROUP)?.begin()?;
    let mut backup = BufReader::with_capacity(PIECE_BYTES, backup);
    let copy = BackupCopy::open(&mut backup)?;
    let revision = start_revision(copy.revision(), requested, SystemTime::now())?;
    let mut hasher = crc32fast::Hasher::new();
    let backup = copy.write(revision, |bytes| {
        hasher.update(bytes);
        bytes.chunks(PIECE_BYTES).try_for_each(|piece| snapshot.write(piece))
    })?;
    check_format(backup.format)?;
    let (index, term) = (Index(revision.0), Term(1));
    let (cluster, node) = (ClusterId(new_id()?), NodeId(new_id()?));
    let mut identity = Identity {
        node,
        incarnation: Incarnation(new_id()?),
        engine: store.engine().to_owned(),
        cluster_name: cluster_name.to_owned(),
        clusters: [(GROUP, cluster)].into(),
    };
    let membership = Membership::new(cluster, vec![record(&identity)]).with_format(backup.format);
    identity.raise_format(backup.format);
    // With an identity and without a log, a node refuses to start. An interrupted call therefore leaves no cluster
    // without data.
    store.set_identity(&identity)?;
    let meta = SnapshotMeta {
        content: new_id()?,
        last_included_index: index,
        last_included_term: term,
        membership_index: index,
        membership: membership.clone(),
        size: snapshot.offset(),
        checksum: hasher.finalize(),
    };
    snapshot.commit(&meta)?;
    let base = Base { index, term, membership_index: index, membership: Some(membership) };
    let hard_state = HardState { term, commit_index: index, ..HardState::default() };
    let batch = LogBatch { hard_state: Some(hard_state), base: Some(base), ..LogBatch::append(GROUP, Vec::new()) };
    store.log().write(&[batch])?;
    store.close();
    Ok(RestoredCluster { cluster, node, backup, revision })
}

/// Returns the revision at which a cluster restored from a backup at revision `backup` starts.
fn start_revision(backup: Revision, requested: Option<Revision>, now: SystemTime) -> Result<Revision, RecoveryError> {
    let micros = now.duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    let revision = requested.unwrap_or(Revision(backup.0.saturating_add(REVISION_GAP).max(micros)));
    if revision.0 > START_REVISION_MAX {
        return Err(RecoveryError::RevisionTooHigh { revision, max: Revision(START_REVISION_MAX) });
    }
    if revision < backup {
        return Err(RecoveryError::RevisionTooLow { requested: revision, backup });
    }
    Ok(revision)
}

fn check_format(found: u32) -> Result<(), RecoveryError> {
    if found <= FORMAT_MAX { Ok(()) } else { Err(RecoveryError::Format { found, supported: FORMAT_MAX }) }
}

/// Returns the record of a new cluster's only member. The node adds its addresses when it leads.
fn record(identity: &Identity) -> NodeRecord {
    NodeRecord {
        id: identity.node,
        incarnation: identity.incarnation,
        addresses: Vec::new(),
        client_address: String::new(),
        role: MemberRole::Voter,
        metadata: Bytes::new(),
    }
}

/// Returns a random ID. The lowest and the highest number are reserved.
fn new_id() -> Result<u64, StorageError> {
    let random = getrandom::u64()
        .map_err(|error| StorageError::io("get random numbers", io::Error::other(error.to_string())))?;
    Ok(random.clamp(1, u64::MAX - 1))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn start(backup: u64, requested: Option<u64>, micros: u64) -> Result<u64, RecoveryError> {
        let now = UNIX_EPOCH + Duration::from_micros(micros);
        start_revision(Revision(backup), requested.map(Revision), now).map(|revision| revision.0)
    }

    #[test]
    fn restore_starts_at_the_larger_of_the_gap_and_the_clock() {
        let now = 1_800_000_000_000_000;
        assert_eq!(start(122, None, now).unwrap(), now);
        assert_eq!(start(122, None, 0).unwrap(), 1_000_000_122);
        assert_eq!(start(now - 1, None, now).unwrap(), now + 999_999_999);
        let before_1970 = UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(start_revision(Revision(1), None, before_1970).unwrap(), Revision(1_000_000_001));
    }

    #[test]
    fn start_revision_is_between_the_backup_and_the_maximum() {
        for requested in [122, 500, START_REVISION_MAX] {
            assert_eq!(start(122, Some(requested), 1 << 53).unwrap(), requested);
        }
        assert!(matches!(start(122, Some(121), 0), Err(RecoveryError::RevisionTooLow { .. })));
        for (backup, requested, micros) in
            [(1, Some(START_REVISION_MAX + 1), 0), (1, None, 1 << 53), (u64::MAX, None, 0)]
        {
            assert!(matches!(start(backup, requested, micros), Err(RecoveryError::RevisionTooHigh { .. })));
        }
    }
}
