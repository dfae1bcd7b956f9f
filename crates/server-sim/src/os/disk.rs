//! A node's disk. Its files are real and stand for the page cache; this module records how to undo what is not synced.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io,
    ops::Range,
    os::{
        fd::{AsRawFd, BorrowedFd},
        unix::fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use fastrand::Rng;
use rustix::{fs::SeekFrom, io::Errno};

/// A device writes a sector completely or not at all.
const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// The names in a directory. The open files keep deleted contents available.
type Listing = BTreeMap<OsString, File>;

pub(crate) struct Disk {
    root: PathBuf,
    rng: Rng,
    pub(crate) capacity: u64,
    /// Space that other programs occupy.
    pub(crate) taken: u64,
    /// Most syncs take much less.
    pub(crate) sync_time_max: Duration,
    /// No sync completes before this time.
    pub(crate) hangs_until: Duration,
    /// Limits the rate at which the value log is synced, which slows down the state machine but not the Raft log.
    pub(crate) value_bytes_per_second: Option<u64>,
    /// The number of writes and syncs before one fails.
    pub(crate) failure_after: Option<u32>,
    /// Whether a bit has been flipped.
    pub(crate) is_damaged: bool,
    /// The unsynced changes to each file, by inode.
    files: BTreeMap<u64, (File, Vec<Undo>)>,
    /// The names in each directory at its last sync, by inode.
    directories: BTreeMap<u64, Synced>,
    /// Counts the changes and directory syncs.
    changes: u64,
}

/// A directory's names at the start of a sync.
pub(super) struct Synced {
    number: u64,
    directory: File,
    names: Listing,
}

/// A file's state before a change.
struct Undo {
    number: u64,
    len: u64,
    offset: usize,
    bytes: Vec<u8>,
    /// Set by a failed sync. Linux then marks the pages clean, so no later sync writes them.
    is_dropped: bool,
}

/// A sync in progress. It covers only the changes before its start.
pub(super) enum Syncing {
    File { inode: u64, changes: u64 },
    Directory(Synced),
}

/// Returns a path to the same file, even if it has been renamed or deleted.
fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn list(directory: &File) -> io::Result<Listing> {
    fs::read_dir(path_of(directory))?
        .map(|entry| entry.and_then(|it| Ok((it.file_name(), File::open(it.path())?))))
        .collect()
}

impl Disk {
    /// Creates an empty disk at `root`, and deletes whatever was there.
    pub(crate) fn new(root: PathBuf, capacity: u64, sync_time_max: Duration, rng: Rng) -> io::Result<Disk> {
        if root.exists() {
            fs::remove_dir_all(&root)?;
        }
        fs::create_dir(&root)?;
        let (taken, failure_after, is_damaged, files, directories, changes) = Default::default();
        Ok(Disk {
            root,
            rng,
            capacity,
            taken,
            sync_time_max,
            hangs_until: Duration::ZERO,
            value_bytes_per_second: None,
            failure_after,
            is_damaged,
            files,
            directories,
            changes,
        })
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.capacity.saturating_sub(self.taken + coracle::storage::files::directory_bytes(&self.root))
    }

    fn count_operation(&mut self) -> io::Result<()> {
        let has_failed = self.failure_after == Some(0);
        self.failure_after = self.failure_after.and_then(|left| left.checked_sub(1));
        if has_failed { Err(Errno::IO.into()) } else { Ok(()) }
    }

    /// Prepares for a write to `range`, or for an allocation if `has_data` is false.
    pub(super) fn before_write(&mut self, fd: BorrowedFd<'_>, range: Range<u64>, has_data: bool) -> io::Result<()> {
        self.count_operation()?;
        let stat = rustix::fs::fstat(fd)?;
        let len = range.end - range.start;
        let unallocated = range.end.saturating_sub(stat.st_blocks as u64 * 512).min(len);
        if unallocated > 0 && unallocated > self.free_bytes() {
            // In a sparse file, the range may be allocated nevertheless.
            let hole = rustix::fs::seek(File::open(path_of(&fd))?, SeekFrom::Hole(range.start));
            hole.ok().filter(|hole| *hole >= range.end).ok_or(Errno::NOSPC)?;
        }
        self.record(fd, if has_data { range } else { 0..0 })
    }

    /// Prepares for a new length. Truncation is durable at once, which is one of the possible outcomes.
    pub(super) fn before_resize(&mut self, fd: BorrowedFd<'_>, len: u64) -> io::Result<()> {
        self.record(fd, 0..0)?;
        for undo in self.files.get_mut(&super::sockets::inode(fd)?).into_iter().flat_map(|(_, undos)| undos) {
            undo.len = undo.len.min(len);
            undo.bytes.truncate((len as usize).saturating_sub(undo.offset));
        }
        Ok(())
    }

    fn record(&mut self, fd: BorrowedFd<'_>, range: Range<u64>) -> io::Result<()> {
        let stat = rustix::fs::fstat(fd)?;
        let (file, mut undos) = match self.files.remove(&stat.st_ino) {
            Some(found) => found,
            None => (File::open(path_of(&fd))?, Vec::new()),
        };
        let len = stat.st_size as u64;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut bytes[..range.end.min(len).saturating_sub(range.start) as usize], range.start)?;
        self.changes += 1;
        // A page that is written again is dirty again.
        let pages = range.start as usize / PAGE * PAGE..(range.end as usize).next_multiple_of(PAGE);
        let rewritten = undos.iter_mut().filter(|it| it.offset < pages.end && it.offset + it.bytes.len() > pages.start);
        rewritten.for_each(|undo| undo.is_dropped = false);
        undos.push(Undo { number: self.changes, len, offset: range.start as usize, bytes, is_dropped: false });
        self.files.insert(stat.st_ino, (file, undos));
        Ok(())
    }

    /// Starts a sync, and returns the time that it takes.
    pub(super) fn begin_sync(&mut self, fd: BorrowedFd<'_>) -> io::Result<(Syncing, Duration)> {
        let file = File::open(path_of(&fd))?;
        let metadata = file.metadata()?;
        if let Err(error) = self.count_operation() {
            let undos = self.files.get_mut(&metadata.ino()).into_iter().flat_map(|(_, undos)| undos);
            undos.for_each(|undo| undo.is_dropped = !undo.bytes.is_empty());
            return Err(error);
        }
        self.changes += 1;
        let mut time = self.sync_time_max.mul_f64(0.05 + 0.95 * self.rng.f64().powi(8));
        if let Some((rate, (_, undos))) = self.value_bytes_per_second.zip(self.files.get(&metadata.ino()))
            && fs::read_link(path_of(&fd))?.parent().and_then(Path::extension).is_some_and(|it| it == "values")
        {
            time +=
                Duration::from_secs_f64(undos.iter().map(|undo| undo.bytes.len() as f64).sum::<f64>() / rate as f64);
        }
        let syncing = match metadata.is_dir() {
            true => Syncing::Directory(Synced { number: self.changes, names: list(&file)?, directory: file }),
            false => Syncing::File { inode: metadata.ino(), changes: self.changes },
        };
        Ok((syncing, time))
    }

    pub(super) fn end_sync(&mut self, syncing: Syncing) -> io::Result<()> {
        match syncing {
            Syncing::Directory(synced) => {
                let inode = synced.directory.metadata()?.ino();
                if self.directories.get(&inode).is_none_or(|other| other.number < synced.number) {
                    self.directories.insert(inode, synced);
                }
            }
            Syncing::File { inode, changes } => {
                if let Some((_, undos)) = self.files.get_mut(&inode) {
                    let len = undos.iter().find(|undo| undo.number > changes).map_or(u64::MAX, |undo| undo.len);
                    undos.retain(|undo| undo.number > changes || undo.is_dropped);
                    undos.iter_mut().filter(|undo| undo.number <= changes).for_each(|undo| undo.len = len);
                }
                self.files.retain(|_, (_, undos)| !undos.is_empty());
            }
        }
        Ok(())
    }

    /// Replaces the files with what a power cut may leave of them. No process may be using them.
    pub(crate) fn cut_power(&mut self) -> io::Result<()> {
        let next = self.root.with_extension("next");
        let mut directories = BTreeMap::new();
        self.copy_survivors(&File::open(&self.root)?, next.clone(), &mut directories)?;
        (self.files, self.directories) = (BTreeMap::new(), directories);
        fs::remove_dir_all(&self.root)?;
        fs::rename(next, &self.root)
    }

    fn copy_survivors(&mut self, from: &File, to: PathBuf, synced: &mut BTreeMap<u64, Synced>) -> io::Result<()> {
        let metadata = from.metadata()?;
        if !metadata.is_dir() {
            let content = self.surviving_content(fs::read(path_of(from))?, metadata.ino());
            return write_like(&File::create(to)?, &content, metadata.blocks() * 512 < metadata.len());
        }
        fs::create_dir(&to)?;
        // A journaling file system keeps the changes to names in order. This keeps all of them, or none.
        let durable = self.directories.remove(&metadata.ino()).map(|synced| synced.names).unwrap_or_default();
        for (name, file) in if self.rng.bool() { durable } else { list(from)? } {
            self.copy_survivors(&file, to.join(name), synced)?;
        }
        let directory = File::open(to)?;
        synced.insert(directory.metadata()?.ino(), Synced { number: 0, names: list(&directory)?, directory });
        Ok(())
    }

    /// Keeps a prefix of the unsynced changes: the same for the whole file, or another one for each sector.
    fn surviving_content(&mut self, mut content: Vec<u8>, inode: u64) -> Vec<u8> {
        let Some((_, undos)) = self.files.get(&inode) else { return content };
        let kept = self.rng.usize(..=undos.len());
        let is_torn = self.rng.bool();
        let mut sectors = BTreeMap::new();
        for (number, undo) in undos.iter().enumerate().rev() {
            let end = (undo.offset + undo.bytes.len()).min(content.len());
            for sector in undo.offset / SECTOR..end.div_ceil(SECTOR) {
                let draw = || if is_torn { self.rng.usize(..=undos.len()) } else { kept };
                let part = undo.offset.max(sector * SECTOR)..end.min((sector + 1) * SECTOR);
                if number >= *sectors.entry(sector).or_insert_with(draw) && !part.is_empty() {
                    content[part.clone()].copy_from_slice(&undo.bytes[part.start - undo.offset..][..part.len()]);
                }
            }
        }
        content.truncate(undos.get(kept).map_or(usize::MAX, |undo| undo.len as usize));
        content
    }

    /// Flips a bit near a byte that is not zero, and describes the place.
    pub(crate) fn flip_bit(&mut self) -> io::Result<String> {
        let mut path = self.root.clone();
        while path.is_dir() {
            let Some((name, _)) = self.rng.choice(list(&File::open(&path)?)?) else { return Ok("nothing".to_owned()) };
            path.push(name);
        }
        let content = fs::read(&path)?;
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let start = self.rng.usize(..=used);
        let Some(at) = (start..content.len()).find(|at| content[*at] != 0) else { return Ok("nothing".to_owned()) };
        self.is_damaged = true;
        OpenOptions::new()
            .write(true)
            .open(&path)?
            .write_all_at(&[content[at] ^ (1 << self.rng.u8(..8))], at as u64)?;
        Ok(format!("byte {at} of {}", path.display()))
    }
}

/// Writes a file's content. In a sparse file, pages of zeros stay holes.
fn write_like(file: &File, content: &[u8], is_sparse: bool) -> io::Result<()> {
    const HOLE: [u8; PAGE] = [0; PAGE];
    file.set_len(content.len() as u64)?;
    let mut pages = content.chunks(HOLE.len()).enumerate().filter(|(_, page)| !is_sparse || *page != HOLE);
    pages.try_for_each(|(number, page)| file.write_all_at(page, (number * HOLE.len()) as u64))
}
