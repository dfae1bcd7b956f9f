//! Crashes after each call to the disk, with many sets of unsynced sectors that survive.

use coracle_core::EntryBatch;
use coracle_storage::{DeleteGroups, LogBatch, LogStore, RecoveredLog, StorageError};
use coracle_test_scope::quick_or_full;

use super::{Act, GROUPS, Oracle, SimDisk, expect_same, open, singles, sparse, states};
use crate::{log::FileLog, sim_disk::DiskState};

/// Maximum number of unsynced sectors for which all subsets are tried. With more, the subsets are: each sector alone,
/// all others, all before it, and all from it on.
const SUBSETS_MAX: usize = 6;

/// Workload steps. The last step fills a segment.
const STEPS: [&[(usize, Act)]; 7] = [
    &[(0, Act::Append(2, 20))],
    &[(0, Act::Append(1, 600)), (1, Act::Append(1, 0)), (2, Act::Vote)],
    &[(0, Act::Cut(1))],
    &[(0, Act::Compact(1)), (1, Act::Compact(0))],
    &[(1, Act::Vote)],
    &[(0, Act::Repair(0))],
    &[(1, Act::Append(3, 900))],
];

fn batches(oracle: &Oracle, step: &[(usize, Act)]) -> Vec<LogBatch> {
    step.iter().map(|(group, act)| oracle.batch(GROUPS[*group], *act)).collect()
}

/// Runs all steps, and tries a crash after each call to the disk in the last one. Returns the number of crashes.
fn check(workload: &[usize]) -> usize {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let (last, before) = workload.split_last().unwrap();
    for step in before {
        let batches = batches(&oracle, STEPS[*step]);
        log.write(&batches).unwrap();
        oracle.log.write(&batches).unwrap();
    }
    let old = oracle.state();
    disk.begin_history();
    let batches = batches(&oracle, STEPS[*last]);
    log.write(&batches).unwrap();
    oracle.log.write(&batches).unwrap();
    let new = oracle.state();
    let history = disk.lock().history.take().unwrap();
    let mut tried = 0;
    for (call, state) in history.iter().enumerate() {
        kill(state, (&old, &new), &format!("{workload:?}, killed at call {call}"));
        for subset in subsets(state.cached()) {
            crash(state, &subset, (&old, &new), &format!("{workload:?}, call {call}, {subset:?}"));
            tried += 1;
        }
    }
    let acknowledged = disk.lock().clone();
    for subset in subsets(acknowledged.cached()) {
        crash(&acknowledged, &subset, (&new, &new), &format!("{workload:?}, acknowledged, {subset:?}"));
        tried += 1;
    }
    tried
}

fn subsets(count: usize) -> Vec<Vec<bool>> {
    if count <= SUBSETS_MAX {
        return (0..1_usize << count).map(|bits| (0..count).map(|at| bits >> at & 1 == 1).collect()).collect();
    }
    let shapes = |at: usize| {
        let shape = |survives: fn(usize, usize) -> bool| (0..count).map(|other| survives(other, at)).collect();
        [shape(|a, b| a == b), shape(|a, b| a != b), shape(|a, b| a < b), shape(|a, b| a >= b)]
    };
    (0..count).flat_map(shapes).collect()
}

fn crash(state: &DiskState, subset: &[bool], (old, new): (&[RecoveredLog], &[RecoveredLog]), what: &str) {
    let disk = state.cut(|number| subset[number]);
    let log = open(&disk).unwrap_or_else(|error| panic!("{what}: {error}"));
    let found = states(&log).unwrap();
    assert!(found == old || found == new, "{what}: {found:#?}, expected {old:#?} or {new:#?}");
    drop(log);
    // Try this only for every other subset, since they differ little from here on.
    if subset.iter().filter(|survives| **survives).count().is_multiple_of(2) {
        continue_log(&disk, &found, what);
    }
}

/// Checks that data which a killed process left in the cache is durable once recovery returns it (C3).
fn kill(state: &DiskState, (old, new): (&[RecoveredLog], &[RecoveredLog]), what: &str) {
    let disk = state.kill();
    let log = open(&disk).unwrap_or_else(|error| panic!("{what}: {error}"));
    let found = states(&log).unwrap();
    assert!(found == old || found == new, "{what}: {found:#?}, expected {old:#?} or {new:#?}");
    continue_log(&disk, &found, what);
    append(&log, &found, what);
    drop(log);
    expect_appended(&disk, &found, what);
}

/// Checks that what was found survives another power cut, also after another write.
fn continue_log(disk: &SimDisk, found: &[RecoveredLog], what: &str) {
    let disk = disk.lock().cut(|_| false);
    let log = open(&disk).unwrap_or_else(|error| panic!("{what}, opened again: {error}"));
    expect_same(&log, found, what);
    append(&log, found, what);
    drop(log);
    expect_appended(&disk, found, what);
}

fn next_entry(found: &[RecoveredLog]) -> EntryBatch {
    super::run(found[0].last_index.0 + 1, found[0].hard_state.term.0 + 1, 1, 10)
}

fn append(log: &FileLog, found: &[RecoveredLog], what: &str) {
    let written = log.write(&[LogBatch::append(GROUPS[0], vec![next_entry(found)])]);
    written.unwrap_or_else(|error| panic!("{what}, next write: {error}"));
}

/// Checks that the acknowledged write survives a power cut that loses all unsynced data.
fn expect_appended(disk: &SimDisk, found: &[RecoveredLog], what: &str) {
    let log = open(&disk.lock().cut(|_| false))
        .unwrap_or_else(|error| panic!("{what}, opened after the next write: {error}"));
    let continued = log.recover(GROUPS[0], usize::MAX).unwrap();
    let entry = next_entry(found);
    assert_eq!((continued.last_index, singles(&continued.tail).last()), (entry.last(), Some(&entry)), "{what}");
}

#[test]
fn every_acknowledged_write_survives_every_crash() {
    let all: Vec<usize> = (0..STEPS.len()).collect();
    let mut workloads: Vec<Vec<usize>> = all.iter().map(|step| vec![*step]).collect();
    let longer = |shorter: &[Vec<usize>]| -> Vec<Vec<usize>> {
        let extend = |before: &Vec<usize>| all.iter().map(|step| [&before[..], &[*step]].concat()).collect::<Vec<_>>();
        shorter.iter().flat_map(extend).collect()
    };
    let two = longer(&workloads);
    let three = longer(&two);
    // The stride is coprime to the number of steps, so that every step comes last in some workloads.
    workloads.extend(two.into_iter().chain(three).step_by(sparse(31)));
    let tried: usize = workloads.iter().map(|workload| check(workload)).sum();
    assert!(tried > 500, "only {tried} crashes were tried");
}

/// The deleted log fills from none to several segments, so that the deletion also starts a segment, relocates the other
/// groups' entries and removes segments.
#[test]
fn deletion_is_atomic_and_survives_every_crash() {
    let mut most_removed = 0;
    for appends in (0..9).step_by(quick_or_full(4, 1)) {
        let disk = SimDisk::default();
        let oracle = Oracle::new();
        let log = open(&disk).unwrap();
        let filling = std::iter::repeat_n(&[(1, Act::Append(2, 1000))][..], appends);
        for step in [STEPS[1]].into_iter().chain(filling) {
            let batches = batches(&oracle, step);
            log.write(&batches).unwrap();
            oracle.log.write(&batches).unwrap();
        }
        let old = oracle.state();
        let files = disk.files().len();
        disk.begin_history();
        log.delete(GROUPS[1]).unwrap();
        oracle.store.delete_group(GROUPS[1]).unwrap();
        let new = oracle.state();
        let history = disk.lock().history.take().unwrap();
        expect_same(&log, &new, "after the deletion");
        most_removed = most_removed.max(files.saturating_sub(disk.files().len()));
        for (call, state) in history.iter().enumerate() {
            let what = format!("{appends} appends, call {call}");
            let earliest = if call + 1 == history.len() { &new } else { &old };
            kill(state, (earliest, &new), &what);
            for subset in subsets(state.cached()) {
                crash(state, &subset, (earliest, &new), &format!("{what}, {subset:?}"));
                let reopened = open(&state.cut(|number| subset[number])).unwrap();
                reopened.delete(GROUPS[1]).unwrap();
                expect_same(&reopened, &new, &format!("{what}, {subset:?}, repeated"));
            }
        }
    }
    assert!(most_removed >= 3, "at most {most_removed} segments were removed");
}

/// On a copy-on-write file system, the disk may fill up mid-block. If a different block is written there next, a crash
/// must not leave parts of both.
#[test]
fn c18_crash_after_write_without_space_never_mixes_two_blocks() {
    let mut refusals = 0;
    for (refused, next) in [(1, 6), (6, 1), (6, 4)] {
        for writable in (0..).step_by(512) {
            let disk = SimDisk::default();
            let oracle = Oracle::new();
            let log = open(&disk).unwrap();
            let first = batches(&oracle, STEPS[0]);
            log.write(&first).unwrap();
            oracle.log.write(&first).unwrap();
            let old = oracle.state();
            disk.begin_history();
            disk.lock().writable = writable;
            let written = log.write(&batches(&oracle, STEPS[refused]));
            if written.is_ok() {
                break;
            }
            let what = format!("step {refused} with space for {writable} bytes, then step {next}");
            let again = log.write(&batches(&oracle, STEPS[refused]));
            for written in [written, again] {
                assert!(matches!(written, Err(StorageError::Full { .. })), "{what}: {written:?}");
            }
            expect_same(&log, &old, &what);
            refusals += 1;
            disk.lock().writable = usize::MAX;
            let batches = batches(&oracle, STEPS[next]);
            log.write(&batches).unwrap();
            oracle.log.write(&batches).unwrap();
            let new = oracle.state();
            let history = disk.lock().history.take().unwrap();
            for (call, state) in history.iter().enumerate() {
                kill(state, (&old, &new), &format!("{what}, killed at call {call}"));
                for subset in subsets(state.cached()) {
                    crash(state, &subset, (&old, &new), &format!("{what}, call {call}, {subset:?}"));
                }
            }
            expect_same(&log, &new, &what);
        }
    }
    assert!(refusals > 20, "only {refusals} writes found no space");
}
