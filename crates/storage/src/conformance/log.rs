//! Checks of logs.

use std::{fmt::Display, sync::Arc, thread};

use coracle_core::{Base, ClusterId, Entry, EntryBatch, GroupId, HardState, Index, LogRead, Recovered, Term};

use super::{
    GROUP, OTHER, Subject, base, batch, brief, check_eq, check_invalid, check_list, describe, hard_state, large,
    membership, membership_entry, reopened, run,
};
use crate::{LogBatch, LogStore, RecoveredLog};

pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) {
    new_log_is_empty(factory());
    joining_node_has_log_start_and_no_entries(factory());
    recovery_returns_written_entries(factory());
    hard_state_is_written_with_entries(factory());
    truncation_works_at_any_index(factory);
    truncation_without_append_is_durable(factory());
    one_write_updates_several_groups(factory());
    one_write_updates_a_hundred_groups(factory());
    numbers_use_all_64_bits(factory());
    log_can_be_replaced_from_its_first_entry(factory());
    batches_of_one_group_are_written_in_order(factory());
    reads_respect_byte_limit(factory());
    compaction_works_at_any_index(factory);
    installed_snapshot_restarts_log(factory);
    invalid_batch_changes_nothing(factory());
    large_and_empty_entries_are_stored(factory());
    c19_repair_replaces_only_its_entries(factory);
    c19_repair_is_written_with_rest_of_batch(factory());
    c19_repair_of_missing_entries_is_rejected(factory());
    c19_repairing_flag_is_durable(factory());
    recovered_tail_respects_byte_limit(factory());
    long_log_is_compacted_in_one_write(factory());
    reads_are_correct_during_writes(factory());
    reads_during_writes_respect_byte_limit(factory());
    one_write_appends_ten_thousand_entries(factory());
}

pub(super) type NumberedEntry = (Index, Term, Entry);

#[track_caller]
pub(super) fn write(log: &Arc<dyn LogStore>, batch: LogBatch) {
    log.write(&[batch]).expect("LogStore::write failed");
}

/// Recovers a log without damage.
#[track_caller]
pub(super) fn recover(log: &Arc<dyn LogStore>, group: GroupId) -> RecoveredLog {
    let recovered = log.recover(group, usize::MAX).expect("LogStore::recover failed");
    check_eq("RecoveredLog::damaged of a log without damage", &recovered.damaged[..], &[]);
    check_eq("RecoveredLog::is_membership_damaged of a log without damage", recovered.is_membership_damaged, false);
    recovered
}

/// Returns the entries of consecutive runs, one by one. A store may divide entries into runs as it likes.
#[track_caller]
pub(super) fn entries(runs: &[EntryBatch]) -> Vec<NumberedEntry> {
    for pair in runs.windows(2) {
        assert!(
            pair[1].follows(&pair[0]),
            "the store returned {} after {}, expected no gap",
            brief(&pair[1]),
            brief(&pair[0])
        );
    }
    runs.iter().flat_map(|run| run.iter().map(|(index, entry)| (index, run.term(), entry.clone()))).collect()
}

#[track_caller]
pub(super) fn check_entries(call: impl Display, found: &[NumberedEntry], expected: &[NumberedEntry]) {
    check_list(call, found, expected, |(index, term, entry)| {
        format!("entry {index} of term {term} ({:?} with {})", entry.kind, describe(Some(&entry.data)))
    });
}

#[track_caller]
pub(super) fn check_tail(recovered: &RecoveredLog, expected: &[EntryBatch]) {
    check_entries("LogStore::recover, in RecoveredLog::tail,", &entries(&recovered.tail), &entries(expected));
}

#[track_caller]
pub(super) fn check_hard_state(recovered: &RecoveredLog, expected: HardState) {
    check_eq("RecoveredLog::hard_state", recovered.hard_state, expected);
}

#[track_caller]
pub(super) fn check_is_empty(log: &Arc<dyn LogStore>, group: GroupId) {
    let recovered = recover(log, group);
    assert!(
        recovered.is_empty(),
        "LogStore::recover returned {} for group {group}, expected an empty log",
        brief(&recovered)
    );
}

#[track_caller]
pub(super) fn read(log: &Arc<dyn LogStore>, from: u64, to: u64, bytes_max: usize) -> Vec<NumberedEntry> {
    match log.read(GROUP, Index(from), Index(to), bytes_max).expect("LogStore::read failed") {
        LogRead::Entries(runs) => entries(&runs),
        other => panic!("LogStore::read from {from} to {to} returned {other:?}, expected entries"),
    }
}

#[track_caller]
fn check_read(log: &Arc<dyn LogStore>, from: u64, to: u64, expected: &[NumberedEntry]) {
    check_entries(format_args!("LogStore::read from {from} to {to}"), &read(log, from, to, usize::MAX), expected);
}

/// Checks what a log recovers and reads, before and after a reopen.
#[track_caller]
fn check_log<S: Subject>(subject: S, expected_base: &Base, expected: &[EntryBatch]) -> S {
    check_contents(&subject.store().log(), expected_base, expected);
    let subject = reopened(subject);
    // Reads must work before the log is recovered.
    if let Some(first) = expected.first().map(|run| run.first().0) {
        check_read(&subject.store().log(), first, first, &entries(expected)[..1]);
    }
    check_contents(&subject.store().log(), expected_base, expected);
    subject
}

#[track_caller]
fn check_contents(log: &Arc<dyn LogStore>, expected_base: &Base, expected: &[EntryBatch]) {
    let recovered = recover(log, GROUP);
    let last = expected.last().map_or(expected_base.index, EntryBatch::last);
    check_eq("RecoveredLog::base", &recovered.base, expected_base);
    check_eq("RecoveredLog::last_index", recovered.last_index, last);
    check_tail(&recovered, expected);
    let mut terms: Vec<(Index, Term)> = expected.iter().map(|run| (run.first(), run.term())).collect();
    terms.dedup_by_key(|(_, term)| *term);
    check_eq("RecoveredLog::terms", recovered.terms, terms);
    if let Some(first) = expected.first() {
        check_read(log, first.first().0, last.0, &entries(expected));
    }
}

fn new_log_is_empty<S: Subject>(subject: S) {
    let log = subject.store().log();
    check_eq("RecoveredLog of a new log", recover(&log, GROUP), RecoveredLog::default());
    check_invalid("LogStore::read of index 1 of a new log", log.read(GROUP, Index(1), Index(1), 100));
    let below = log.read(GROUP, Index(0), Index(1), 100).expect("LogStore::read from index 0 failed");
    check_eq("result of LogStore::read from index 0", below, LogRead::Compacted);
}

/// The log start tells a joining node from a node that lost its log.
fn joining_node_has_log_start_and_no_entries<S: Subject>(subject: S) {
    let joining = Recovered::joining(ClusterId(9));
    let start = LogBatch { hard_state: Some(joining.hard_state), base: Some(joining.base.clone()), ..batch(vec![]) };
    let log = subject.store().log();
    // A node that crashes while it joins writes the same batch again.
    write(&log, start.clone());
    write(&log, start);
    drop(log);
    let subject = check_log(subject, &joining.base, &[]);
    let log = subject.store().log();
    check_eq("RecoveredLog::is_empty of a joining node", recover(&log, GROUP).is_empty(), false);
    write(&log, batch(vec![membership_entry(1, 1, 3), run(2, 1, 4)]));
    drop(log);
    check_log(subject, &joining.base, &[membership_entry(1, 1, 3), run(2, 1, 4)]);
}

fn recovery_returns_written_entries<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, batch(vec![membership_entry(1, 1, 3), run(2, 1, 4)]));
    write(&log, batch(vec![run(6, 2, 1), run(7, 4, 2)]));
    write(&log, batch(vec![membership_entry(9, 4, 4)]));
    drop(log);
    let runs = [membership_entry(1, 1, 3), run(2, 1, 4), run(6, 2, 1), run(7, 4, 2), membership_entry(9, 4, 4)];
    let subject = check_log(subject, &Base::default(), &runs);
    let memberships = recover(&subject.store().log(), GROUP).memberships;
    check_eq("RecoveredLog::memberships", memberships, vec![(Index(1), membership(3)), (Index(9), membership(4))]);
}

fn hard_state_is_written_with_entries<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, LogBatch { hard_state: Some(hard_state(1, 1, 0)), ..batch(vec![]) });
    check_hard_state(&recover(&log, GROUP), hard_state(1, 1, 0));
    write(&log, LogBatch { hard_state: Some(hard_state(3, 2, 1)), ..batch(vec![run(1, 3, 2)]) });
    // A write without a hard state keeps the present one.
    write(&log, batch(vec![run(3, 3, 1)]));
    drop(log);
    let subject = check_log(subject, &Base::default(), &[run(1, 3, 3)]);
    let log = subject.store().log();
    check_hard_state(&recover(&log, GROUP), hard_state(3, 2, 1));
    let no_vote = HardState { voted_for: None, ..hard_state(4, 0, 2) };
    write(&log, LogBatch { hard_state: Some(no_vote), ..batch(vec![]) });
    drop(log);
    check_hard_state(&recover(&reopened(subject).store().log(), GROUP), no_vote);
}

fn truncation_works_at_any_index<S: Subject>(factory: &impl Fn() -> S) {
    for from in 1..=9 {
        let subject = factory();
        let log = subject.store().log();
        write(&log, batch(vec![run(1, 1, 3), run(4, 2, 2)]));
        write(&log, batch(vec![run(6, 2, 3)]));
        write(&log, LogBatch { truncate_from: Some(Index(from)), ..batch(vec![run(from, 5, 2)]) });
        drop(log);
        let kept = [run(1, 1, 3), run(4, 2, 5)].into_iter().filter_map(|run| run.slice(Index(1), Index(from - 1)));
        check_log(subject, &Base::default(), &kept.chain([run(from, 5, 2)]).collect::<Vec<_>>());
    }
}

/// An append in the same batch would overwrite, and so hide, an entry that the truncation missed.
fn truncation_without_append_is_durable<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, batch(vec![run(1, 1, 3)]));
    write(&log, LogBatch { truncate_from: Some(Index(2)), ..batch(vec![]) });
    drop(log);
    check_log(subject, &Base::default(), &[run(1, 1, 1)]);
}

fn one_write_updates_several_groups<S: Subject>(subject: S) {
    let log = subject.store().log();
    let other = LogBatch { group: OTHER, hard_state: Some(hard_state(9, 9, 9)), ..batch(vec![run(1, 9, 1)]) };
    log.write(&[batch(vec![run(1, 1, 3)]), other]).expect("LogStore::write of two groups failed");
    drop(log);
    let subject = check_log(subject, &Base::default(), &[run(1, 1, 3)]);
    let log = subject.store().log();
    let recovered = recover(&log, OTHER);
    check_hard_state(&recovered, hard_state(9, 9, 9));
    check_tail(&recovered, &[run(1, 9, 1)]);
    check_is_empty(&log, GroupId(3));
}

fn one_write_updates_a_hundred_groups<S: Subject>(subject: S) {
    let part = |group: u64, first: u64| LogBatch {
        group: GroupId(group),
        hard_state: Some(hard_state(group, first, 0)),
        ..batch(vec![run(first, group, 2)])
    };
    for first in [1, 3] {
        let batches: Vec<LogBatch> = (1..=100).map(|group| part(group, first)).collect();
        subject.store().log().write(&batches).expect("LogStore::write of a hundred groups failed");
    }
    let subject = reopened(subject);
    let log = subject.store().log();
    for group in 1..=100 {
        let recovered = recover(&log, GroupId(group));
        check_hard_state(&recovered, hard_state(group, 3, 0));
        check_tail(&recovered, &[run(1, group, 4)]);
    }
}

/// A node keeps a side log for group `g` as group 2^63 + `g`, and node IDs are random.
fn numbers_use_all_64_bits<S: Subject>(subject: S) {
    let groups = [0, 1, i64::MAX as u64, 1 << 63, (1 << 63) + 1, u64::MAX];
    let state = |term| hard_state(term, u64::MAX - term, 0);
    for (term, group) in (1..).zip(groups) {
        let batch = LogBatch { group: GroupId(group), hard_state: Some(state(term)), ..batch(vec![run(1, term, 2)]) };
        if let Err(error) = subject.store().log().write(&[batch]) {
            panic!("LogStore::write failed for group {group}, although groups and node IDs use all 64 bits: {error}");
        }
    }
    let subject = reopened(subject);
    let log = subject.store().log();
    for (term, group) in (1..).zip(groups) {
        let recovered = recover(&log, GroupId(group));
        check_hard_state(&recovered, state(term));
        check_tail(&recovered, &[run(1, term, 2)]);
    }
}

/// A node rewrites its side log in the same term, even below the commit index, and starts it with a truncation.
fn log_can_be_replaced_from_its_first_entry<S: Subject>(mut subject: S) {
    for entries in [run(1, 1, 3), repaired_run(1, 1, 1), run(1, 1, 4)] {
        let hard_state = Some(hard_state(1, 1, 1));
        write(
            &subject.store().log(),
            LogBatch { truncate_from: Some(Index(1)), hard_state, ..batch(vec![entries.clone()]) },
        );
        subject = check_log(subject, &Base::default(), &[entries]);
    }
}

fn batches_of_one_group_are_written_in_order<S: Subject>(subject: S) {
    let log = subject.store().log();
    let truncation = LogBatch { truncate_from: Some(Index(2)), ..batch(vec![run(2, 2, 2)]) };
    let batches = [batch(vec![run(1, 1, 3)]), truncation, batch(vec![run(4, 2, 1)])];
    log.write(&batches).expect("LogStore::write of three batches of one group failed");
    drop(log);
    check_log(subject, &Base::default(), &[run(1, 1, 1), run(2, 2, 3)]);
}

fn reads_respect_byte_limit<S: Subject>(subject: S) {
    let log = subject.store().log();
    let runs = [run(1, 1, 5), run(6, 2, 5)];
    write(&log, batch(runs.to_vec()));
    let all = entries(&runs);
    for from in 1..=10_u64 {
        for to in (from..=12).chain([u64::MAX]) {
            for bytes_max in [0, 40, 100, 10_000] {
                let range = &all[from as usize - 1..to.min(10) as usize];
                // The first entry is always returned, then as many as fit.
                let sizes = range.iter().scan(0, |size, (_, _, entry)| {
                    *size += entry.size();
                    Some(*size)
                });
                let count = sizes.take_while(|size| *size <= bytes_max).count().max(1);
                let call = format!("LogStore::read from {from} to {to} with bytes_max {bytes_max}");
                check_entries(call, &read(&log, from, to, bytes_max), &range[..count]);
            }
        }
    }
    check_invalid("LogStore::read after the last index", log.read(GROUP, Index(11), Index(12), 100));
}

fn compaction_works_at_any_index<S: Subject>(factory: &impl Fn() -> S) {
    for index in 1..=8 {
        let subject = factory();
        let log = subject.store().log();
        write(&log, batch(vec![run(1, 1, 3), run(4, 2, 2)]));
        write(&log, batch(vec![run(6, 2, 3)]));
        let term = if index <= 3 { 1 } else { 2 };
        write(&log, LogBatch { base: Some(base(index, term)), ..batch(vec![run(9, 3, 1)]) });
        let compacted = log.read(GROUP, Index(index), Index(9), 100).expect("LogStore::read failed");
        check_eq("result of LogStore::read of a compacted index", compacted, LogRead::Compacted);
        drop(log);
        let all = [run(1, 1, 3), run(4, 2, 5), run(9, 3, 1)].into_iter();
        let kept: Vec<EntryBatch> = all.filter_map(|run| run.slice(Index(index + 1), Index::MAX)).collect();
        let subject = check_log(subject, &base(index, term), &kept);
        // Truncating and appending still work after a compaction.
        let truncation = LogBatch { truncate_from: Some(Index(9)), ..batch(vec![run(9, 4, 2)]) };
        write(&subject.store().log(), truncation);
        let kept = kept.into_iter().filter_map(|run| run.slice(Index(1), Index(8)));
        check_log(subject, &base(index, term), &kept.chain([run(9, 4, 2)]).collect::<Vec<_>>());
    }
}

fn installed_snapshot_restarts_log<S: Subject>(factory: &impl Fn() -> S) {
    // The snapshot ends before or after the end of the old log, and entries may follow it in the same batch.
    for (index, has_entries) in [(4, false), (8, false), (20, false), (20, true)] {
        let subject = factory();
        let log = subject.store().log();
        write(&log, batch(vec![run(1, 1, 5)]));
        write(&log, LogBatch { base: Some(base(2, 1)), ..batch(vec![run(6, 1, 3)]) });
        let entries = if has_entries { vec![run(index + 1, 7, 2)] } else { vec![] };
        let install = LogBatch {
            truncate_from: Some(Index(3)),
            base: Some(base(index, 7)),
            hard_state: Some(hard_state(7, 1, index)),
            ..batch(entries.clone())
        };
        write(&log, install);
        drop(log);
        let subject = check_log(subject, &base(index, 7), &entries);
        let next = index + 1 + entries.iter().map(|run| run.len() as u64).sum::<u64>();
        write(&subject.store().log(), batch(vec![run(next, 8, 3)]));
        let expected: Vec<EntryBatch> = entries.into_iter().chain([run(next, 8, 3)]).collect();
        check_log(subject, &base(index, 7), &expected);
    }
}

/// Writes an invalid batch after a valid one of another group. The store must reject both.
#[track_caller]
fn check_rejected(log: &Arc<dyn LogStore>, invalid: LogBatch) {
    let other = LogBatch { group: OTHER, ..batch(vec![run(1, 1, 1)]) };
    check_invalid(format_args!("LogStore::write of {invalid:?}"), log.write(&[other, invalid.clone()]));
}

fn invalid_batch_changes_nothing<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, batch(vec![run(1, 2, 3)]));
    write(&log, LogBatch { base: Some(base(1, 2)), ..batch(vec![]) });
    for invalid in [
        batch(vec![run(5, 2, 1)]),
        batch(vec![run(3, 2, 1)]),
        batch(vec![run(4, 1, 1)]),
        batch(vec![run(4, 2, 1), run(6, 2, 1)]),
        LogBatch { truncate_from: Some(Index(3)), ..batch(vec![run(4, 2, 1)]) },
        LogBatch { truncate_from: Some(Index(1)), ..batch(vec![run(1, 2, 1)]) },
        LogBatch { base: Some(base(9, 2)), ..batch(vec![]) },
        LogBatch { base: Some(Base::default()), ..batch(vec![]) },
    ] {
        check_rejected(&log, LogBatch { hard_state: Some(hard_state(99, 9, 9)), ..invalid });
    }
    check_is_empty(&log, OTHER);
    drop(log);
    let kept: Vec<EntryBatch> = run(1, 2, 3).slice(Index(2), Index(3)).into_iter().collect();
    let subject = check_log(subject, &base(1, 2), &kept);
    let log = subject.store().log();
    check_hard_state(&recover(&log, GROUP), HardState::default());
    write(&log, batch(vec![run(4, 2, 1)]));
    for (from, to) in [(5, 9), (4, 3)] {
        let result = log.read(GROUP, Index(from), Index(to), 100);
        check_invalid(format_args!("LogStore::read from {from} to {to} of a log that ends at 4"), result);
    }
}

fn large_and_empty_entries_are_stored<S: Subject>(subject: S) {
    let log = subject.store().log();
    let empty = EntryBatch::new(Index(2), Term(1), [Entry::noop(), Entry::command("")]);
    let mut runs = vec![large(1, 1, 1_000_000), empty, large(4, 2, 7 * 1024), large(5, 2, 3_000_000), run(6, 2, 300)];
    write(&log, batch(runs.clone()));
    let found = read(&log, 1, 5, 1_500_000).len();
    check_eq("number of entries from LogStore::read from 1 to 5 with bytes_max 1500000", found, 4);
    drop(log);
    let subject = check_log(subject, &Base::default(), &runs);
    let truncation = LogBatch { truncate_from: Some(Index(5)), ..batch(vec![large(5, 3, 20_000)]) };
    write(&subject.store().log(), truncation);
    runs.truncate(3);
    runs.push(large(5, 3, 20_000));
    let subject = check_log(subject, &Base::default(), &runs);
    write(&subject.store().log(), LogBatch { base: Some(base(4, 2)), ..batch(vec![]) });
    check_log(subject, &base(4, 2), &runs[3..]);
}

/// Returns entries for a repair. They differ in data and size from those of `run`, so that the checks can distinguish
/// them.
fn repaired_run(first: u64, term: u64, count: u64) -> EntryBatch {
    let entries: Vec<Entry> = (first..first + count).map(|index| Entry::command(format!("repaired {index}"))).collect();
    EntryBatch::new(Index(first), Term(term), entries)
}

fn c19_repair_replaces_only_its_entries<S: Subject>(factory: &impl Fn() -> S) {
    let written = [run(1, 1, 4), run(5, 2, 4)];
    for (first, count) in [(1, 1), (1, 4), (2, 1), (3, 2), (5, 1), (6, 2), (8, 1)] {
        let subject = factory();
        let log = subject.store().log();
        write(&log, batch(vec![written[0].clone()]));
        write(&log, batch(vec![written[1].clone()]));
        let repaired = repaired_run(first, if first < 5 { 1 } else { 2 }, count);
        write(&log, LogBatch { repaired: vec![repaired.clone()].into(), ..batch(vec![]) });
        drop(log);
        let part = |from: u64, to: u64| written.iter().filter_map(move |run| run.slice(Index(from), Index(to)));
        let expected: Vec<EntryBatch> = part(0, first - 1).chain([repaired]).chain(part(first + count, 99)).collect();
        let subject = check_log(subject, &Base::default(), &expected);
        // Truncating and appending still work after a repair.
        let truncation =
            LogBatch { truncate_from: Some(Index(first + count)), ..batch(vec![run(first + count, 3, 2)]) };
        write(&subject.store().log(), truncation);
        let left = expected.iter().filter_map(|run| run.slice(Index(1), Index(first + count - 1)));
        check_log(subject, &Base::default(), &left.chain([run(first + count, 3, 2)]).collect::<Vec<_>>());
    }
}

fn c19_repair_is_written_with_rest_of_batch<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, batch(vec![run(1, 1, 9)]));
    let large = large(4, 1, 100_000);
    let all = LogBatch {
        truncate_from: Some(Index(7)),
        repaired: vec![repaired_run(1, 1, 1), repaired_run(3, 1, 1), large.clone(), repaired_run(6, 1, 1)].into(),
        hard_state: Some(hard_state(5, 2, 6)),
        base: Some(base(2, 1)),
        ..batch(vec![run(7, 5, 2)])
    };
    write(&log, all);
    drop(log);
    let expected = [repaired_run(3, 1, 1), large, run(5, 1, 1), repaired_run(6, 1, 1), run(7, 5, 2)];
    let subject = check_log(subject, &base(2, 1), &expected);
    check_hard_state(&recover(&subject.store().log(), GROUP), hard_state(5, 2, 6));
}

fn c19_repair_of_missing_entries_is_rejected<S: Subject>(subject: S) {
    let log = subject.store().log();
    write(&log, batch(vec![run(1, 1, 3), run(4, 2, 2)]));
    for (repaired, truncate_from) in [
        (repaired_run(4, 1, 1), None),
        (repaired_run(3, 1, 2), None),
        (repaired_run(5, 2, 2), None),
        (repaired_run(6, 2, 1), None),
        (repaired_run(4, 2, 1), Some(Index(4))),
    ] {
        check_rejected(&log, LogBatch { repaired: repaired.into(), truncate_from, ..batch(vec![]) });
    }
    check_is_empty(&log, OTHER);
    drop(log);
    check_log(subject, &Base::default(), &[run(1, 1, 3), run(4, 2, 2)]);
}

fn c19_repairing_flag_is_durable<S: Subject>(subject: S) {
    let log = subject.store().log();
    for is_repairing in [true, false] {
        let hard_state = HardState { is_repairing, ..hard_state(3, 2, 1) };
        write(&log, LogBatch { hard_state: Some(hard_state), ..batch(vec![]) });
        check_hard_state(&recover(&log, GROUP), hard_state);
    }
    let hard_state = HardState { is_repairing: true, voted_for: None, ..hard_state(3, 2, 1) };
    write(&log, LogBatch { hard_state: Some(hard_state), ..batch(vec![run(1, 3, 1)]) });
    drop(log);
    check_hard_state(&recover(&reopened(subject).store().log(), GROUP), hard_state);
}

fn recovered_tail_respects_byte_limit<S: Subject>(subject: S) {
    let log = subject.store().log();
    for index in 1..=50 {
        write(&log, batch(vec![large(index, 1, 1000)]));
    }
    let recovered = log.recover(GROUP, 10_000).expect("LogStore::recover failed");
    let size: usize = recovered.tail.iter().map(EntryBatch::size).sum();
    assert!(size <= 20_000, "RecoveredLog::tail has {size} bytes, expected about tail_bytes_max, which was 10000");
    check_eq("RecoveredLog::last_index", recovered.last_index, Index(50));
    check_eq("RecoveredLog::terms", recovered.terms, vec![(Index(1), Term(1))]);
    if let Some(run) = recovered.tail.last() {
        check_eq("last index of RecoveredLog::tail", run.last(), Index(50));
    }
}

fn long_log_is_compacted_in_one_write<S: Subject>(subject: S) {
    let log = subject.store().log();
    let count = 2_500;
    let runs: Vec<EntryBatch> = (1..=count).map(|index| large(index, index, 100)).collect();
    write(&log, batch(runs.clone()));
    write(&log, LogBatch { base: Some(base(count - 2, count - 2)), ..batch(vec![]) });
    drop(log);
    check_log(subject, &base(count - 2, count - 2), &runs[count as usize - 2..]);
}

fn reads_are_correct_during_writes<S: Subject>(subject: S) {
    let log = subject.store().log();
    let kept = [run(1, 1, 3), run(4, 2, 2)];
    write(&log, batch(vec![kept[0].clone(), run(4, 2, 9)]));
    thread::scope(|scope| {
        // A block of the store may hold both the entries that are read and those that are truncated.
        let writer = scope.spawn(|| {
            for term in 3..60 {
                write(&log, LogBatch { truncate_from: Some(Index(6)), ..batch(vec![run(6, term, 7)]) });
            }
        });
        while !writer.is_finished() {
            check_read(&log, 1, 5, &entries(&kept));
            check_entries("LogStore::read from 5 to 6", &read(&log, 5, 6, usize::MAX)[..1], &entries(&kept)[4..]);
        }
    });
}

fn reads_during_writes_respect_byte_limit<S: Subject>(subject: S) {
    const LIMIT: usize = 10_000;
    let log = subject.store().log();
    write(&log, batch(vec![large(1, 1, 1000)]));
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 2..=150 {
                write(&log, batch(vec![large(index, 1, 1000)]));
            }
        });
        while !writer.is_finished() {
            let last = recover(&log, GROUP).last_index.0;
            for from in [1, last.saturating_sub(20).max(1), last] {
                let found = read(&log, from, u64::MAX, LIMIT);
                let size: usize = found.iter().map(|(_, _, entry)| entry.size()).sum();
                assert!(size <= LIMIT, "LogStore::read returned {size} bytes, expected at most bytes_max, {LIMIT}");
                let expected: Vec<EntryBatch> = (from..).take(found.len()).map(|index| large(index, 1, 1000)).collect();
                check_entries(format_args!("LogStore::read from {from}"), &found, &entries(&expected));
            }
        }
    });
}

fn one_write_appends_ten_thousand_entries<S: Subject>(subject: S) {
    let log = subject.store().log();
    let runs = [run(1, 1, 10_000)];
    write(&log, batch(runs.to_vec()));
    drop(log);
    check_log(subject, &Base::default(), &runs);
}
