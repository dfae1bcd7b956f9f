//! Power cuts at random moments, on a simulated file that loses random parts of the unsynced data.

use std::{
    collections::BTreeMap,
    io, mem,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvOp, KvStore, Result, ScanRange};

use super::GROUP;
use crate::{
    RedbOptions,
    commit::Pacing,
    database::Database,
    device::{DataFile, Space},
    engine::Engine,
    kv::RedbKv,
};

/// Size of a sector, which a device writes completely or not at all.
const SECTOR: usize = 512;
const SEEDS: u64 = 20;
/// Number of consecutive power cuts for each file.
const CUTS: u64 = 4;
const BATCHES: u64 = 60;

type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Default)]
struct SimFile(Arc<Mutex<SimDevice>>);

#[derive(Default)]
struct SimDevice {
    /// Content that is on the device.
    durable: Vec<u8>,
    /// Content that reads return.
    cached: Vec<u8>,
    /// Sectors that were written since the last sync, by number.
    dirty: BTreeMap<usize, Vec<u8>>,
    /// Shortest length since the last sync. The bytes after it have changed.
    shortest: usize,
    dice: u64,
    /// Number of operations until the power cut.
    left: u64,
    /// Applied index that the last flush returned.
    flushed: Index,
    /// Content of the device after the power cut, and `flushed` at that time.
    after_cut: Option<(Vec<u8>, Index)>,
    ignores_syncs: bool,
}

impl SimDevice {
    fn draw(&mut self, end: u64) -> u64 {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.dice >> 33) % end
    }

    /// Counts an operation. At the power cut, each unsynced sector is randomly kept or lost.
    fn step(&mut self) {
        self.left = self.left.saturating_sub(1);
        if self.left > 0 || self.after_cut.is_some() {
            return;
        }
        let mut device = self.durable.clone();
        // The new length is randomly kept or lost, too.
        if self.draw(2) == 0 {
            device.resize(self.cached.len(), 0);
        }
        for (sector, bytes) in self.dirty.clone() {
            let at = sector * SECTOR;
            if self.draw(2) == 0 && at + bytes.len() <= device.len() {
                device[at..at + bytes.len()].copy_from_slice(&bytes);
            }
        }
        self.after_cut = Some((device, self.flushed));
    }
}

impl SimFile {
    fn new(device: Vec<u8>, seed: u64, left: u64) -> SimFile {
        let (cached, shortest) = (device.clone(), device.len());
        let sim = SimDevice { cached, durable: device, shortest, dice: seed, left, ..SimDevice::default() };
        SimFile(Arc::new(Mutex::new(sim)))
    }

    fn lock(&self) -> MutexGuard<'_, SimDevice> {
        self.0.lock().unwrap()
    }
}

impl DataFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.lock().cached.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut sim = self.lock();
        sim.step();
        sim.cached.resize(len as usize, 0);
        sim.shortest = sim.shortest.min(len as usize);
        sim.dirty.retain(|sector, _| sector * SECTOR < len as usize);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let sim = self.lock();
        let from = offset as usize;
        let bytes = sim.cached.get(from..from + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut sim = self.lock();
        sim.step();
        let (from, end) = (offset as usize, offset as usize + bytes.len());
        if sim.cached.len() < end {
            sim.cached.resize(end, 0);
        }
        sim.cached[from..end].copy_from_slice(bytes);
        for sector in from / SECTOR..end.div_ceil(SECTOR) {
            let to = ((sector + 1) * SECTOR).min(sim.cached.len());
            let content = sim.cached[sector * SECTOR..to].to_vec();
            sim.dirty.insert(sector, content);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut sim = self.lock();
        sim.step();
        if sim.ignores_syncs {
            return Ok(());
        }
        // Copying the whole file instead would take most of the time of this test.
        let SimDevice { durable, cached, dirty, shortest, .. } = &mut *sim;
        durable.truncate(*shortest);
        durable.resize(cached.len(), 0);
        for sector in mem::take(dirty).into_keys() {
            let range = sector * SECTOR..cached.len().min((sector + 1) * SECTOR);
            durable[range.clone()].copy_from_slice(&cached[range]);
        }
        *shortest = cached.len();
        Ok(())
    }
}

fn open(file: &SimFile) -> Result<RedbKv> {
    let (space, path) = (Arc::new(Space::default()), Path::new("/nowhere/simulated"));
    let options = RedbOptions { cache_bytes: 1 << 20, buffer_bytes: 0 };
    let database = Database::from_file(Box::new(file.clone()), path, options.cache_bytes, space.clone())?;
    let engine = Arc::new(Engine::with_database(database, path.to_owned(), (options, Pacing::default()), space)?);
    let group = engine.group(GROUP)?;
    Ok(RedbKv::new(engine, group))
}

/// Returns the changes of a batch. They depend only on index and seed.
fn batch(index: u64, seed: u64) -> Vec<KvOp> {
    let mut sim = SimDevice { dice: seed ^ (index << 20), ..SimDevice::default() };
    let count = sim.draw(12) + 1;
    let ops = (0..count).map(|_| {
        let key = Bytes::from(format!("{:03}", sim.draw(150)));
        match sim.draw(4) {
            0 => KvOp::Delete(key),
            _ => KvOp::Put(key, vec![index as u8; sim.draw(5000) as usize].into()),
        }
    });
    ops.collect()
}

fn rows_after(applied: Index, seed: u64) -> Rows {
    let mut rows = Rows::new();
    for op in (1..=applied.0).flat_map(|index| batch(index, seed)) {
        match op {
            KvOp::Put(key, value) => drop(rows.insert(key, value)),
            KvOp::Delete(key) => drop(rows.remove(&key)),
        }
    }
    rows
}

/// Cuts the power several times, and checks the data after each cut. Returns a message if they are wrong.
fn run(seed: u64, ignores_syncs: bool) -> std::result::Result<(), String> {
    let mut device = Vec::new();
    let mut flushed = Index::ZERO;
    for cut in 0..CUTS {
        let mut dice = SimDevice { dice: seed * CUTS + cut, ..SimDevice::default() };
        let file = SimFile::new(device, dice.draw(u64::MAX >> 33), dice.draw(400) + if cut == 0 { 60 } else { 1 });
        file.lock().ignores_syncs = ignores_syncs;
        file.lock().flushed = flushed;
        let kv = open(&file).map_err(|error| format!("cut {cut}: {error}"))?;
        let applied = kv.applied().map_err(|error| error.to_string())?.unwrap_or_default();
        if applied < flushed {
            return Err(format!("cut {cut}: recovered to index {applied}, although {flushed} was flushed"));
        }
        let found = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).map_err(|error| error.to_string())?;
        if !found.into_iter().eq(rows_after(applied, seed)) {
            return Err(format!("cut {cut}: the data differs from the state at index {applied}"));
        }
        for index in applied.0 + 1..=applied.0 + BATCHES {
            kv.write(batch(index, seed), Index(index)).map_err(|error| error.to_string())?;
            if dice.draw(8) == 0 {
                let durable = kv.flush().map_err(|error| error.to_string())?;
                file.lock().flushed = durable;
            }
        }
        drop(kv);
        let mut sim = file.lock();
        sim.left = 1;
        sim.step();
        (device, flushed) = sim.after_cut.take().unwrap();
    }
    Ok(())
}

#[test]
fn p01_flushed_data_survives_simulated_power_cuts() {
    for seed in 0..SEEDS {
        run(seed, false).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
    }
}

/// Shows that the simulation can find missing syncs.
#[test]
fn simulation_detects_missing_syncs() {
    assert!((0..SEEDS).any(|seed| run(seed, true).is_err()));
}
