//! A simulated disk with a limited size, which shows what power cuts would leave.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::Index;
use coracle_storage::Result;
use parking_lot::{Mutex, MutexGuard};

use super::GROUP;
use crate::{
    RedbOptions,
    database::{Database, Mode},
    engine::{Engine, commit::Pacing, kv::RedbKv},
    file::{checksums::PAGE, device::DataFile, disk::Disk},
};

/// Sector size: the unit that a device writes atomically.
const SECTOR: usize = 512;
pub(super) const PATH: &str = "/simulated/state.redb";

/// Contents of all files.
pub(super) type Image = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Default)]
pub(super) struct Dice(pub(super) u64);

impl Dice {
    pub(super) fn draw(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// The disk after a power cut.
pub(super) struct Cut {
    pub(super) image: Image,
    pub(super) flushed: Index,
    pub(super) phase: &'static str,
}

#[derive(Clone, Default)]
pub(super) struct SimDisk(Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    files: Vec<Content>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    pub(super) dice: Dice,
    /// The power is cut before one in this many syncs. The run itself continues.
    pub(super) cut_odds: Option<u64>,
    pub(super) cuts: Vec<Cut>,
    /// Applied index that the last flush returned.
    pub(super) flushed: Index,
    /// The test's current phase.
    pub(super) phase: &'static str,
    pub(super) ignores_syncs: bool,
    /// Number of pages that all files together may occupy.
    pub(super) capacity: Option<usize>,
    /// Offset at which writes find no space.
    pub(super) full_at: Option<usize>,
    /// Whether writes find no space in any file but the database.
    pub(super) full_segments: bool,
    /// Whether syncs fail for all files but the database.
    pub(super) failing_segments: bool,
    /// Whether syncs of the database fail.
    pub(super) failing_database: bool,
    /// Runs at the start of each sync, which lasts until it returns.
    pub(super) during_sync: Option<Arc<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct Content {
    durable: Vec<u8>,
    /// Content that reads return.
    cached: Vec<u8>,
    unsynced: Vec<Operation>,
    /// Pages that were written. The others are holes.
    occupied: BTreeSet<usize>,
}

enum Operation {
    Write(usize, Vec<u8>),
    SetLen(usize),
}

impl Content {
    /// Returns the durable content plus a random subset of unsynced sectors and length changes.
    fn after_cut(&self, dice: &mut Dice) -> Vec<u8> {
        let mut content = self.durable.clone();
        let kept = [1, 8, 8, 15][dice.draw(4) as usize];
        for operation in &self.unsynced {
            match operation {
                Operation::SetLen(len) if dice.draw(2) == 0 => resize(&mut content, *len),
                Operation::SetLen(_) => {}
                Operation::Write(offset, bytes) => {
                    for (at, sector) in (*offset..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
                        if let Some(place) = content.get_mut(at..at + sector.len()).filter(|_| dice.draw(16) < kept) {
                            place.copy_from_slice(sector);
                        }
                    }
                }
            }
        }
        content
    }
}

/// Like `Vec::resize`, which is slow without optimization.
fn resize(content: &mut Vec<u8>, len: usize) {
    content.truncate(len);
    content.extend_from_slice(&vec![0; len - content.len()]);
}

impl State {
    /// Any subset of unsynced writes may survive, so cuts before a sync also cover cuts between writes.
    fn maybe_cut(&mut self) {
        if self.cut_odds.is_some_and(|odds| self.dice.draw(odds) == 0) {
            self.cut();
        }
    }

    pub(super) fn cut(&mut self) {
        let names = if self.dice.draw(2) == 0 { &self.names } else { &self.durable_names };
        let image = names.iter().map(|(name, file)| (name.clone(), self.files[*file].after_cut(&mut self.dice)));
        self.cuts.push(Cut { image: image.collect(), flushed: self.flushed, phase: self.phase });
    }

    pub(super) fn occupied_pages(&self) -> usize {
        self.names.values().map(|file| self.files[*file].occupied.len()).sum()
    }

    fn free_pages(&self) -> usize {
        self.capacity.map_or(1 << 24, |capacity| capacity.saturating_sub(self.occupied_pages()))
    }

    /// Returns the database file as reads see it.
    pub(super) fn database(&mut self) -> &mut Vec<u8> {
        &mut self.files[self.names[Path::new(PATH)]].cached
    }

    pub(super) fn image(&self) -> Image {
        self.names.iter().map(|(name, file)| (name.clone(), self.files[*file].cached.clone())).collect()
    }
}

impl SimDisk {
    pub(super) fn new(image: Image) -> SimDisk {
        let mut state = State::default();
        for (name, bytes) in image {
            state.names.insert(name, state.files.len());
            state.files.push(Content { durable: bytes.clone(), cached: bytes, ..Content::default() });
        }
        state.durable_names = state.names.clone();
        SimDisk(Arc::new(Mutex::new(state)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Starts an engine with small steps, and without its maintenance thread.
    pub(super) fn start(&self, mode: Mode, cache_bytes: usize) -> Result<(Arc<Engine>, RedbKv)> {
        let options = RedbOptions { cache_bytes, buffer_bytes: 0 };
        let pacing = Pacing { merge_rows: 6, copy_bytes: 48 << 10, drop_bytes: 48 << 10, ..Pacing::default() };
        let pacing = Pacing { segment_bytes: 64 << 10, garbage_bytes: 16 << 10, ..pacing };
        let database = Database::open(Arc::new(self.clone()), Path::new(PATH), cache_bytes, mode)?;
        let engine = Arc::new(Engine::with_database(database, PATH.into(), (options, pacing))?);
        let group = engine.group(GROUP)?;
        Ok((engine.clone(), RedbKv::new(engine, group)))
    }
}

impl Disk for SimDisk {
    fn find(&self, path: &Path) -> Result<Option<PathBuf>> {
        Ok(self.lock().names.contains_key(path).then(|| path.to_owned()))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        Ok(Arc::new(SimFile { disk: self.clone(), number: self.lock().names[path] }))
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        let mut state = self.lock();
        let number = state.files.len();
        state.files.push(Content::default());
        state.names.insert(path.to_owned(), number);
        Ok(Arc::new(SimFile { disk: self.clone(), number }))
    }

    fn create_durably(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        let file = self.create(path)?;
        let mut state = self.lock();
        let number = state.names[path];
        state.durable_names.insert(path.to_owned(), number);
        Ok(file)
    }

    fn list(&self, directory: &Path) -> Result<Vec<PathBuf>> {
        Ok(self.lock().names.keys().filter(|name| name.parent() == Some(directory)).cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let mut state = self.lock();
        let moved: BTreeMap<_, _>;
        (moved, state.names) = mem::take(&mut state.names).into_iter().partition(|(name, _)| name.starts_with(from));
        assert!(!moved.is_empty(), "{} does not exist", from.display());
        for (name, file) in moved {
            state.names.insert(to.iter().chain(name.strip_prefix(from).unwrap()).collect(), file);
        }
        if state.cut_odds.is_some() {
            state.cut();
        }
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn remove_directory(&self, directory: &Path) -> Result<()> {
        self.list(directory)?.iter().try_for_each(|path| self.remove(path))
    }

    fn reserve_bytes(&self, _: &Path) -> Result<u64> {
        Ok(2 << 20)
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.lock().names.remove(path);
        Ok(())
    }

    fn available_bytes(&self, _: &Path) -> Result<u64> {
        Ok(self.lock().free_pages() as u64 * PAGE as u64)
    }
}

struct SimFile {
    disk: SimDisk,
    number: usize,
}

impl DataFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.number].cached.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let (file, len) = (&mut self.disk.lock().files[self.number], len as usize);
        resize(&mut file.cached, len);
        file.occupied.split_off(&(len / PAGE));
        file.unsynced.push(Operation::SetLen(len));
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let (file, from) = (&self.disk.lock().files[self.number], offset as usize);
        buffer.copy_from_slice(file.cached.get(from..from + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        let from = offset as usize;
        let end = offset as usize + bytes.len();
        let free = state.free_pages();
        let is_full =
            state.full_at == Some(from) || (state.full_segments && state.names[Path::new(PATH)] != self.number);
        let file = &mut state.files[self.number];
        let pages = from / PAGE..end.div_ceil(PAGE);
        if is_full || pages.clone().filter(|page| !file.occupied.contains(page)).count() > free {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.occupied.extend(pages);
        file.cached[from..end].copy_from_slice(bytes);
        file.unsynced.push(Operation::Write(from, bytes.to_vec()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let during_sync = self.disk.lock().during_sync.clone();
        during_sync.inspect(|run| run());
        let mut state = self.disk.lock();
        let is_database = state.names.get(Path::new(PATH)) == Some(&self.number);
        let is_failing = if is_database { state.failing_database } else { state.failing_segments };
        if is_failing {
            return Err(io::Error::other("a test"));
        }
        state.maybe_cut();
        if state.ignores_syncs {
            return Ok(());
        }
        let file = &mut state.files[self.number];
        for operation in mem::take(&mut file.unsynced) {
            match operation {
                Operation::SetLen(len) => resize(&mut file.durable, len),
                Operation::Write(at, bytes) => file.durable[at..at + bytes.len()].copy_from_slice(&bytes),
            }
        }
        Ok(())
    }
}
