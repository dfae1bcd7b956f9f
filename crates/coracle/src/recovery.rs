//! Reads the data of stopped nodes, and creates clusters from backups.

use std::{
    fs,
    io::{self, Read},
    ops::Bound,
    sync::Arc,
};

use bytes::{Buf, Bytes};
use coracle_core::{
    Base, ClusterId, FORMAT_MAX, GroupId, HardState, Incarnation, Index, LogRead, MemberRole, Membership, NodeId,
    NodeRecord, Recovered, SnapshotMeta, Term,
};
use coracle_level::{BackupSummary, LevelMachine, LevelOptions, read_backup};
use coracle_replica::{Start, recover};
use coracle_storage::{
    Identity, KvStore, LogBatch, LogStore, ScanRange, SnapshotSource, SnapshotWriter, StateMachine, StorageError,
    Store, files,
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

/// Reasons why the data of a stopped node cannot be used, or a backup cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// There is no node's data.
    #[error("{place} has no data of a node")]
    NoNode {
        /// Location of the data.
        place: String,
    },
    /// The node has not belonged to a cluster yet.
    #[error("the node in {place} has not belonged to a cluster yet, and has no data")]
    NoCluster {
        /// Location of the data.
        place: String,
    },
    /// The node waits for a snapshot from the leader, and has no usable state.
    #[error("the node in {place} has no complete copy of the data: its state ends before its log begins")]
    Incomplete {
        /// Location of the data.
        place: String,
    },
    /// The new cluster needs an empty place for its data.
    #[error("{place} already has the data of a node")]
    NotEmpty {
        /// Location of the data.
        place: String,
    },
    /// A newer version wrote the data.
    #[error("the data has cluster format {found}, and this version supports up to {supported}")]
    Format {
        /// Format of the data.
        found: u32,
        /// Latest format that this version supports.
        supported: u32,
    },
    /// The data belongs to an application's own state machine.
    #[error("{place} contains no key-value data: it belongs to {machine}; use the application that wrote it")]
    CustomMachine {
        /// Location of the data.
        place: String,
        /// The state machine that owns the data.
        machine: coracle_storage::MachineId,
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

/// Data of a node that does not run, as far as it is about the key-value store. The store stays locked until this is dropped.
///
/// Reading changes nothing but what a start of the node would repair, too. The node can therefore start again afterwards.
pub struct StoppedNode {
    identity: Identity,
    start: Start,
    machine: LevelMachine,
    log: Arc<dyn LogStore>,
    damaged_state: Option<String>,
}

impl StoppedNode {
    /// Opens the data of a stopped node.
    ///
    /// # Errors
    /// Returns an error if there is no such data, the node runs, or the data is damaged beyond the repairs of a start.
    pub fn open(url: &StorageUrl, options: &StoreOptions) -> Result<StoppedNode, RecoveryError> {
        let place = || url.to_string();
        let store = open_stopped(url, options)?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        let identity = store.identity()?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        check_format(identity.format())?;
        if let Some(machine) = crate::owner::find_custom(&*store, GROUP)? {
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

    /// Returns the contents of the node's log, without its entries.
    pub fn log(&self) -> &Recovered {
        &self.start.recovered
    }

    /// Returns descriptions of the damaged snapshots. The node does not need them.
    pub fn damaged_snapshots(&self) -> &[String] {
        &self.start.damaged_snapshots
    }

    /// Returns a description of the damage if the key-value data is damaged. The node and its backup then have the data from the snapshot and the log.
    pub fn damaged_state(&self) -> Option<&str> {
        self.damaged_state.as_deref()
    }

    /// Returns the membership in force at the end of the log.
    pub fn membership(&self) -> Option<&Membership> {
        let Recovered { memberships, base, .. } = self.log();
        memberships.last().map(|(_, latest)| latest).or(base.membership.as_ref())
    }

    /// Returns the term and the index of the last entry that a backup can have: the one before the first damaged entry that the state lacks, or the last one.
    pub fn end(&self) -> (Term, Index) {
        let Recovered { base, terms, damaged, last_index, applied, .. } = self.log();
        let damaged = damaged.iter().find(|damaged| *damaged > applied);
        let end = damaged.map_or(*last_index, |damaged| Index(damaged.0 - 1));
        let term = terms.iter().rev().find(|(first, _)| *first <= end).map_or(base.term, |(_, term)| *term);
        (term, end)
    }

    /// Returns a backup of the data with all entries up to [`end`](StoppedNode::end).
    ///
    /// The last entries may not be committed, so their writes have an unknown outcome for the clients. A backup without them could lack acknowledged writes.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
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

/// Opens the key-value data of a stopped node. If it is damaged, and a start would rebuild it, returns empty data and a description of the damage.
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

/// Reader of a backup that is being taken.
pub struct BackupReader {
    source: Box<dyn SnapshotSource>,
    piece: Bytes,
}

impl BackupReader {
    /// Returns the reader of a backup, for example of [`Kv::backup`](coracle_level::Kv::backup).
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

/// A cluster that was created from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredCluster {
    /// ID of the new cluster.
    pub cluster: ClusterId,
    /// ID of its first node.
    pub node: NodeId,
    /// Facts about the backup.
    pub backup: BackupSummary,
}

/// Creates a cluster with the data of a backup. Its first node has its data in the empty place `url`, and is the only member when it starts. Others can join it.
///
/// The cluster and the node have new IDs, so that nodes and clients of an earlier cluster with the same data are refused.
///
/// A new directory gets its name when it is complete. Until then, the data is in `NAME.part` beside it, which the next call for the same directory deletes.
/// A node does not start in a directory with an [incomplete restore](crate::incomplete_restore()).
///
/// # Errors
/// Returns an error if the place is not empty, the backup is damaged, or the store cannot be written.
pub fn restore(
    url: &StorageUrl,
    options: &StoreOptions,
    cluster_name: &str,
    backup: &mut dyn Read,
) -> Result<RestoredCluster, RecoveryError> {
    let directory = match url {
        StorageUrl::File { path, .. } | StorageUrl::Sled { path } if !path.exists() => path,
        // An existing directory may be a mount point, whose name cannot change.
        _ => return create(url, options, cluster_name, backup),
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
    let created = create(&unfinished, options, cluster_name, backup);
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
) -> Result<RestoredCluster, RecoveryError> {
    let store = open_store_with(url, options)?;
    if store.identity()?.is_some() || !store.log().recover(GROUP, 0)?.is_empty() {
        return Err(RecoveryError::NotEmpty { place: url.to_string() });
    }
    let mut copy = SnapshotCopy::new(backup, store.snapshots(GROUP)?.begin()?);
    let backup = match read_backup(&mut copy, |_| Ok(())) {
        Ok(backup) => backup,
        Err(error) => return Err(copy.failure.take().unwrap_or(error).into()),
    };
    check_format(backup.format)?;
    let (index, term) = (Index(backup.revision.0), Term(1));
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
    // With an identity and without a log, a node refuses to start. An interrupted call therefore leaves no cluster without data.
    store.set_identity(&identity)?;
    copy.commit(index, term, &membership)?;
    let base = Base { index, term, membership_index: index, membership: Some(membership) };
    let hard_state = HardState { term, commit_index: index, ..HardState::default() };
    let batch = LogBatch { hard_state: Some(hard_state), base: Some(base), ..LogBatch::append(GROUP, Vec::new()) };
    store.log().write(&[batch])?;
    store.close();
    Ok(RestoredCluster { cluster, node, backup })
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

/// Reader of a backup that writes all that it reads to a snapshot.
struct SnapshotCopy<'a> {
    from: &'a mut dyn Read,
    to: Box<dyn SnapshotWriter>,
    piece: Bytes,
    hasher: crc32fast::Hasher,
    /// Error of the snapshot's store.
    failure: Option<StorageError>,
}

impl<'a> SnapshotCopy<'a> {
    fn new(from: &'a mut dyn Read, to: Box<dyn SnapshotWriter>) -> SnapshotCopy<'a> {
        SnapshotCopy { from, to, piece: Bytes::new(), hasher: crc32fast::Hasher::new(), failure: None }
    }

    /// Makes the snapshot complete, as one of the state at `index`.
    fn commit(self, index: Index, term: Term, membership: &Membership) -> Result<(), StorageError> {
        let meta = SnapshotMeta {
            content: new_id()?,
            last_included_index: index,
            last_included_term: term,
            membership_index: index,
            membership: membership.clone(),
            size: self.to.offset(),
            checksum: self.hasher.finalize(),
        };
        self.to.commit(&meta)
    }
}

impl Read for SnapshotCopy<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            (&mut *self.from).take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
            if let Err(error) = self.to.write(&piece) {
                let text = error.to_string();
                self.failure = Some(error);
                return Err(io::Error::other(text));
            }
            self.hasher.update(&piece);
            self.piece = piece.into();
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
