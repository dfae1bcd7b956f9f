//! The value log: space, damage, a full disk, and reads during garbage collection.

use std::{
    fs,
    ops::Bound,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use coracle_core::{GroupId, Index};
use coracle_storage::{Detail, KvEngine, KvOp, KvStore, ScanRange, StorageError};
use proptest::prelude::*;
use redb::{ReadableTable, StorageBackend};

use super::{
    GROUP,
    disk::{Image, PATH, SimDisk},
    new_engine, put,
};
use crate::{
    RedbEngine, RedbOptions,
    database::{FORMAT_WITH_VALUE_LOG, METADATA, Mode, Part, journal, reader::Position, transaction::Transaction},
    engine::{Shared, collect::Pass, kv::RedbKv, rewrite::MARGIN_BYTES},
    file::{
        checksums::PAGE,
        device::{Backing, Device},
        disk::Disk,
    },
    row::{self, Stored},
    value_log,
};

const VALUE_BYTES: usize = 3000;
const CACHE_BYTES: usize = 1 << 20;

fn key(number: u64) -> String {
    format!("{number:04}")
}

fn write(kv: &dyn KvStore, batch: impl Iterator<Item = KvOp>) {
    kv.write(batch.collect(), kv.applied().unwrap().unwrap().next()).unwrap();
    kv.flush().unwrap();
}

pub(super) fn fill(kv: &dyn KvStore, keys: impl Iterator<Item = u64>, byte: u8) {
    write(kv, keys.map(|number| put(key(number), vec![byte; VALUE_BYTES])));
}

pub(super) fn delete(kv: &dyn KvStore, keys: impl Iterator<Item = u64>) {
    write(kv, keys.map(|number| KvOp::Delete(key(number).into())));
}

/// Returns the first byte of each value.
pub(super) fn first_bytes(kv: &dyn KvStore) -> Vec<u8> {
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
    assert!(rows.iter().all(|(_, value)| value[..] == [value[0]; VALUE_BYTES]));
    rows.iter().map(|(_, value)| value[0]).collect()
}

fn segments(image: &Image) -> Image {
    image
        .iter()
        .filter(|(name, _)| name.starts_with(value_log::directory(Path::new(PATH))))
        .map(|(name, bytes)| (name.clone(), bytes.clone()))
        .collect()
}

pub(super) fn segment_bytes(disk: &SimDisk) -> usize {
    segments(&disk.lock().image()).values().map(Vec::len).sum()
}

#[test]
fn only_a_file_with_page_checksums_uses_the_value_log() {
    for (mode, expected) in [(Mode::Plain, 0), (Mode::Checksums, 10 * VALUE_BYTES)] {
        let disk = SimDisk::default();
        let (engine, kv) = disk.start(mode, CACHE_BYTES).unwrap();
        fill(&kv, 0..10, 1);
        write(&kv, [put("small", vec![1; value_log::LARGE_BYTES - 1])].into_iter());
        assert_eq!(segment_bytes(&disk), expected);
        drop((engine, kv));
        let (_engine, kv) = disk.start(Mode::Plain, CACHE_BYTES).unwrap();
        assert_eq!(kv.get(b"0009").unwrap().unwrap(), vec![1; VALUE_BYTES]);
    }
}

#[test]
fn overwrites_take_at_most_twice_the_live_space_after_a_collection() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    // Each round leaves one value behind in its segment.
    for round in 0..40 {
        fill(&kv, round..60, round as u8);
    }
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    assert!(segment_bytes(&disk) > 10 * 60 * VALUE_BYTES);
    assert!(engine.shared.collect(Pass::Automatic).unwrap());
    assert!(segment_bytes(&disk) <= 2 * 60 * VALUE_BYTES, "{}", segment_bytes(&disk));
    assert!(!engine.shared.collect(Pass::Automatic).unwrap());
    assert_eq!(first_bytes(&kv), (0..60).map(|number| number.min(39)).collect::<Vec<u8>>());
}

/// Reads the first three values as the collector does, and moves them after `meanwhile` has run.
fn move_values_after(shared: &Shared, meanwhile: impl FnOnce()) {
    let keys = [0, 1, 2].map(|number| key(number).into_bytes());
    let mut values = Vec::new();
    let read = shared.transact("read", |transaction| {
        for (key, pointer) in keys.iter().zip(transaction.pointers(GROUP, keys.iter().map(Vec::as_slice))?) {
            values.push((key.clone(), pointer.unwrap(), vec![1; VALUE_BYTES]));
        }
        Ok(())
    });
    read.unwrap();
    meanwhile();
    let name = Part::Rows.name(GROUP);
    shared.transact("move", |transaction| transaction.move_values(&name, &values, 1 << 20).map(drop)).unwrap();
    shared.close_tables();
}

#[test]
fn collection_does_not_undo_a_concurrent_overwrite_or_delete() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    let merge = || engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    fill(&kv, 0..3, 1);
    merge();
    move_values_after(&engine.shared, || {
        fill(&kv, 0..1, 2);
        delete(&kv, 1..2);
        merge();
    });
    assert_eq!(first_bytes(&kv), [2, 1]);
}

#[test]
fn group_deleted_during_a_collection_does_not_return() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    move_values_after(&engine.shared, || engine.shared.delete_group(GROUP).unwrap());
    assert!(engine.shared.database.view().unwrap().table(GROUP, Part::Rows).unwrap().is_none());
}

#[test]
fn requested_collection_ignores_garbage_in_later_segments() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    let overwrite = || {
        (0..10).for_each(|round| fill(&kv, round..60, 1));
        engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
        Pass::Requested(engine.shared.database.values.segments().last().unwrap().number)
    };
    let first = overwrite();
    assert!(engine.shared.collect(first).unwrap());
    let second = overwrite();
    assert_eq!([first, second].map(|pass| engine.shared.collect(pass).unwrap()), [false, true]);
}

#[test]
fn shared_values_hide_no_garbage_and_outlive_their_other_rows() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    let merge = || engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    fill(&kv, 0..60, 1);
    let copies = Vec::from_iter((120..240).map(|number| (key(number).into(), key(number % 60).into())));
    let batch = (120..240).map(|number| put(key(number), vec![1; VALUE_BYTES]));
    kv.write_with_copies(batch.collect(), copies, kv.applied().unwrap().unwrap().next()).unwrap();
    kv.flush().unwrap();
    fill(&kv, 300..400, 2);
    delete(&kv, (300..400).filter(|number| number % 10 != 0));
    merge();
    let before = segment_bytes(&disk);
    assert!(before < 200 * VALUE_BYTES, "{before}");
    assert!(engine.shared.collect(Pass::Requested(u32::MAX)).unwrap());

    delete(&kv, (0..230).filter(|number| !(60..120).contains(number)));
    merge();
    engine.shared.collect(Pass::Requested(u32::MAX)).unwrap();
    drop((kv, engine));
    let (_engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    assert_eq!(first_bytes(&kv), [[1; 10], [2; 10]].concat());
}

#[test]
fn collection_of_many_small_groups_comes_to_rest() {
    let disk = SimDisk::default();
    let (engine, _kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    let groups: Vec<_> = (2..42).map(|id| RedbKv::new(engine.clone(), engine.group(GroupId(id)).unwrap())).collect();
    groups.iter().for_each(|kv| write(kv, [put("a", vec![1; value_log::LARGE_BYTES])].into_iter()));
    assert!(engine.shared.collect(Pass::Automatic).unwrap());
    assert!(!engine.shared.collect(Pass::Requested(u32::MAX)).unwrap());
    assert!(segment_bytes(&disk) <= 44 * value_log::LARGE_BYTES, "{}", segment_bytes(&disk));
    assert!(groups.iter().all(|kv| kv.get(b"a").unwrap().unwrap() == vec![1; value_log::LARGE_BYTES]));
}

#[test]
fn scattered_deletes_free_space_on_a_nearly_full_disk() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    (0..10).for_each(|batch| fill(&kv, batch * 20..(batch + 1) * 20, 1));
    delete(&kv, (0..200).step_by(3));
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    assert!(!engine.shared.collect(Pass::Automatic).unwrap());
    let before = segment_bytes(&disk);
    let used = disk.lock().occupied_pages();
    let leave = |pages: usize| {
        disk.lock().capacity = Some(used + (MARGIN_BYTES + 2 * engine.shared.pacing.copy_bytes) as usize / PAGE + pages)
    };

    leave(5);
    assert!(matches!(engine.shared.defragment(), Err(StorageError::Full { .. })));
    // One segment's live values fit, but not twice.
    leave(25);
    assert!(engine.shared.collect(Pass::Automatic).unwrap());
    engine.shared.defragment().unwrap();
    assert!(segment_bytes(&disk) <= before * 3 / 4, "{} of {before}", segment_bytes(&disk));
    assert_eq!(first_bytes(&kv), [1; 133]);
}

#[test]
fn c30_collection_starts_early_near_the_configured_reserve() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    (0..10).for_each(|batch| fill(&kv, batch * 20..(batch + 1) * 20, 1));
    delete(&kv, (0..200).step_by(3));
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    let used = disk.lock().occupied_pages();
    disk.lock().capacity = Some(used + (1 << 30) / PAGE);
    for (reserve, is_collected) in [(100 << 20, false), (900 << 20, true)] {
        engine.shared.set_reserve(reserve);
        assert_eq!(engine.shared.collect(Pass::Automatic).unwrap(), is_collected);
    }
}

#[test]
fn rewritten_file_keeps_its_references() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    (0..3).for_each(|batch| fill(&kv, batch * 30..(batch + 1) * 30, 1));
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    let before = engine.shared.database.writer().usage.references.totals().clone();
    engine.shared.rewrite().unwrap();
    assert_eq!(engine.shared.database.writer().usage.references.totals(), &before);
    drop((engine, kv));
    let (engine, kv) = disk.start(Mode::Inspect, CACHE_BYTES).unwrap();
    assert_eq!(first_bytes(&kv), [1; 90]);
    let has_new_format = |transaction: &Transaction<'_>| {
        assert_eq!(transaction.inner.open_table(METADATA)?.get("format")?.unwrap().value(), FORMAT_WITH_VALUE_LOG);
        Ok(())
    };
    engine.shared.transact("read the format", has_new_format).unwrap();
}

#[test]
fn deletes_snapshots_and_group_deletion_free_their_segments() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..50, 1);
    delete(&kv, 0..50);
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    assert_eq!(segment_bytes(&disk), 0);

    fill(&kv, 0..50, 2);
    kv.replace_begin().unwrap();
    kv.replace_add(vec![("new".into(), vec![3; VALUE_BYTES].into())]).unwrap();
    kv.replace_end(Index(9)).unwrap();
    assert_eq!((segment_bytes(&disk), first_bytes(&kv)), (VALUE_BYTES, vec![3]));

    let other = RedbKv::new(engine.clone(), engine.group(GroupId(2)).unwrap());
    fill(&other, 0..50, 4);
    engine.shared.delete_group(GroupId(2)).unwrap();
    assert!(engine.shared.collect(Pass::Automatic).unwrap());
    assert_eq!((segment_bytes(&disk), first_bytes(&kv)), (VALUE_BYTES, vec![3]));
}

#[test]
fn segments_of_a_journal_survive_until_its_group_is_opened() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    let other = RedbKv::new(engine.clone(), engine.group(GroupId(2)).unwrap());
    fill(&other, 0..100, 1);
    engine.shared.merge_all(&engine.group(GroupId(2)).unwrap()).unwrap();
    fill(&other, 0..20, 2);
    assert_eq!(engine.group(GroupId(2)).unwrap().lock().journaled, 1);
    drop((engine, kv, other));

    let (engine, kv) = disk.start(Mode::Plain, CACHE_BYTES).unwrap();
    fill(&kv, 0..50, 3);
    delete(&kv, 1..50);
    engine.shared.defragment().unwrap();
    let other = RedbKv::new(engine.clone(), engine.group(GroupId(2)).unwrap());
    assert_eq!(first_bytes(&other), [vec![2; 20], vec![1; 80]].concat());
}

#[test]
fn readers_see_whole_values_while_segments_are_collected() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    let is_done = AtomicBool::new(false);
    fill(&kv, 0..40, 0);
    thread::scope(|scope| {
        let repeat = |step: &dyn Fn()| {
            while !is_done.load(Ordering::Relaxed) {
                step();
            }
        };
        scope.spawn(move || repeat(&|| engine.shared.collect(Pass::Requested(u32::MAX)).map(drop).unwrap()));
        let kv = &kv;
        scope.spawn(move || repeat(&|| assert!(first_bytes(kv).len() <= 40 && kv.get(b"0007").unwrap().is_some())));
        let written = scope.spawn(|| (1..=100).for_each(|round| fill(kv, (round % 3..40).step_by(3), round as u8)));
        let written = written.join();
        is_done.store(true, Ordering::Relaxed);
        written.unwrap();
    });
    assert_eq!(first_bytes(&kv), (0..40).map(|number| [99, 100, 98][number % 3]).collect::<Vec<u8>>());
}

#[test]
fn values_stay_in_the_database_when_their_segment_finds_no_space() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    let before = segment_bytes(&disk);
    disk.lock().full_segments = true;
    fill(&kv, 3..6, 2);
    assert_eq!(segment_bytes(&disk), before);
    drop((engine, kv));
    let (_engine, kv) = disk.start(Mode::Inspect, CACHE_BYTES).unwrap();
    assert_eq!(first_bytes(&kv), [1, 1, 1, 2, 2, 2]);
}

#[test]
fn values_fill_the_free_pages_of_the_database_before_the_last_space_on_the_disk() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    write(&kv, (0..400).map(|number| put(key(number), vec![1; 1000])));
    delete(&kv, 0..400);
    engine.shared.merge_all(&engine.group(GROUP).unwrap()).unwrap();
    let used = disk.lock().occupied_pages();
    disk.lock().capacity = Some(used + 50);
    fill(&kv, 0..3, 1);
    assert_eq!(segment_bytes(&disk), 0);
    disk.lock().capacity = None;
    fill(&kv, 3..6, 2);
    assert_eq!((segment_bytes(&disk), first_bytes(&kv)), (3 * VALUE_BYTES, vec![1, 1, 1, 2, 2, 2]));
}

#[test]
fn failed_sync_of_a_segment_stops_the_engine_before_it_commits() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    disk.lock().failing_segments = true;
    kv.write(vec![put(key(0), vec![2; VALUE_BYTES])], Index(2)).unwrap();
    let error = kv.flush().unwrap_err().to_string();
    assert!(error.replace('\\', "/").contains("sync /simulated/state.redb.values/00000001.segment"), "{error}");
    disk.lock().failing_segments = false;
    assert!(kv.flush().is_err());
    drop((engine, kv));
    let (_engine, kv) = disk.start(Mode::Inspect, CACHE_BYTES).unwrap();
    assert_eq!((kv.applied().unwrap(), first_bytes(&kv)), (Some(Index(1)), vec![1; 3]));
}

#[test]
fn device_records_a_failed_sync_before_redb_sees_it() {
    let disk = SimDisk::default();
    let backing = Backing::new(disk.create(PATH.as_ref()).unwrap(), false);
    disk.lock().failing_database = true;
    Device::new(backing.clone(), PATH, Default::default()).sync_data().unwrap_err();
    assert_eq!(backing.failure(), Some("sync /simulated/state.redb: a test"));
}

#[test]
fn generic_error_after_a_failed_transaction_names_the_cause() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    disk.lock().failing_segments = true;
    kv.write(vec![put(key(0), vec![2; VALUE_BYTES])], Index(2)).unwrap();
    kv.flush().unwrap_err();
    let error = engine.shared.database.read("read", || Err::<(), _>(redb::Error::PreviousIo)).unwrap_err();
    assert!(error.to_string().ends_with("a test"), "{error}");
}

#[test]
fn damaged_short_or_missing_segment_is_reported() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    drop((engine, kv));
    let intact = disk.lock().image();
    let name = segments(&intact).pop_first().unwrap().0;
    let damages: [&dyn Fn(&mut Image); 3] = [
        &|image| image.get_mut(&name).unwrap()[2 * VALUE_BYTES + 5] ^= 1,
        &|image| image.get_mut(&name).unwrap().truncate(3 * VALUE_BYTES - 1),
        &|image| drop(image.remove(&name)),
    ];
    for damage in damages {
        let mut image = intact.clone();
        damage(&mut image);
        let start = |mode| SimDisk::new(image.clone()).start(mode, 0);
        let found = [
            start(Mode::Inspect).map(drop),
            start(Mode::Plain).and_then(|(_, kv)| kv.get(b"0002").map(drop)),
            start(Mode::Plain).and_then(|(_, kv)| kv.scan(&ScanRange::all(), 9, usize::MAX).map(drop)),
            start(Mode::Plain)
                .and_then(|(engine, _)| engine.shared.scrub(&mut Position::default(), u64::MAX).map(drop)),
        ];
        assert!(found.iter().all(|result| matches!(result, Err(StorageError::Damaged { .. }))), "{found:?}");
    }
}

#[test]
fn key_scan_reads_no_values() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..4, 1);
    drop((engine, kv));
    let mut image = disk.lock().image();
    let name = segments(&image).pop_first().unwrap().0;
    image.get_mut(&name).unwrap().fill(0);
    let (_engine, kv) = SimDisk::new(image).start(Mode::Plain, 0).unwrap();
    kv.write(vec![KvOp::Delete(key(1).into()), put("0002a", "buffered")], Index(9)).unwrap();
    let mut keys = Vec::new();
    kv.visit(&ScanRange::all(), Detail::Key, 9, usize::MAX, &mut |key, _| keys.push(key.to_vec())).unwrap();
    assert_eq!(keys, ["0000", "0002", "0002a", "0003"].map(str::as_bytes));
    assert!(kv.get(b"0000").is_err(), "reading a value would have failed");
}

#[test]
fn start_of_a_large_value_is_verified_once_and_then_remembered() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "Windows does not let the test damage a locked file");
    }
    let (_directory, path, engine) = filled_engine();
    let values = |keys: [&'static str; 2]| keys.into_iter().map(|key| put(key, key.repeat(300_000)));
    write(&*engine.kv(GROUP).unwrap(), values(["r", "u"]));
    drop(engine);
    let engine = RedbEngine::open(&path, RedbOptions::default()).unwrap();
    let kv = engine.kv(GROUP).unwrap();
    let start = |key: &str| {
        let mut found = None;
        kv.inspect(key.as_bytes(), Detail::Start, &mut |start| found = start.map(|it| (it.bytes[0], it.len)))
            .map(|()| found)
    };
    assert_eq!(start("r").unwrap(), Some((b'r', 300_000)));
    write(&*kv, values(["s", "t"]));
    for segment in fs::read_dir(value_log::directory(&path)).unwrap().map(|entry| entry.unwrap().path()) {
        fs::write(&segment, vec![0; fs::metadata(&segment).unwrap().len() as usize]).unwrap();
    }
    assert_eq!(["r", "s"].map(|key| start(key).unwrap()), [Some((b'r', 300_000)), Some((b's', 300_000))]);
    let range = ScanRange { from: Bound::Included("r".into()), ..ScanRange::all() };
    let mut starts = Vec::new();
    kv.visit(&range, Detail::Start, 3, usize::MAX, &mut |_, start| starts.push(start.bytes[0])).unwrap();
    assert_eq!(starts, b"rst");
    assert!(start("u").unwrap_err().is_damage());
}

/// Returns a database on the real disk with five large values.
fn filled_engine() -> (tempfile::TempDir, PathBuf, RedbEngine) {
    let (directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    kv.enable_checksums();
    engine.engines.current().shared.rewrite().unwrap();
    fill(&*kv, 0..5, 1);
    (directory, path, engine)
}

fn read(path: &Path) -> Vec<u8> {
    first_bytes(&*RedbEngine::open_verified(path, RedbOptions::default()).unwrap().kv(GROUP).unwrap())
}

#[test]
fn new_database_leaves_the_values_of_a_damaged_one_alone() {
    let (_directory, path, engine) = filled_engine();
    engine.engines.current().shared.stop(&StorageError::damaged("the state", "a test"));
    drop(engine);
    let damaged = RedbEngine::damaged_path(&path);
    let elsewhere = path.with_extension("elsewhere");
    fs::rename(&damaged, &elsewhere).unwrap();
    drop(RedbEngine::open(&path, RedbOptions::default()).unwrap());
    fs::rename(&elsewhere, &damaged).unwrap();
    assert_eq!(read(&damaged), [1; 5]);
}

#[test]
fn new_database_keeps_a_value_log_whose_file_was_moved_away() {
    let (_directory, path, engine) = filled_engine();
    drop(engine);
    fs::rename(&path, path.with_extension("orphaned")).unwrap();
    assert_eq!((read(&path), read(&path.with_extension("orphaned"))), (vec![], vec![1; 5]));
}

#[test]
fn crash_while_a_database_is_marked_as_damaged_keeps_it_with_its_values() {
    let (_directory, path, engine) = filled_engine();
    drop(engine);
    fs::rename(value_log::directory(&path), value_log::directory(&RedbEngine::damaged_path(&path))).unwrap();
    assert!(RedbEngine::open(&path, RedbOptions::default()).unwrap_err().is_damage());
    RedbEngine::set_aside(&crate::directory_of(&path).unwrap(), &path, &path, "damaged").unwrap();
    assert_eq!(read(&path.with_extension("aside")), [1; 5]);
}

#[test]
fn readers_never_close_a_deleted_segment() {
    let (engine, kv) = SimDisk::default().start(Mode::Checksums, CACHE_BYTES).unwrap();
    fill(&kv, 0..3, 1);
    let database = &engine.shared.database;
    let view = database.view().unwrap();
    let segment = Arc::downgrade(&database.values.segments()[0]);
    kv.replace_begin().unwrap();
    kv.replace_end(Index(9)).unwrap();
    // The commit thread also closes deleted segments.
    drop(kv);
    let shared = engine.shared.clone();
    drop((engine, view));
    assert!(shared.database.values.bytes() == 0 && segment.upgrade().is_some());
    shared.database.close_replaced();
    assert!(segment.upgrade().is_none());
}

#[test]
fn crash_between_the_renames_deletes_no_values() {
    let (_directory, path, engine) = filled_engine();
    drop(engine);
    let moved = value_log::directory(&path.with_extension("diverged.1"));
    fs::rename(value_log::directory(&path), &moved).unwrap();
    assert!(RedbEngine::open(&path, RedbOptions::default()).unwrap_err().is_damage());
    RedbEngine::set_aside(&crate::directory_of(&path).unwrap(), &path, &path, "damaged").unwrap();
    let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    assert!(kv.set_aside("diverged").unwrap());
    fs::rename(path.with_extension("aside"), path.with_extension("diverged.1")).unwrap();
    assert_eq!(read(&path.with_extension("diverged.1")), [1; 5]);
}

#[test]
fn linked_database_finds_its_values_next_to_the_link_or_the_file() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "symbolic links require a privilege on Windows");
    }
    let (_directory, path, engine) = filled_engine();
    drop(engine);
    let target = path.with_extension("moved");
    fs::rename(&path, &target).unwrap();
    #[cfg(unix)]
    std::os::unix::fs::symlink(&target, &path).unwrap();
    assert_eq!(read(&path), [1; 5]);
    fs::rename(value_log::directory(&path), value_log::directory(&target)).unwrap();
    assert_eq!(read(&path), [1; 5]);
}

#[test]
fn value_log_is_set_aside_with_its_database() {
    let (directory, path, engine) = filled_engine();
    let kv = engine.kv(GROUP).unwrap();
    assert!(kv.set_aside("diverged").unwrap());
    fill(&*kv, 0..2, 2);
    drop((kv, engine));
    assert_eq!((read(&directory.path().join("state.diverged.1")), read(&path)), (vec![1; 5], vec![2; 2]));

    RedbEngine::set_aside(&crate::directory_of(&path).unwrap(), &path, &path, "damaged").unwrap();
    assert_eq!(read(&directory.path().join("state.aside")), [2; 2]);
    RedbEngine::open(&path, RedbOptions::default()).unwrap().delete_group(GROUP).unwrap();
    let mut names: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["state", "state.aside", "state.aside.values"]);
}

#[test]
fn journal_chunks_without_pointers_keep_their_encoding() {
    let older = vec![(&b"a"[..], Some(&b"1"[..])), (b"b", None)];
    let mut chunk = Vec::new();
    row::encode(b"0", Stored::Inline(&bincode::encode_to_vec(older, bincode::config::standard()).unwrap()), &mut chunk);
    let found: Vec<_> = journal::decode(b"0", &chunk).unwrap().collect();
    assert_eq!(found, [(&b"a"[..], Some(Stored::Inline(b"1"))), (b"b", None)]);
}

proptest! {
    #[test]
    fn random_bytes_never_panic_the_decoders(bytes in prop::collection::vec(prop_oneof![0..4_u8, any::<u8>()], 0..64)) {
        let mut chunk = Vec::new();
        row::encode(b"key", Stored::Inline(&bytes), &mut chunk);
        prop_assert_eq!(row::decode(b"key", &chunk), Some(Stored::Inline(&bytes[..])));
        prop_assert_eq!(row::decode(b"key", &bytes), None);
        prop_assert!(journal::decode(b"key", &chunk).is_none_or(|changes| changes.count() <= bytes.len() / 2));
    }
}

#[test]
fn temporary_database_keeps_medium_values_in_the_value_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let kv = RedbEngine::open_temporary(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    let key = |number: u32| number.to_be_bytes().to_vec();
    let value = |number: u32| vec![number as u8; number as usize];
    kv.write((100..400).map(|number| KvOp::Put(key(number).into(), value(number).into())).collect(), Index(1)).unwrap();
    kv.flush().unwrap();
    let segments = fs::read_dir(directory.path().join("state.redb.values")).unwrap();
    assert_eq!(segments.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>(), (128..400).sum::<u64>());
    assert!((100..400).all(|number| kv.get(&key(number)).unwrap().unwrap() == value(number)));
}
