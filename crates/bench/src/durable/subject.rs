//! The plain file and the stores that the benchmark compares.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

use coracle_core::EntryBatch;
use coracle_storage::{LogBatch, LogStore, Store};
use coracle_storage_file::{FileOptions, FileStore};
use coracle_storage_memory::MemoryStore;
use coracle_storage_sled::{SledOptions, SledStore};

/// Name of the plain file, with which the stores are compared.
pub(super) const PLAIN: &str = "plain";
/// All names, in the order of the table.
pub(super) const NAMES: [&str; 3] = [PLAIN, "file", "sled"];

/// A store or file that makes entries durable.
pub(super) trait Subject {
    /// Allocates space for `bytes` bytes of data. This is not measured.
    fn prepare(&mut self, bytes: u64) -> io::Result<()>;

    /// Writes a batch. Returns when it is durable.
    fn write(&mut self, batch: &LogBatch) -> io::Result<()>;
}

/// Opens one of [`NAMES`] in its own directory.
pub(super) fn open(name: &str, dir: &Path) -> io::Result<Box<dyn Subject>> {
    let path = dir.join(name);
    let store = match name {
        PLAIN => return Ok(Box::new(Plain::new(&path)?)),
        "file" => FileStore::open(&path, FileOptions::default(), Arc::new(MemoryStore::new())).map(|store| store.log()),
        "sled" => SledStore::open(&path, SledOptions::default()).map(|store| store.log()),
        other => {
            return Err(io::Error::other(format!("unknown store `{other}`, expected one of {}", NAMES.join(", "))));
        }
    };
    Ok(Box::new(Log(store.map_err(io::Error::other)?)))
}

/// The log of a store.
struct Log(Arc<dyn LogStore>);

impl Subject for Log {
    fn prepare(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn write(&mut self, batch: &LogBatch) -> io::Result<()> {
        self.0.write(std::slice::from_ref(batch)).map_err(io::Error::other)
    }
}

/// Size of the plain file.
const FILE_BYTES: u64 = 64 * 1024 * 1024;

/// A file whose blocks are all allocated and zeroed. No byte is written twice after that.
struct Plain {
    file: File,
    position: u64,
    /// Buffer for the data of a write.
    buffer: Vec<u8>,
}

impl Plain {
    fn new(path: &Path) -> io::Result<Plain> {
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(path)?;
        let mut plain = Plain { file, position: 0, buffer: Vec::new() };
        plain.fill()?;
        Ok(plain)
    }

    /// Truncates the file and fills it with zeros, which makes ext4 allocate new blocks.
    fn fill(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        // Write small parts. Linux may cache each of them as one large folio, which slows down small writes into it.
        let zeros = vec![0; 16 * 1024];
        for offset in (0..FILE_BYTES).step_by(zeros.len()) {
            self.file.write_all_at(&zeros, offset)?;
        }
        self.position = 0;
        self.file.sync_all()
    }
}

impl Subject for Plain {
    fn prepare(&mut self, bytes: u64) -> io::Result<()> {
        if self.position + bytes > FILE_BYTES { self.fill() } else { Ok(()) }
    }

    fn write(&mut self, batch: &LogBatch) -> io::Result<()> {
        self.buffer.clear();
        for entry in batch.entries.iter().flat_map(EntryBatch::entries) {
            self.buffer.extend_from_slice(&entry.data);
        }
        self.file.write_all_at(&self.buffer, self.position)?;
        self.position += self.buffer.len() as u64;
        self.file.sync_data()
    }
}
