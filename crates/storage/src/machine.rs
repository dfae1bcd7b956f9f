//! State machines of applications.

use std::io::Read;

use bytes::Bytes;
use coracle_core::{EntryBatch, Index, LogTime};

use crate::{ExternalMachine, FlushJob, MachineKind, Result, StorageError};

/// Progress of a state machine.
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
    /// The damage was detected before it could reach a snapshot, so the replica may use the snapshots that it has stored.
    WithOwnSnapshots,
    /// The state may have been wrong for a while. The replica discards its stored snapshots, unless they are its only source.
    WithoutOwnSnapshots,
}

/// A replicated state machine.
///
/// Every replica applies the same entries in the same order.
/// Therefore `apply` must depend on the state and the entries only: no clock, no randomness, no environment.
/// An invalid command gets a reply that says so, the same on every replica. An `Err` means that this replica's storage failed, and stops the replica.
/// The exception is [damage](StorageError::is_damage) in a state machine that supports a [rebuild](StateMachine::rebuild).
pub trait StateMachine: Send {
    /// Returns the progress of the state machine. After a start, that is the recovered state.
    fn applied(&self) -> Applied;

    /// Applies entries that follow the last applied one, and pushes one reply for each command.
    /// No-op and membership entries get no reply; they only advance the applied index.
    ///
    /// # Errors
    /// Fails if the state cannot be written. The replica then stops.
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()>;

    /// Returns the time of the last applied time entry ([`Entry::log_time`](coracle_core::Entry::log_time)), and [`LogTime::ZERO`] before the first one.
    /// The state includes the time, so a restart and a snapshot keep it. A new leader continues from it.
    ///
    /// Returns `None` if the state machine does not use the time. The leader then writes no time entries.
    fn log_time(&self) -> Option<LogTime> {
        None
    }

    /// Returns the time at which the state changes by itself, such as the expiry of a key, after the entries applied so far.
    /// Soon after it, the leader writes a time entry, which every replica applies like any other entry.
    /// This needs [`log_time`](StateMachine::log_time).
    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    /// Returns whether the last time entry left work for the next one, because the state machine limits the work per entry.
    /// The leader then writes the next time entry as soon as it has applied the last one, instead of waiting for [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION).
    fn is_overdue(&self) -> bool {
        false
    }

    /// Passes the group's current time before a query, or `None` if the replica does not know it.
    ///
    /// [`log_time`](StateMachine::log_time) lags in an idle group, so a query needs the later of the two to report the time until a deadline.
    /// The value differs between replicas, and must not affect [`apply`](StateMachine::apply).
    fn set_current_time(&mut self, time: Option<LogTime>) {
        let _ = time;
    }

    /// Answers a query from the present state without changing it.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn query(&mut self, query: &[u8]) -> Result<Bytes>;

    /// Answers a query like [`query`](StateMachine::query), or returns a job for one that reads a lot of data.
    /// The job runs on another thread beside later calls, and must answer from the state at this call.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        self.query(query).map(Queried::Answer)
    }

    /// Makes the state durable if possible, and returns the last durable index.
    /// A state machine in memory returns the index of its last snapshot.
    ///
    /// # Errors
    /// Fails if the state cannot be synced. The replica then stops.
    fn flush(&mut self) -> Result<Index>;

    /// Starts a flush that runs beside later calls. Returns `None` if the state machine only supports [`StateMachine::flush`].
    ///
    /// # Errors
    /// Fails if the state cannot be written. The replica then stops.
    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        Ok(None)
    }

    /// Returns whether `flush` advances the flushed index.
    /// If not, the replica takes a snapshot before it compacts the log, and installs that snapshot after a start.
    fn is_durable(&self) -> bool;

    /// Starts a snapshot of the present state. Later entries do not change its contents.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>>;

    /// Replaces the state by a snapshot of all entries up to `index`. If the state machine is durable, the new state is, too, when this method returns.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid or the state cannot be written. The replica then stops.
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()>;

    /// Returns the approximate size of a snapshot of the present state, if that is cheap to know. It is called after each `apply`.
    /// With it, the replica returns the space of a log or a snapshot that is much larger than the state.
    fn size_hint(&self) -> Option<u64> {
        None
    }

    /// Returns a hash of the state, equal on all replicas with the same applied index. Returns `None` if it would cost too much.
    fn state_hash(&mut self) -> Option<u64> {
        None
    }

    /// Returns whether `apply` and `query` are always fast and never wait for a device. The replica may then call them on its own thread.
    fn never_blocks(&self) -> bool {
        false
    }

    /// Returns whether the next `query`, or an `apply` of entries of `bytes` in total, is fast and waits for no device, although other calls may.
    /// The replica may then make that call on its own thread.
    fn is_quick(&self, bytes: usize) -> bool {
        let _ = bytes;
        self.never_blocks()
    }

    /// Returns the kind of the state machine, which the node stores with the data and compares with its peers.
    /// Only a wrapper around the key-value store needs to override this, by forwarding the call.
    /// The kind must not change once data exists: a node refuses data that is recorded with another kind.
    fn kind(&self) -> MachineKind {
        MachineKind::Custom
    }

    /// Returns whether this query is fast enough for the thread that sends heartbeats. Asked only if [`is_quick`](StateMachine::is_quick) holds.
    /// Override it if some queries cost much more than others: they then run on another thread.
    fn is_quick_query(&self, query: &[u8]) -> bool {
        let _ = query;
        true
    }

    /// Returns whether applying these entries is fast enough for that thread, like [`is_quick_query`](StateMachine::is_quick_query).
    fn is_quick_apply(&self, entries: &[EntryBatch]) -> bool {
        let _ = entries;
        true
    }

    /// Returns whether the replica rebuilds the state after a call has reported [damage](StorageError::is_damage), instead of stopping.
    ///
    /// The replica asks at its start whether rebuilds are supported, and after damage which snapshots it can trust.
    /// To opt in, also implement [`set_aside`](StateMachine::set_aside). A wrapper around the key-value store forwards both, and [`check_health`](StateMachine::check_health).
    fn rebuild(&self) -> Rebuild {
        Rebuild::Unsupported
    }

    /// Reports damage that was found in the background. Called about once a second if rebuilds are supported, and must not block.
    ///
    /// # Errors
    /// Fails with the damage.
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    /// Does a short step of housekeeping that no query or later entry can observe, such as deleting unused rows.
    /// The replica calls it after each [`check_health`](StateMachine::check_health), so that an idle state makes progress too.
    ///
    /// # Errors
    /// As for [`apply`](StateMachine::apply).
    fn maintain(&mut self) -> Result<()> {
        Ok(())
    }

    /// Moves the damaged state out of the way without deleting it, and continues with the empty state at index 0.
    ///
    /// The replica then installs a snapshot or replays the log, and sends no queries until `required` is applied.
    /// A state machine that also publishes its state in other ways must hide it until then.
    ///
    /// # Errors
    /// Fails if the state cannot be set aside. The replica then stops.
    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        let _ = required;
        Err(StorageError::Invalid(format!("the state machine does not support rebuilds after {reason}")))
    }

    /// Returns the further methods of a state machine whose state is outside of the node's store.
    #[doc(hidden)]
    fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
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

/// Remaining work of a query. The node drops the job between two steps if the caller is gone.
pub trait QueryJob: Send {
    /// Works for about a millisecond. The last step returns the answer.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn step(&mut self) -> Result<Option<Bytes>>;
}

/// Reader of the snapshot to install.
pub type SnapshotReader<'a> = dyn Read + 'a;

/// Source of a snapshot's data. The replica reads it on a separate thread.
pub trait SnapshotSource: Send {
    /// Returns the next piece of about `bytes_max` bytes, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>>;
}

/// A snapshot in memory.
impl SnapshotSource for Bytes {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        let len = bytes_max.max(1).min(self.len());
        Ok((len > 0).then(|| self.split_to(len)))
    }
}
