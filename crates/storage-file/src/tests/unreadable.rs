//! Pages that the device cannot read are damaged, and never count as unwritten.

use std::sync::Arc;

use coracle_core::{Index, LogRead};
use coracle_storage::{LogBatch, LogStore, Result, StorageError};

use super::{Act, GROUPS, Oracle, SimDisk, expect_same, singles};
use crate::{
    disk::PAGE_BYTES,
    log::{FileLog, LogOptions},
};

/// Opens a log whose segments have several pages.
fn open(disk: &SimDisk) -> Result<FileLog> {
    let options = LogOptions { segment_bytes: 8 * PAGE_BYTES as u64, has_thread: false, salt: None };
    FileLog::open(Arc::new(disk.clone()), options, false)
}

/// Returns a log with entries of several pages each, and with small blocks between them.
fn log_with_large_entries() -> (SimDisk, Oracle) {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    for act in [Act::Append(3, 100), Act::Append(3, 20_000), Act::Vote, Act::Append(2, 40_000), Act::Append(1, 10)] {
        let batch = oracle.batch(GROUPS[0], act);
        log.write(std::slice::from_ref(&batch)).unwrap();
        oracle.log.write(&[batch]).unwrap();
    }
    (disk, oracle)
}

/// Makes each page of each file unreadable once. The log must be complete, or report damaged entries that can be
/// repaired, or be refused because a vote may be lost.
#[test]
fn p7_an_unreadable_page_is_damage_and_not_the_end_of_the_log() {
    let (disk, oracle) = log_with_large_entries();
    let expected = oracle.group(GROUPS[0]);
    let mut whole = 0;
    let mut repaired = 0;
    let mut refused = 0;
    for (name, content) in disk.files() {
        for at in (0..content.len()).step_by(PAGE_BYTES) {
            let what = format!("{name}, the page at {at}");
            let damaged = disk.copy();
            damaged.lose_page(&name, at);
            let log = match open(&damaged) {
                Ok(log) => log,
                Err(StorageError::Damaged { place, what: why }) => {
                    assert!(place.ends_with(".segment"), "{what}: {place}");
                    assert!(why.contains("coracle leave") && why.contains("join"), "{what}: {why}");
                    refused += 1;
                    continue;
                }
                Err(error) => panic!("{what}: {error:?}"),
            };
            let found = log.recover(GROUPS[0], usize::MAX).unwrap();
            assert_eq!((found.last_index, found.hard_state), (expected.last_index, expected.hard_state), "{what}");
            let lost = expected.tail.iter().flat_map(|run| singles(std::slice::from_ref(run)));
            let lost: coracle_core::EntryBatches = lost.filter(|run| found.damaged.contains(&run.first())).collect();
            *(if lost.is_empty() { &mut whole } else { &mut repaired }) += 1;
            log.write(&[LogBatch { repaired: lost, ..LogBatch::append(GROUPS[0], vec![]) }]).unwrap();
            expect_same(&log, &oracle.state(), &what);
            drop(log);
            expect_same(&open(&damaged).unwrap(), &oracle.state(), &format!("{what}, opened again"));
        }
    }
    assert!(whole > 5 && repaired > 8 && refused > 1, "{whole} whole, {repaired} repaired, {refused} refused");
}

/// A read returns `Damaged` for the entries on the page. The log goes on, and all other entries can be read.
#[test]
fn c09_unreadable_page_damages_only_its_own_entries() {
    let (disk, oracle) = log_with_large_entries();
    let log = open(&disk).unwrap();
    let tail = oracle.group(GROUPS[0]).tail;
    let data = &tail.iter().flat_map(|run| run.iter()).find(|(index, _)| *index == Index(5)).unwrap().1.data;
    let holds = |content: &[u8]| content.windows(64).position(|part| part == &data[..64]);
    let (name, begin) = disk.files().into_iter().find_map(|(name, content)| Some((name, holds(&content)?))).unwrap();
    disk.lose_page(&name, begin + PAGE_BYTES);
    let read = |from| log.read(GROUPS[0], Index(from), Index(8), usize::MAX).unwrap();
    let LogRead::Entries(before) = read(1) else { panic!("the entries before the damaged one must be readable") };
    assert_eq!(before.last().unwrap().last(), Index(4));
    assert_eq!(read(5), LogRead::Damaged { at: Index(5) });
    assert!(matches!(read(6), LogRead::Entries(_)));
    log.write(&[oracle.batch(GROUPS[0], Act::Append(1, 10))]).unwrap();
    assert_eq!(log.recover(GROUPS[0], 0).unwrap().damaged, [Index(5)]);
}

/// A write that covers only part of a page has to read it, which an unreadable page makes visible.
#[test]
fn appending_never_reads_an_unused_page() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let (name, content) = disk.files().into_iter().find(|(name, _)| name.ends_with(".segment")).unwrap();
    let used = content.iter().rposition(|byte| *byte != 0).unwrap();
    (used + PAGE_BYTES..content.len()).step_by(PAGE_BYTES).for_each(|at| disk.lose_page(&name, at));
    // These fill the segment.
    for len in [10, 600, 1500, 5000].repeat(3) {
        let batch = [oracle.batch(GROUPS[0], Act::Append(1, len))];
        log.write(&batch).unwrap();
        oracle.log.write(&batch).unwrap();
    }
    expect_same(&log, &oracle.state(), "after the writes");
}
