//! Random writes, compared with a log in memory.

use coracle_storage::LogStore;
use proptest::prelude::*;

use super::{Act, GROUPS, Oracle, SimDisk, expect_same, open};

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        6 => (1..40_u64, 0..700_usize).prop_map(|(count, bytes)| Act::Append(count, bytes)),
        2 => Just(Act::Vote),
        2 => (0..20_u64).prop_map(Act::Cut),
        3 => (0..30_u64).prop_map(Act::Compact),
        1 => (0..20_u64).prop_map(Act::Repair),
    ]
}

/// Selects mostly the first group, so that the entries of the others lie in old segments.
fn group() -> impl Strategy<Value = usize> {
    prop_oneof![8 => Just(0_usize), 1 => Just(1), 1 => Just(2)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn behaves_like_a_log_in_memory(writes in prop::collection::vec((prop::collection::vec((group(), act()), 1..4), prop::bool::weighted(0.1)), 1..60)) {
        let (disk, oracle) = (SimDisk::default(), Oracle::new());
        let mut log = open(&disk).unwrap();
        for (acts, reopen) in writes {
            let mut batches = Vec::new();
            for (group, act) in acts {
                // Use one batch for each group, because each batch depends on the state before the write.
                if batches.iter().all(|batch: &coracle_storage::LogBatch| batch.group != GROUPS[group]) {
                    batches.push(oracle.batch(GROUPS[group], act));
                }
            }
            log.write(&batches).unwrap();
            oracle.log.write(&batches).unwrap();
            if reopen {
                drop(log);
                log = open(&disk.lock().cut(|_| false)).unwrap();
                expect_same(&log, &oracle.state(), "after a power cut");
                drop(log);
                log = open(&disk).unwrap();
            }
        }
        expect_same(&log, &oracle.state(), "open");
        drop(log);
        expect_same(&open(&disk).unwrap(), &oracle.state(), "opened again");
    }
}

/// The few entries of a rarely written log are relocated, so that the segments which a busy log fills can be deleted.
#[test]
fn rarely_written_group_does_not_keep_old_segments() {
    let (disk, oracle) = (SimDisk::default(), Oracle::new());
    let log = open(&disk).unwrap();
    let write = |group: usize, act| {
        let batch = oracle.batch(GROUPS[group], act);
        log.write(std::slice::from_ref(&batch)).unwrap();
        oracle.log.write(&[batch]).unwrap();
    };
    write(1, Act::Append(5, 40));
    let mut most = 0;
    for _ in 0..200 {
        write(0, Act::Append(3, 300));
        write(0, Act::Compact(2));
        most = most.max(disk.files().len());
    }
    assert!(most <= 8, "up to {most} files existed");
    expect_same(&log, &oracle.state(), "after relocation");
    drop(log);
    expect_same(&open(&disk).unwrap(), &oracle.state(), "after relocation, opened again");
}

#[test]
fn compaction_deletes_old_segments_without_further_writes() {
    let (disk, oracle) = (SimDisk::default(), Oracle::new());
    let log = open(&disk).unwrap();
    let write = |group: usize, act| {
        let batch = oracle.batch(GROUPS[group], act);
        log.write(std::slice::from_ref(&batch)).unwrap();
        oracle.log.write(&[batch]).unwrap();
    };
    write(1, Act::Append(5, 40));
    while disk.files().len() < 10 {
        write(0, Act::Append(3, 3000));
    }
    write(0, Act::Compact(0));
    assert!(disk.files().len() <= 3, "{} files remain", disk.files().len());
    drop(log);
    expect_same(&open(&disk).unwrap(), &oracle.state(), "after the compaction");
}
