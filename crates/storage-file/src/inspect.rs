//! Reads a store's files without changing them. Not covered by the compatibility promise.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_storage::{
    LogStore, Result, StorageError,
    files::{self, identity},
};

use crate::{
    SEGMENT_BYTES_MIN,
    disk::{Disk, DiskFile, OsDisk, ZeroFill, read_with_gaps},
    format::{
        block,
        segment::{BLOCKS, SegmentHeader},
    },
    log::{FileLog, LogOptions},
    mark,
    segment::Segment,
};

/// Read size for snapshots.
const PIECE_BYTES: usize = 1 << 20;

/// Opens the log in the store at `path`. Unlike a normal open, this repairs nothing, and all writes are discarded.
///
/// # Errors
/// Fails if the log is missing or too damaged to open.
pub fn open_log(path: &Path) -> Result<Arc<dyn LogStore>> {
    let directory = path.join("log");
    if !files::exists(&directory)? {
        return Err(StorageError::damaged(directory.display().to_string(), "the directory is missing"));
    }
    let options = LogOptions { segment_bytes: SEGMENT_BYTES_MIN, has_thread: false, salt: None };
    Ok(Arc::new(FileLog::open(Arc::new(ReadOnlyDisk(directory)), options, true)?))
}

/// Returns whether the store at `path` has a usable durability mark. Without one, a log that has lost its last blocks
/// looks like a shorter log.
pub fn has_durability_mark(path: &Path) -> bool {
    let file = files::read(&path.join("log").join(mark::NAME)).ok().flatten().unwrap_or_default();
    mark::is_intact(&file) && mark::durable_in(&file) > 0
}

/// Verifies a stopped store's identity, all its snapshots, its durability mark, and both copies of each header in its
/// log. Returns an error for each damaged file. Entries and key-value data are verified when they are read.
///
/// # Errors
/// Fails if a file cannot be read for a reason other than damage.
pub fn damaged_files(path: &Path) -> Result<Vec<StorageError>> {
    let mut damaged = verify(path, &mut |_| true)?;
    let directory = path.join("log");
    let mark = path.join("log").join(mark::NAME);
    if directory.is_dir() && !files::read(&mark).is_ok_and(|bytes| bytes.is_some_and(|it| mark::is_intact(&it))) {
        damaged.push(StorageError::damaged(mark.display().to_string(), "the durability mark is damaged or missing"));
    }
    Ok(damaged)
}

/// Receives the size of each read, and returns whether to continue.
pub(crate) type Pace<'a> = dyn FnMut(usize) -> bool + 'a;

/// Like [`damaged_files`], for a store that may be open. It skips the mark, which every log write replaces.
pub(crate) fn verify(path: &Path, pace: &mut Pace<'_>) -> Result<Vec<StorageError>> {
    let mut damaged = Vec::new();
    let mut note = |result: Result<()>| match result {
        Err(error) if error.is_damage() => {
            damaged.push(error);
            Ok(())
        }
        // An open store deletes old segments and snapshots at any time.
        Err(StorageError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    };
    note(identity::read(path).map(drop))?;
    // Blocks after the mark may be torn, or still being written.
    let mark = files::read(&path.join("log").join(mark::NAME)).ok().flatten();
    let durable = mark::durable_in(&mark.unwrap_or_default());
    let mut segments = list(&path.join("log"))?;
    segments.retain(|path| path.file_name().and_then(|name| Segment::number(name.to_str()?)).is_some());
    let mut next = None;
    for (at, segment) in segments.iter().enumerate() {
        note(verify_segment(segment, (durable, at + 1 == segments.len()), &mut next, pace))?;
    }
    for group in list(&path.join("snapshots"))? {
        for meta in list(&group)?.iter().filter(|path| path.extension().is_some_and(|it| it == "meta")) {
            note(verify_snapshot(meta, pace).or_else(|error| if meta.exists() { Err(error) } else { Ok(()) }))?;
        }
    }
    Ok(damaged)
}

/// Returns a directory's entries in order, or nothing if there is no such directory.
fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = match paths {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        paths => paths.map_err(files::io("list", directory))?,
    };
    paths.sort();
    Ok(paths)
}

/// `next` is the sequence number of the block that follows the previous segment, if that segment was intact.
fn verify_segment(
    path: &Path,
    (durable, is_last): (u64, bool),
    next: &mut Option<u64>,
    pace: &mut Pace<'_>,
) -> Result<()> {
    let damaged = |what: String| StorageError::damaged(path.display().to_string(), what);
    let expected = next.take();
    if !pace(0) {
        return Ok(());
    }
    let file = File::open(path).map_err(files::io("open", path))?;
    let mut bytes = vec![0; DiskFile::bytes(&file).map_err(files::io("read", path))? as usize];
    // An append to an uncached page would have to read it first.
    if !is_last {
        file.evict(0, bytes.len() as u64);
    }
    read_with_gaps(&file, &mut bytes, 0).map_err(files::io("read", path))?;
    let header = SegmentHeader::decode(&bytes).map_err(damaged)?;
    if header.bytes != bytes.len() as u64 {
        return Err(damaged(format!("the segment is {} bytes long, expected {}", bytes.len(), header.bytes)));
    }
    if !header.has_both_copies(&bytes) {
        return Err(damaged("one copy of the segment header is damaged".to_owned()));
    }
    if let Some(lost) = expected.filter(|expected| *expected != header.first_sequence) {
        return Err(damaged(format!("block {lost}, which precedes this segment, is damaged or missing")));
    }
    let mut position = BLOCKS;
    let mut sequence = header.first_sequence;
    while let Some(found) = block::find(&bytes, position, header.salt, sequence) {
        let is_unfinished = is_last && sequence > durable && found.is_torn();
        if found.damaged + found.unwritten > found.invalid.len() && !is_unfinished {
            return Err(damaged(format!("a header of block {sequence} is damaged")));
        }
        (position, sequence) = (position + found.bytes, sequence + 1);
    }
    if is_last && sequence <= durable {
        return Err(damaged(format!("block {sequence} is damaged or missing")));
    }
    *next = Some(sequence);
    pace(std::mem::take(&mut bytes).len());
    Ok(())
}

fn verify_snapshot(meta: &Path, pace: &mut Pace<'_>) -> Result<()> {
    let expected = files::read_snapshot_meta(meta)?;
    let path = meta.with_extension("snapshot");
    let damaged = |what: &str| StorageError::damaged(path.display().to_string(), what);
    let mut file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(damaged("the file is missing")),
        file => file.map_err(files::io("open", &path))?,
    };
    file.evict(0, expected.size);
    let mut hasher = crc32fast::Hasher::new();
    let mut size = 0;
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let len = match file.read(&mut piece) {
            Err(error) if files::is_unreadable(&error) => return Err(damaged("the data cannot be read")),
            len => len.map_err(files::io("read", &path))?,
        };
        hasher.update(&piece[..len]);
        size += len as u64;
        if len == 0 {
            let is_intact = (size, hasher.finalize()) == (expected.size, expected.checksum);
            return if is_intact { Ok(()) } else { Err(damaged("checksum mismatch")) };
        }
        if !pace(len) {
            return Ok(());
        }
    }
}

/// A log directory that ignores all changes.
struct ReadOnlyDisk(PathBuf);

/// A file that ignores writes. A newly allocated one does not exist.
struct ReadOnlyFile(Option<File>);

impl Disk for ReadOnlyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        OsDisk::new(files::Directory::by_name(&self.0), self.0.clone()).list()
    }

    fn allocate(&self, _: &str, _: u64, _: ZeroFill) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(ReadOnlyFile(None)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(ReadOnlyFile(Some(File::open(self.0.join(name))?))))
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn path_of(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }
}

impl DiskFile for ReadOnlyFile {
    fn bytes(&self) -> io::Result<u64> {
        self.0.as_ref().map_or(Ok(0), DiskFile::bytes)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.as_ref().map_or(Err(ErrorKind::UnexpectedEof.into()), |file| DiskFile::read_at(file, buffer, offset))
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
