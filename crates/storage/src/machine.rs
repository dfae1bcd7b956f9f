//! State machines of applications.

use std::io::Read;

use bytes::Bytes;
use coracle_core::{EntryBatch, Index};

use crate::{MachineRoles, Result};

/// A state machine's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    /// Last applied index.
    pub applied: Index,
    /// Last applied index that survives a power loss.
    pub flushed: Index,
}

/// A replicated state machine.
///
/// Every replica applies the same entries in the same order, so `apply` must be deterministic: it may depend only on
/// the state and the entries, never on clocks, randomness or the environment. Report an invalid command in its reply,
/// identically on every replica. An `Err` means that this replica's storage failed, and stops the replica, unless it
/// reports [damage](crate::StorageError::is_damage) and the state machine supports a [rebuild](crate::Rebuildable).
///
/// Optional features, such as deadlines and rebuilds, are [roles](StateMachine::roles). The two provided methods only
/// choose the thread that runs a call, and never change its result.
///
/// To measure or audit another state machine, implement [`Interceptor`](crate::Interceptor) instead.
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
    /// [`StorageError::SnapshotRefused`](crate::StorageError::SnapshotRefused).
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>>;

    /// Replaces the state with a snapshot covering all entries up to `index`. In a durable state machine, the new state
    /// is durable when this method returns.
    ///
    /// Adopt `index` as the applied index. After a restore or a recovery, it is far above the snapshot's original one.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid or the state cannot be written. The replica then stops.
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()>;

    /// Returns the state machine's optional features, or `None` if it has none. A wrapper returns the inner state
    /// machine's, and so keeps all of them, including those of later releases. Must not block.
    ///
    /// Two roles bypass a wrapper's `install` and `flush`. One that changes snapshots or has state of its own must
    /// implement [`MachineRoles`], and return `None` from `streamed` and `begin_flush`.
    fn roles(&mut self) -> Option<&mut dyn MachineRoles>;

    /// Answers a query like [`query`](StateMachine::query), or returns a job if the query reads a lot of data. The job
    /// runs on another thread, concurrently with later calls, and must answer from the state as of this call.
    ///
    /// # Errors
    /// Fails if the state cannot be read. The replica then stops.
    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        self.query(query).map(Queried::Answer)
    }

    /// Returns whether this call would be fast and not block on a device, if it came next. If so, the replica may make
    /// it on the thread that sends heartbeats.
    fn is_quick(&self, _call: MachineCall<'_>) -> bool {
        false
    }
}

/// The call that [`StateMachine::is_quick`] is asked about.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum MachineCall<'a> {
    /// Applying these entries.
    Apply(&'a [EntryBatch]),
    /// Answering this query.
    Query(&'a [u8]),
    /// A small query, housekeeping, or starting a flush or a snapshot. A state machine for which this is not quick at
    /// startup always runs on another thread.
    Small,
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
