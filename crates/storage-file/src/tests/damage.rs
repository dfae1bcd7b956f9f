//! Flipped bits, and truncated and missing files, must never lead to wrong data.

use coracle_core::{Index, LogRead};
use coracle_storage::{LogStore, RecoveredLog, StorageError};

use super::{Act, GROUPS, Oracle, SimDisk, expect_same, open, singles, sparse};

/// Returns a log with several blocks in several segments and with all kinds of records.
fn sample_log() -> (SimDisk, Oracle) {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let steps: [&[(usize, Act)]; 8] = [
        &[(0, Act::Append(3, 100)), (1, Act::Append(2, 10))],
        &[(0, Act::Append(9, 300))],
        &[(1, Act::Append(12, 60)), (2, Act::Vote)],
        &[(0, Act::Cut(1))],
        &[(0, Act::Compact(9))],
        &[(1, Act::Append(4, 500))],
        &[(0, Act::Repair(2))],
        &[(0, Act::Append(2, 700)), (1, Act::Append(1, 40))],
    ];
    for step in steps {
        let batches: Vec<_> = step.iter().map(|(group, act)| oracle.batch(GROUPS[*group], *act)).collect();
        log.write(&batches).unwrap();
        oracle.log.write(&batches).unwrap();
    }
    (disk, oracle)
}

/// Result of opening a damaged log.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Same,
    Repairable,
    Refused,
}

/// Opens a damaged log, and checks that it returns correct data or reports the damage.
fn check_damaged(disk: &SimDisk, expected: &[RecoveredLog], what: &str) -> Outcome {
    let log = match open(disk) {
        Ok(log) => log,
        Err(StorageError::Damaged { place, .. }) => {
            assert!(place.starts_with("sim/"), "{what}: {place}");
            return Outcome::Refused;
        }
        Err(error) => panic!("{what}: {error:?}"),
    };
    let mut outcome = Outcome::Same;
    for (group, expected) in GROUPS.iter().zip(expected) {
        let found = log.recover(*group, usize::MAX).unwrap();
        let tail = singles(&found.tail);
        assert!(expected.tail.ends_with(&tail), "{what}: {tail:?}");
        for entry in &expected.tail {
            let index = entry.first();
            match log.read(*group, index, index, 0).unwrap() {
                LogRead::Entries(runs) => assert_eq!(singles(&runs), std::slice::from_ref(entry), "{what}"),
                LogRead::Damaged { at } => assert!(at == index && found.damaged.contains(&at), "{what}: {found:?}"),
                LogRead::Compacted => panic!("{what}: entry {index} is compacted"),
            }
        }
        let lost = |index: &Index| found.damaged.contains(index);
        let mut whole = expected.clone();
        whole.memberships.retain(|(index, _)| !lost(index));
        assert_eq!(found.is_membership_damaged, whole.memberships != expected.memberships, "{what}");
        let RecoveredLog { damaged, is_membership_damaged, .. } = found.clone();
        assert_eq!(found, RecoveredLog { tail: found.tail.clone(), damaged, is_membership_damaged, ..whole }, "{what}");
        if !found.damaged.is_empty() {
            outcome = Outcome::Repairable;
        }
    }
    outcome
}

#[test]
fn p7_every_flipped_bit_is_detected() {
    let (disk, oracle) = sample_log();
    let expected = oracle.state();
    let mut same = 0;
    let mut repairable = 0;
    // The step is odd, so that each sector has other bytes flipped.
    let step = sparse(17);
    for (name, content) in disk.files() {
        for at in 0..content.len() {
            // In a sector that was never written, one byte is enough.
            let is_written = content[at & !511..][..512] != [0; 512];
            let is_chosen = if is_written { at.is_multiple_of(step) } else { at % 512 == 77 };
            if !is_chosen {
                continue;
            }
            let damaged = disk.copy();
            damaged.edit(&name, |bytes| bytes[at] ^= 1 << (at % 8));
            match check_damaged(&damaged, &expected, &format!("{name}, byte {at}")) {
                Outcome::Same => same += 1,
                Outcome::Repairable => repairable += 1,
                // Headers are stored twice, and one bit can only damage one copy.
                Outcome::Refused => panic!("{name}, byte {at}: refused"),
            }
        }
    }
    assert!(same > 50 && repairable > 50, "{same} flipped bits changed nothing, {repairable} damaged entries");
}

#[test]
fn p7_zeroed_and_misplaced_sectors_are_detected() {
    let (disk, oracle) = sample_log();
    let expected = oracle.state();
    for (name, content) in disk.files() {
        for at in (0..content.len()).step_by(512) {
            let zeroed = disk.copy();
            zeroed.edit(&name, |bytes| bytes[at..at + 512].fill(0));
            check_damaged(&zeroed, &expected, &format!("{name}, zeros at {at}"));
            let misplaced = disk.copy();
            misplaced.edit(&name, |bytes| bytes.copy_within(at..at + 512, (at + 1536) % content.len()));
            check_damaged(&misplaced, &expected, &format!("{name}, sector at {at} copied to a later place"));
        }
    }
}

#[test]
fn p7_truncated_segment_is_refused() {
    let (disk, oracle) = sample_log();
    let expected = oracle.state();
    for (name, content) in disk.files() {
        for len in (0..content.len()).step_by(sparse(31)) {
            let cut = disk.copy();
            cut.edit(&name, |bytes| bytes.truncate(len));
            let outcome = check_damaged(&cut, &expected, &format!("{name}, cut at {len}"));
            // A damaged mark is ignored.
            let wanted = if name == "mark" { Outcome::Same } else { Outcome::Refused };
            assert_eq!(outcome, wanted, "{name}, cut at {len}");
        }
        let gone = disk.copy();
        crate::disk::Disk::remove(&gone, &name).unwrap();
        check_damaged(&gone, &expected, &format!("{name} is missing"));
    }
}

#[test]
fn c18_lost_durable_block_is_damage_and_not_a_torn_write() {
    let (disk, oracle) = sample_log();
    let expected = oracle.state();
    let (name, content) = disk.files().into_iter().rev().find(|(name, _)| name != "mark").unwrap();
    let last = (0..content.len()).step_by(512).rev().find(|at| content[*at..*at + 512] != [0; 512]).unwrap();
    // Zero more than the second header, without which the block is complete.
    for from in (4096..last).step_by(512) {
        let cut = disk.copy();
        cut.edit(&name, |bytes| bytes[from..].fill(0));
        assert_ne!(check_damaged(&cut, &expected, &format!("zeros from {from}")), Outcome::Same);
    }
}

#[test]
fn c19_repaired_entries_are_readable_again() {
    let (disk, oracle) = sample_log();
    let expected = oracle.state();
    let mut repairs = 0;
    for (name, content) in disk.files().into_iter().filter(|(name, _)| name != "mark") {
        for at in (4096 + 300..content.len()).step_by(512) {
            let damaged = disk.copy();
            damaged.edit(&name, |bytes| bytes[at] ^= 4);
            let log = open(&damaged).unwrap();
            for (group, expected) in GROUPS.iter().zip(&expected) {
                let lost = log.recover(*group, 0).unwrap().damaged;
                let repaired: coracle_core::EntryBatches =
                    expected.tail.iter().filter(|run| lost.contains(&run.first())).cloned().collect();
                repairs += repaired.len();
                log.write(&[coracle_storage::LogBatch {
                    repaired,
                    ..coracle_storage::LogBatch::append(*group, vec![])
                }])
                .unwrap();
            }
            expect_same(&log, &expected, "repaired");
            drop(log);
            expect_same(&open(&damaged).unwrap(), &expected, "repaired and opened again");
        }
    }
    assert!(repairs > 5, "only {repairs} entries were repaired");
}

#[test]
fn c09_read_detects_damage_that_occurs_while_the_log_is_open() {
    let (disk, oracle) = sample_log();
    let log = open(&disk).unwrap();
    let entry = oracle.group(GROUPS[0]).tail.last().unwrap().clone();
    let index = entry.last();
    let data = entry.entries().last().unwrap().data.clone();
    let name = disk.files().into_keys().rev().find(|name| name != "mark").unwrap();
    disk.edit(&name, |bytes| {
        let at = (0..bytes.len() - data.len()).find(|at| bytes[*at..].starts_with(&data)).unwrap();
        bytes[at] ^= 1;
    });
    assert_eq!(log.read(GROUPS[0], index, index, 0).unwrap(), LogRead::Damaged { at: index });
    assert_eq!(log.recover(GROUPS[0], usize::MAX).unwrap().damaged, [index]);
}
