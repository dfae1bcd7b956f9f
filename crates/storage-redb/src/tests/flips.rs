//! Damage to the file: no read returns a wrong answer, and the scrub finds what no read touches.

use std::{
    collections::BTreeMap,
    ops::Bound,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvStore, Result, ScanRange, StorageError};

use super::{
    GROUP,
    disk::{Dice, Image, PATH, SimDisk},
    put, test_factor,
};
use crate::{
    buffer::changes::Changes,
    database::{Mode, journal, reader::Position},
    engine::{Engine, kv::RedbKv},
    file::checksums::PAGE,
};

const FLIPS: u64 = 2400;
const APPLIED: Index = Index(2);

type Rows = BTreeMap<Bytes, Bytes>;

/// Returns a file with branches, leaves, values of several pages, a journal and free pages: as a kill leaves it, and
/// after a clean close.
fn database(mode: Mode) -> ([Image; 2], Rows) {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(mode, 1 << 20).unwrap();
    // Keeps large values in the rows, as after a migration.
    engine.shared.has_journal.store(false, Ordering::Relaxed);
    let value = |number: usize| Bytes::from(vec![number as u8; if number % 50 == 7 { 9000 } else { 200 }]);
    let mut rows: Rows = (0..150).map(|number| (format!("key-{number:03}").into(), value(number))).collect();
    kv.replace_begin().unwrap();
    kv.replace_add(rows.clone().into_iter().collect()).unwrap();
    kv.replace_end(Index(1)).unwrap();
    let mut changes = Changes::default();
    changes.set(b"key-020", Some(&"from the journal".into()));
    rows.insert("key-020".into(), "from the journal".into());
    let appended = engine.shared.transact("write the journal", |transaction| {
        journal::append(transaction, GROUP, &changes, 0)?;
        transaction.set_applied(GROUP, APPLIED)
    });
    appended.unwrap();
    let killed = disk.lock().image();
    drop((engine, kv));
    ([killed, disk.lock().image()], rows)
}

fn file(image: &mut Image) -> &mut Vec<u8> {
    image.get_mut(Path::new(PATH)).unwrap()
}

/// Looks up keys, reads all rows in pages like a backup, and commits. Panics on a wrong answer.
fn use_all(kv: &RedbKv, rows: &Rows) -> Result<()> {
    assert_eq!(kv.applied()?, Some(APPLIED));
    for (key, value) in rows.iter().step_by(10) {
        assert_eq!(kv.get(key)?.as_ref(), Some(value));
    }
    let mut range = ScanRange::all();
    let mut expected = rows.iter();
    loop {
        let page = kv.scan(&range, 64, usize::MAX)?;
        assert!(page.iter().all(|(key, value)| expected.next() == Some((key, value))), "a scan returned a wrong row");
        let Some((last, _)) = page.last() else { break };
        range.from = Bound::Excluded(last.clone());
    }
    assert_eq!(expected.next(), None, "a scan ended early");
    kv.write(vec![put("key-075", "new")], APPLIED.next())?;
    kv.flush().map(drop)
}

/// Returns whether an operation found damage. Panics on any other error.
fn is_detected<T>(result: Result<T>) -> bool {
    match result {
        Ok(_) => false,
        Err(StorageError::Damaged { what, .. }) if !what.contains("panicked") => true,
        Err(error) => panic!("{error}"),
    }
}

fn kind(file: &[u8], page: usize) -> &'static str {
    match (page, file[page * PAGE]) {
        (0, _) => "header",
        (1, _) => "checksums",
        (_, 1) => "leaf",
        (_, 2) => "branch",
        _ => "continuation",
    }
}

#[test]
fn p07_flipped_bits_in_any_page_never_give_a_wrong_answer() {
    let (mut images, rows) = database(Mode::Checksums);
    let written = images.each_mut().map(|image| {
        let pages = file(image).chunks(PAGE).enumerate();
        Vec::from_iter(pages.filter(|(_, page)| *page != [0; PAGE]).map(|(number, _)| number))
    });
    let mut dice = Dice(1);
    let mut detected = BTreeMap::<_, u32>::new();
    for flip in 0..(FLIPS * test_factor()) as usize {
        let mut image = images[flip % 2].clone();
        let pages = &written[flip % 2];
        let page = if flip % 10 < 2 { dice.draw(2) as usize } else { pages[dice.draw(pages.len() as u64) as usize] };
        // A page's metadata is at its start.
        let end = [16, 512, PAGE as u64][dice.draw(3) as usize];
        let at = page * PAGE + dice.draw(end) as usize;
        let bit = 1 << dice.draw(8);
        let kind = kind(file(&mut image), page);
        let is_found = if flip % 3 == 0 {
            let disk = SimDisk::new(image);
            let (_engine, kv) = disk.start(Mode::Plain, 0).unwrap();
            disk.lock().database().get_mut(at).into_iter().for_each(|byte| *byte ^= bit);
            let is_found = is_detected(use_all(&kv, &rows));
            assert_eq!(is_detected(kv.get(b"none")), is_found, "later calls report the damage too");
            is_found
        } else {
            file(&mut image)[at] ^= bit;
            let started = SimDisk::new(image.clone()).start(Mode::Plain, 1 << 20);
            let is_found = is_detected(started.and_then(|(_engine, kv)| use_all(&kv, &rows)));
            let is_diagnosed = || is_detected(SimDisk::new(image).start(Mode::Inspect, 1 << 20));
            assert!(!is_found || is_diagnosed(), "the full check misses byte {at}");
            is_found
        };
        *detected.entry(kind).or_default() += u32::from(is_found);
    }
    assert!(detected.len() == 5 && detected.values().all(|count| *count >= 10), "{detected:?}");
}

#[test]
fn p07_zeroed_and_misplaced_pages_never_give_a_wrong_answer() {
    let ([_, mut closed], rows) = database(Mode::Checksums);
    let pages = file(&mut closed).len() / PAGE;
    let mut detected = 0;
    for (page, is_zeroed) in (1..pages.min(80)).flat_map(|page| [(page, true), (page, false)]) {
        let mut image = closed.clone();
        let file = file(&mut image);
        let at = page * PAGE;
        if is_zeroed {
            file[at..at + PAGE].fill(0)
        } else {
            file.copy_within(at - PAGE..at, at)
        }
        let used = SimDisk::new(image).start(Mode::Plain, 1 << 20).and_then(|(_engine, kv)| use_all(&kv, &rows));
        detected += usize::from(is_detected(used));
    }
    assert!(detected >= 20, "{detected}");
}

/// Flips a bit wherever the file contains `text`.
fn flip_text(disk: &SimDisk, text: &[u8]) {
    let mut state = disk.lock();
    let file = state.database();
    while let Some(at) = file.windows(text.len()).position(|window| window == text) {
        file[at + text.len() - 1] ^= 0x40;
    }
}

fn scrub(engine: &Arc<Engine>) -> Result<()> {
    let mut position = Position::default();
    while !engine.shared.scrub(&mut position, 10_000)? {}
    Ok(())
}

#[test]
fn p07_scrub_finds_damage_behind_the_cache() {
    for mode in [Mode::Plain, Mode::Checksums] {
        let ([_, closed], rows) = database(mode);
        let disk = SimDisk::new(closed);
        let (engine, kv) = disk.start(mode, 8 << 20).unwrap();
        use_all(&kv, &rows).unwrap();
        scrub(&engine).unwrap();
        flip_text(&disk, b"key-141");
        assert!(kv.get(b"key-141").unwrap().is_some(), "the page is cached");
        assert!(is_detected(scrub(&engine)) && is_detected(kv.get(b"none")));
    }
}

#[test]
fn scrub_ignores_free_pages_and_concurrent_commits() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Checksums, 1 << 20).unwrap();
    let write = |index, value: &'static str| {
        kv.write((0..20).map(|key| put(format!("{key}"), value.repeat(100))).collect(), Index(index)).unwrap();
        kv.flush().unwrap();
    };
    write(1, "obsolete");
    write(2, "current");
    flip_text(&disk, "obsolete".repeat(100).as_bytes());
    scrub(&engine).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (3..100).for_each(|index| write(index, "changing")));
        while !writer.is_finished() {
            scrub(&engine).unwrap();
        }
    });
}

#[test]
fn p07_row_that_ends_beyond_its_page_is_damage_and_no_panic() {
    for is_scan in [false, true] {
        let disk = SimDisk::default();
        let (_engine, kv) = disk.start(Mode::Plain, 0).unwrap();
        kv.write((0..150).map(|number| put(format!("key-{number:03}"), vec![0; 200])).collect(), Index(1)).unwrap();
        kv.flush().unwrap();
        let mut state = disk.lock();
        let file = state.database();
        let page = file.windows(7).position(|window| window == b"key-149").unwrap() / PAGE * PAGE;
        // A leaf has 4 bytes of header, and then the ends of its keys and of its values, as u32.
        let rows = usize::from(file[page + 2]);
        file[page + 4 + 8 * rows - 2] ^= 1;
        drop(state);
        let error = if is_scan { kv.scan(&ScanRange::all(), 200, 1 << 20).err() } else { kv.get(b"key-149").err() };
        assert!(error.unwrap().is_damage());
    }
}

#[test]
fn p07_damaged_plain_file_is_neither_opened_nor_migrated() {
    let disk = SimDisk::default();
    let (engine, kv) = disk.start(Mode::Plain, 1 << 20).unwrap();
    kv.write((0..150).map(|number| put(format!("key-{number:03}"), vec![0; 200])).collect(), Index(1)).unwrap();
    kv.flush().unwrap();
    // After a misplaced write, each row still matches its checksum. Only redb's own checksums show the loss.
    let mut state = disk.lock();
    let file = state.database();
    let leaf = |key: &[u8]| file.windows(7).position(|window| window == key).unwrap() / PAGE * PAGE;
    let first = leaf(b"key-000");
    let last = leaf(b"key-149");
    file.copy_within(first..first + PAGE, last);
    let image = state.image();
    drop(state);
    assert!(SimDisk::new(image).start(Mode::Plain, 1 << 20).is_err_and(|error| error.is_damage()));
    engine.shared.maintenance.enable_checksums();
    assert!(engine.shared.rewrite().unwrap_err().is_damage() && is_detected(kv.get(b"none")));
}

#[test]
fn p07_truncated_file_is_reported_at_the_start_and_without_a_panic() {
    let (images, rows) = database(Mode::Checksums);
    for mut image in images {
        let pages = file(&mut image).len() / PAGE;
        for len in (1..pages).rev().filter(|kept| *kept < 40 || kept % 8 == 0).map(|kept| kept * PAGE) {
            file(&mut image).truncate(len);
            let started = SimDisk::new(image.clone()).start(Mode::Checksums, 1 << 20);
            let is_found = is_detected(started.map(|(_engine, kv)| use_all(&kv, &rows).unwrap()));
            assert!(is_found || len > 40 * PAGE, "a truncation to {len} bytes was missed");
        }
    }
}
