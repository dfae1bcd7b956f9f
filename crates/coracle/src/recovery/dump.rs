//! Reads a typed state machine's snapshot and log without its types, from a running or a stopped node.

use std::{future::poll_fn, pin::Pin, sync::Arc, task::Poll};

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, Index, SnapshotMeta};
use coracle_level::{
    Error,
    machine::{LevelMachine, LevelOptions},
};
use coracle_node::SubscriptionError;
use coracle_replica::Consistency;
use coracle_storage::{MachineKind, RowEngine, ScanRange, SnapshotSource, SnapshotStore, StateMachine, StorageError};
use coracle_typed::{
    internal::Encoding,
    wire::{Ineffective, Query, RUN_COMMANDS_MAX, Response},
};
use futures_util::Stream;

use super::{
    BackupError, GROUP, RecoveryError,
    directory::keep_owner,
    live_snapshot::LiveSnapshot,
    quorum_loss::memberships,
    replay::{read_entries, readable_end},
    stopped_node::OpenedStore,
};
use crate::{Node, StorageUrl, StoreOptions};

/// Size at which a page from a running node ends. Its last entry may be larger.
const PAGE_BYTES: usize = 256 << 10;

/// A snapshot's last index, and its bytes.
type IndexedSnapshot = (Index, Box<dyn SnapshotSource>);

/// Consecutive commands in a log.
#[derive(Debug, Default)]
pub struct LogPage {
    /// The index at which the page starts. It is above the requested one if that has been compacted.
    pub first: Index,
    /// Each command entry's index and data.
    pub entries: Vec<(Index, Bytes)>,
    /// The commands that had no effect, such as retries, in ascending order. A stopped node reports none.
    pub ineffective: Vec<u64>,
    /// The index at which the next page starts.
    pub next: Index,
    /// The last index that can be read so far.
    pub end: Index,
}

/// Takes a snapshot that includes every acknowledged command, and returns it with its index.
///
/// # Errors
/// Fails if the node has no typed state machine, cannot reach a quorum or cannot take a snapshot.
pub async fn read_state(node: &Node) -> Result<IndexedSnapshot, Error> {
    let applied = catch_up(node).await?;
    let snapshot = LiveSnapshot::take(node, applied).await.map_err(|error| match error {
        BackupError::Request(error) => unavailable(error),
        error => unavailable(error),
    })?;
    Ok((snapshot.origin.index, Box::new(snapshot)))
}

/// Returns the applied commands from index `from` on, or from the first index that is still available.
///
/// # Errors
/// Fails if the node has no typed state machine, cannot reach a quorum or cannot read its log.
pub async fn read_log(node: &Node, mut from: Index) -> Result<LogPage, Error> {
    let end = catch_up(node).await?;
    while from <= end {
        let (entries, next) = match read_available(node, from, end).await {
            Err(SubscriptionError::Compacted { first_available, .. }) => {
                from = first_available.max(from.next());
                continue;
            }
            read => read.map_err(unavailable)?,
        };
        // A run's commands precede its entry.
        let (known_from, ineffective) =
            ineffective(node, Index(from.0.saturating_sub(RUN_COMMANDS_MAX as u64)), next).await?;
        if from.0 >= known_from {
            return Ok(LogPage { first: from, entries, ineffective, next, end });
        }
        from = Index(known_from);
    }
    Ok(LogPage { first: from, next: from, end, ..LogPage::default() })
}

async fn catch_up(node: &Node) -> Result<Index, Error> {
    if !node.group().machine_id().kind.is_typed() {
        return Err(Error::Unsupported("this node has no typed state machine".to_owned()));
    }
    node.group().catch_up().await.map_err(unavailable)
}

/// Reads some entries without waiting for any after the `applied` index. Also returns the next index.
async fn read_available(
    node: &Node,
    from: Index,
    applied: Index,
) -> Result<(Vec<(Index, Bytes)>, Index), SubscriptionError> {
    let mut subscription = node.subscribe(from);
    let start = subscription.next_index();
    let mut entries = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES && subscription.next_index() <= applied {
        let next = poll_fn(|context| match Pin::new(&mut subscription).poll_next(context) {
            Poll::Pending if subscription.next_index() > start => Poll::Ready(None),
            polled => polled,
        });
        let Some(command) = next.await.transpose()? else { break };
        bytes += size_of::<Index>() + command.data.len();
        entries.push((command.index, command.data));
    }
    Ok((entries, subscription.next_index()))
}

async fn ineffective(node: &Node, from: Index, to: Index) -> Result<Ineffective, Error> {
    let reply = node.query(Query::Ineffective(from, to).encode(), Consistency::Stale).await.map_err(unavailable)?;
    match Response::decode(&reply.data) {
        Some(Response::Done(answer)) => Encoding::Lossless.decode(answer).map_err(Error::Protocol),
        _ => Err(unavailable("this node cannot tell yet which commands took effect")),
    }
}

fn unavailable(error: impl ToString) -> Error {
    Error::Unavailable(error.to_string())
}

/// A stopped node's typed data, which no state machine has to load. The methods block.
pub struct StoredData {
    opened: OpenedStore,
    kind: MachineKind,
}

impl StoredData {
    /// Opens and locks the data of the typed state machine with this name.
    ///
    /// # Errors
    /// Fails if there is no data, if the node is running, or if the data belongs to another state machine.
    pub fn open(url: &StorageUrl, name: &str) -> Result<StoredData, RecoveryError> {
        let opened = keep_owner(url, OpenedStore::open(url, &StoreOptions::default()))?;
        opened.check_typed(name, None).map(|machine| StoredData { opened, kind: machine.kind })
    }

    /// Returns whether an interrupted recovery has already added its new cluster to the log.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn is_recovering(&self) -> Result<bool, RecoveryError> {
        let log = self.opened.store.log().recover(GROUP, 0)?;
        let mut clusters = memberships(&log).map(|membership| membership.cluster);
        Ok(clusters.next().is_some_and(|first| clusters.any(|cluster| cluster != first)))
    }

    /// Returns the stored tables or else the latest snapshot with its index, if there is one. Reading it verifies its
    /// checksums.
    ///
    /// # Errors
    /// Fails if the tables cannot be opened, or the snapshots cannot be listed.
    pub fn snapshot(&self) -> Result<Option<IndexedSnapshot>, RecoveryError> {
        if self.kind == MachineKind::Tables {
            let engine = LevelMachine::open(self.opened.store.kv(GROUP)?, LevelOptions::default())?;
            let index = engine.applied().applied;
            // A store may keep the rows only in memory.
            if index > Index::ZERO {
                let source = engine.snapshot_rows(vec![ScanRange::all()]);
                return Ok(Some((index, Box::new(StoppedTables { source, _engine: engine }))));
            }
        }
        let snapshots = self.opened.store.snapshots(GROUP)?;
        let Some(meta) = snapshots.latest()? else { return Ok(None) };
        let index = meta.last_included_index;
        Ok(Some((index, Box::new(StoppedSnapshot { snapshots, meta, offset: 0, checksum: crc32fast::Hasher::new() }))))
    }

    /// Returns the commands from index `from` on, or from the log's start. The last ones may be uncommitted.
    ///
    /// # Errors
    /// Fails if the entry at that index is damaged.
    pub fn read_log(&self, from: Index) -> Result<LogPage, RecoveryError> {
        let log = self.opened.store.log();
        let found = log.recover(GROUP, 0)?;
        // The first entry is never a command, and storing the initial state may have deleted only that one.
        let first = if found.base.index > Index(1) { from.max(found.base.index.next()) } else { from };
        let start = first.max(found.base.index.next());
        let end = found.last_index;
        let readable = readable_end(&found.damaged, start, end);
        let batches = if start <= end { read_entries(&*log, GROUP, start, readable)? } else { Vec::new() };
        let commands = batches.iter().flat_map(EntryBatch::iter).filter(|(_, entry)| entry.kind == EntryKind::Command);
        let entries = commands.map(|(index, entry)| (index, entry.data.clone())).collect();
        let next = batches.last().map_or(end, EntryBatch::last).next();
        Ok(LogPage { first, entries, ineffective: Vec::new(), next, end })
    }
}

/// A stopped node's tables.
struct StoppedTables {
    source: Box<dyn SnapshotSource>,
    /// Keeps the source's pin valid.
    _engine: LevelMachine,
}

impl SnapshotSource for StoppedTables {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        self.source.read(bytes_max)
    }
}

/// A stopped node's snapshot.
struct StoppedSnapshot {
    snapshots: Arc<dyn SnapshotStore>,
    meta: SnapshotMeta,
    offset: u64,
    checksum: crc32fast::Hasher,
}

impl SnapshotSource for StoppedSnapshot {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        let is_left = self.offset < self.meta.size;
        let piece = if is_left { self.snapshots.read(self.meta.content, self.offset, bytes_max)? } else { None };
        let Some(piece) = piece.filter(|piece| !piece.is_empty()) else {
            let is_intact = !is_left && self.checksum.clone().finalize() == self.meta.checksum;
            return if is_intact { Ok(None) } else { Err(StorageError::damaged("the snapshot", "checksum mismatch")) };
        };
        self.offset += piece.len() as u64;
        self.checksum.update(&piece);
        Ok(Some(piece))
    }
}
