//! Times in archives whose leader's clock has jumped.

use coracle::core::{ClusterId, Entry, EntryBatch, Index, Term};

use super::*;
use crate::{
    TimelineId,
    name::{File, Group, Name, Run},
    object::{Note, Segment},
    points::from_millis,
};

const YEAR: u64 = 365 * 86_400;
/// The time at which the clock is first right, in seconds.
const T: u64 = 50 * YEAR;

/// Archives one write at each of these times, starting at index 1, with `per_segment` writes in each segment. Returns
/// the index that a restore to `target` reaches, or `None` if that time is refused.
fn index_at(times: &[u64], per_segment: usize, target: u64) -> Option<u64> {
    let archive = Bucket::default().archive();
    let group = Group { cluster: ClusterId(1), number: 1, is_store: false };
    let run = Run { group, timeline: TimelineId(1), id: 1, parent: 0, fork: Index::ZERO, first: Index(1) };
    archive.put(&Name { run, file: File::Base { index: Index(1), id: 1, parts: 0 } }, b"").unwrap();
    let note = |(time, index): (&u64, u64)| Note { time: time * 1000, index: Index(index), since: Index(index - 1) };
    for notes in Vec::from_iter(times.iter().zip(1..).map(note)).chunks(per_segment) {
        let entries = vec![EntryBatch::new(notes[0].index, Term(1), notes.iter().map(|_| Entry::command("put")))];
        let segment = Segment { notes: notes.to_vec(), entries };
        archive.put(&Name { run, file: segment.file().unwrap() }, &segment.encode()).unwrap();
    }
    match archive.find(&archive.open().unwrap()[0], Until::Time(from_millis(target * 1000))) {
        Ok(found) => found.filter(|found| !found.is_beyond).map(|found| found.point.index.0),
        Err(ArchiveError::UnknownTime { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

#[track_caller]
fn expect(times: &[u64], cases: &[(u64, Option<u64>)]) {
    for per_segment in 1..=times.len() {
        for (target, index) in cases {
            assert_eq!(index_at(times, per_segment, *target), *index, "{target} with {per_segment} in each segment");
        }
    }
}

#[test]
fn c40_clock_that_was_ahead_for_a_while_blocks_no_other_time() {
    let times = [T, T + 10, T + YEAR + 20, T + YEAR + 30, T + 40, T + 50, T + 60];
    expect(&times, &[(T + 5, Some(1)), (T + 45, Some(5)), (T + 55, Some(6)), (T + 60, Some(7)), (T + 65, None)]);
}

#[test]
fn c40_clock_that_was_behind_for_a_while_blocks_no_other_time() {
    let times = [T, T + 10, T + 20, T - YEAR + 30, T - YEAR + 40, T + 50, T + 60];
    expect(&times, &[(T + 5, Some(1)), (T + 15, Some(2)), (T + 55, Some(6))]);
}

#[test]
fn c40_time_that_the_clock_has_shown_twice_is_refused() {
    let times = [T, T + 10, T + 20, T + 30, T + 40, T + 50, T + 15, T + 25, T + 35];
    expect(&times, &[(T + 5, Some(1)), (T + 22, None), (T + 31, None), (T + 45, None)]);
}

#[test]
fn c40_idle_time_before_a_step_back_is_not_taken_for_a_jump() {
    expect(&[T, T + 7200, T + 7210, T + 3620, T + 3630, T + 3640], &[(T + 3635, None)]);
}

#[test]
fn c40_small_step_back_stops_before_the_first_later_write() {
    expect(&[T, T + 10, T + 12, T + 11, T + 13, T + 20], &[(T + 11, Some(2))]);
}
