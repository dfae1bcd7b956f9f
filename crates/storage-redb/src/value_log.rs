//! The value log: append-only segment files that hold large values, so that the B-tree stays small.
//!
//! Values are appended within a database transaction and synced before it commits, so no durable row points to a value
//! that a power cut can lose. A segment is deleted after the commit that removes its last
//! [reference](crate::database::references); readers of older commits keep it open.

use std::{
    collections::{BTreeMap, HashMap},
    io, mem,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use coracle_storage::{Result, StorageError, ValueStart, files, internal::crc32};
use parking_lot::{Mutex, RwLock};

use crate::{
    file::{
        checksums::PAGE,
        device::{DataFile, read_or_damage},
        disk::{Disk, with_suffix},
    },
    internal::probes,
    row::Pointer,
    value_starts::{Starts, VALUE_BYTES_MIN},
};

/// Values of at least this size go to the value log.
pub(crate) const LARGE_BYTES: usize = 1024;
/// Likewise in a temporary database. It has no point reads to keep fast, and random puts rewrite far fewer pages.
pub(crate) const TEMPORARY_LARGE_BYTES: usize = 128;
/// Write size for segments.
const WRITE_BYTES: usize = 256 << 10;
/// A segment may grow to 1 / `SEGMENT_DIVISOR` times the value log's size, which limits the number of open files.
const SEGMENT_DIVISOR: u64 = 32;
/// Hard limit on the segment size. Collecting one segment must fit in the default disk reserve.
const SEGMENT_BYTES_MAX: u64 = 512 << 20;
/// Largest value that is cached for the next read.
const RECENT_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Segment {
    pub(crate) number: u32,
    file: Arc<dyn DataFile>,
    len: AtomicU64,
}

impl Segment {
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }
}

/// Keeps segments readable after they are deleted. Anything that holds pointers must also hold their segments.
pub(crate) type Segments = Arc<[Arc<Segment>]>;

/// Referenced bytes by segment number. No count is zero.
pub(crate) type Counts = BTreeMap<u32, u64>;

pub(crate) struct ValueLog {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The size from which values are appended.
    pub(crate) large_bytes: usize,
    /// The segments that are not deleted.
    live: Mutex<Segments>,
    /// All segments that are open.
    open: RwLock<HashMap<u32, Weak<Segment>>>,
    /// Deleted segments that readers may still use.
    deleted: Mutex<Vec<Arc<Segment>>>,
    /// The live segments' total size.
    bytes: AtomicU64,
    /// Only used under the database's writer lock.
    tail: Mutex<Tail>,
    /// The last value that was looked up. A write often reads its key several times: for a condition, for the key's
    /// header, and for the MVCC history.
    recent: Mutex<(Option<Pointer>, Vec<u8>)>,
    starts: Mutex<Starts>,
    /// Whether the directory may belong to another database now. Locked while files are created or deleted.
    is_detached: Mutex<bool>,
}

struct Tail {
    /// The segment being appended to. Segments from before a restart are never appended to.
    segment: Option<Arc<Segment>>,
    is_unsynced: bool,
    last_number: u32,
}

/// Returns the value log's directory for the database file at `database`.
pub(crate) fn directory(database: &Path) -> PathBuf {
    with_suffix(database, ".values")
}

/// Renames a database file and its value log durably.
///
/// The value log is renamed first. After a crash in between, the database is found damaged and set aside.
pub(crate) fn rename_database(disk: &dyn Disk, from: &Path, to: &Path) -> Result<()> {
    let old = directory(from);
    let new = directory(to);
    if disk.list(&old)?.is_empty() {
        return disk.rename(from, to);
    }
    // On Windows, the destination may hold this log's segments from an interrupted rename.
    if cfg!(not(windows)) {
        disk.remove_directory(&new)?;
    }
    disk.rename(&old, &new).and_then(|()| disk.rename(from, to)).inspect_err(|_| {
        if matches!(disk.find(from), Ok(Some(_))) {
            // The first error is the one to report.
            let _ = disk.rename(&new, &old);
        }
    })
}

impl ValueLog {
    /// If `database` is a symlink, the directory is next to its target, unless there are already segments next to the
    /// link.
    pub(crate) fn new(disk: Arc<dyn Disk>, database: &Path, large_bytes: usize) -> Result<ValueLog> {
        let target = if disk.list(&directory(database))?.is_empty() { disk.find(database)? } else { None };
        let directory = directory(target.as_deref().unwrap_or(database));
        let tail = Mutex::new(Tail { segment: None, is_unsynced: false, last_number: 0 });
        let (live, open, deleted, bytes, recent, starts, is_detached) = Default::default();
        Ok(ValueLog { disk, directory, large_bytes, live, open, deleted, bytes, tail, recent, starts, is_detached })
    }

    /// Opens the referenced segments. With `deletes_others`, deletes those that a crash has left behind.
    pub(crate) fn open(&self, referenced: &Counts, deletes_others: bool) -> Result<()> {
        let mut segments = Vec::new();
        let mut others = Vec::new();
        for path in self.disk.list(&self.directory)? {
            let number = path.file_stem().and_then(|stem| u32::from_str_radix(stem.to_str()?, 16).ok());
            let Some(number) = number.filter(|number| self.path(*number) == path) else { continue };
            let last = &mut self.tail.lock().last_number;
            *last = number.max(*last);
            if referenced.contains_key(&number) {
                let file = self.disk.open(&path)?;
                let len = AtomicU64::new(file.len().map_err(files::io("read", &path))?);
                segments.push(Arc::new(Segment { number, file, len }));
            } else if deletes_others {
                others.push(path);
            }
        }
        self.set_live(segments);
        match referenced.keys().find(|number| !self.open.read().contains_key(number)) {
            Some(missing) => Err(self.damaged(*missing, "the value log segment is missing")),
            None => others.iter().try_for_each(|path| self.disk.remove(path)),
        }
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(format!("{number:08x}.segment"))
    }

    fn damaged(&self, number: u32, what: impl Into<String>) -> StorageError {
        StorageError::damaged(self.path(number).display().to_string(), what)
    }

    fn set_live(&self, segments: Vec<Arc<Segment>>) {
        let mut open = self.open.write();
        open.retain(|_, segment| segment.strong_count() > 0);
        open.extend(segments.iter().map(|segment| (segment.number, Arc::downgrade(segment))));
        drop(open);
        self.bytes.store(segments.iter().map(|segment| segment.len()).sum(), Ordering::Relaxed);
        *self.live.lock() = segments.into();
    }

    /// Returns the live segments' total size.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn segments(&self) -> Segments {
        self.live.lock().clone()
    }

    /// Calls `begin_read`, and also returns every segment that the resulting view can reference.
    pub(crate) fn pin<T>(&self, begin_read: impl FnOnce() -> T) -> (T, Segments) {
        let live = self.live.lock();
        (begin_read(), live.clone())
    }

    /// Reads and verifies a key's value. The caller must hold the segment.
    pub(crate) fn read(&self, key: &[u8], pointer: Pointer, value: &mut Vec<u8>) -> Result<()> {
        let damaged = |what: &str| self.damaged(pointer.segment, format!("{what} at offset {}", pointer.offset));
        let segment = self.open.read().get(&pointer.segment).and_then(Weak::upgrade);
        let segment = segment.filter(|segment| pointer.offset.saturating_add(pointer.len.into()) <= segment.len());
        let segment = segment.ok_or_else(|| damaged("missing value"))?;
        value.resize(pointer.len as usize, 0);
        match read_or_damage(&*segment.file, value, pointer.offset) {
            Err(error) if crate::file::device::is_damage(&error) => Err(damaged("unreadable value")),
            Err(error) => Err(files::io("read", &self.path(pointer.segment))(error)),
            Ok(()) if crc32(key, value) != pointer.checksum => Err(damaged("checksum mismatch in the value")),
            Ok(()) => Ok(()),
        }
    }

    /// Calls `see` with a key's value. The caller must hold the segment.
    pub(crate) fn look_up<T>(&self, key: &[u8], pointer: Pointer, see: impl FnOnce(&[u8]) -> T) -> Result<T> {
        let (recent, mut value) = mem::take(&mut *self.recent.lock());
        if recent != Some(pointer) {
            probes::VALUE_READ.widen();
            self.read(key, pointer, &mut value)?;
        }
        let seen = see(&value);
        if value.len() <= RECENT_BYTES_MAX {
            *self.recent.lock() = (Some(pointer), value);
        }
        Ok(seen)
    }

    /// Returns the start of a key's value, which it copies to `buffer`. The caller must hold the segment.
    pub(crate) fn start<'a>(&self, key: &[u8], pointer: Pointer, buffer: &'a mut Vec<u8>) -> Result<ValueStart<'a>> {
        let known = self.starts.lock().get(pointer);
        match known {
            Some(start) => start[..].clone_into(buffer),
            None => self.look_up(key, pointer, |value| {
                self.starts.lock().add(pointer, value);
                // The caller may want the rest of a small value next.
                let start = if value.len() < VALUE_BYTES_MIN { value } else { ValueStart::of(value).bytes };
                start.clone_into(buffer);
            })?,
        }
        Ok(ValueStart { bytes: buffer, len: pointer.len as usize })
    }

    /// Appends the rows' values, and returns their pointers and segment. Returns `None` if the disk is full, or no
    /// segment can be created.
    pub(crate) fn append(
        &self,
        rows: &[(&[u8], &[u8])],
        segment_bytes: u64,
    ) -> io::Result<Option<(Vec<Pointer>, Segments)>> {
        let mut tail = self.tail.lock();
        let segment_bytes = (self.bytes() / SEGMENT_DIVISOR).clamp(segment_bytes, SEGMENT_BYTES_MAX);
        let segment = match tail.segment.clone().filter(|segment| tail.is_unsynced || segment.len() < segment_bytes) {
            Some(segment) => segment,
            None => match self.create(&mut tail) {
                Ok(segment) => segment,
                Err(StorageError::Io { source, .. }) if cannot_create(&source) => {
                    return Ok(None);
                }
                Err(error) => return Err(io::Error::other(error.to_string())),
            },
        };
        // A torn write must not touch a page with committed values.
        let start = if tail.is_unsynced { segment.len() } else { segment.len().next_multiple_of(PAGE as u64) };
        let end = start + rows.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
        let pointers = match segment.file.set_len(end).and_then(|()| write(&segment, start..end, rows)) {
            Err(error) if files::is_full(&error) => return segment.file.set_len(segment.len()).map(|()| None),
            pointers => pointers?,
        };
        self.bytes.fetch_add(end - segment.len.swap(end, Ordering::Relaxed), Ordering::Relaxed);
        tail.is_unsynced = true;
        pointers.iter().zip(rows).for_each(|(pointer, (_, value))| self.starts.lock().add(*pointer, value));
        Ok(Some((pointers, [segment].into())))
    }

    fn create(&self, tail: &mut Tail) -> Result<Arc<Segment>> {
        let is_detached = self.is_detached.lock();
        let number = tail.last_number.checked_add(1).filter(|_| !*is_detached);
        let number = number.ok_or_else(|| StorageError::Stopped("the value log is no longer in use".into()))?;
        let file = self.disk.create_durably(&self.path(number))?;
        let segment = Arc::new(Segment { number, file, len: AtomicU64::new(0) });
        self.set_live(self.segments().iter().chain([&segment]).cloned().collect());
        (tail.segment, tail.last_number) = (Some(segment.clone()), number);
        Ok(segment)
    }

    /// Makes the appended values durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let Tail { segment, is_unsynced, .. } = &mut *self.tail.lock();
        let Some(segment) = segment.as_ref().filter(|_| mem::take(is_unsynced)) else { return Ok(()) };
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("sync {}: {error}", self.path(segment.number).display()))
        };
        if probes::VALUE_LOG_NOT_SYNCED.is_on() { Ok(()) } else { segment.file.sync().map_err(named) }
    }

    /// Stops appending to the current segment if `is_sealed` accepts its number. No transaction may be running.
    pub(crate) fn seal(&self, is_sealed: impl Fn(u32) -> bool) {
        self.tail.lock().segment.take_if(|segment| is_sealed(segment.number));
    }

    /// Deletes the segments that the last commit does not reference. No transaction may be running.
    pub(crate) fn delete_unreferenced(&self, referenced: &Counts) -> Result<()> {
        let segments = self.segments();
        if segments.len() == referenced.len() {
            return Ok(());
        }
        self.seal(|number| !referenced.contains_key(&number));
        let (used, unused) = segments.iter().cloned().partition(|segment| referenced.contains_key(&segment.number));
        self.set_live(used);
        self.deleted.lock().extend_from_slice(&unused);
        let is_detached = self.is_detached.lock();
        unused.iter().filter(|_| !*is_detached).try_for_each(|segment| self.disk.remove(&self.path(segment.number)))
    }

    /// Closes deleted segments that have no readers left. Freeing their space is too slow to leave to the last reader.
    pub(crate) fn close_deleted(&self) {
        let unused: Vec<_> = self.deleted.lock().extract_if(.., |segment| Arc::strong_count(segment) == 1).collect();
        drop(unused);
    }

    /// Stops creating and deleting files, because the directory is about to move.
    pub(crate) fn detach(&self) {
        *self.is_detached.lock() = true;
    }

    /// Calls `rename`, which moves the directory, and detaches if it succeeds.
    pub(crate) fn detach_after(&self, rename: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut is_detached = self.is_detached.lock();
        rename().map(|()| *is_detached = true)
    }
}

/// Returns whether the disk is full, the directory was deleted, or too many files are open.
fn cannot_create(error: &io::Error) -> bool {
    // ENFILE and EMFILE have the same numbers on all Unix systems.
    let is_file_limit = cfg!(unix) && matches!(error.raw_os_error(), Some(23 | 24));
    files::is_full(error) || error.kind() == io::ErrorKind::NotFound || is_file_limit
}

fn write(segment: &Segment, place: Range<u64>, rows: &[(&[u8], &[u8])]) -> io::Result<Vec<Pointer>> {
    let mut buffer = Vec::with_capacity((place.end - place.start).min(2 * WRITE_BYTES as u64) as usize);
    let mut pointers = Vec::with_capacity(rows.len());
    let mut written = place.start;
    for (key, value) in rows {
        let offset = written + buffer.len() as u64;
        let len = u32::try_from(value.len()).map_err(io::Error::other)?;
        pointers.push(Pointer { segment: segment.number, offset, len, checksum: crc32(key, value) });
        buffer.extend_from_slice(value);
        if buffer.len() >= WRITE_BYTES || pointers.len() == rows.len() {
            segment.file.write_at(&buffer, written)?;
            written += buffer.len() as u64;
            buffer.clear();
        }
    }
    Ok(pointers)
}
