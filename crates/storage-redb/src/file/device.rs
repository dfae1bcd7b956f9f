//! The database file as redb's storage backend. Writes block while the disk is full.

use std::{
    fmt,
    fs::File,
    io,
    ops::Bound,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use coracle_storage::files;
use parking_lot::{Condvar, Mutex};
use redb::{BackendError, StorageBackend};

use super::checksums::{Checksummed, PAGE};

/// Retry interval for writes while the disk is full.
const RETRY: Duration = Duration::from_millis(200);

/// File operations that redb needs.
pub(crate) trait DataFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes buffered data that the next sync must cover. Unlike the sync, this may be retried after an error.
    fn write_pending(&self) -> io::Result<()> {
        Ok(())
    }
    fn sync(&self) -> io::Result<()>;
}

impl DataFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        files::read_exact_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        files::write_all_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Reads from a file, and reports an unreadable sector as damage.
pub(crate) fn read_or_damage(file: &dyn DataFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let damaged = |error: io::Error| {
        if files::is_unreadable(&error) { io::Error::new(io::ErrorKind::InvalidData, error) } else { error }
    };
    file.read_at(buffer, offset).map_err(damaged)
}

/// Returns whether a read failed because of the file's content.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// The file behind one redb instance.
pub(crate) struct Backing {
    file: Arc<dyn DataFile>,
    has_checksums: bool,
    is_detached: AtomicBool,
    /// The first damage that a read found. redb fails all later calls with a generic error.
    damage: OnceLock<String>,
    /// Likewise, the first other error in an operation on the file or in a transaction.
    failure: OnceLock<String>,
}

impl Backing {
    pub(crate) fn new(file: Arc<dyn DataFile>, has_checksums: bool) -> Arc<Backing> {
        Arc::new(Backing {
            file,
            has_checksums,
            is_detached: AtomicBool::new(false),
            damage: OnceLock::new(),
            failure: OnceLock::new(),
        })
    }

    /// Returns the same file for another redb instance.
    pub(crate) fn reopened(&self) -> Arc<Backing> {
        Backing::new(self.file.clone(), self.has_checksums)
    }

    /// Returns the file as redb sees it. Each call starts with an empty checksum cache.
    pub(crate) fn pages(&self) -> Arc<dyn DataFile> {
        if self.has_checksums { Arc::new(Checksummed::new(self.file.clone())) } else { self.file.clone() }
    }

    pub(crate) fn has_checksums(&self) -> bool {
        self.has_checksums
    }

    /// Fails all further writes, including those that redb issues when it closes. Reads still work.
    pub(crate) fn detach(&self) {
        self.is_detached.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::SeqCst)
    }

    pub(crate) fn damage(&self) -> Option<&str> {
        self.damage.get().map(String::as_str)
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    pub(crate) fn note_failure(&self, error: &dyn fmt::Display) {
        self.failure.get_or_init(|| error.to_string());
    }

    fn check_attached(&self) -> io::Result<()> {
        if self.is_detached() { Err(io::Error::other("the file is no longer in use")) } else { Ok(()) }
    }
}

/// Tracks the file size, and any write that is blocked on a full disk.
#[derive(Default)]
pub(crate) struct Space {
    /// File size in bytes.
    len: AtomicU64,
    state: Mutex<State>,
    changed: Condvar,
    /// An incomplete database copy, which is discarded to free space before a write blocks.
    spare: Mutex<Option<Arc<Backing>>>,
}

#[derive(Debug, Default)]
struct State {
    /// Size of the blocked write.
    missing: Option<u64>,
    /// Whether writes wait for space. They fail while the database is being opened or closed.
    is_waiting: bool,
}

impl Space {
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    /// Returns the blocked write's size, if a write is waiting for space.
    pub(crate) fn missing(&self) -> Option<u64> {
        self.state.lock().missing
    }

    /// Makes writes wait for space from now on.
    pub(crate) fn enable_waiting(&self) {
        self.state.lock().is_waiting = true;
    }

    /// Wakes blocked writes. From now on, writes fail if the disk is full.
    pub(crate) fn close(&self) {
        self.state.lock().is_waiting = false;
        self.changed.notify_all();
    }

    /// Sets the file to truncate when the disk is full.
    pub(crate) fn set_spare(&self, spare: Option<Arc<Backing>>) {
        *self.spare.lock() = spare;
    }

    /// Truncates the spare file. Returns whether there was one.
    fn free_spare(&self) -> bool {
        let mut spare = self.spare.lock();
        spare.take().is_some_and(|spare| {
            spare.detach();
            spare.file.set_len(0).is_ok()
        })
    }

    /// Retries a write until there is space for it. This is safe because redb writes only whole pages that no committed
    /// state refers to.
    fn wait(&self, bytes: u64, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        loop {
            let result = write();
            let is_full = result.as_ref().is_err_and(files::is_full);
            if is_full && self.free_spare() {
                continue;
            }
            let mut state = self.state.lock();
            if !is_full || !state.is_waiting {
                if state.missing.take().is_some() && result.is_ok() {
                    tracing::info!("disk space is available again for key-value data");
                }
                return result;
            }
            if state.missing.replace(bytes).is_none() {
                tracing::warn!("no space left for key-value data; rejecting writes until space is freed");
            }
            self.changed.wait_for(&mut state, RETRY);
        }
    }
}

/// Implements redb's storage backend on a file.
///
/// redb syncs a file that it has grown while it holds a lock that every new read needs. That sync only has to precede
/// the next header write, so it is postponed until then.
pub(crate) struct Device {
    file: Arc<dyn DataFile>,
    backing: Arc<Backing>,
    /// File path, for error messages.
    place: String,
    space: Arc<Space>,
    /// Whether the last change has grown the file.
    has_just_grown: AtomicBool,
    is_sync_postponed: AtomicBool,
}

impl Device {
    pub(crate) fn new(backing: Arc<Backing>, place: &str, space: Arc<Space>) -> Device {
        Device {
            file: backing.pages(),
            backing,
            place: place.to_owned(),
            space,
            has_just_grown: AtomicBool::new(false),
            is_sync_postponed: AtomicBool::new(false),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.change(PAGE as u64, || self.file.write_pending())?;
        let named = |error: io::Error| io::Error::new(error.kind(), format!("sync {}: {error}", self.place));
        self.file.sync().map_err(named).inspect_err(|error| self.backing.note_failure(error))
    }

    /// Runs a write, and retries it until there is space.
    fn change(&self, bytes: u64, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        self.backing.check_attached()?;
        self.space.wait(bytes, write).inspect_err(|error| self.note(error))
    }

    fn note(&self, error: &io::Error) {
        if is_damage(error) {
            self.backing.damage.get_or_init(|| error.to_string());
        } else {
            self.backing.note_failure(error);
        }
    }
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Device").field("place", &self.place).finish_non_exhaustive()
    }
}

impl StorageBackend for Device {
    fn len(&self) -> Result<u64, BackendError> {
        self.backing.check_attached()?;
        let len = self.file.len()?;
        self.space.len.store(len, Ordering::Relaxed);
        Ok(len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(read_or_damage(&*self.file, out, offset).inspect_err(|error| self.note(error))?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.has_just_grown.store(len > self.file.len()?, Ordering::SeqCst);
        self.change(len, || self.file.set_len(len))?;
        self.space.len.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let is_postponed = self.has_just_grown.swap(false, Ordering::SeqCst);
        self.is_sync_postponed.store(is_postponed, Ordering::SeqCst);
        if is_postponed { Ok(()) } else { Ok(self.sync()?) }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.has_just_grown.store(false, Ordering::SeqCst);
        if offset == 0 && self.is_sync_postponed.swap(false, Ordering::SeqCst) {
            self.sync()?;
        }
        Ok(self.change(data.len() as u64, || self.file.write_at(data, offset))?)
    }

    /// No range needs a lock, because the store's lock keeps other processes out.
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}
