//! An in-memory disk that simulates power cuts, for tests and fuzzing.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard};

use crate::{
    disk::{Disk, DiskFile, PAGE_BYTES, ZeroFill},
    format::SECTOR,
};

/// Error code for a bad sector: `ERROR_CRC` on Windows, and `EIO` elsewhere.
const DEVICE_ERROR: i32 = if cfg!(windows) { 23 } else { 5 };

/// An in-memory disk that separates durable data from cached data. Clones share the same disk.
#[derive(Clone, Default)]
pub(crate) struct SimDisk {
    shared: Arc<Mutex<DiskState>>,
}

#[derive(Clone)]
pub(crate) struct DiskState {
    /// File numbers by name, as processes see them.
    names: BTreeMap<String, u64>,
    /// File numbers by name, as they are after a power cut.
    durable_names: BTreeMap<String, u64>,
    files: BTreeMap<u64, FileContent>,
    next_file: u64,
    /// Number of bytes that can still be allocated.
    pub(crate) space: u64,
    /// Number of bytes that can still be written, as on a copy-on-write file system.
    pub(crate) writable: usize,
    /// Whether each further sync, write or deletion fails.
    pub(crate) fails_sync: bool,
    pub(crate) fails_write: bool,
    pub(crate) fails_remove: bool,
    pub(crate) syncs: usize,
    pub(crate) writes: usize,
    /// The zero-fill strategy used for each created file.
    pub(crate) made: Vec<ZeroFill>,
    /// The disk state after each call, if recording is enabled.
    pub(crate) history: Option<Vec<DiskState>>,
}

impl Default for DiskState {
    fn default() -> DiskState {
        DiskState {
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            files: BTreeMap::new(),
            next_file: 0,
            space: u64::MAX,
            writable: usize::MAX,
            fails_sync: false,
            fails_write: false,
            fails_remove: false,
            syncs: 0,
            writes: 0,
            made: Vec::new(),
            history: None,
        }
    }
}

#[derive(Clone, Default)]
struct FileContent {
    durable: Vec<u8>,
    /// Sectors whose sync failed. Reads return them, but no later sync writes them.
    dropped: Vec<(usize, [u8; SECTOR])>,
    /// Written sectors that are not synced yet, in write order.
    cached: Vec<(usize, [u8; SECTOR])>,
    /// Unreadable page numbers. A page becomes readable again once it is fully overwritten.
    unreadable: BTreeSet<usize>,
}

impl FileContent {
    fn check_readable(&self, mut pages: impl Iterator<Item = usize>) -> io::Result<()> {
        if pages.any(|page| self.unreadable.contains(&page)) {
            Err(io::Error::from_raw_os_error(DEVICE_ERROR))
        } else {
            Ok(())
        }
    }

    fn write_sector(&mut self, at: usize, sector: &[u8; SECTOR]) {
        let end = (at + SECTOR).min(self.durable.len());
        self.durable[at..end].copy_from_slice(&sector[..end - at]);
    }

    fn sync(&mut self) {
        for (at, sector) in std::mem::take(&mut self.cached) {
            self.write_sector(at, &sector);
        }
    }

    fn visible(&self) -> Vec<u8> {
        let mut whole = self.clone();
        for (at, sector) in std::mem::take(&mut whole.dropped) {
            whole.write_sector(at, &sector);
        }
        whole.sync();
        whole.durable
    }

    fn has_dropped(&self) -> bool {
        !self.dropped.is_empty()
    }
}

impl DiskState {
    fn record(&mut self) {
        if let Some(mut history) = self.history.take() {
            history.push(self.clone());
            self.history = Some(history);
        }
    }

    fn file(&mut self, file: u64) -> &mut FileContent {
        self.files.entry(file).or_default()
    }

    /// Returns the disk for the next process, with enough space.
    fn restarted(&self) -> DiskState {
        DiskState { history: None, writable: usize::MAX, ..self.clone() }
    }

    /// Returns the number of changes that a power cut may lose: unsynced sectors, and one for the names.
    #[cfg(test)]
    pub(crate) fn cached(&self) -> usize {
        let sectors: usize = self.files.values().map(|file| file.cached.len()).sum();
        sectors + usize::from(self.names != self.durable_names)
    }

    /// Returns the disk after the process was killed: nothing is lost, and nothing more is durable.
    #[cfg(test)]
    pub(crate) fn kill(&self) -> SimDisk {
        SimDisk { shared: Arc::new(Mutex::new(self.restarted())) }
    }

    /// Returns the disk after a power cut. An unsynced change survives only if `survives` returns true for it.
    pub(crate) fn cut(&self, survives: impl Fn(usize) -> bool) -> SimDisk {
        let mut state = self.restarted();
        let mut number = 0;
        for file in state.files.values_mut() {
            file.dropped.clear();
            for (at, sector) in std::mem::take(&mut file.cached) {
                if survives(number) {
                    file.write_sector(at, &sector);
                }
                number += 1;
            }
        }
        if state.names != state.durable_names && !survives(number) {
            state.names = state.durable_names.clone();
        }
        state.durable_names = state.names.clone();
        SimDisk { shared: Arc::new(Mutex::new(state)) }
    }
}

impl SimDisk {
    pub(crate) fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.shared.lock()
    }

    /// Starts recording the disk state after each call, beginning with the current state.
    pub(crate) fn begin_history(&self) {
        let mut state = self.lock();
        state.history = Some(Vec::new());
        state.record();
    }

    /// Returns the number of syncs and of writes.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> (usize, usize) {
        let state = self.lock();
        (state.syncs, state.writes)
    }

    /// Returns the names and contents of all files.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.lock();
        state.names.iter().map(|(name, file)| (name.clone(), state.files[file].visible())).collect()
    }

    /// Modifies a file's durable content.
    pub(crate) fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.lock();
        let file = state.names[name];
        state.file(file).sync();
        edit(&mut state.file(file).durable);
    }

    /// Makes the page that contains byte `at` unreadable.
    #[cfg(test)]
    pub(crate) fn lose_page(&self, name: &str, at: usize) {
        let mut state = self.lock();
        let file = state.names[name];
        state.file(file).unreadable.insert(at / PAGE_BYTES);
    }

    /// Returns another disk with the same content, all of it durable.
    #[cfg(test)]
    pub(crate) fn copy(&self) -> SimDisk {
        self.lock().cut(|_| true)
    }

    fn handle(&self, file: u64) -> Arc<dyn DiskFile> {
        Arc::new(SimFile { disk: self.clone(), file })
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn allocate(&self, name: &str, bytes: u64, zeros: ZeroFill) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.lock();
        if state.space < bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.space -= bytes;
        let file = state.next_file;
        state.next_file += 1;
        state.files.insert(file, FileContent { durable: vec![0; bytes as usize], ..FileContent::default() });
        state.names.insert(name.to_owned(), file);
        state.made.push(zeros);
        state.record();
        drop(state);
        Ok(self.handle(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.lock().names.get(name).copied().ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock();
        let file = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.insert(to.to_owned(), file);
        state.record();
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.durable_names = state.names.clone();
        state.record();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock();
        if state.fails_remove {
            return Err(io::Error::from_raw_os_error(DEVICE_ERROR));
        }
        if let Some(file) = state.names.remove(name) {
            state.space = state.space.saturating_add(state.files[&file].durable.len() as u64);
        }
        state.record();
        drop(state);
        self.sync_names()
    }

    fn path_of(&self, name: &str) -> String {
        format!("sim/{name}")
    }
}

struct SimFile {
    disk: SimDisk,
    file: u64,
}

impl DiskFile for SimFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.disk.lock().file(self.file).durable.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        let file = state.file(self.file);
        let begin = offset as usize;
        let end = offset as usize + buffer.len();
        file.check_readable(begin / PAGE_BYTES..end.div_ceil(PAGE_BYTES))?;
        let visible = if file.cached.is_empty() && !file.has_dropped() {
            Cow::Borrowed(&file.durable)
        } else {
            Cow::Owned(file.visible())
        };
        buffer.copy_from_slice(visible.get(begin..end).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        assert!(
            offset.is_multiple_of(SECTOR as u64) && bytes.len().is_multiple_of(SECTOR),
            "only whole sectors can be written"
        );
        let mut state = self.disk.lock();
        state.writes += 1;
        let begin = offset as usize;
        let end = offset as usize + bytes.len();
        let file = state.file(self.file);
        let is_end = end == file.durable.len();
        // A partial page write is a read-modify-write.
        let parts = [(begin, true), (end, !is_end)].into_iter().filter(|(at, counts)| *counts && at % PAGE_BYTES != 0);
        file.check_readable(parts.map(|(at, _)| at / PAGE_BYTES))?;
        let whole = begin.div_ceil(PAGE_BYTES)..if is_end { end.div_ceil(PAGE_BYTES) } else { end / PAGE_BYTES };
        file.unreadable.retain(|page| !whole.contains(page));
        let is_full = state.writable < bytes.len();
        let count = if state.fails_write { 1 } else { bytes.len().min(state.writable) / SECTOR };
        state.writable -= count * SECTOR;
        for (number, sector) in bytes.as_chunks::<SECTOR>().0.iter().take(count).enumerate() {
            state.file(self.file).cached.push((offset as usize + number * SECTOR, *sector));
        }
        state.record();
        match (state.fails_write, is_full) {
            (true, _) => Err(io::Error::from_raw_os_error(DEVICE_ERROR)),
            (false, true) => Err(io::ErrorKind::StorageFull.into()),
            (false, false) => Ok(()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.syncs += 1;
        if state.fails_sync {
            // The OS discards pages that it failed to write, and does not retry.
            let file = state.file(self.file);
            let lost = std::mem::take(&mut file.cached);
            file.dropped.extend(lost);
            return Err(io::Error::from_raw_os_error(DEVICE_ERROR));
        }
        state.file(self.file).sync();
        state.record();
        Ok(())
    }
}
