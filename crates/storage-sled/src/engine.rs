//! A wrapper around sled that converts its panics to errors, completes its syncs, and stops after the first failure.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use coracle_storage::{
    Result, StorageError,
    files::{self, Directory},
    internal::panics,
};
use parking_lot::Mutex;

use crate::SledOptions;

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

/// Name of sled's database file.
const DATABASE: &str = "db";
/// sled's segment size. sled stores values larger than a quarter segment in separate files, which it never syncs, so
/// this is far larger than the largest page.
const SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// Interval of sled's periodic flushes. All writes are flushed explicitly, but sled collects garbage only if it flushes
/// periodically.
const FLUSH_EVERY_MS: u64 = 1000;
/// Timeout for this process to finish closing an earlier instance.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// Function that makes sled's file durable.
pub(crate) type SyncFile = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

/// The database that logs and key-value data share. Once one operation fails, all later operations fail.
pub(crate) struct Engine {
    directory: Directory,
    place: String,
    db: sled::Db,
    sync_file: SyncFile,
    /// Serializes syncs. Linux reports a failed writeback only once per descriptor, so the first sync that fails must
    /// stop the others before they return.
    syncing: Mutex<()>,
    /// The first error. Once it is set, the engine rejects all calls.
    stopped: OnceLock<String>,
    /// Dropped last, after the database is closed. Snapshot stores share the lock.
    lock: Arc<File>,
}

impl Engine {
    /// Opens the database in the directory `path`, which must exist.
    pub(crate) fn open(path: &Path, options: &SledOptions) -> Result<Engine> {
        let directory = Directory::open(path)?;
        let lock = directory.lock()?;
        remove_unfinished_snapshots(&directory)?;
        let file = open_database_file(&directory)?;
        Engine::open_with(directory, options, lock, Box::new(move || file.sync_data()))
    }

    fn open_with(directory: Directory, options: &SledOptions, lock: File, sync_file: SyncFile) -> Result<Engine> {
        let path = &directory.path().to_owned();
        let place = path.display().to_string();
        // sled takes only a path, and uses it only while it opens: no page is large enough for a blob file.
        directory.check_in_place()?;
        let db = open_database(path, options)?;
        directory.check_in_place()?;
        make_sled_files_private(path);
        // sled never syncs this file. It accepts an empty one, but not the zeros that a power loss can leave.
        let conf = path.join("conf");
        files::open_for_sync(&conf).and_then(|file| file.sync_all()).map_err(files::io("sync", &conf))?;
        let syncing = Mutex::new(());
        let stopped = OnceLock::new();
        let engine = Engine { directory, place, db, sync_file, syncing, stopped, lock: Arc::new(lock) };
        engine.sync()?;
        engine.directory.sync_dir(path)?;
        Ok(engine)
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns the directory path, for error messages.
    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    pub(crate) fn lock(&self) -> &Arc<File> {
        &self.lock
    }

    /// Opens a tree, and creates it if it does not exist.
    pub(crate) fn tree(&self, name: &str) -> Result<sled::Tree> {
        self.run("open a tree", || self.db.open_tree(name))
    }

    /// Deletes a tree, without a sync. A missing tree is not an error.
    pub(crate) fn delete_tree(&self, name: &str) -> Result<()> {
        self.run("delete a tree", || self.db.drop_tree(name)).map(drop)
    }

    /// Returns a number that this database has never returned before.
    pub(crate) fn new_id(&self) -> Result<u64> {
        self.run("generate an ID", || self.db.generate_id())
    }

    pub(crate) fn tree_names(&self) -> impl Iterator<Item = sled::IVec> {
        self.db.tree_names().into_iter()
    }

    /// Runs a sled operation that only reads. A failure stops the engine.
    pub(crate) fn read<T>(&self, operation: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T> {
        self.check()?;
        catch_panic(&self.place, Access::Read, operation, call).inspect_err(|error| self.stop(error))
    }

    /// Runs a sled operation that may write. A failure stops the engine.
    pub(crate) fn run<T>(&self, operation: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T> {
        self.check()?;
        catch_panic(&self.place, Access::Write, operation, call).inspect_err(|error| self.stop(error))
    }

    /// Makes everything written so far durable. sled's flush alone does not survive a power loss, because it syncs
    /// neither the file size nor the drive's cache.
    pub(crate) fn sync(&self) -> Result<()> {
        let _one = self.syncing.lock();
        self.run("flush", || self.db.flush())?;
        (self.sync_file)()
            .map_err(|error| StorageError::io(format!("sync {}/{DATABASE}", self.place), error))
            .inspect_err(|error| self.stop(error))
    }

    /// Returns an error if the engine has stopped.
    pub(crate) fn check(&self) -> Result<()> {
        match self.stopped.get() {
            Some(why) => Err(StorageError::Stopped(why.clone())),
            None => Ok(()),
        }
    }

    /// Stops the engine after an error.
    pub(crate) fn stop(&self, error: &StorageError) {
        // Keep the first error: later ones follow from it.
        if self.stopped.set(error.to_string()).is_ok() {
            tracing::error!(place = %self.place, %error, "the store has stopped after an error");
        }
    }
}

/// Deletes sled snapshots that were not finished when the process was killed or the disk was full. The database file
/// contains their data, but sled treats the newest one as a damaged snapshot and does not open.
fn remove_unfinished_snapshots(directory: &Directory) -> Result<()> {
    for file in directory.list(directory.path()).map_err(files::io("list", directory.path()))? {
        if is_unfinished_snapshot(&file.file_name().unwrap_or_default().to_string_lossy()) {
            tracing::info!(path = %file.display(), "deleting an incomplete sled snapshot");
            directory.remove(&file)?;
        }
    }
    Ok(())
}

/// Returns whether a file is an unfinished sled snapshot: `snap.`, 16 hexadecimal digits, `.generating`.
fn is_unfinished_snapshot(name: &str) -> bool {
    let number = name.strip_prefix("snap.").and_then(|rest| rest.strip_suffix(".generating"));
    number.is_some_and(|number| number.len() == 16 && number.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Opens a second descriptor for the database file before anything is written. It also reports writeback errors that
/// sled's own flusher only logs.
fn open_database_file(directory: &Directory) -> Result<File> {
    let name = directory.path().join(DATABASE);
    directory.open_file(&name, files::Access::Create).map_err(files::io("open", &name))
}

/// Restricts the permissions on the files that sled created. sled has no option for permissions, so the large values
/// that it writes to `blobs` later are protected by that directory only.
fn make_sled_files_private(path: &Path) {
    for file in fs::read_dir(path).into_iter().flatten().flatten() {
        let name = file.file_name();
        if name == "conf" || name == "blobs" || name.as_encoded_bytes().starts_with(b"snap.") {
            // Some file systems have no permissions.
            let _ = files::make_private(&file.path());
        }
    }
}

fn open_database(path: &Path, options: &SledOptions) -> Result<sled::Db> {
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(options.cache_bytes)
        .segment_size(SEGMENT_BYTES)
        .flush_every_ms(Some(FLUSH_EVERY_MS));
    let place = path.display().to_string();
    let deadline = Instant::now() + CLOSING_MAX;
    loop {
        match catch_panic(&place, Access::Read, "open the database", || config.open()) {
            Err(error) if !is_locked(&error) => return Err(error),
            Err(_) if Instant::now() >= deadline => return Err(StorageError::Locked { place }),
            // This process holds the directory's lock, so it must still be closing the database itself.
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
            Ok(db) => return Ok(db),
        }
    }
}

/// Returns whether sled failed to lock its file. sled has no error variant for this.
fn is_locked(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { source, .. } if source.to_string().contains("could not acquire lock"))
}

/// Whether an operation mostly reads or mostly writes. A device error during a read is reported as damage.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Read,
    Write,
}

/// Runs a sled operation and converts its errors, including the panics with which sled reports damaged data.
fn catch_panic<T>(place: &str, access: Access, operation: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T> {
    let panicked = || StorageError::damaged(place, format!("sled panicked ({operation})"));
    panics::catch(call).ok_or_else(panicked)?.map_err(|error| match error {
        sled::Error::Io(error) if access == Access::Read && files::is_unreadable(&error) => {
            StorageError::damaged(place, format!("sled cannot read its file ({operation}): {error}"))
        }
        sled::Error::Io(error) => StorageError::io(format!("{operation} in {place}"), error),
        // sled also returns `Unsupported` if its own configuration file is damaged.
        sled::Error::Corruption { .. } | sled::Error::Unsupported(_) => StorageError::damaged(place, error.to_string()),
        // The text of a bug report can contain pages.
        _ => StorageError::io(format!("{operation} in {place}"), io::Error::other("internal error in sled")),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    };

    use super::*;

    /// An engine whose syncs can fail and are counted.
    pub(crate) struct FaultyEngine {
        pub(crate) engine: Arc<Engine>,
        pub(crate) fails: Arc<AtomicBool>,
        pub(crate) syncs: Arc<AtomicUsize>,
        _dir: tempfile::TempDir,
    }

    /// Opens an engine whose syncs fail while `fails` is set, and are counted in `syncs`.
    pub(crate) fn open_faulty(path: &Path, fails: Arc<AtomicBool>, syncs: Arc<AtomicUsize>) -> Engine {
        let sync: SyncFile = Box::new(move || {
            syncs.fetch_add(1, Ordering::Relaxed);
            if fails.load(Ordering::Relaxed) { Err(io::Error::from_raw_os_error(5)) } else { Ok(()) }
        });
        Engine::open_with(Directory::open(path).unwrap(), &SledOptions::default(), files::lock(path).unwrap(), sync)
            .unwrap()
    }

    impl FaultyEngine {
        pub(crate) fn new() -> FaultyEngine {
            let dir = tempfile::tempdir().unwrap();
            let fails = Arc::new(AtomicBool::new(false));
            let syncs = Arc::new(AtomicUsize::new(0));
            let engine = open_faulty(dir.path(), fails.clone(), syncs.clone());
            syncs.store(0, Ordering::Relaxed);
            FaultyEngine { engine: Arc::new(engine), fails, syncs, _dir: dir }
        }
    }

    #[test]
    fn panic_is_reported_as_damage_without_its_message() {
        let engine = FaultyEngine::new();
        let tree = engine.engine.tree("t").unwrap();
        tree.insert("key", "secret").unwrap();
        let dump = |value: Option<&[u8]>| -> Option<Vec<u8>> { panic!("{}", value.unwrap().escape_ascii()) };
        let error = engine.engine.run("update", || tree.update_and_fetch("key", dump)).unwrap_err();
        assert!(error.is_damage() && error.to_string().ends_with("sled panicked (update)"), "{error}");
    }

    /// Writes before a kill may be only in the page cache. Opening the store must sync them before they are read.
    #[test]
    fn c03_h55_opening_syncs_what_a_killed_process_left_in_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let open = |sync: SyncFile| {
            Engine::open_with(
                Directory::open(dir.path()).unwrap(),
                &SledOptions::default(),
                files::lock(dir.path()).unwrap(),
                sync,
            )
        };
        let syncs = Arc::new(AtomicUsize::new(0));
        let counted = syncs.clone();
        let engine = open(Box::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }));
        drop(engine.unwrap());
        assert_eq!(syncs.load(Ordering::Relaxed), 1);
        let refused = open(Box::new(|| Err(io::Error::from_raw_os_error(5))));
        assert!(matches!(refused, Err(StorageError::Io { .. })), "opening must fail if the sync fails");
    }

    #[test]
    fn damaged_sled_configuration_is_reported_as_damage() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::open(dir.path(), &SledOptions::default());
        drop(open().unwrap());
        let path = dir.path().join("conf");
        let whole = std::fs::read(&path).unwrap();
        let mut refused = 0;
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 4;
            std::fs::write(&path, damaged).unwrap();
            let error = open().err();
            // sled does not check all bytes.
            let is_damage = matches!(error, Some(StorageError::Damaged { .. }));
            assert!(is_damage || error.is_none(), "damaged byte {at}: {error:?}");
            refused += usize::from(is_damage);
        }
        assert!(refused * 2 > whole.len(), "only {refused} of {} damaged bytes were detected", whole.len());
    }

    #[test]
    fn unfinished_sled_snapshot_does_not_prevent_opening() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::open(dir.path(), &SledOptions::default());
        let engine = open().unwrap();
        engine.tree("t").unwrap().insert("key", "value").unwrap();
        drop(engine);
        // The snapshot may end anywhere, and is newer than the complete one.
        let unfinished = dir.path().join("snap.00000000FFFFFFFF.generating");
        let kept = ["snap.generating", "other.0000000000000000.generating", "snap.generating.txt"];
        let kept = kept.map(|name| dir.path().join(name));
        for content in [&b""[..], b"sled", &[7; 4000]] {
            fs::write(&unfinished, content).unwrap();
            let engine = open().unwrap();
            assert_eq!(engine.tree("t").unwrap().get("key").unwrap().as_deref(), Some(&b"value"[..]));
            assert!(!unfinished.exists());
        }
        kept.iter().for_each(|path| fs::write(path, "another file").unwrap());
        remove_unfinished_snapshots(&Directory::open(dir.path()).unwrap()).unwrap();
        assert!(kept.iter().all(|path| path.exists()), "only unfinished sled snapshots may be deleted");
    }

    #[test]
    fn an_unreadable_sector_is_damage_and_a_failed_write_is_not() {
        /// Error code for a bad sector: `ERROR_CRC` on Windows, and `EIO` elsewhere.
        const DEVICE_ERROR: i32 = if cfg!(windows) { 23 } else { 5 };

        let fail = || sled::Result::<()>::Err(io::Error::from_raw_os_error(DEVICE_ERROR).into());
        let error = FaultyEngine::new().engine.read("read the log", fail).unwrap_err();
        assert!(error.is_damage() && error.to_string().contains("cannot read"), "{error}");
        assert!(matches!(FaultyEngine::new().engine.run("flush", fail), Err(StorageError::Io { .. })));
    }

    #[test]
    fn failed_sync_is_never_retried() {
        let faulty = FaultyEngine::new();
        faulty.fails.store(true, Ordering::Relaxed);
        assert!(matches!(faulty.engine.sync(), Err(StorageError::Io { .. })));
        faulty.fails.store(false, Ordering::Relaxed);
        assert!(matches!(faulty.engine.sync(), Err(StorageError::Stopped(_))));
        assert!(matches!(faulty.engine.tree("t"), Err(StorageError::Stopped(_))));
        assert_eq!(faulty.syncs.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_panic_is_an_error_and_stops_the_engine() {
        let engine = FaultyEngine::new().engine;
        let result: Result<()> = engine.run("try", || panic!("as sled does"));
        let Err(StorageError::Damaged { what, .. }) = result else { panic!("{result:?}") };
        assert_eq!(what, "sled panicked (try)");
        assert!(matches!(engine.check(), Err(StorageError::Stopped(_))));
    }
}
