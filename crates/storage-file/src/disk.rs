//! The log's file access, behind a small trait so that tests can cut the power between any two calls.

use std::{fs::File, io, ops::Range, path::PathBuf, sync::Arc};

use coracle_storage::files::{self, Access, Directory, evict_pages, is_unreadable};

use crate::preallocate::preallocate;

/// OS page size. A page is read completely or not at all, so a failed read is retried page by page.
pub(crate) const PAGE_BYTES: usize = 4096;
/// Maximum number of unreadable pages per file. A device with more is broken, and each further read may take seconds.
const UNREADABLE_PAGES_MAX: usize = 256;
/// Fill byte for unreadable ranges. It is not zero, so that unreadable sectors do not pass for unwritten ones, and no
/// valid sector consists of it.
const UNREADABLE_FILL: u8 = 0xbd;

/// Write size for zero-filling a new file. Linux may cache the pages of one write as one large folio, and each later
/// small write or sync walks all of it. With 1 MiB, a durable put took 10 % longer.
const ZERO_WRITE_BYTES: usize = 16 * 1024;
/// Bytes between two syncs with [`ZeroFill::Paced`]. A multiple of [`ZERO_WRITE_BYTES`].
const ZERO_SYNC_BYTES: u64 = 1 << 20;

/// Strategy for zero-filling a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ZeroFill {
    /// Write the zeros. Later writes then overwrite allocated blocks and change no file system metadata, for which an
    /// `fdatasync` would have to wait.
    Written,
    /// Write the zeros, and sync them in parts. A log sync on the same disk then waits for one part, not for the whole
    /// file.
    Paced,
    /// Only reserve the space, which reads as zeros. This suits large writes, for which the metadata update is cheap
    /// compared with writing every byte twice.
    Reserved,
}

/// The directory that holds the log's files.
pub(crate) trait Disk: Send + Sync {
    /// Returns the names of all files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a fully allocated file of `bytes` zeros. The content is durable when this returns, but the name may not
    /// be. A failure, such as a full disk, leaves no file behind.
    fn allocate(&self, name: &str, bytes: u64, zeros: ZeroFill) -> io::Result<Arc<dyn DiskFile>>;

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file. The new name is durable only after [`Disk::sync_names`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Makes all names in the directory durable, including those that a killed process left.
    fn sync_names(&self) -> io::Result<()>;

    /// Deletes a file durably. A missing file is not an error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns a file's path, for error messages.
    fn path_of(&self, name: &str) -> String;
}

/// A file whose size never changes.
pub(crate) trait DiskFile: Send + Sync {
    fn bytes(&self) -> io::Result<u64>;

    /// Fills the buffer, starting at `offset`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> io::Result<()>;

    /// Drops cached copies of `len` bytes at `offset`, if there is a cache.
    fn evict(&self, _offset: u64, _len: u64) {}
}

/// A directory on the real file system.
#[derive(Debug)]
pub(crate) struct OsDisk {
    store: Directory,
    path: PathBuf,
}

impl OsDisk {
    /// Uses the directory `path`, which must exist, in the directory of a store.
    pub(crate) fn new(store: Directory, path: PathBuf) -> OsDisk {
        OsDisk { store, path }
    }
}

impl Disk for OsDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let paths = self.store.list(&self.path)?;
        Ok(paths.iter().map(|path| path.file_name().unwrap_or_default().to_string_lossy().into_owned()).collect())
    }

    fn allocate(&self, name: &str, bytes: u64, zeros: ZeroFill) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path.join(name);
        let file = self.store.open_file(&path, Access::Truncate).and_then(|file| fill(file, bytes, zeros));
        file.inspect_err(|_| drop(self.store.remove_file(&path))).map(|file| Arc::new(file) as _)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(self.store.open_file(&self.path.join(name), Access::Write)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.store.rename_lazily(&self.path.join(from), &self.path.join(to))
    }

    fn sync_names(&self) -> io::Result<()> {
        self.store.open_file(&self.path, Access::Sync)?.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.store.remove_file(&self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            // Sync even if the file is already gone: its deletion may not be durable yet.
            _ => self.sync_names(),
        }
    }

    fn path_of(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

/// Fills an empty file with `bytes` zeros. It reserves the space first, so that a full disk is noticed at once. On a
/// file system that cannot reserve space, the zeros are always written.
fn fill(file: File, bytes: u64, zeros: ZeroFill) -> io::Result<File> {
    if !preallocate(&file, bytes)? || zeros != ZeroFill::Reserved {
        write_zeros(&file, bytes, zeros)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Zero-fills a file's first `bytes` bytes. The caller does the final sync.
fn write_zeros(file: &dyn DiskFile, bytes: u64, zeros: ZeroFill) -> io::Result<()> {
    let buffer = vec![0; ZERO_WRITE_BYTES];
    let mut offset = 0;
    while offset < bytes {
        if zeros == ZeroFill::Paced && offset > 0 && offset.is_multiple_of(ZERO_SYNC_BYTES) {
            file.sync()?;
        }
        let len = (bytes - offset).min(ZERO_WRITE_BYTES as u64);
        file.write_at(&buffer[..len as usize], offset)?;
        offset += len;
    }
    Ok(())
}

impl DiskFile for File {
    fn evict(&self, offset: u64, len: u64) {
        evict_pages(self, offset, len);
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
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

/// Fills the buffer, except for pages that the device cannot read. Returns the unreadable buffer ranges.
pub(crate) fn read_with_gaps(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> io::Result<Vec<Range<usize>>> {
    let mut unreadable = Vec::new();
    match file.read_at(buffer, offset) {
        Err(error) if is_unreadable(&error) => {}
        read => return read.map(|()| unreadable),
    }
    let mut begin = 0;
    while begin < buffer.len() {
        let at = offset as usize + begin;
        let end = (begin + PAGE_BYTES - at % PAGE_BYTES).min(buffer.len());
        match file.read_at(&mut buffer[begin..end], at as u64) {
            Err(error) if is_unreadable(&error) && unreadable.len() == UNREADABLE_PAGES_MAX => {
                let message =
                    format!("more than {UNREADABLE_PAGES_MAX} pages ({PAGE_BYTES} bytes each) are unreadable: {error}");
                return Err(io::Error::new(error.kind(), message));
            }
            Err(error) if is_unreadable(&error) => {
                buffer[begin..end].fill(UNREADABLE_FILL);
                unreadable.push(begin..end);
            }
            read => read?,
        }
        begin = end;
    }
    Ok(unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim_disk::SimDisk;

    #[test]
    fn paced_zeros_are_synced_in_parts() {
        for (zeros, expected) in [(ZeroFill::Written, 0), (ZeroFill::Paced, 2)] {
            let disk = SimDisk::default();
            let bytes = 5 * ZERO_SYNC_BYTES / 2;
            let file = disk.allocate("file", bytes, ZeroFill::Reserved).unwrap();
            let before = disk.lock().syncs;
            write_zeros(&*file, bytes, zeros).unwrap();
            assert_eq!(disk.lock().syncs - before, expected, "{zeros:?}");
        }
    }

    #[test]
    fn new_file_has_its_space_allocated_and_reads_as_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let disk = OsDisk::new(Directory::open(dir.path()).unwrap(), dir.path().to_owned());
        for zeros in [ZeroFill::Written, ZeroFill::Paced, ZeroFill::Reserved] {
            let mut bytes = vec![1; ZERO_SYNC_BYTES as usize + 3 * ZERO_WRITE_BYTES / 2];
            let file = disk.allocate("file", bytes.len() as u64, zeros).unwrap();
            file.read_at(&mut bytes, 0).unwrap();
            assert!(bytes.iter().all(|byte| *byte == 0), "{zeros:?}");
            assert_eq!(files::directory_bytes(dir.path()), bytes.len() as u64, "{zeros:?}");
        }
    }
}
