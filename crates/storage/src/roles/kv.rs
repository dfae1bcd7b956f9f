//! The optional features of key-value data.

use bytes::Bytes;

use crate::{FlushJob, IncomingData, KvStore, Result, ScanRange};

/// The optional features that [`KvStore::roles`] hands out. The default has none.
///
/// Roles reach the inner store directly. A wrapper that changes keys or values, or delays writes, must therefore clear
/// `background`, `incoming`, `prefetch` and `counter`, or replace them with its own. One that caches data must also
/// replace `repair`.
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct KvRoles<'a> {
    /// Whether flushed data is less durable than this store's log. A state machine built on such data is not durable
    /// either, and the log is never compacted beyond a snapshot.
    pub is_volatile: bool,
    /// Writing to the device in the background.
    pub background: Option<&'a dyn BackgroundWrites>,
    /// Building new data while the current data stays in use.
    pub incoming: Option<&'a dyn IncomingData>,
    /// Upkeep of the store's files.
    pub files: Option<&'a dyn KvFiles>,
    /// Surviving damage.
    pub repair: Option<&'a dyn KvRepair>,
    /// Reading ahead.
    pub prefetch: Option<&'a dyn Prefetch>,
    /// Counting keys without visiting them.
    pub counter: Option<&'a dyn CountKeys>,
}

/// A store that buffers writes, and moves them to the device in the background.
pub trait BackgroundWrites: Send + Sync {
    /// Starts a flush that runs concurrently with later calls. The job may run on any thread.
    ///
    /// # Errors
    /// Fails if the store has stopped.
    fn begin_flush(&self) -> Result<FlushJob>;

    /// Returns whether writes are about to outpace the background work, and will then have to wait for it. Writes that
    /// can be postponed should leave the remaining room to clients.
    fn is_congested(&self) -> bool;
}

/// A store whose files need upkeep.
pub trait KvFiles: Send + Sync {
    /// Returns the space used by deleted data to the file system, blocking until done. Other threads may keep reading
    /// and writing. Does nothing if the store has no unused space.
    ///
    /// # Errors
    /// Fails if the data cannot be read or written.
    fn defragment(&self) -> Result<()>;

    /// Allows the store to add page checksums to its files in the background, after which versions older than cluster
    /// format 9 cannot open them. A state machine calls this whenever it finds that it has applied format 9 or later.
    fn enable_checksums(&self);
}

/// A store that can start over without deleting its data.
pub trait KvRepair: Send + Sync {
    /// Checks that the store has not stopped, for example because a scrub found damage. Never blocks on a device.
    ///
    /// # Errors
    /// Returns the error that stopped the store.
    fn check_health(&self) -> Result<()>;

    /// Moves the current data aside under another name, and continues with empty data at applied index 0; existing
    /// handles stay valid. This works both after damage has stopped the store and on a healthy store whose replica has
    /// diverged. `reason` is logged. An in-memory store may drop the data instead.
    ///
    /// Groups that share a damaged file all lose their data: each of the others fails with
    /// [`StorageError::Damaged`](crate::StorageError::Damaged) until it also calls this method. A flush job that spans
    /// this call returns index 0.
    ///
    /// # Errors
    /// Fails if the store stopped for a reason other than damage, if too much data has already been set aside, or if
    /// the empty data cannot be created.
    fn set_aside(&self, reason: &str) -> Result<()>;
}

/// A store for which each read costs a round trip. Before it applies a run of entries, the key-value state machine
/// names the keys that it expects to read.
pub trait Prefetch: Send + Sync {
    /// Reads any number of the keys ahead, and drops those of the previous call. Later reads must still see every
    /// write. An empty list follows when the entries are applied.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn prefetch(&self, keys: &[Bytes]) -> Result<()>;
}

/// A store that can count keys without visiting them. Writes wait while a large range delete counts its keys.
pub trait CountKeys: Send + Sync {
    /// Returns the number of keys that [`KvStore::scan`] would find in the range.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn count_keys(&self, range: &ScanRange) -> Result<u64>;
}

/// Calls to the roles, which also cover a store that lacks them.
impl dyn KvStore + '_ {
    /// Returns whether flushed data is as durable as this store's log.
    pub fn is_durable(&self) -> bool {
        !self.roles().is_volatile
    }

    /// Returns [`BackgroundWrites::is_congested`].
    pub fn is_congested(&self) -> bool {
        self.roles().background.is_some_and(BackgroundWrites::is_congested)
    }

    /// Calls [`BackgroundWrites::begin_flush`]. Returns `None` if the store only supports [`KvStore::flush`].
    ///
    /// # Errors
    /// Fails if that call does.
    pub fn begin_flush(&self) -> Result<Option<FlushJob>> {
        self.roles().background.map(BackgroundWrites::begin_flush).transpose()
    }

    /// Calls [`KvFiles::defragment`].
    ///
    /// # Errors
    /// Fails if that call does.
    pub fn defragment(&self) -> Result<()> {
        self.roles().files.map_or(Ok(()), KvFiles::defragment)
    }

    /// Calls [`KvFiles::enable_checksums`].
    pub fn enable_checksums(&self) {
        if let Some(files) = self.roles().files {
            files.enable_checksums();
        }
    }

    /// Calls [`KvRepair::check_health`].
    ///
    /// # Errors
    /// Returns the error that stopped the store.
    pub fn check_health(&self) -> Result<()> {
        self.roles().repair.map_or(Ok(()), KvRepair::check_health)
    }

    /// Calls [`KvRepair::set_aside`]. Returns `false` and changes nothing if the store cannot move its data aside.
    ///
    /// # Errors
    /// Fails if that call does.
    pub fn set_aside(&self, reason: &str) -> Result<bool> {
        self.roles().repair.map_or(Ok(false), |repair| repair.set_aside(reason).map(|()| true))
    }
}
