//! Restoring backups into new clusters.

use std::{
    fs,
    io::{self, BufReader, Read},
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use bytes::{Buf, Bytes};
use coracle_core::{ClusterFormat, ClusterId, GroupId, Incarnation, Index, NodeId, Term};
use coracle_level::{
    Revision,
    machine::{BackupSummary, LevelMachine, LevelOptions},
};
use coracle_node::{
    Configuration, has_tombstone,
    internal::{is_restoring, set_restoring},
    machine_record,
};
use coracle_storage::{Identity, LogBatch, MachineId, MachineKind, StateMachine, StorageError, Store, files};

use super::{
    GROUP, PIECE_BYTES, Position, RecoveryError, RestoredGroup, check_format,
    format::{Decoder, Header},
    new_cluster::{FirstSnapshot, Target, group_id, membership_entry, reserve},
    new_id,
    pending::{self, PendingRestore},
    rename::hold_during_rename,
    start_position,
    stopped_node::BackupReader,
};
use crate::{
    BuildError, StorageUrl, StoreOptions,
    archive::ArchiveRecord,
    combined::store_group,
    incomplete_restore::{check_not_recovering, incomplete_restore, with_suffix},
    open_store_with,
    overlay::Overlay,
};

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

/// Restores a key-value backup into a new single-node cluster at `url`, which must be empty. Other nodes can join once
/// the node has started. For other state machines and groups, use [`Recovery::restore`](crate::Recovery::restore).
///
/// The cluster and the node get new IDs, so nodes and clients from the original cluster are rejected.
///
/// The cluster starts at least 10^9 above the backup's revision, and not below the Unix time in microseconds, so it
/// does not reuse revisions or lease IDs that were issued after the backup. A later restore of the same backup starts
/// higher, and terms skip ahead likewise. That relies on the clock; use [`restore_at`] if it cannot be trusted.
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
    let restored = with_new_store(url, options, |target| {
        cluster_name.clone_into(&mut target.identity.cluster_name);
        restore_group(target, GROUP, backup, Accepted::KeyValue(revision))
    });
    match restored {
        Ok((RestoredGroup { cluster, node, index, .. }, Some(backup))) => {
            Ok(RestoredCluster { cluster, node, backup, revision: Revision(index.0) })
        }
        Ok((_, None)) => unreachable!("a key-value backup has a summary"),
        // Callers of this function match on the storage error.
        Err(RecoveryError::InvalidBackup { reason }) => Err(StorageError::damaged("the snapshot", reason).into()),
        Err(error) => Err(error),
    }
}

/// Creates a store at the empty location `url`, fills it and closes it. A new directory appears only if `fill`
/// succeeds.
pub(super) fn with_new_store<T>(
    url: &StorageUrl,
    options: &StoreOptions,
    fill: impl FnOnce(&mut Target) -> Result<T, RecoveryError>,
) -> Result<T, RecoveryError> {
    check_not_recovering(url)?;
    let _pending = PendingRestore::begin(url)?;
    let create = |url: &StorageUrl| {
        let store = open_store_with(url, options)?;
        if store.identity()?.is_some() || !store.log().recover(GROUP, 0)?.is_empty() {
            return Err(RecoveryError::NotEmpty { place: url.to_string() });
        }
        let filled = fill(&mut new_target(store.clone(), url.to_string())?)?;
        store.close();
        Ok(filled)
    };
    let directory = match url {
        StorageUrl::File { path, .. } | StorageUrl::Sled { path } if !path.exists() => path,
        // An existing directory may be a mount point, which cannot be renamed.
        _ => return create(url),
    };
    let part = with_suffix(directory, ".part");
    if part.exists() {
        let is_empty = fs::read_dir(&part).is_ok_and(|mut files| files.next().is_none());
        if !is_empty && !part.join("lock").is_file() {
            // This directory was not created by a restore.
            return Err(RecoveryError::NotEmpty { place: part.display().to_string() });
        }
        // Another process may still be writing this data, in which case it holds the lock.
        let _lock = files::lock(&part)?;
        clear(&part).map_err(files::io("delete the contents of", &part))?;
    }
    let created = create(&relocated(url, &part));
    // The lock is free when the store has completed its writes.
    let _lock = match files::lock(&part) {
        Ok(lock) => hold_during_rename(lock),
        Err(error) => return created.and(Err(error.into())),
    };
    let restored = created.and_then(|restored| Ok(files::rename(&part, directory).map(|()| restored)?));
    if restored.is_err() {
        // The caller gets the first error.
        let _ = fs::remove_dir_all(&part);
    }
    restored
}

/// Deletes an earlier restore's data. The directory stays, because it keeps a node from starting, and so does the lock.
fn clear(part: &Path) -> io::Result<()> {
    for entry in fs::read_dir(part)? {
        match entry? {
            entry if entry.file_name() == "lock" => {}
            entry if entry.file_type()?.is_dir() => fs::remove_dir_all(entry.path())?,
            entry => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

/// Returns the URL for the same storage engine in another directory.
pub(super) fn relocated(url: &StorageUrl, directory: &Path) -> StorageUrl {
    let mut url = url.clone();
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = &mut url {
        directory.clone_into(path);
    }
    url
}

/// Returns a target that gets its identity with its first group.
pub(super) fn new_target(store: Arc<dyn Store>, place: String) -> Result<Target, RecoveryError> {
    let identity = Identity {
        node: NodeId(new_id()?),
        incarnation: Incarnation(new_id()?),
        engine: store.engine().to_owned(),
        cluster_name: String::new(),
        clusters: [].into(),
        format: 1,
    };
    Ok(Target { store, identity, is_new: true, holds_state: false, process: None, issued: Index::ZERO, place })
}

/// The backups that a restore accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Accepted<'a> {
    AnyMachine,
    /// Only those of the typed state machine with this name, in memory or in tables.
    Machine(&'a MachineId),
    /// Only the key-value store's, which may start at a requested revision.
    KeyValue(Option<Revision>),
}

/// Restores a backup as a new group. For a key-value backup, also returns its summary.
pub(super) fn restore_group(
    target: &mut Target,
    group: GroupId,
    backup: &mut dyn Read,
    accepted: Accepted<'_>,
) -> Result<(RestoredGroup, Option<BackupSummary>), RecoveryError> {
    let store = target.store.clone();
    let log = target.store.log();
    check_unused(target, group)?;
    // In a store without an identity, an unfinished snapshot of group 1 marks an interrupted restore, so it must exist
    // before the first read can block.
    let mut marker = target.is_new.then(|| FirstSnapshot::begin(&*store, GROUP)).transpose()?;
    store.directory().filter(|_| marker.is_some()).map_or(Ok(()), pending::hand_over)?;
    let has_visible_marker = target.is_new
        && (store.directory().and_then(incomplete_restore).is_some() || store.has_begun_snapshot(GROUP)?);
    // Otherwise the side log holds the mark, until the identity names the group's cluster.
    let needs_mark =
        !has_visible_marker && !target.identity.clusters.contains_key(&group) && !is_restoring(&*log, group)?;
    if needs_mark {
        set_restoring(&*log, group, true)?;
    }
    let snapshot = marker.take_if(|_| group == GROUP).map_or_else(|| FirstSnapshot::begin(&*store, group), Ok);
    let restored = snapshot.map_err(Into::into).and_then(|it| fill_group(target, group, it, backup, accepted));
    if needs_mark && restored.is_err() && is_restoring(&*log, group).unwrap_or(false) {
        // The caller gets the first error.
        let _ = set_restoring(&*log, group, false);
    }
    restored
}

/// Copies a backup to a group's first snapshot, and starts its log.
fn fill_group(
    target: &mut Target,
    group: GroupId,
    mut snapshot: FirstSnapshot,
    backup: &mut dyn Read,
    accepted: Accepted<'_>,
) -> Result<(RestoredGroup, Option<BackupSummary>), RecoveryError> {
    let store = target.store.clone();
    let (mut decoder, header) = Decoder::open(BufReader::with_capacity(PIECE_BYTES, backup))?;
    // A backup without a header may come from a custom wrapper around the key-value store, so it has no known owner.
    let owner = header.as_ref().map(|header| machine_record(group, header.machine.clone()));
    let Header { machine, origin } = header.unwrap_or_default();
    let requested = match accepted {
        Accepted::KeyValue(_) if origin.is_some() => {
            return Err(RecoveryError::CustomMachine { place: "the backup".to_owned(), machine });
        }
        Accepted::KeyValue(requested) => requested,
        Accepted::Machine(expected)
            if ![expected.kind, MachineKind::Tables].contains(&machine.kind)
                || machine.name.as_ref().is_some_and(|_| machine.name != expected.name) =>
        {
            let expected = expected.clone();
            return Err(BuildError::from(Configuration::StateMachine { group, found: machine, expected }).into());
        }
        Accepted::AnyMachine | Accepted::Machine(_) => None,
    };
    let (membership, data_index, start, summary) = if let Some(origin) = origin {
        let unknown = RecoveryError::Format { found: origin.format, supported: coracle_core::FORMAT_MAX };
        ClusterFormat::of(origin.format).ok_or(unknown)?;
        let membership = target.new_membership(origin.format)?;
        let last = Position { index: origin.index.max(target.issued), term: origin.term };
        let start = start_position(last, None, SystemTime::now())?;
        Frames::pass(&mut decoder, |frames| snapshot.copy_state(frames, [origin.cluster, membership.cluster], start))?;
        (membership, origin.index, start, None)
    } else {
        let state = target.holds_state.then(|| store.kv(group)).transpose()?.filter(|kv| kv.roles().incoming.is_some());
        if state.is_some() {
            // The rows get page checksums, which locks out older versions even if the backup came from one.
            target.identity.raise_format(ClusterFormat::V0_1_2.number());
        }
        let (summary, start) = snapshot.copy_key_values(&mut decoder.rest, requested, target.issued, state)?;
        check_format(summary.format)?;
        (target.new_membership(summary.format)?, Index(summary.revision.0), start, Some(summary))
    };

    let record = decoder.lineage.map(|parent| ArchiveRecord { parent: Some(parent), ..ArchiveRecord::default() });
    let membership = membership.with_archive_record(&record.map(|record| record.to_bytes()).unwrap_or_default());

    let _stopped = if decoder.has_store { reserve(target, group_id(store_group(group).0)?)? } else { None };
    let beside = decoder.has_store.then(|| CopiedStore::read(target, store_group(group), &mut decoder.rest));
    let beside = beside.transpose()?;

    target.record_cluster(group, &membership)?;
    let cluster = membership.cluster;
    let index = start.index;
    let entry = membership_entry(index.next(), start.term, &membership);
    let mut first = snapshot.commit(group, start, membership)?;
    if origin.is_some() {
        first.entries = entry.into();
    }
    let mut batches: Vec<LogBatch> = owner.into_iter().chain([first]).collect();
    // One write starts both logs, so an interrupted restore leaves both groups empty.
    if let Some(store) = beside {
        batches.extend(store.commit(target)?);
    }
    store.log().write(&batches)?;
    let node = target.identity.node;
    Ok((RestoredGroup { group: group.0, cluster, node, machine, data_index, index, entries_lost: 0 }, summary))
}

fn check_unused(target: &Target, group: GroupId) -> Result<(), RecoveryError> {
    let log = target.store.log();
    if !log.recover(group, 0)?.is_empty() {
        return Err(RecoveryError::NotEmpty { place: target.place_of(group) });
    }
    if has_tombstone(&*log, group)? {
        return Err(RecoveryError::Deleted { place: target.place_of(group) });
    }
    Ok(())
}

/// The key-value store that follows a typed state machine in a backup. Dropping it deletes the copy.
struct CopiedStore {
    group: GroupId,
    snapshot: FirstSnapshot,
    start: Position,
    format: u32,
}

impl CopiedStore {
    fn read(target: &Target, group: GroupId, backup: &mut dyn Read) -> Result<CopiedStore, RecoveryError> {
        check_unused(target, group)?;
        let mut snapshot = FirstSnapshot::begin(&*target.store, group)?;
        let (summary, start) = snapshot.copy_key_values(backup, None, target.issued, None)?;
        check_format(summary.format)?;
        Ok(CopiedStore { group, snapshot, start, format: summary.format })
    }

    /// Returns the writes that start the group's log.
    fn commit(self, target: &mut Target) -> Result<[LogBatch; 2], RecoveryError> {
        let membership = target.new_membership(self.format)?;
        target.record_cluster(self.group, &membership)?;
        let owner = machine_record(self.group, MachineId::new(MachineKind::KeyValue, None));
        Ok([owner, self.snapshot.commit(self.group, self.start, membership)?])
    }
}

/// Starts a group as a key-value store without keys or users.
pub(super) fn create_empty_store(target: &mut Target, group: GroupId, format: u32) -> Result<(), RecoveryError> {
    let mut machine = LevelMachine::open(Arc::new(Overlay::empty()), LevelOptions::default())?;
    machine.apply(&[membership_entry(Index(1), Term(1), &target.new_membership(format)?)], &mut Vec::new())?;
    let batches = CopiedStore::read(target, group, &mut BackupReader::new(machine.snapshot()?))?.commit(target)?;
    Ok(target.store.log().write(&batches)?)
}

/// Reads a backup's frames as one snapshot.
pub(super) struct Frames<'a, R> {
    /// `None` after the last frame.
    decoder: Option<&'a mut Decoder<R>>,
    piece: Bytes,
    /// The cause, which the reader's own error would obscure.
    failure: Option<RecoveryError>,
}

impl<R: Read> Frames<'_, R> {
    /// Passes the snapshot to `read`.
    pub(super) fn pass(
        decoder: &mut Decoder<R>,
        read: impl FnOnce(&mut dyn Read) -> Result<(), RecoveryError>,
    ) -> Result<(), RecoveryError> {
        let mut frames = Frames { decoder: Some(decoder), piece: Bytes::new(), failure: None };
        let result = read(&mut frames);
        frames.failure.map_or(result, Err)
    }
}

impl<R: Read> Read for Frames<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(decoder) = self.decoder.as_mut().filter(|_| self.piece.is_empty()) {
            match decoder.next_piece() {
                Ok(Some(piece)) => self.piece = piece.into(),
                Ok(None) => self.decoder = None,
                Err(error) => return Err(io::Error::other(self.failure.insert(error).to_string())),
            }
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
