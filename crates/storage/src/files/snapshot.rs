//! Snapshots as ordinary files.
//!
//! | File | Contents |
//! |---|---|
//! | `<content>.snapshot` | Data of a complete snapshot |
//! | `<content>.meta` | Its metadata. A snapshot is complete only if this file exists |
//! | `<content>.part` | Partly received snapshot. A start deletes it if nothing was written to it for a day |
//! | `<number>.new` | Snapshot of this node's own state that is being written |
//! | `<name>.damaged` | Damaged file that was set aside. It is deleted once there is a new complete snapshot |

mod dirs;

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{Result, SnapshotStore, SnapshotWriter, StorageError};
use bytes::Bytes;
use coracle_core::SnapshotMeta;

pub use self::dirs::SnapshotDirs;
use crate::files::{self, Access, Directory, codec};

/// Number of bytes after which a snapshot is synced while the next bytes are written.
/// With a single sync at the end, the log's syncs would wait until the whole snapshot is on disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Time after which a partly received snapshot is deleted at a start. The leader has most likely replaced that
/// snapshot, or the node no longer needs one.
const PART_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const META_NAME: &[u8] = b"snapshot";
const DATA: &str = "snapshot";
const META: &str = "meta";
const PART: &str = "part";
const NEW: &str = "new";
const DAMAGED: &str = "damaged";

/// One group's snapshots, stored as files.
#[derive(Debug)]
pub struct FileSnapshots {
    dir: Dir,
    next_new: AtomicU64,
}

/// Directory of a group's snapshots. Clones share the lock.
#[derive(Clone, Debug)]
struct Dir {
    /// The store's directory, through which all files are reached.
    store: Directory,
    path: PathBuf,
    /// Whether the directory exists. Otherwise the first snapshot creates it.
    exists: Arc<AtomicBool>,
    /// Held while the snapshots are listed, and while one is deleted.
    scan_lock: Arc<Mutex<()>>,
    /// Lock of the store that the snapshots belong to. Writers hold it until they have ended.
    _lock: Option<Arc<File>>,
}

impl FileSnapshots {
    /// Opens the directory, creating it if necessary. Deletes incomplete files left by a crash, except for snapshots
    /// partially received within the last day.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or listed, or if an incomplete file cannot be deleted.
    pub fn open(path: PathBuf) -> Result<FileSnapshots> {
        files::ensure_dir(&path)?;
        FileSnapshots::open_in(Directory::open(&path)?, path, None)
    }

    /// Opens an existing directory. The store's lock is held until the last snapshot is written and closed.
    fn open_in(store: Directory, path: PathBuf, lock: Option<Arc<File>>) -> Result<FileSnapshots> {
        // A killed process may have left entries that are not durable yet.
        store.sync_dir(&path)?;
        let dir = Dir { store, path, exists: Arc::new(AtomicBool::new(true)), scan_lock: Arc::default(), _lock: lock };
        let old_parts = dir.list(PART)?.into_iter().filter(|path| is_old(&dir.store, path));
        for path in dir.list(NEW)?.into_iter().chain(dir.list("tmp")?).chain(old_parts) {
            dir.store.remove(&path)?;
        }
        for data in dir.list(DATA)? {
            if !dir.store.is_file(&data.with_extension(META)) {
                dir.store.remove(&data)?;
            }
        }
        Ok(FileSnapshots { dir, next_new: AtomicU64::new(0) })
    }

    /// Returns the snapshots in a directory that does not exist yet, without creating it.
    fn empty(store: Directory, path: PathBuf, lock: Arc<File>) -> FileSnapshots {
        let dir = Dir { store, path, exists: Arc::default(), scan_lock: Arc::default(), _lock: Some(lock) };
        FileSnapshots { dir, next_new: AtomicU64::new(0) }
    }
}

/// Returns whether nothing was written to a partly received snapshot for long.
fn is_old(store: &Directory, part: &Path) -> bool {
    let age = store
        .open_file(part, Access::Read)
        .and_then(|file| file.metadata()?.modified())
        .map(|modified| modified.elapsed());
    matches!(age, Ok(Ok(age)) if age > PART_AGE_MAX)
}

impl Dir {
    fn file(&self, content: u64, extension: &str) -> PathBuf {
        self.path.join(format!("{content:016x}.{extension}"))
    }

    fn exists(&self) -> bool {
        self.exists.load(Ordering::Acquire)
    }

    /// Durably creates the directory, unless it exists.
    fn create(&self) -> Result<()> {
        if !self.exists() {
            if !self.store.create_dir(&self.path)? {
                // The sync after an earlier attempt may have failed, or still be running.
                self.store.sync_dir(files::parent(&self.path))?;
            }
            self.exists.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        if self.exists() { self.store.sync_dir(&self.path) } else { Ok(()) }
    }

    /// Returns the files with the given extension.
    fn list(&self, extension: &str) -> Result<Vec<PathBuf>> {
        if !self.exists() {
            return Ok(Vec::new());
        }
        let mut found = self.store.list(&self.path).map_err(files::io("list", &self.path))?;
        found.retain(|path| path.extension().is_some_and(|found| found == extension));
        Ok(found)
    }

    /// Lists the snapshots, the newest first.
    fn scan(&self) -> Result<Listing> {
        let mut found = Listing::default();
        for path in self.list(META)? {
            match read_meta(&self.store, &path) {
                Ok(meta) => found.complete.push((meta, path)),
                Err(error @ StorageError::Damaged { .. }) => found.damaged.push((error, path)),
                Err(error) => return Err(error),
            }
        }
        found.complete.sort_by_key(|(meta, _)| std::cmp::Reverse((meta.last_included_index, meta.last_included_term)));
        Ok(found)
    }

    /// Deletes all snapshots except `content` and the newest `others_kept` of the others.
    /// Damaged ones are deleted first, so that no damage keeps other files from being deleted.
    fn delete_all_but(&self, content: u64, others_kept: usize) -> Result<()> {
        let kept = self.file(content, META);
        let Listing { complete, damaged } = self.scan()?;
        let damaged = damaged.into_iter().map(|(_, path)| path).filter(|path| *path != kept);
        let others = complete.into_iter().map(|(_, path)| path).filter(|path| *path != kept);
        for path in damaged.chain(others.skip(others_kept)) {
            delete(&self.store, &path)?;
        }
        self.list(DAMAGED)?.iter().try_for_each(|path| self.store.remove(path))
    }

    /// Deletes the snapshots that a new one replaces. The newest of the others stays: it may be in transfer to a peer
    /// (C8).
    fn prune(&self, new: u64) -> Result<()> {
        let _unchanged = self.scan_lock.lock();
        self.delete_all_but(new, 1)
    }
}

/// Snapshots of a directory, each with the path of its metadata.
#[derive(Default)]
struct Listing {
    /// Snapshots without visible damage. Their data was not read.
    complete: Vec<(SnapshotMeta, PathBuf)>,
    damaged: Vec<(StorageError, PathBuf)>,
}

/// Deletes the snapshot whose metadata is at `meta`. The metadata is deleted first: without it, the data does not count
/// as a snapshot.
fn delete(store: &Directory, meta: &Path) -> Result<()> {
    store.remove(meta)?;
    store.remove(&meta.with_extension(DATA))
}

/// Sets a file aside by renaming it. An absent file is not an error.
fn set_aside(store: &Directory, path: &Path) -> Result<()> {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".");
    aside.push(DAMAGED);
    match store.rename_lazily(path, aside.as_ref()) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(files::io("set aside", path)(error)),
        _ => Ok(()),
    }
}

/// Reads a snapshot's metadata file, without looking at its data.
///
/// # Errors
/// Fails if the file is missing, damaged or unreadable.
pub fn read_snapshot_meta(path: &Path) -> Result<SnapshotMeta> {
    decode_meta(path, files::read(path)?)
}

fn decode_meta(path: &Path, content: Option<Vec<u8>>) -> Result<SnapshotMeta> {
    let place = || path.display().to_string();
    let content = content.ok_or_else(|| StorageError::damaged(place(), "the file was deleted"))?;
    codec::open(META_NAME, &content).map_err(|what| StorageError::damaged(place(), what))
}

fn read_meta(store: &Directory, path: &Path) -> Result<SnapshotMeta> {
    let meta = decode_meta(path, store.read(path)?)?;
    let data = path.with_extension(DATA);
    let size = match store.file_len(&data) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(StorageError::damaged(data.display().to_string(), "the file is missing"));
        }
        found => found.map_err(files::io("read", &data))?,
    };
    if size != meta.size {
        let what = format!("the file is {size} bytes long, expected {}", meta.size);
        return Err(StorageError::damaged(data.display().to_string(), what));
    }
    Ok(meta)
}

impl SnapshotStore for FileSnapshots {
    fn latest(&self) -> Result<Option<SnapshotMeta>> {
        let _unchanged = self.dir.scan_lock.lock();
        Ok(self.dir.scan()?.complete.into_iter().next().map(|(meta, _)| meta))
    }

    fn begin(&self) -> Result<Box<dyn SnapshotWriter>> {
        let number = self.next_new.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(Writer::open(self.dir.clone(), self.dir.file(number, NEW), None)?))
    }

    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>> {
        let part = self.dir.file(meta.content, PART);
        for other in self.dir.list(PART)?.into_iter().filter(|path| *path != part) {
            self.dir.store.remove(&other)?;
        }
        Ok(Box::new(Writer::open(self.dir.clone(), part, Some(meta.size))?))
    }

    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>> {
        let meta = self.dir.file(content, META);
        // A restart ignores a snapshot with damaged metadata or a wrong size, so the scrub must not accept it either.
        let checked = if offset == 0 { read_meta(&self.dir.store, &meta).map(drop) } else { Ok(()) };
        if !self.dir.store.is_file(&meta) {
            return Ok(None);
        }
        checked?;
        let path = self.dir.file(content, DATA);
        let mut data = Vec::new();
        let read = |data: &mut Vec<u8>| {
            let mut file = self.dir.store.open_file(&path, Access::Read)?;
            // Reserving the whole size avoids the copies of a growing buffer.
            let rest = file.metadata()?.len().saturating_sub(offset).min(len as u64);
            data.reserve_exact(rest as usize);
            file.seek(SeekFrom::Start(offset))?;
            file.take(rest).read_to_end(data)
        };
        match read(&mut data) {
            Ok(_) => Ok(Some(data.into())),
            // The file was deleted after its metadata was found.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if files::is_unreadable(&error) => Err(files::unreadable(&path, &error)),
            Err(error) => Err(files::io("read", &path)(error)),
        }
    }

    fn evict(&self, content: u64) {
        if let Ok(file) = self.dir.store.open_file(&self.dir.file(content, DATA), Access::Read) {
            files::evict_pages(&file, 0, file.metadata().map_or(0, |metadata| metadata.len()));
        }
    }

    fn keep_only(&self, content: u64) -> Result<()> {
        let _unchanged = self.dir.scan_lock.lock();
        self.dir.delete_all_but(content, 0)?;
        self.dir.sync()
    }

    fn discard(&self, content: u64) -> Result<()> {
        let _unchanged = self.dir.scan_lock.lock();
        set_aside(&self.dir.store, &self.dir.file(content, META))?;
        set_aside(&self.dir.store, &self.dir.file(content, DATA))?;
        self.dir.sync()
    }

    fn damaged(&self) -> Result<Vec<StorageError>> {
        let _unchanged = self.dir.scan_lock.lock();
        let found = self.dir.scan()?.damaged.into_iter().map(|(error, _)| error);
        let aside = self.dir.list(DAMAGED)?;
        // A snapshot is reported once, by its data file. If a crash came between the two renames, only its metadata was
        // set aside, and is reported instead.
        let is_reported = |path: &&PathBuf| {
            let path = path.with_extension("");
            path.extension().is_some_and(|kind| kind == DATA)
                || !aside.iter().any(|other| other.with_extension("") == path.with_extension(DATA))
        };
        let aside = aside.iter().filter(is_reported);
        let aside = aside.map(|path| StorageError::damaged(path.display().to_string(), "the file was set aside"));
        Ok(found.chain(aside).collect())
    }

    fn place(&self, content: u64) -> String {
        self.dir.file(content, DATA).display().to_string()
    }
}

/// Writes the file of one snapshot.
struct Writer {
    dir: Dir,
    path: PathBuf,
    file: File,
    offset: u64,
    /// Number of bytes that are synced or being synced.
    synced: u64,
    /// Sync that is in progress.
    syncing: Option<JoinHandle<io::Result<()>>>,
    hasher: crc32fast::Hasher,
    /// Whether the file is kept when the writer is dropped.
    is_kept: bool,
}

impl Writer {
    /// Opens a new file, or resumes one that has at most `resumed_max` bytes.
    fn open(dir: Dir, path: PathBuf, resumed_max: Option<u64>) -> Result<Writer> {
        dir.create()?;
        let open = || {
            let access = if resumed_max.is_some() { Access::Create } else { Access::Truncate };
            let mut file = dir.store.open_file(&path, access)?;
            if resumed_max.is_some_and(|max| file.metadata().is_ok_and(|found| found.len() > max)) {
                file.set_len(0)?;
            }
            let mut hasher = crc32fast::Hasher::new();
            let offset = match hash(&mut file, &mut hasher) {
                // The received data is unreadable. It is received again, into new blocks of the device.
                Err(error) if files::is_unreadable(&error) => {
                    file.set_len(0)?;
                    file.rewind()?;
                    hasher.reset();
                    0
                }
                offset => offset?,
            };
            Ok((file, offset, hasher))
        };
        let (file, offset, hasher) = open().map_err(files::io("open", &path))?;
        Ok(Writer { dir, path, file, offset, synced: offset, syncing: None, hasher, is_kept: resumed_max.is_some() })
    }

    fn append(&mut self, data: &[u8]) -> Result<()> {
        self.file.write_all(data).map_err(files::io("write", &self.path))?;
        self.hasher.update(data);
        self.offset += data.len() as u64;
        if self.offset - self.synced >= SYNC_BYTES {
            self.wait_for_sync().and_then(|()| self.begin_sync()).map_err(files::io("sync", &self.path))?;
        }
        Ok(())
    }

    fn begin_sync(&mut self) -> io::Result<()> {
        self.synced = self.offset;
        let file = self.file.try_clone()?;
        let thread = thread::Builder::new().name("coracle-sync".to_owned());
        match thread.spawn(move || file.sync_data()) {
            Ok(syncing) => self.syncing = Some(syncing),
            // The system has no more threads: sync on this one.
            Err(_) => self.file.sync_data()?,
        }
        Ok(())
    }

    fn wait_for_sync(&mut self) -> io::Result<()> {
        let Some(syncing) = self.syncing.take() else { return Ok(()) };
        syncing.join().unwrap_or_else(|_| Err(io::Error::other("the sync thread panicked")))
    }

    /// Syncs the data file and renames it to `data`. The snapshot is not complete before its metadata is written.
    fn finish(&mut self, data: &Path) -> Result<()> {
        self.wait_for_sync().and_then(|()| self.file.sync_all()).map_err(files::io("sync", &self.path))?;
        self.dir.store.rename(&self.path, data)
    }
}

/// Adds the rest of the file to the hash and returns its size.
fn hash(file: &mut File, hasher: &mut crc32fast::Hasher) -> io::Result<u64> {
    let mut buffer = vec![0; 64 * 1024];
    let mut offset = 0;
    loop {
        let count = file.read(&mut buffer)?;
        if count == 0 {
            return Ok(offset);
        }
        hasher.update(&buffer[..count]);
        offset += count as u64;
    }
}

impl SnapshotWriter for Writer {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn write(&mut self, data: &[u8]) -> Result<()> {
        let written = self.append(data);
        if written.is_err() {
            // The file may hold a part of `data`, so it cannot be resumed.
            self.is_kept = false;
        }
        written
    }

    fn commit(mut self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        // This file is not resumed after an error either: a failed sync must not be repeated.
        self.is_kept = false;
        let checksum = self.hasher.clone().finalize();
        if (self.offset, checksum) != (meta.size, meta.checksum) {
            let found = format!("found {} bytes with checksum {checksum:08x}", self.offset);
            let what = format!("{found}, expected {} bytes with checksum {:08x}", meta.size, meta.checksum);
            return Err(StorageError::damaged(self.path.display().to_string(), what));
        }
        let mut record = Vec::new();
        codec::seal(META_NAME, meta, &mut record)?;
        let path = self.dir.file(meta.content, META);
        let data = self.dir.file(meta.content, DATA);
        self.finish(&data)?;
        if let Err(error) = self.dir.store.replace(&path, &record) {
            if !self.dir.store.is_file(&path) {
                // Dropping this writer deletes the data file. If the disk is full, the next snapshot needs that space.
                self.path = data;
            }
            return Err(error);
        }
        if let Err(error) = self.dir.prune(meta.content) {
            tracing::warn!(%error, "failed to delete old snapshots");
        }
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The system reports a failed sync only once. If the file were resumed, a later sync would succeed although
        // data is missing.
        self.is_kept &= self.wait_for_sync().is_ok();
        if !self.is_kept
            && let Err(error) = self.dir.store.remove(&self.path)
        {
            tracing::warn!(%error, "failed to delete an incomplete snapshot");
        }
    }
}

#[cfg(test)]
mod tests;
