//! Power cuts that tear and reorder writes: during commits, merges, snapshots, the migration, shrinking, value log
//! collection, closing and recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    mem,
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvOp, KvStore, ScanRange};

use super::{
    GROUP,
    disk::{Cut, Dice, Image, SimDisk},
    test_factor,
};
use crate::{
    database::{Mode, reader::Position},
    engine::{collect::Pass, kv::RedbKv, rewrite::Rewrite},
};

const SEEDS: u64 = 5;
/// Number of consecutive power cuts for each file.
const ROUNDS: u64 = 4;
/// The power is cut before one in this many syncs.
const CUT_ODDS: u64 = 4;
const CACHE_BYTES: usize = 1 << 20;

type Rows = BTreeMap<Bytes, Bytes>;
type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Random batches, and the rows after each.
struct History {
    dice: Dice,
    batches: Vec<(Vec<KvOp>, Rows)>,
}

impl History {
    fn at(&mut self, index: Index) -> &(Vec<KvOp>, Rows) {
        while self.batches.len() as u64 <= index.0 {
            let mut rows = self.batches.last().unwrap().1.clone();
            let mut batch = Vec::new();
            for _ in 0..=self.dice.draw(16) {
                let key = Bytes::from(format!("{:03}", self.dice.draw(150)));
                if self.dice.draw(4) == 0 {
                    rows.remove(&key);
                    batch.push(KvOp::Delete(key));
                } else {
                    let value = Bytes::from(vec![self.batches.len() as u8; self.dice.draw(5000) as usize]);
                    rows.insert(key.clone(), value.clone());
                    batch.push(KvOp::Put(key, value));
                }
            }
            self.batches.push((batch, rows));
        }
        &self.batches[index.0 as usize]
    }

    /// Writes the next batches, and sometimes installs one as a snapshot.
    fn advance(&mut self, disk: &SimDisk, kv: &RedbKv, count: u64) -> Outcome {
        for _ in 0..count {
            let index = kv.applied()?.unwrap().next();
            let choice = disk.lock().dice.draw(40);
            let (batch, rows) = self.at(index).clone();
            if choice == 0 {
                kv.replace_begin()?;
                kv.replace_add(rows.into_iter().collect())?;
                kv.replace_end(index)?;
            } else {
                kv.write(batch, index)?;
            }
            if choice < 10 {
                let flushed = kv.flush()?;
                disk.lock().flushed = flushed;
            }
        }
        Ok(())
    }

    /// Checks that a power cut has left a batch prefix, and nothing that looks like damage.
    fn check(&mut self, cut: &Cut, mode: Mode) -> Outcome {
        let (engine, kv) = SimDisk::new(cut.image.clone()).start(mode, CACHE_BYTES)?;
        let applied = kv.applied()?.unwrap();
        if applied < cut.flushed {
            return Err(format!("recovered to index {applied}, although {} was flushed", cut.flushed).into());
        }
        if !kv.scan(&ScanRange::all(), usize::MAX, usize::MAX)?.into_iter().eq(self.at(applied).1.clone()) {
            return Err(format!("the data differs from the state at index {applied}").into());
        }
        assert!(engine.shared.scrub(&mut Position::default(), u64::MAX)?);
        Ok(())
    }
}

/// Starts, writes, rewrites the file during further writes, and closes.
fn work(disk: &SimDisk, history: &mut History, is_migrating: bool) -> Outcome {
    disk.lock().phase = "recovery";
    let (engine, kv) = disk.start(Mode::Plain, CACHE_BYTES)?;
    let has_checksums = engine.shared.database.has_checksums();
    disk.lock().phase = if has_checksums { "commits with checksums" } else { "plain commits" };
    history.advance(disk, &kv, 20)?;
    disk.lock().phase = if is_migrating && !has_checksums { "migration" } else { "shrinking" };
    if is_migrating {
        engine.shared.maintenance.enable_checksums();
    }
    let mut rewrite = Rewrite::begin(&engine.shared, 0)?;
    while !rewrite.step()? {
        history.advance(disk, &kv, 1)?;
    }
    drop(rewrite);
    assert_eq!(engine.shared.database.has_checksums(), is_migrating || has_checksums);
    history.advance(disk, &kv, 5)?;
    engine.shared.merge_all(&engine.group(GROUP)?)?;
    disk.lock().phase = "collecting";
    engine.shared.collect(Pass::Requested(u32::MAX))?;
    history.advance(disk, &kv, 2)?;
    disk.lock().phase = "closing";
    Ok(())
}

/// Returns the phases in which the power was cut.
fn run(seed: u64, ignores_syncs: bool) -> Outcome<BTreeSet<&'static str>> {
    let mut history = History { dice: Dice(seed), batches: vec![Default::default()] };
    let mut image = Image::new();
    let mut flushed = Index::ZERO;
    let mut phases = BTreeSet::new();
    for round in 0..ROUNDS {
        let disk = SimDisk::new(image);
        {
            let mut state = disk.lock();
            (state.dice, state.cut_odds) = (Dice(seed * ROUNDS + round), Some(CUT_ODDS));
            (state.flushed, state.ignores_syncs) = (flushed, ignores_syncs && round > 0);
        }
        work(&disk, &mut history, seed % 2 + round > 0)?;
        let mut state = disk.lock();
        state.cut();
        let mut cuts = mem::take(&mut state.cuts);
        for (cut, mode) in cuts.iter().zip([Mode::Plain, Mode::Inspect].into_iter().cycle()) {
            history.check(cut, mode).map_err(|error| format!("round {round}, {}: {error}", cut.phase))?;
            phases.insert(cut.phase);
        }
        let later_half = cuts.len() - 1 - state.dice.draw(cuts.len().div_ceil(2) as u64) as usize;
        Cut { image, flushed, .. } = cuts.swap_remove(later_half);
    }
    Ok(phases)
}

#[test]
fn p01_flushed_data_survives_simulated_power_cuts() {
    let mut phases = BTreeSet::new();
    for seed in 0..SEEDS * test_factor() {
        phases.extend(run(seed, false).unwrap_or_else(|what| panic!("seed {seed}: {what}")));
    }
    let expected =
        ["closing", "collecting", "commits with checksums", "migration", "plain commits", "recovery", "shrinking"];
    assert_eq!(phases, expected.into());
}

/// Shows that the simulation can find missing syncs.
#[test]
fn simulation_detects_missing_syncs() {
    assert!((0..SEEDS).any(|seed| run(seed, true).is_err()));
}
