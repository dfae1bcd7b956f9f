//! Change data capture: streams of committed commands.
//!
//! Each subscription reads the log store by itself, so the event loop keeps no queue for it and never waits for it.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    vec,
};

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, GroupId, Index, LogRead, Status, Term};
use coracle_storage::StorageError;
use futures_core::Stream;
use tokio::{runtime::Handle, sync::watch, task::coop};

use crate::{cluster::shared_state::SharedNodeState, handle::Group, io::resources::StoreInfo};

/// Maximum bytes that a subscription buffers, unless a single entry is larger.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// A committed command from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedCommand {
    /// The command's log index.
    pub index: Index,
    /// The term in which the command was appended.
    pub term: Term,
    /// The command, as it was proposed.
    pub data: Bytes,
}

/// The reason a [`Subscription`] ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriptionError {
    /// The next entry is no longer in this node's log, which was compacted or replaced by a snapshot.
    #[error("index {requested} has been compacted; subscribe from index {first_available} or later")]
    Compacted {
        /// The index that the subscription needed next.
        requested: Index,
        /// The first index in this node's log.
        first_available: Index,
    },
    /// The next entry is corrupt on this node's disk.
    #[error("log entry {index} is damaged on this node; subscribe from that index on another node")]
    Damaged {
        /// The entry's index.
        index: Index,
    },
    /// The log could not be read.
    #[error("cannot read the log: {0}")]
    Storage(String),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The replica is [suspended](Group::suspension) for this reason.
    #[error("this replica is suspended: {0}")]
    Suspended(String),
}

impl Group {
    /// Subscribes to the committed commands at index `from` and later, for change data capture. Works on any node.
    ///
    /// The stream yields each command exactly once and in log order, after this node has applied it. It replays the log
    /// first, and then follows new commands. Indexes are not consecutive, because entries without a command are
    /// skipped. They are the same on every node, so a consumer can resume on another node.
    ///
    /// A subscription neither slows the node down nor prevents log compaction: a consumer that falls too far behind
    /// receives [`SubscriptionError::Compacted`]. It does not keep the node running.
    ///
    /// ```no_run
    /// # async fn example(node: coracle_node::Group) -> Result<(), coracle_node::SubscriptionError> {
    /// let mut commands = node.subscribe(node.applied_index().next());
    /// while let Some(command) = commands.next().await {
    ///     let command = command?;
    ///     println!("{}: {} bytes", command.index, command.data.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn subscribe(&self, from: Index) -> Subscription {
        // The first entry is never a command, and storing the initial state may have deleted only that one.
        let next = from.max(Index(if self.raft_status().base_index <= Index(1) { 2 } else { 1 }));
        Subscription { next, buffered: Vec::new().into_iter(), reading: Some(self.reader(next).start()) }
    }

    /// Returns whether the durable log holds a matching command that is not applied yet, and may not be committed.
    /// Returns `true` if that part of the log cannot be read.
    pub async fn has_unapplied(&self, matches: fn(&[u8]) -> bool) -> bool {
        let status = self.raft_status();
        let mut reader = self.reader(status.applied_index.next());
        while reader.next <= status.durable_index {
            let Ok(LogRead::Entries(batches)) = reader.read_store(status.durable_index).await else { return true };
            let Some(last) = batches.last() else { return true };
            let mut entries = batches.iter().flat_map(EntryBatch::iter);
            if entries.any(|(_, entry)| entry.kind == EntryKind::Command && matches(&entry.data)) {
                return true;
            }
            reader.next = last.last().next();
        }
        // Damage lowers the durable index (C19).
        status.damaged_entries > 0
    }

    fn reader(&self, next: Index) -> Reader {
        let shared = &self.shared;
        Reader::new(&shared.state, &shared.store, &shared.runtime, &shared.status, next)
    }
}

/// A stream of committed commands, created by [`Group::subscribe`]. It ends after its first error, and never without
/// one.
#[must_use = "a subscription does nothing until it is polled"]
pub struct Subscription {
    next: Index,
    buffered: vec::IntoIter<CommittedCommand>,
    /// The next read, which starts once `buffered` is empty. `None` after an error.
    reading: Option<Reading>,
}

type Reading = Pin<Box<dyn Future<Output = Result<(Reader, Vec<CommittedCommand>), SubscriptionError>> + Send>>;

impl Subscription {
    /// Waits for the next command. Returns `None` only after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<CommittedCommand, SubscriptionError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the index from which a new subscription continues this one, on any node.
    pub fn next_index(&self) -> Index {
        self.next
    }
}

impl Stream for Subscription {
    type Item = Result<CommittedCommand, SubscriptionError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(command) = self.buffered.next() {
                self.next = command.index.next();
                return Poll::Ready(Some(Ok(command)));
            }
            let Some(reading) = &mut self.reading else { return Poll::Ready(None) };
            match ready!(reading.as_mut().poll(context)) {
                Ok((reader, commands)) => {
                    self.next = commands.first().map_or(reader.next, |command| command.index);
                    self.buffered = commands.into_iter();
                    self.reading = Some(reader.start());
                }
                Err(error) => {
                    self.reading = None;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("next_index", &self.next).finish_non_exhaustive()
    }
}

/// Cursor in the log.
pub(super) struct Reader {
    group: GroupId,
    store: Arc<StoreInfo>,
    runtime: Handle,
    /// Closed when the event loop exits.
    status: watch::Receiver<Arc<Status>>,
    /// More recent than the status, but only updated while it has receivers.
    applied: watch::Receiver<Index>,
    suspension: Arc<OnceLock<String>>,
    next: Index,
}

impl Reader {
    pub(super) fn new(
        state: &SharedNodeState,
        store: &Arc<StoreInfo>,
        runtime: &Handle,
        status: &watch::Receiver<Arc<Status>>,
        next: Index,
    ) -> Reader {
        Reader {
            group: state.group(),
            store: store.clone(),
            runtime: runtime.clone(),
            status: status.clone(),
            applied: state.applied.subscribe(),
            suspension: state.suspension.clone(),
            next,
        }
    }

    fn start(mut self) -> Reading {
        Box::pin(async move {
            // Reads from an in-memory log never wait.
            coop::consume_budget().await;
            let batches = self.read().await?;
            self.next = batches.last().map_or(self.next, |batch| batch.last().next());
            let commands = batches.iter().flat_map(|batch| {
                let commands = batch.iter().filter(|(_, entry)| entry.kind == EntryKind::Command);
                commands.map(|(index, entry)| CommittedCommand { index, term: batch.term(), data: entry.data.clone() })
            });
            Ok((self, commands.collect()))
        })
    }

    /// Waits for the next entry to be applied, and reads from there.
    pub(super) async fn read(&mut self) -> Result<Vec<EntryBatch>, SubscriptionError> {
        let mut to = self.wait_for_entry().await?;
        loop {
            match self.read_store(to).await? {
                LogRead::Entries(batches) => return Ok(batches),
                LogRead::Damaged { at } if self.next < at && at <= to => to = at.prev(),
                LogRead::Damaged { at } => return Err(SubscriptionError::Damaged { index: at }),
                LogRead::Compacted => break,
            }
        }
        // The store does not report the new log start, and the status may not show it yet.
        let requested = self.next;
        Err(match self.status.wait_for(|status| status.base_index >= requested).await {
            Ok(status) => SubscriptionError::Compacted { requested, first_available: status.base_index.next() },
            Err(_) => SubscriptionError::Stopped,
        })
    }

    /// Returns the last index that is both committed and in the store, once that includes the next entry.
    async fn wait_for_entry(&mut self) -> Result<Index, SubscriptionError> {
        loop {
            self.status.has_changed().map_err(|_| SubscriptionError::Stopped)?;
            let status = self.status.borrow_and_update().clone();
            if let Some(reason) = self.suspension.get() {
                return Err(SubscriptionError::Suspended(reason.clone()));
            }
            if status.base_index >= self.next {
                let first_available = status.base_index.next();
                return Err(SubscriptionError::Compacted { requested: self.next, first_available });
            }
            // Only durable entries are applied (C7), but a snapshot can move the state past the stored log. Damage
            // lowers the durable index without affecting which entries are stored (C19).
            let stored = if status.damaged_entries > 0 { status.applied_index } else { status.durable_index };
            let end = status.applied_index.min(stored).max(*self.applied.borrow_and_update());
            if end >= self.next {
                return Ok(end);
            }
            let changed = tokio::select! {
                changed = self.applied.changed() => changed,
                changed = self.status.changed() => changed,
            };
            changed.map_err(|_| SubscriptionError::Stopped)?;
        }
    }

    async fn read_store(&self, to: Index) -> Result<LogRead, SubscriptionError> {
        let log = self.store.store().ok_or(SubscriptionError::Stopped)?.log();
        let group = self.group;
        let from = self.next;
        let never_blocks = log.never_blocks();
        let read = move || log.read(group, from, to, BUFFER_BYTES_MAX);
        let result = if never_blocks {
            read()
        } else {
            self.runtime.spawn_blocking(read).await.map_err(|_| SubscriptionError::Stopped)?
        };
        result.map_err(|error| match error {
            StorageError::Stopped(_) => SubscriptionError::Stopped,
            // The group's data may have been deleted after it stopped.
            _ if self.status.has_changed().is_err() => SubscriptionError::Stopped,
            error => SubscriptionError::Storage(error.to_string()),
        })
    }
}
