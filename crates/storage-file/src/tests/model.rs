//! Random writes, compared with a log in memory.

use coracle_storage::{DeleteGroups, LogBatch, LogStore};
use proptest::prelude::*;

use super::{Act, GROUPS, Oracle, SimDisk, expect_same, open};
use crate::log::FileLog;

/// A file log on a simulated disk, and the in-memory log that it must match.
struct Logs {
    disk: SimDisk,
    oracle: Oracle,
    log: FileLog,
}

impl Logs {
    /// Opens empty logs, and appends a few entries to the second group, which then stays idle.
    fn with_idle_group() -> Logs {
        let disk = SimDisk::default();
        let logs = Logs { log: open(&disk).unwrap(), disk, oracle: Oracle::new() };
        logs.write(1, Act::Append(5, 40));
        logs
    }

    fn write(&self, group: usize, act: Act) {
        let batches = [self.oracle.batch(GROUPS[group], act)];
        self.log.write(&batches).unwrap();
        self.oracle.log.write(&batches).unwrap();
    }

    /// Checks that the logs match, both before and after reopening the file log.
    fn expect_same(self) {
        expect_same(&self.log, &self.oracle.state(), "while open");
        drop(self.log);
        expect_same(&open(&self.disk).unwrap(), &self.oracle.state(), "after reopening");
    }
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        6 => (1..40_u64, 0..700_usize).prop_map(|(count, bytes)| Act::Append(count, bytes)),
        2 => Just(Act::Vote),
        2 => (0..20_u64).prop_map(Act::Cut),
        3 => (0..30_u64).prop_map(Act::Compact),
        1 => (0..20_u64).prop_map(Act::Repair),
    ]
}

/// Mostly selects the first group, so that the other groups' entries lie in old segments.
fn group() -> impl Strategy<Value = usize> {
    prop_oneof![8 => Just(0_usize), 1 => Just(1), 1 => Just(2)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn behaves_like_a_log_in_memory(writes in prop::collection::vec((prop::collection::vec((group(), act()), 1..4), prop::option::weighted(0.1, group()), prop::bool::weighted(0.1)), 1..60)) {
        let disk = SimDisk::default();
        let oracle = Oracle::new();
        let mut log = open(&disk).unwrap();
        for (acts, deleted, reopen) in writes {
            let mut batches = Vec::new();
            for (group, act) in acts {
                // Use one batch for each group, because each batch depends on the state before the write.
                if batches.iter().all(|batch: &LogBatch| batch.group != GROUPS[group]) {
                    batches.push(oracle.batch(GROUPS[group], act));
                }
            }
            log.write(&batches).unwrap();
            oracle.log.write(&batches).unwrap();
            if let Some(group) = deleted {
                log.delete(GROUPS[group]).unwrap();
                oracle.store.delete_group(GROUPS[group]).unwrap();
            }
            if reopen {
                drop(log);
                log = open(&disk.lock().cut(|_| false)).unwrap();
                expect_same(&log, &oracle.state(), "after a power cut");
                drop(log);
                log = open(&disk).unwrap();
            }
        }
        Logs { disk, oracle, log }.expect_same();
    }
}

/// An idle group's few entries are relocated, so that the segments filled by a busy group can be deleted.
#[test]
fn rarely_written_group_does_not_keep_old_segments() {
    let logs = Logs::with_idle_group();
    let mut most = 0;
    for _ in 0..200 {
        logs.write(0, Act::Append(3, 300));
        logs.write(0, Act::Compact(2));
        most = most.max(logs.disk.files().len());
    }
    assert!(most <= 8, "up to {most} files existed");
    logs.expect_same();
}

#[test]
fn compaction_deletes_old_segments_without_further_writes() {
    let logs = Logs::with_idle_group();
    while logs.disk.files().len() < 10 {
        logs.write(0, Act::Append(3, 3000));
    }
    logs.write(0, Act::Compact(0));
    assert!(logs.disk.files().len() <= 3, "{} files remain", logs.disk.files().len());
    logs.expect_same();
}
