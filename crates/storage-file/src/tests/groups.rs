//! Logs of many groups.

use std::{sync::Arc, thread};

use coracle_core::{Base, GroupId, Index, Term};
use coracle_storage::{LogBatch, LogStore, StorageError};

use super::{GROUPS, SimDisk, open, run};
use crate::log::{FileLog, LogOptions};

fn first_entries(groups: u64) -> Vec<LogBatch> {
    (1..=groups).map(|group| LogBatch::append(GroupId(group), vec![run(1, 1, 2, 100)])).collect()
}

fn expect_first_entries(disk: &SimDisk, groups: u64) {
    let log = open(&disk.copy()).unwrap();
    for group in (1..=groups).map(GroupId) {
        assert_eq!(log.recover(group, usize::MAX).unwrap().tail, [run(1, 1, 2, 100)], "group {group}");
    }
}

/// Appends the entry `index`, and compacts all earlier ones.
fn advance(group: GroupId, index: u64, bytes: usize) -> LogBatch {
    let base = (index > 1).then(|| Base { index: Index(index - 1), term: Term(1), ..Base::default() });
    LogBatch { base, ..LogBatch::append(group, vec![run(index, 1, 1, bytes)]) }
}

#[test]
fn one_block_holds_thousands_of_batches() {
    let disk = SimDisk::default();
    open(&disk).unwrap().write(&first_entries(5000)).unwrap();
    expect_first_entries(&disk, 5000);
}

#[test]
fn idle_groups_neither_pin_segments_nor_multiply_writes() {
    const IDLE: u64 = 200;
    let disk = SimDisk::default();
    let options = LogOptions { segment_bytes: 64 << 10, has_thread: false, salt: None };
    let log = FileLog::open(Arc::new(disk.clone()), options, false).unwrap();
    log.write(&first_entries(IDLE)).unwrap();
    let mut appended = 0;
    let mut largest = 0;
    for index in 1..=400 {
        let batch = advance(GroupId(IDLE + 1), index, 30_000);
        appended += batch.entries[0].size();
        log.write(&[batch]).unwrap();
        largest = largest.max(u64::MAX - disk.lock().space);
    }
    let written = usize::MAX - disk.lock().writable;
    assert!(written < appended * 7 / 4, "{written} bytes were written for {appended}");
    assert!(largest < IDLE * (12 << 10) && largest < appended as u64 / 4, "the log grew to {largest} bytes");
    expect_first_entries(&disk, IDLE);
}

#[test]
fn recovery_beside_writes_is_consistent() {
    let log = open(&SimDisk::default()).unwrap();
    log.write(&[advance(GROUPS[0], 1, 10)]).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| (2..300).for_each(|index| log.write(&[advance(GROUPS[0], index, 10)]).unwrap()));
        while !writer.is_finished() {
            let found = log.recover(GROUPS[0], usize::MAX).unwrap();
            assert_eq!(found.tail, [run(found.last_index.0, 1, 1, 10)]);
        }
    });
}

#[test]
fn c18_deletion_without_space_changes_nothing_and_can_be_repeated() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.write(&first_entries(1)).unwrap();
    disk.lock().writable = 512;
    assert!(matches!(log.delete(GroupId(1)), Err(StorageError::Full { .. })));
    assert_eq!(log.recover(GroupId(1), 0).unwrap().last_index, Index(2));
    disk.lock().writable = usize::MAX;
    log.delete(GroupId(1)).unwrap();
    assert!(open(&disk.copy()).unwrap().recover(GroupId(1), 0).unwrap().is_empty());
}

#[test]
fn c18_failed_sync_of_a_deletion_stops_the_log() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.write(&first_entries(1)).unwrap();
    disk.lock().fails_sync = true;
    assert!(matches!(log.delete(GroupId(1)), Err(StorageError::Io { .. })));
    disk.lock().fails_sync = false;
    assert!(matches!(log.delete(GroupId(1)), Err(StorageError::Stopped(_))));
}
