//! A state machine's optional features.

use std::{any::Any, sync::Arc};

use coracle_core::{Index, LogTime};

use crate::{ExternalMachine, FlushJob, MachineKind, Result, RowEngine, SnapshotReceiver, StateMachine, StorageError};

/// The optional features that [`StateMachine::roles`] hands out. Each method is independent of the others. Its
/// default forwards to [`inner`](MachineRoles::inner), and without that the feature is absent.
///
/// ```
/// use coracle_storage::MachineRoles;
///
/// struct Document(Vec<u8>);
///
/// // With `fn roles(&mut self) -> Option<&mut dyn MachineRoles> { Some(self) }` in its `StateMachine` implementation.
/// impl MachineRoles for Document {
///     fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
///         None
///     }
///
///     fn size_hint(&mut self) -> Option<u64> {
///         Some(self.0.len() as u64)
///     }
/// }
/// ```
pub trait MachineRoles {
    /// Returns the roles of the state machine that this one wraps, if any. A wrapper then overrides only the methods
    /// that it changes.
    fn inner(&mut self) -> Option<&mut dyn MachineRoles>;

    /// Returns the state machine's kind, which the node stores with the data and compares with its peers. The kind must
    /// not change once data exists, because a node refuses to open data recorded with a different kind.
    fn kind(&mut self) -> MachineKind {
        self.inner().map_or(MachineKind::Custom, MachineRoles::kind)
    }

    /// Returns the approximate size of a snapshot of the current state, if that is cheap to compute. Called after each
    /// `apply`. The replica uses it to reclaim space when the log or a snapshot is much larger than the state.
    fn size_hint(&mut self) -> Option<u64> {
        self.inner()?.size_hint()
    }

    /// Returns a hash of the state that is equal on all replicas at the same applied index, or `None` if that is too
    /// expensive.
    fn state_hash(&mut self) -> Option<u64> {
        self.inner()?.state_hash()
    }

    /// Starts a flush that runs concurrently with later calls. Returns `None` if the state machine only supports
    /// [`StateMachine::flush`].
    ///
    /// # Errors
    /// Fails if the state cannot be written. The replica then stops.
    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        self.inner().map_or(Ok(None), MachineRoles::begin_flush)
    }

    /// Returns the part that a typed state machine or the key-value store shares with its node's handles.
    fn link(&mut self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.inner()?.link()
    }

    /// Returns the role of a state that uses log time. Without it, the leader writes no time entries.
    fn timed(&mut self) -> Option<&mut dyn Timed> {
        self.inner()?.timed()
    }

    /// Returns the role of a state that can be rebuilt. Without it, damage stops the replica.
    fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        self.inner()?.rebuildable()
    }

    /// Returns the role of a state that receives snapshots without a file.
    fn streamed(&mut self) -> Option<&mut dyn Streamed> {
        self.inner()?.streamed()
    }

    /// Returns the role of a state that is kept outside the node's store.
    fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
        self.inner()?.external()
    }

    /// Returns the role of a state that is kept in the key-value store's engine.
    fn tables(&mut self) -> Option<&mut dyn TableMachine> {
        self.inner()?.tables()
    }
}

/// A state that is kept in the key-value store's engine, on the node's storage.
pub trait TableMachine {
    /// Supplies the engine, and opens the state in it. A node calls this once, before anything else.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if this release would misread it.
    fn attach(&mut self, engine: Box<dyn RowEngine>) -> Result<()>;
}

/// A state that uses log time, and may have deadlines.
pub trait Timed {
    /// Returns the time from the last applied time entry ([`Entry::log_time`](coracle_core::Entry::log_time)), or
    /// [`LogTime::ZERO`] before the first one. The time is part of the state, so it survives restarts and snapshots,
    /// and a new leader continues from it.
    fn log_time(&self) -> LogTime;

    /// Returns the next time at which the state changes on its own, such as when a key expires, given the entries
    /// applied so far. Shortly after that time, the leader writes a time entry, which every replica applies like any
    /// other entry.
    fn next_deadline(&self) -> Option<LogTime>;

    /// Returns whether the last time entry left work unfinished because the state machine limits the work per entry. If
    /// so, the leader writes the next time entry as soon as it has applied the last one, instead of waiting for
    /// [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION). Return false if that work should yield to commands for now.
    fn is_overdue(&self) -> bool;

    /// Supplies the group's current time before a query or a batch of entries, or `None` if it is unknown on this
    /// replica.
    ///
    /// [`log_time`](Timed::log_time) lags in an idle group, so a query that reports the time left until a deadline
    /// should use the later of the two. This value differs between replicas and must not affect
    /// [`apply`](StateMachine::apply).
    fn set_current_time(&mut self, time: Option<LogTime>);

    /// Returns a handle if the deadlines are the TTLs of data. Called once, at startup.
    fn expiring_keys(&self) -> Option<Arc<dyn ExpiringKeys>>;
}

/// The deadlines of a state machine in which they are the TTLs of data.
///
/// They count outages, so while one is pending, a new leader serves no request before it has written the
/// [wall time](coracle_core::Entry::wall_time). They may also be many, so deadlines that nobody observes share a time
/// entry every [`TIME_RESOLUTION`](coracle_core::TIME_RESOLUTION).
pub trait ExpiringKeys: Send + Sync {
    /// Returns whether a client of this replica may be waiting for the next deadlines. Must not block.
    fn is_awaited(&self) -> bool;
}

/// A state that the replica rebuilds after a call has reported [damage](StorageError::is_damage), instead of stopping.
pub trait Rebuildable {
    /// Returns the data from which the state can be rebuilt. The replica calls this at startup to learn whether
    /// rebuilds are supported, and after damage to learn which snapshots it can trust.
    fn rebuild(&mut self) -> Rebuild;

    /// Reports damage that was found in the background, and then does a short step of housekeeping that no query or
    /// later entry can observe, such as deleting unused rows. Called about once a second, also in an idle group.
    ///
    /// # Errors
    /// Returns the damage as an error. Otherwise fails like [`StateMachine::apply`].
    fn maintain(&mut self) -> Result<Health>;

    /// Moves the damaged state out of the way without deleting it, and continues with the empty state at index 0.
    ///
    /// The replica then installs a snapshot or replays the log, and sends no queries until `required` has been applied.
    /// A state machine that exposes its state in other ways must hide it until then.
    ///
    /// # Errors
    /// Fails if the state cannot be set aside. The replica then stops.
    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()>;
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
    /// The replica ignores the stored snapshots that include a known index.
    WithEarlierSnapshots {
        /// The first index at which the state was wrong.
        wrong_since: Index,
    },
}

/// The condition of an intact state, from [`Rebuildable::maintain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// The state stays in use.
    Fine,
    /// The state leaves no room for the leader's snapshot, and the cluster has permitted giving it up. The replica
    /// stops using it, deletes its stored snapshots, and [discards](Streamed::begin_discard) it.
    MayDiscard,
}

/// A state that receives snapshots straight into its own storage, without a snapshot file.
pub trait Streamed {
    /// Returns the part that receives a snapshot on another thread.
    fn receiver(&self) -> Arc<dyn SnapshotReceiver>;

    /// Like [`StateMachine::install`], for the snapshot that the [`receiver`](Streamed::receiver) holds.
    ///
    /// # Errors
    /// Fails if there is no such snapshot, or if the state cannot be written.
    fn install_received(&mut self, index: Index) -> Result<()>;

    /// Makes the next [`Rebuildable::set_aside`] delete the state instead of keeping it. Only follows
    /// [`Health::MayDiscard`]. Returns `false` and changes nothing if the state has since turned out to be damaged.
    fn begin_discard(&mut self) -> bool;
}

/// Calls to the roles, which also cover a state machine that lacks them.
impl dyn StateMachine + '_ {
    /// Returns [`MachineRoles::kind`].
    pub fn kind(&mut self) -> MachineKind {
        self.roles().map_or(MachineKind::Custom, MachineRoles::kind)
    }

    /// Returns [`MachineRoles::state_hash`].
    pub fn state_hash(&mut self) -> Option<u64> {
        self.roles()?.state_hash()
    }

    /// Returns [`MachineRoles::link`], if it has the type `L`.
    pub fn link<L: Any + Send + Sync>(&mut self) -> Option<Arc<L>> {
        self.roles()?.link()?.downcast().ok()
    }

    /// Returns [`MachineRoles::timed`].
    pub fn timed(&mut self) -> Option<&mut dyn Timed> {
        self.roles()?.timed()
    }

    /// Returns [`MachineRoles::rebuildable`].
    pub fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        self.roles()?.rebuildable()
    }

    /// Returns [`MachineRoles::streamed`].
    pub fn streamed(&mut self) -> Option<&mut dyn Streamed> {
        self.roles()?.streamed()
    }

    /// Returns [`MachineRoles::external`].
    pub fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
        self.roles()?.external()
    }

    /// Returns [`MachineRoles::tables`].
    pub fn tables(&mut self) -> Option<&mut dyn TableMachine> {
        self.roles()?.tables()
    }

    /// Returns [`Streamed::receiver`].
    pub fn receiver(&mut self) -> Option<Arc<dyn SnapshotReceiver>> {
        Some(self.streamed()?.receiver())
    }

    /// Returns [`Rebuildable::rebuild`].
    pub fn rebuild(&mut self) -> Rebuild {
        self.rebuildable().map_or(Rebuild::Unsupported, Rebuildable::rebuild)
    }

    /// Calls [`Rebuildable::maintain`].
    ///
    /// # Errors
    /// Fails if that call does.
    pub fn maintain(&mut self) -> Result<Health> {
        self.rebuildable().map_or(Ok(Health::Fine), Rebuildable::maintain)
    }

    /// Calls [`Rebuildable::set_aside`].
    ///
    /// # Errors
    /// Fails if that call does, or if the state cannot be rebuilt.
    pub fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        let unsupported = || StorageError::Invalid(format!("the state machine cannot be rebuilt after {reason}"));
        self.rebuildable().ok_or_else(unsupported)?.set_aside(reason, required)
    }
}
