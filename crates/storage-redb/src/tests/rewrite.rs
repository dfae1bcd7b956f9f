//! Shrinking and migrating the file while it is in use.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use coracle_core::{GroupId, Index};
use coracle_storage::{KvEngine, KvOp, KvStore, ScanRange, StorageError};
use coracle_wait::wait_until;

use super::{GROUP, TIME_MAX, disk::SimDisk, new_engine, put};
use crate::{RedbEngine, RedbOptions, database::Mode, engine::rewrite::Rewrite, file::checksums::PAGE};

const VALUE_BYTES: usize = 60_000;

fn fill(kv: &dyn KvStore, keys: std::ops::Range<u64>, byte: u8) {
    let index = kv.applied().unwrap().unwrap().next();
    kv.write(keys.map(|key| put(format!("{key:04}"), vec![byte; VALUE_BYTES])).collect(), index).unwrap();
    kv.flush().unwrap();
}

fn delete(kv: &dyn KvStore, keys: std::ops::Range<u64>) {
    let index = kv.applied().unwrap().unwrap().next();
    kv.write(keys.map(|key| KvOp::Delete(format!("{key:04}").into())).collect(), index).unwrap();
    kv.flush().unwrap();
}

fn count(kv: &dyn KvStore) -> usize {
    kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap().len()
}

fn len(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

#[test]
fn read_does_not_wait_for_the_sync_of_a_growing_file() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Plain, 1 << 20).unwrap();
    let len_before = disk.lock().database().len();
    let has_waited = Arc::new(AtomicBool::new(false));
    let read = {
        let engine = Arc::downgrade(&engine);
        let has_waited = has_waited.clone();
        move || {
            let (done, result) = mpsc::channel();
            let engine = engine.clone();
            thread::spawn(move || done.send(engine.upgrade().map(|engine| engine.shared.database.view().is_ok())));
            has_waited.fetch_or(result.recv_timeout(TIME_MAX / 3) != Ok(Some(true)), Ordering::SeqCst);
        }
    };
    disk.lock().during_sync = Some(Arc::new(read));
    fill(&kv, 0..(len_before / VALUE_BYTES) as u64 + 1, 1);
    disk.lock().during_sync = None;
    assert!(disk.lock().database().len() > len_before);
    assert!(!has_waited.load(Ordering::SeqCst));
}

#[test]
fn file_shrinks_by_itself_after_deletes() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    fill(&*kv, 0..400, 1);
    // The last row keeps redb from truncating the file.
    delete(&*kv, 0..399);
    wait_until("the file shrinks", || len(&path) < 3 << 20);
    assert_eq!(count(&*kv), 1);
}

#[test]
fn overwrites_do_not_make_a_file_wasteful() {
    let (engine, kv) = SimDisk::default().start(Mode::Plain, 1 << 20).unwrap();
    for byte in 0..3 {
        fill(&kv, 0..200, byte);
    }
    assert!(engine.shared.file_bytes() > 24 << 20 && !engine.shared.is_wasteful());
    delete(&kv, 0..199);
    assert!(engine.shared.is_wasteful());
    engine.shared.rewrite().unwrap();
    assert!(!engine.shared.is_wasteful());
}

#[test]
fn c30_space_of_deleted_rows_is_reusable_until_it_is_filled_or_returned() {
    let (engine, kv) = SimDisk::default().start(Mode::Plain, 1 << 20).unwrap();
    let reusable_values = || engine.shared.database.reusable_bytes() / VALUE_BYTES as u64;
    fill(&kv, 0..20, 1);
    delete(&kv, 0..10);
    assert_eq!(reusable_values(), 10);
    fill(&kv, 20..24, 1);
    assert_eq!(reusable_values(), 6);
    engine.shared.rewrite().unwrap();
    assert_eq!(reusable_values(), 0);
}

#[test]
fn no_call_fails_while_the_file_is_replaced() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    let other = engine.kv(GroupId(2)).unwrap();
    let is_done = AtomicBool::new(false);
    fill(&*kv, 0..10, 1);
    let written = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(count(&*kv), 10);
            }
        });
        let rewriter = scope.spawn(|| {
            for round in 0..6 {
                engine.engines.current().shared.rewrite().unwrap();
                if round == 2 {
                    kv.enable_checksums();
                }
            }
        });
        let mut written = 0;
        while !rewriter.is_finished() {
            written += 1;
            other.write(vec![put(format!("{written}"), "value")], Index(written)).unwrap();
            other.flush().unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        written
    });
    drop((kv, other, engine));
    let other = RedbEngine::open_verified(&path, RedbOptions::default()).unwrap().kv(GroupId(2)).unwrap();
    assert_eq!((other.applied().unwrap(), count(&*other) as u64), (Some(Index(written)), written));
}

#[test]
fn defragment_includes_buffered_deletes_and_keeps_a_link() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "symbolic links require a privilege on Windows");
    }
    let (directory, path, engine) = new_engine();
    drop(engine);
    let target = directory.path().join("elsewhere");
    fs::rename(&path, &target).unwrap();
    #[cfg(unix)]
    std::os::unix::fs::symlink(&target, &path).unwrap();
    let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    fill(&*kv, 0..100, 1);
    kv.write((0..99).map(|key| KvOp::Delete(format!("{key:04}").into())).collect(), Index(2)).unwrap();
    kv.defragment().unwrap();
    assert!(len(&target) < 1 << 20 && path.is_symlink() && count(&*kv) == 1);
}

#[test]
fn plain_redb_opens_the_file_only_until_checksums_are_enabled() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    fill(&*kv, 0..3, 1);
    engine.engines.current().shared.rewrite().unwrap();
    drop((kv, engine));
    redb::Database::open(&path).unwrap();

    RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap().enable_checksums();
    // Older versions report this error as a failure, and not as damage.
    assert!(matches!(redb::Database::open(&path), Err(redb::DatabaseError::UpgradeRequired(_))));
    assert_eq!(count(&*RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap()), 3);
}

#[test]
fn shrinking_needs_space_only_for_the_live_data() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, 1 << 20).unwrap();
    // Keeps large values in the rows, as after a migration.
    engine.shared.has_journal.store(false, Ordering::Relaxed);
    fill(&kv, 0..200, 1);
    delete(&kv, 0..190);
    engine.shared.groups().iter().for_each(|group| engine.shared.merge_all(group).unwrap());
    let occupied = disk.lock().occupied_pages();
    disk.lock().capacity = Some(occupied + 20);
    assert!(matches!(engine.shared.defragment(), Err(StorageError::Full { .. })));
    assert_eq!(disk.lock().image().len(), 1, "the copy is deleted");
    assert_eq!(count(&kv), 10);
    disk.lock().capacity = Some(occupied + (4 << 20) / PAGE);
    engine.shared.defragment().unwrap();
    assert!(disk.lock().occupied_pages() < occupied / 10 && count(&kv) == 10);
}

#[test]
fn rewrite_leaves_the_reserve_that_it_is_given() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Plain, 1 << 20).unwrap();
    fill(&kv, 0..10, 1);
    let occupied = disk.lock().occupied_pages();
    disk.lock().capacity = Some(occupied + (8 << 20) / PAGE);
    assert!(matches!(engine.shared.rewrite_leaving(8 << 20), Err(StorageError::Full { .. })));
    engine.shared.rewrite_leaving(4 << 20).unwrap();
}

#[test]
fn commit_takes_the_space_of_an_incomplete_copy() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Plain, 1 << 20).unwrap();
    fill(&kv, 0..60, 1);
    let mut rewrite = Rewrite::begin(&engine.shared, 0).unwrap();
    while disk.lock().occupied_pages() < 90 * VALUE_BYTES / PAGE {
        assert!(!rewrite.step().unwrap());
    }
    let occupied = disk.lock().occupied_pages();
    disk.lock().capacity = Some(occupied);
    fill(&kv, 60..70, 1);
    disk.lock().capacity = None;
    assert!(matches!(rewrite.step(), Err(StorageError::Full { .. })));
    drop(rewrite);
    assert_eq!(disk.lock().image().len(), 1, "the copy is deleted");
    assert_eq!(count(&kv), 70);
}

#[test]
fn commit_waits_for_space_for_its_checksums() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, 1 << 20).unwrap();
    disk.lock().full_at = Some(PAGE);
    kv.write(vec![put("a", "1")], Index(1)).unwrap();
    assert!(matches!(kv.flush(), Err(StorageError::Full { .. })));
    disk.lock().full_at = None;
    wait_until("the commit continues", || engine.shared.check_space().is_ok());
    assert_eq!(kv.flush().unwrap(), Index(1));
    let image = disk.lock().image();
    assert_eq!(count(&SimDisk::new(image).start(Mode::Inspect, 0).unwrap().1), 1);
}

#[test]
fn file_shrinks_by_itself_after_a_group_is_deleted() {
    let (_directory, path, engine) = new_engine();
    fill(&*engine.kv(GROUP).unwrap(), 0..400, 1);
    let other = engine.kv(GroupId(2)).unwrap();
    fill(&*other, 0..1, 2);
    engine.delete_group(GROUP).unwrap();
    wait_until("the file shrinks", || len(&path) < 3 << 20);
    assert_eq!(count(&*other), 1);
}

#[test]
fn changes_between_the_steps_of_a_rewrite_reach_the_new_file() {
    let overwrite: fn(&dyn KvStore) = |kv| fill(kv, 0..4, 2);
    let install_snapshot: fn(&dyn KvStore) = |kv| {
        kv.replace_begin().unwrap();
        kv.replace_add((0..4).map(|key| (format!("{key:04}").into(), vec![2; VALUE_BYTES].into())).collect()).unwrap();
        kv.replace_end(Index(9)).unwrap();
    };
    for change in [overwrite, install_snapshot] {
        let (engine, kv) = SimDisk::default().start(Mode::Plain, 1 << 20).unwrap();
        fill(&kv, 0..4, 1);
        let mut rewrite = Rewrite::begin(&engine.shared, 0).unwrap();
        // Each step copies about one row.
        let is_done = (0..2).any(|_| rewrite.step().unwrap());
        change(&kv);
        while !is_done && !rewrite.step().unwrap() {}
        drop(rewrite);
        let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|(_, value)| value[0])), [2; 4]);
    }
}
