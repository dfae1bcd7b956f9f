//! Checks after faults: damage, a torn write, a failed sync, a full disk, a second opening. A check runs only if the
//! subject can cause its fault.

use std::sync::Arc;

use coracle_core::{Entry, EntryBatch, Index, LogRead, Term};

use super::{
    GROUP, Subject, batch, check_eq, hard_state,
    log::{check_entries, check_hard_state, check_tail, entries, read, recover, write},
    membership_entry, pattern, reopened, run,
};
use crate::{LogBatch, LogStore, RecoveredLog, Result, StorageError};

/// Runs the checks that the subject has hooks for, and returns the names of the missing hooks.
pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) -> Vec<&'static str> {
    let checks = [
        ("damage_entry", c19_damaged_entry_is_reported_and_repairable(factory)),
        ("damage_entry", c19_truncation_removes_damage(factory)),
        ("tear_last_write", c18_torn_write_is_complete_or_absent(factory)),
        ("fail_syncs", c18_after_a_failed_sync_nothing_is_accepted(factory)),
        ("fill_up", c18_full_store_writes_nothing(factory)),
        ("open_again", a_store_is_open_only_once(&factory())),
    ];
    let mut missing: Vec<&str> = checks.into_iter().filter(|(_, has_run)| !has_run).map(|(hook, _)| hook).collect();
    missing.dedup();
    missing
}

/// Writes twelve entries of two terms in four writes, each with a hard state.
fn fill<S: Subject>(subject: &S) -> Vec<EntryBatch> {
    let runs = vec![membership_entry(1, 1, 3), run(2, 1, 4), run(6, 2, 4), run(10, 2, 3)];
    for run in &runs {
        write(&subject.store().log(), LogBatch { hard_state: Some(hard_state(2, 1, 5)), ..batch(vec![run.clone()]) });
    }
    runs
}

/// Returns a store with damaged data of one entry, or `None` if the subject has no hook for that.
fn damaged<S: Subject>(factory: &impl Fn() -> S, index: u64) -> Option<(S, Vec<EntryBatch>)> {
    let mut subject = factory();
    let runs = fill(&subject);
    subject.damage_entry(GROUP, Index(index)).then(|| (reopened(subject), runs))
}

/// Recovers a log with a damaged entry and checks the report. The store may report undamaged entries near it, too.
fn recover_damaged(log: &Arc<dyn LogStore>, index: u64) -> RecoveredLog {
    let recovered = log.recover(GROUP, usize::MAX).expect("LogStore::recover failed for a log with a damaged entry");
    let damaged = &recovered.damaged;
    assert!(damaged.contains(&Index(index)), "RecoveredLog::damaged is {damaged:?}, expected it to contain {index}");
    assert!(damaged.is_sorted(), "RecoveredLog::damaged is {damaged:?}, expected ascending order");
    check_eq("RecoveredLog::terms", &recovered.terms[..], &[(Index(1), Term(1)), (Index(6), Term(2))]);
    check_eq("RecoveredLog::last_index", recovered.last_index, Index(12));
    check_hard_state(&recovered, hard_state(2, 1, 5));
    if let (Some(tail), Some(last)) = (recovered.tail.first(), damaged.last()) {
        let first = tail.first();
        assert!(
            first > *last,
            "RecoveredLog::tail starts at {first}, expected it after the last damaged entry, {last}"
        );
    }
    // Entry 1 is the only membership.
    let is_membership_lost = damaged.contains(&Index(1));
    let known = usize::from(!is_membership_lost);
    check_eq("number of undamaged entries in RecoveredLog::memberships", recovered.memberships.len(), known);
    if is_membership_lost {
        check_eq("RecoveredLog::is_membership_damaged", recovered.is_membership_damaged, true);
    }
    recovered
}

/// Checks that reads return the written entries, and report the damaged ones.
fn check_reads(log: &Arc<dyn LogStore>, runs: &[EntryBatch], damaged: &[Index]) {
    for entry in entries(runs) {
        let index = entry.0;
        match log.read(GROUP, index, index, usize::MAX).expect("LogStore::read failed") {
            LogRead::Damaged { at } if at == index && damaged.contains(&index) => {}
            LogRead::Entries(found) if !damaged.contains(&index) => {
                check_entries(format_args!("LogStore::read of {index}"), &entries(&found), &[entry]);
            }
            other => {
                let expected =
                    if damaged.contains(&index) { "LogRead::Damaged, as in RecoveredLog" } else { "the entry" };
                panic!("LogStore::read of {index} returned {other:?}, expected {expected}");
            }
        }
    }
    let first = damaged.first().map_or(0, |index| index.0);
    if first > 1 {
        let found = read(log, 1, 12, usize::MAX);
        let count = found.len();
        assert!(
            count < first as usize,
            "LogStore::read from 1 returned {count} entries, expected an end before {first}"
        );
        check_entries("LogStore::read from 1", &found, &entries(runs)[..count]);
    }
}

fn c19_damaged_entry_is_reported_and_repairable<S: Subject>(factory: &impl Fn() -> S) -> bool {
    for index in [1, 3, 5, 6, 12] {
        let Some((subject, runs)) = damaged(factory, index) else { return false };
        let log = subject.store().log();
        let damaged = recover_damaged(&log, index).damaged;
        check_reads(&log, &runs, &damaged);
        // The log accepts new entries, and the damage is still reported after a reopen.
        write(&log, batch(vec![run(13, 2, 1)]));
        drop(log);
        let subject = reopened(subject);
        let log = subject.store().log();
        let recovered = log.recover(GROUP, usize::MAX).expect("LogStore::recover failed after an append and a reopen");
        check_eq("RecoveredLog::damaged after an append and a reopen", &recovered.damaged, &damaged);
        let repaired = runs.iter().flat_map(|run| damaged.iter().filter_map(|index| run.slice(*index, *index)));
        write(&log, LogBatch { repaired: repaired.collect(), ..batch(vec![]) });
        drop(log);
        let subject = reopened(subject);
        let expected: Vec<EntryBatch> = runs.into_iter().chain([run(13, 2, 1)]).collect();
        check_tail(&recover(&subject.store().log(), GROUP), &expected);
    }
    true
}

fn c19_truncation_removes_damage<S: Subject>(factory: &impl Fn() -> S) -> bool {
    for from in [3, 7, 8] {
        let Some((subject, runs)) = damaged(factory, 8) else { return false };
        let log = subject.store().log();
        let before = recover_damaged(&log, 8).damaged;
        write(&log, LogBatch { truncate_from: Some(Index(from)), ..batch(vec![run(from, 5, 2)]) });
        let left: Vec<Index> = before.into_iter().filter(|index| index.0 < from).collect();
        drop(log);
        let subject = reopened(subject);
        let log = subject.store().log();
        let recovered = log.recover(GROUP, usize::MAX).expect("LogStore::recover failed after a truncation");
        check_eq("RecoveredLog::damaged after a truncation", &recovered.damaged, &left);
        check_eq("RecoveredLog::last_index after a truncation", recovered.last_index, Index(from + 1));
        let kept = runs.iter().filter_map(|run| run.slice(Index(1), Index(from - 1)));
        check_reads(&log, &kept.collect::<Vec<_>>(), &left);
    }
    true
}

fn c18_torn_write_is_complete_or_absent<S: Subject>(factory: &impl Fn() -> S) -> bool {
    let mut subject = factory();
    let mut runs = fill(&subject);
    let last = LogBatch { hard_state: Some(hard_state(7, 3, 5)), ..batch(vec![run(13, 7, 40)]) };
    write(&subject.store().log(), last);
    if !subject.tear_last_write() {
        return false;
    }
    let subject = reopened(subject);
    let log = subject.store().log();
    let recovered = recover(&log, GROUP);
    let last = recovered.last_index.0;
    assert!(
        last == 12 || last == 52,
        "RecoveredLog::last_index after a torn write of entries 13 to 52 is {last}, expected 12 or 52"
    );
    let expected = if last == 12 {
        hard_state(2, 1, 5)
    } else {
        runs.push(run(13, 7, 40));
        hard_state(7, 3, 5)
    };
    check_hard_state(&recovered, expected);
    check_tail(&recovered, &runs);
    // Remains of the torn write must not reappear after the next write.
    write(&log, batch(vec![run(last + 1, 8, 1)]));
    drop(log);
    let subject = reopened(subject);
    runs.push(run(last + 1, 8, 1));
    check_tail(&recover(&subject.store().log(), GROUP), &runs);
    true
}

fn c18_after_a_failed_sync_nothing_is_accepted<S: Subject>(factory: &impl Fn() -> S) -> bool {
    let mut subject = factory();
    let mut runs = fill(&subject);
    if !subject.fail_syncs() {
        return false;
    }
    let log = subject.store().log();
    let next = || batch(vec![EntryBatch::new(Index(13), Term(2), [Entry::command("not synced")])]);
    let failed = log.write(&[next()]);
    let is_io = matches!(failed, Err(StorageError::Io { .. }));
    assert!(is_io, "LogStore::write with a failed sync returned {failed:?}, expected StorageError::Io");
    for _ in 0..2 {
        let refused = log.write(&[next()]);
        let is_stopped = matches!(refused, Err(StorageError::Stopped(_)));
        assert!(is_stopped, "LogStore::write after a failed sync returned {refused:?}, expected StorageError::Stopped");
    }
    let recovered = log.recover(GROUP, 0);
    assert!(recovered.is_err(), "LogStore::recover after a failed sync returned {recovered:?}, expected an error");
    drop(log);
    let subject = reopened(subject);
    let recovered = recover(&subject.store().log(), GROUP);
    // The write that failed may be there or not.
    if recovered.last_index != Index(12) {
        runs.extend(next().entries);
    }
    check_tail(&recovered, &runs);
    true
}

/// Maximum index that the check of a full store writes: space that was reserved before may take some entries.
const FILL_INDEX_MAX: u64 = 10_000;

/// `StorageError::Full` means that nothing was written: the log is unchanged and readable, and accepts the same write
/// once there is space.
fn c18_full_store_writes_nothing<S: Subject>(factory: &impl Fn() -> S) -> bool {
    let mut subject = factory();
    let mut runs = fill(&subject);
    if !subject.fill_up() {
        return false;
    }
    let log = subject.store().log();
    let next = |at: u64| {
        let entries = [Entry::command(pattern(40_000)), Entry::command("small")];
        LogBatch {
            hard_state: Some(hard_state(at, 2, 5)),
            ..batch(vec![EntryBatch::new(Index(at), Term(at), entries)])
        }
    };
    let mut at = 13;
    while !is_full(log.write(&[next(at)]), at) {
        runs.extend(next(at).entries);
        at += 2;
        assert!(at < FILL_INDEX_MAX, "LogStore::write up to entry {at} succeeded, expected StorageError::Full");
    }
    for _ in 0..2 {
        let is_still_full = is_full(log.write(&[next(at)]), at);
        assert!(is_still_full, "LogStore::write succeeded after StorageError::Full, expected the same error again");
        let recovered = recover(&log, GROUP);
        check_eq("RecoveredLog::last_index after StorageError::Full", recovered.last_index, Index(at - 1));
        let term = recovered.hard_state.term;
        assert!(term != Term(at), "RecoveredLog::hard_state has term {term} from a write that ran out of space");
        check_entries("LogStore::read from a full store", &read(&log, 1, 12, usize::MAX), &entries(&runs[..4]));
    }
    subject.make_room();
    write(&log, next(at));
    runs.extend(next(at).entries);
    drop(log);
    let recovered = recover(&reopened(subject).store().log(), GROUP);
    check_tail(&recovered, &runs);
    check_hard_state(&recovered, hard_state(at, 2, 5));
    true
}

/// Returns whether a write from index `at` on found no space. Any other error fails the check.
fn is_full(result: Result<()>, at: u64) -> bool {
    match result {
        Ok(()) => false,
        Err(StorageError::Full { needed, .. }) => {
            assert!(needed > 0, "StorageError::Full needs 0 bytes for entry {at}, expected the size of the write");
            true
        }
        Err(other) => panic!("LogStore::write of entry {at} without space returned {other:?}, expected Full"),
    }
}

fn a_store_is_open_only_once<S: Subject>(subject: &S) -> bool {
    let _open = subject.store();
    match subject.open_again() {
        None => false,
        Some(Err(StorageError::Locked { .. })) => true,
        Some(Err(other)) => panic!("opening an open store returned \"{other}\", expected StorageError::Locked"),
        Some(Ok(_)) => panic!("opening an open store succeeded, expected StorageError::Locked"),
    }
}
