//! State machines of applications.

use std::{any::Any, io::Read, sync::Arc};

use bytes::Bytes;
use coracle_core::{EntryBatch, Index, LogTime};

use crate::{Capabilities, ExternalMachine, FlushJob, MachineKind, Result, StorageError};

/// A state machine's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    /// Last applied index.
    pub applied: Index,
    /// Last applied index that survives a power loss.
    pub flushed: Index,
}

/// Whether a running replica can rebuild a damaged state, and from which data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rebuild {
    /// Damage stops the replica.
    Unsupported,
    /// The damage was detected before it could reach a snapshot, so the replica can trust its stored snapshots.
    WithOwnSnapshots,
    /// The state may have been wrong for a while. The replica discards its stored snapshots, unless they are its only
    /// source.
    WithoutOwnSnapshots,
    /// The state has been wrong [since a known index](StateMachine::wrong_since). The replica ignores the stored
    /// snapshots that include it.
    WithEarlierSnapshots,
    /// The state is given up to make room for the leader's snapshot. The replica deletes its stored snapshots too.
    #[doc(hidden)]
    GivenUp,
}

/// A replicated state machine.
///
/// Every replica applies the same entries in the same order, so `apply` must be deterministic: it may depend only on
/// the state and the entries, never on clocks, randomness or the environment. Report an invalid command in its reply,
/// identically on every replica. An `Err` means that this replica's storage failed, and stops the replica, unless it
/// reports [damage](StorageError::is_damage) and the state machine supports a [rebuild](StateMachine::rebuild).
///
/// To wrap another state machine, implement [`Interceptor`](crate::Interceptor) instead. A wrapper that implements this
/// trait silently replaces each method that it omits with the default.
///
/// # Methods to implement
///
/// Only the first seven are required: [`applied`](Self::applied), [`apply`](Self::apply), [`query`](Self::query),
/// [`flush`](Self::flush), [`is_durable`](Self::is_durable), [`snapshot`](Self::snapshot) and
/// [`install`](Self::install). The others have defaults, and come in groups:
///
/// | To | Start with |
/// |---|---|
/// | Describe the state | [`kind`](Self::kind) |
/// | Use log time and deadlines | [`log_time`](Self::log_time) |
/// | Choose which thread runs a call | [`begin_query`](Self::begin_query) |
/// | Rebuild a damaged state | [`rebuild`](Self::rebuild) |
/// | Offer any later feature | [`capabilities`](Self::capabilities) |
pub trait StateMachine: Send {
    /// Returns the state machine's progress. At startup, this reflects the recovered state.
    fn applied(&self) -> Applied;

    /// Applies entries that follow the last applied one, and pushes one reply for each command.
    /// No-op and membership entries get no reply; they only advance the applied index.
    ///
    /// # Errors
    /// Fails if the state cannot be written. The replica then stops.
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()>;

    /// Answers a query from the current state without changing it.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn query(&mut self, query: &[u8]) -> Result<Bytes>;

    /// Makes the state durable if possible, and returns the last durable index. An in-memory state machine returns the
    /// index of its last snapshot.
    ///
    /// # Errors
    /// Fails if the state cannot be synced. The replica then stops.
    fn flush(&mut self) -> Result<Index>;

    /// Returns whether `flush` advances the flushed index. If not, the replica takes a snapshot before compacting the
    /// log, and installs that snapshot at startup.
    fn is_durable(&self) -> bool;

    /// Starts a point-in-time snapshot of the current state. Later entries must not change its contents.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops, unless this call or the source returns
    /// [`StorageError::SnapshotRefused`].
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>>;

    /// Replaces the state with a snapshot covering all entries up to `index`. In a durable state machine, the new state
    /// is durable when this method returns.
    ///
    /// Adopt `index` as the applied index. After a restore or a recovery, it is far above the snapshot's original one.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid or the state cannot be written. The replica then stops.
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()>;

    // Facts about the state.

    /// Returns the state machine's kind, which the node stores with the data and compares with its peers. The kind must
    /// not change once data exists, because a node refuses to open data recorded with a different kind.
    fn kind(&self) -> MachineKind {
        MachineKind::Custom
    }

    /// Returns the approximate size of a snapshot of the current state, if that is cheap to compute. Called after each
    /// `apply`. The replica uses it to reclaim space when the log or a snapshot is much larger than the state.
    fn size_hint(&self) -> Option<u64> {
        None
    }

    /// Returns a hash of the state that is equal on all replicas at the same applied index, or `None` if that is too
    /// expensive.
    fn state_hash(&mut self) -> Option<u64> {
        None
    }

    // Log time and deadlines.

    /// Returns the time from the last applied time entry ([`Entry::log_time`](coracle_core::Entry::log_time)), or
    /// [`LogTime::ZERO`] before the first one. The time is part of the state, so it survives restarts and snapshots,
    /// and a new leader continues from it.
    ///
    /// Returns `None` if the state machine does not use log time, in which case the leader writes no time entries.
    fn log_time(&self) -> Option<LogTime> {
        None
    }

    /// Returns the next time at which the state changes on its own, such as when a key expires, given the entries
    /// applied so far. Shortly after that time, the leader writes a time entry, which every replica applies like any
    /// other entry. Requires [`log_time`](StateMachine::log_time).
    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    /// Returns whether the last time entry left work unfinished because the state machine limits the work per entry. If
    /// so, the leader writes the next time entry as soon as it has applied the last one, instead of waiting for
    /// [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION). Return false if that work should yield to commands for now.
    fn is_overdue(&self) -> bool {
        false
    }

    /// Supplies the group's current time before a query or a batch of entries, or `None` if it is unknown on this
    /// replica.
    ///
    /// [`log_time`](StateMachine::log_time) lags in an idle group, so a query that reports the time left until a
    /// deadline should use the later of the two. This value differs between replicas and must not affect
    /// [`apply`](StateMachine::apply).
    fn set_current_time(&mut self, time: Option<LogTime>) {
        let _ = time;
    }

    // Scheduling: which thread runs a call.

    /// Answers a query like [`query`](StateMachine::query), or returns a job if the query reads a lot of data. The job
    /// runs on another thread, concurrently with later calls, and must answer from the state as of this call.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        self.query(query).map(Queried::Answer)
    }

    /// Starts a flush that runs concurrently with later calls. Returns `None` if the state machine only supports
    /// [`StateMachine::flush`].
    ///
    /// # Errors
    /// Fails if the state cannot be written. The replica then stops.
    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        Ok(None)
    }

    /// Returns whether `apply` and `query` are always fast and never block on a device. If so, the replica may call
    /// them directly on its own thread.
    fn never_blocks(&self) -> bool {
        false
    }

    /// Returns whether the next `query`, or an `apply` of entries totaling `bytes`, will be fast and not block on a
    /// device, even if other calls might. If so, the replica may make that call directly on its own thread.
    fn is_quick(&self, bytes: usize) -> bool {
        let _ = bytes;
        self.never_blocks()
    }

    /// Returns whether this query is fast enough to run on the thread that sends heartbeats. Only called if
    /// [`is_quick`](StateMachine::is_quick) returns `true`. Override it if some queries are much more expensive than
    /// others, so that they run on another thread.
    fn is_quick_query(&self, query: &[u8]) -> bool {
        let _ = query;
        true
    }

    /// Returns whether applying these entries is fast enough for that thread, like
    /// [`is_quick_query`](StateMachine::is_quick_query).
    fn is_quick_apply(&self, entries: &[EntryBatch]) -> bool {
        let _ = entries;
        true
    }

    // Rebuilds and housekeeping.

    /// Returns whether the replica rebuilds the state after a call has reported [damage](StorageError::is_damage),
    /// instead of stopping.
    ///
    /// The replica calls this at startup to learn whether rebuilds are supported, and after damage to learn which
    /// snapshots it can trust. To opt in, also implement [`set_aside`](StateMachine::set_aside).
    fn rebuild(&self) -> Rebuild {
        Rebuild::Unsupported
    }

    /// Returns the first index at which the state was wrong, for [`Rebuild::WithEarlierSnapshots`]. By default, no
    /// snapshot is trusted.
    fn wrong_since(&self) -> Index {
        Index(1)
    }

    /// Reports damage that was found in the background. Called about once a second if rebuilds are supported, and must
    /// not block.
    ///
    /// # Errors
    /// Returns the damage as an error.
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    /// Performs a short step of housekeeping that no query or later entry can observe, such as deleting unused rows.
    /// The replica calls it after each [`check_health`](StateMachine::check_health), so housekeeping continues while
    /// the group is idle.
    ///
    /// # Errors
    /// Same as [`apply`](StateMachine::apply).
    fn maintain(&mut self) -> Result<()> {
        Ok(())
    }

    /// Moves the damaged state out of the way without deleting it, and continues with the empty state at index 0.
    ///
    /// The replica then installs a snapshot or replays the log, and sends no queries until `required` has been applied.
    /// A state machine that exposes its state in other ways must hide it until then.
    ///
    /// # Errors
    /// Fails if the state cannot be set aside. The replica then stops.
    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        let _ = required;
        Err(StorageError::Invalid(format!("the state machine cannot be rebuilt after {reason}")))
    }

    // The extension point. New features go here instead of adding methods.

    /// Returns the optional interfaces that this state machine offers. A wrapper must forward it. Must not block.
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    // Links to Coracle's own state machines.

    /// Returns the part that receives snapshots without a file, if the state machine has one.
    #[doc(hidden)]
    fn receiver(&self) -> Option<Arc<dyn crate::SnapshotReceiver>> {
        None
    }

    /// Like [`install`](StateMachine::install), for the snapshot that the [`receiver`](StateMachine::receiver) holds.
    ///
    /// # Errors
    /// Fails if there is no such snapshot, or if the state cannot be written.
    #[doc(hidden)]
    fn install_received(&mut self, index: Index) -> Result<()> {
        Err(StorageError::Invalid(format!("no snapshot was received at index {index}")))
    }

    /// Returns the additional interface of a state machine that keeps its state outside the node's store.
    #[doc(hidden)]
    fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
        None
    }

    /// Returns the part that the key-value store shares with its node.
    #[doc(hidden)]
    fn store_link(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        None
    }

    /// Returns the part that a typed state machine shares with its handles.
    fn typed_link(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        None
    }
}

/// Result of [`StateMachine::begin_query`].
pub enum Queried {
    /// The answer.
    Answer(Bytes),
    /// The remaining work.
    Job(Box<dyn QueryJob>),
}

impl Queried {
    /// Returns the answer, after doing any remaining work on this thread.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn finish(self) -> Result<Bytes> {
        match self {
            Queried::Answer(answer) => Ok(answer),
            Queried::Job(mut job) => loop {
                if let Some(answer) = job.step()? {
                    return Ok(answer);
                }
            },
        }
    }
}

/// The remaining work for a query. The node drops the job between steps if the caller has gone away.
pub trait QueryJob: Send {
    /// Does about a millisecond of work. The last step returns the answer.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn step(&mut self) -> Result<Option<Bytes>>;
}

/// A reader for the snapshot being installed.
pub type SnapshotReader<'a> = dyn Read + 'a;

/// A source of snapshot data. The replica reads it on a separate thread.
pub trait SnapshotSource: Send {
    /// Returns the next chunk of about `bytes_max` bytes, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>>;

    /// Returns a source that starts at the beginning of the same snapshot, if this one has not been read yet. All such
    /// sources must yield identical bytes for the same `bytes_max`. A leader then needs no snapshot file.
    #[doc(hidden)]
    fn duplicate(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }
}

/// A snapshot in memory.
impl SnapshotSource for Bytes {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        let len = bytes_max.max(1).min(self.len());
        Ok((len > 0).then(|| self.split_to(len)))
    }
}
