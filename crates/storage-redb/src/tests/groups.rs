//! Many groups in one database, and deleting one of them.

use std::{mem, sync::Arc};

use coracle_core::{GroupId, Index};
use coracle_storage::{KvEngine, KvStore, ScanRange};

use super::{
    GROUP,
    disk::{Dice, SimDisk},
    new_engine, put,
};
use crate::{
    RedbOptions,
    database::{Mode, Part, reader::Position},
    engine::{Engine, kv::RedbKv, rewrite::Rewrite},
};

const OTHER: GroupId = GroupId(2);
const CACHE_BYTES: usize = 1 << 20;

fn open(engine: &Arc<Engine>, group: GroupId) -> RedbKv {
    RedbKv::new(engine.clone(), engine.group(group).unwrap())
}

fn fill(kv: &dyn KvStore, rows: usize) {
    kv.write((0..rows).map(|key| put(format!("{key:03}"), vec![1; 2000])).collect(), Index(5)).unwrap();
    kv.flush().unwrap();
}

/// Returns the applied index and the number of rows.
fn state(kv: &dyn KvStore) -> (u64, usize) {
    (kv.applied().unwrap().unwrap().0, kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap().len())
}

fn expect_deleted(engine: &Arc<Engine>) {
    let view = engine.shared.database.view().unwrap();
    assert!([Part::Rows, Part::Incoming, Part::Journal].iter().all(|part| view.table(GROUP, *part).unwrap().is_none()));
    assert_eq!([GROUP, OTHER].map(|group| state(&open(engine, group))), [(0, 0), (5, 3)]);
    assert!(engine.shared.scrub(&mut Position::default(), u64::MAX).unwrap());
}

#[test]
fn deletion_can_be_repeated_after_a_power_cut_at_any_sync() {
    for (seed, mode) in [(1, Mode::Plain), (2, Mode::Checksums)] {
        let disk = SimDisk::default();
        let (engine, kv) = disk.start(mode, CACHE_BYTES).unwrap();
        fill(&open(&engine, OTHER), 3);
        fill(&kv, 100);
        kv.write(vec![put("unflushed", "1")], Index(6)).unwrap();
        drop(kv);
        disk.lock().dice = Dice(seed);
        disk.lock().cut_odds = Some(1);
        engine.shared.delete_group(GROUP).unwrap();
        let mut state = disk.lock();
        state.cut_odds = None;
        state.cut();
        let mut cuts = mem::take(&mut state.cuts);
        drop(state);
        assert!(cuts.len() > 6, "the deletion took only {} syncs", cuts.len());
        let acknowledged = cuts.pop().unwrap();
        expect_deleted(&SimDisk::new(acknowledged.image).start(mode, CACHE_BYTES).unwrap().0);
        for cut in cuts {
            let (engine, _) = SimDisk::new(cut.image).start(mode, CACHE_BYTES).unwrap();
            engine.shared.delete_group(GROUP).unwrap();
            expect_deleted(&engine);
        }
    }
}

#[test]
fn group_deleted_during_a_rewrite_or_scrub_does_not_return() {
    for steps in 0..4 {
        let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
        fill(&open(&engine, OTHER), 3);
        fill(&kv, 100);
        let mut rewrite = Rewrite::begin(&engine.shared, 0).unwrap();
        let mut scrubbed = Position::default();
        assert!(!engine.shared.scrub(&mut scrubbed, 1).unwrap());
        let is_done = (0..steps).any(|_| rewrite.step().unwrap());
        engine.shared.delete_group(GROUP).unwrap();
        while !is_done && !rewrite.step().unwrap() {}
        drop(rewrite);
        assert!(engine.shared.scrub(&mut scrubbed, u64::MAX).unwrap());
        expect_deleted(&engine);
    }
}

#[test]
fn deletion_removes_only_the_groups_own_diverged_copies() {
    let (_directory, path, engine) = new_engine();
    for kv in [GROUP, OTHER].map(|group| engine.kv(group).unwrap()) {
        fill(&*kv, 1);
        assert!(kv.set_aside("a test").unwrap());
    }
    engine.delete_group(GROUP).unwrap();
    assert_eq!(["diverged.1", "diverged.2"].map(|name| path.with_extension(name).exists()), [false, true]);
}

#[test]
fn only_groups_with_changes_share_the_write_buffer() {
    let (_directory, _, engine) = new_engine();
    let shared = &engine.engines.current().shared;
    let whole = RedbOptions::default().buffer_bytes;
    let groups: Vec<_> = (1..=20).map(|group| engine.kv(GroupId(group)).unwrap()).collect();
    assert_eq!((shared.buffer_bytes(), engine.measure().unflushed), (whole, 0));
    groups[..4].iter().for_each(|kv| kv.write(vec![put("a", "1")], Index(1)).unwrap());
    assert!(shared.buffer_bytes() == whole / 4 && engine.measure().unflushed > 0);
}

#[test]
fn flushing_groups_one_by_one_takes_few_commits() {
    let (_directory, _, engine) = new_engine();
    let groups: Vec<_> = (1..=300).map(|group| engine.kv(GroupId(group)).unwrap()).collect();
    groups.iter().for_each(|kv| kv.write(vec![put("a", "1")], Index(1)).unwrap());
    let shared = &engine.engines.current().shared;
    let mut commits = 0;
    for (id, kv) in (1..).map(GroupId).zip(&groups) {
        commits += usize::from(shared.open_group(id).unwrap().lock().is_unfrozen(1));
        assert_eq!(kv.flush().unwrap(), Index(1));
    }
    assert!(commits <= 3, "{commits} flushes started a commit");
    // Each table takes a page, so a rewritten file would be no smaller.
    assert!(!shared.database.writer().usage.is_wasteful(shared.file_bytes(), 0));
}
