//! The value log: space, damage, a full disk, and readers beside the collector.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use coracle_core::{GroupId, Index};
use coracle_storage::{KvEngine, KvOp, KvStore, ScanRange, StorageError};
use proptest::prelude::*;

use super::{
    GROUP,
    disk::{Image, PATH, SimDisk},
    new_engine, put,
};
use crate::{RedbEngine, RedbOptions, database::Mode, journal, kv::RedbKv, reader::Position, row, row::Stored, values};

const VALUE_BYTES: usize = 3000;
const CACHE_BYTES: usize = 1 << 20;

fn key(number: u64) -> String {
    format!("{number:04}")
}

fn write(kv: &dyn KvStore, batch: impl Iterator<Item = KvOp>) {
    kv.write(batch.collect(), kv.applied().unwrap().unwrap().next()).unwrap();
    kv.flush().unwrap();
}

fn fill(kv: &dyn KvStore, keys: impl Iterator<Item = u64>, byte: u8) {
    write(kv, keys.map(|number| put(key(number), vec![byte; VALUE_BYTES])));
}

fn delete(kv: &dyn KvStore, keys: impl Iterator<Item = u64>) {
    write(kv, keys.map(|number| KvOp::Delete(key(number).into())));
}

/// Returns the first byte of each value.
fn first_bytes(kv: &dyn KvStore) -> Vec<u8> {
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
    assert!(rows.iter().all(|(_, value)| value[..] == [value[0]; VALUE_BYTES]));
    rows.iter().map(|(_, value)| value[0]).collect()
}

fn segments(image: &Image) -> Image {
    image
        .iter()
        .filter(|(name, _)| name.starts_with(values::directory(Path::new(PATH))))
        .map(|(name, bytes)| (name.clone(), bytes.clone()))
        .collect()
}

fn segment_bytes(disk: &SimDisk) -> usize {
    segments(&disk.lock().image()).values().map(Vec::len).sum()
}

#[test]
fn only_a_file_with_page_checksums_uses_the_value_log() {
    for (mode, expected) in [(Mode::Plain, 0), (Mode::Checksums, 10 * VALUE_BYTES)] {
        let disk = SimDisk::default();
        let (engine, kv) = disk.start(mode, CACHE_BYTES).unwrap();
        fill(&kv, 0..10, 1);
        write(&kv, [put("small", vec![1; values::LARGE_BYTES - 1])].into_iter());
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
    assert!(engine.shared.collect(false).unwrap());
    assert!(segment_bytes(&disk) <= 2 * 60 * VALUE_BYTES, "{}", segment_bytes(&disk));
    assert!(!engine.shared.collect(false).unwrap());
    assert_eq!(first_bytes(&kv), (0..60).map(|number| number.min(39)).collect::<Vec<u8>>());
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
    assert!(engine.shared.collect(false).unwrap());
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
        scope.spawn(move || repeat(&|| engine.shared.collect(true).map(drop).unwrap()));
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
fn value_log_is_set_aside_with_its_database() {
    let (directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    kv.enable_checksums();
    engine.engines.current().shared.rewrite().unwrap();
    fill(&*kv, 0..5, 1);
    assert!(kv.set_aside("diverged").unwrap());
    fill(&*kv, 0..2, 2);
    drop((kv, engine));
    let read = |path: &Path| {
        first_bytes(&*RedbEngine::open_verified(path, RedbOptions::default()).unwrap().kv(GROUP).unwrap())
    };
    assert_eq!((read(&directory.path().join("state.diverged.1")), read(&path)), (vec![1; 5], vec![2; 2]));

    RedbEngine::set_aside(&path, &path, "damaged").unwrap();
    assert_eq!(read(&directory.path().join("state.aside")), [2; 2]);
    RedbEngine::open(&path, RedbOptions::default()).unwrap().delete_group(GROUP).unwrap();
    let mut names: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["state", "state.aside", "state.aside.values"]);
}

#[test]
fn journal_chunks_without_pointers_keep_their_encoding() {
    let (older, mut chunk) = (vec![(&b"a"[..], Some(&b"1"[..])), (b"b", None)], Vec::new());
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
