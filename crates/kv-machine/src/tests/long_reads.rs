//! Tests of reads that continue while the machine applies entries.

use std::time::Duration;

use coracle_kv::{
    Change, Expiry, KeyRange, ReadRequest, ReadResponse, Step, WriteRequest,
    history::{EventPage, EventQuery, HistoryCommand, Position, Retention},
};
use coracle_storage::QueryJob;

use super::{
    history::{entry, run},
    limits::{clear, membership, puts, transact},
    *,
};
use crate::command::{decode_found, encode_lookup};

const KEYS: usize = 3000;

fn filled() -> LevelMachine {
    let mut machine = machine();
    apply(&mut machine, vec![membership(3)]);
    transact(&mut machine, puts("k", KEYS, Expiry::Never)).unwrap();
    machine
}

fn scan(limit: u32, reverse: bool, values: bool) -> ScanSpec {
    ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse, limit, values }
}

fn count(at: Option<Revision>) -> Bytes {
    encode_lookup(at, &ReadRequest::Count(KeyRange::all()))
}

fn open(at: Option<Revision>) -> Bytes {
    encode_lookup(at, &ReadRequest::Open { scan: scan(2000, false, true), hold: Duration::from_secs(1) })
}

fn large_reads(at: Option<Revision>) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..2 * KEYS).step_by(3).map(|number| format!("k{number:06}").into()).collect();
    vec![
        count(at),
        encode_query(&Query::Page { at, scan: scan(2500, false, true) }),
        encode_query(&Query::Page { at, scan: scan(5000, true, false) }),
        encode_query(&Query::GetMany { at, keys: keys.clone() }),
        encode_query(&Query::ContainsMany { at, keys }),
    ]
}

fn begin(machine: &mut LevelMachine, query: &[u8]) -> Box<dyn QueryJob> {
    match machine.begin_query(query).unwrap() {
        Queried::Job(job) => job,
        Queried::Answer(_) => panic!("a large read ran on the machine's thread"),
    }
}

#[test]
fn large_reads_show_their_revision_whatever_is_written_meanwhile() {
    let overwrite = (0..KEYS).step_by(2).map(|number| Step::put(format!("k{number:06}"), "new")).collect();
    let changes = [overwrite, puts("k", 2 * KEYS, Expiry::Never), clear(None)];
    for (is_pinned, change) in [false, true].into_iter().flat_map(|it| changes.iter().map(move |change| (it, change))) {
        let mut machine = filled();
        let at = is_pinned.then(|| pin(&mut machine));
        let reads = large_reads(at);
        let expected: Vec<Bytes> = reads.iter().map(|read| machine.query(read).unwrap()).collect();
        assert_eq!(decode_found(&expected[0]).unwrap().value, ReadResponse::Count(KEYS as u64));
        let jobs: Vec<_> = reads.iter().map(|read| begin(&mut machine, read)).collect();
        if let Some(revision) = at {
            query(&mut machine, Query::Release(revision)).unwrap();
        }
        transact(&mut machine, change.clone()).unwrap();
        // The sweep would delete history that no pin protects.
        (0..20).for_each(|_| drop(apply(&mut machine, vec![Entry::noop()])));
        let answers: Vec<Bytes> = jobs.into_iter().map(|job| Queried::Job(job).finish().unwrap()).collect();
        assert!(answers == expected);
        assert!(!machine.past.pins.is_any_pinned());
    }
}

#[test]
fn count_on_another_thread_is_exact_during_writes() {
    let mut machine = filled();
    let jobs: Vec<_> = (0..4).map(|_| begin(&mut machine, &count(None))).collect();
    let counting = thread::spawn(|| jobs.into_iter().map(|job| Queried::Job(job).finish().unwrap()).collect());
    for number in (0..KEYS).rev().step_by(7) {
        let steps = vec![Step::del(format!("k{number:06}")), Step::put(format!("k{:06}+", KEYS - number), "v")];
        transact(&mut machine, steps).unwrap();
    }
    let counts: Vec<Bytes> = counting.join().unwrap();
    assert!(counts.iter().all(|count| decode_found(count).unwrap().value == ReadResponse::Count(KEYS as u64)));
}

#[test]
fn small_reads_are_answered_at_once_and_dropped_ones_release_their_pin() {
    let mut machine = filled();
    let small = [
        encode_lookup(None, &ReadRequest::Count(KeyRange::prefix("k0000"))),
        encode_query(&Query::Page { at: None, scan: scan(100, false, true) }),
    ];
    assert!(small.iter().all(|read| matches!(machine.begin_query(read), Ok(Queried::Answer(_)))));
    let job = begin(&mut machine, &count(None));
    assert!(machine.past.pins.is_any_pinned());
    drop(job);
    assert!(!machine.past.pins.is_any_pinned());
}

#[test]
fn history_of_a_cleared_range_is_read_in_steps() {
    let mut machine = filled();
    let at = Some(pin(&mut machine));
    transact(&mut machine, clear(None)).unwrap();
    let mut job = begin(&mut machine, &count(at));
    assert_eq!(job.step().unwrap(), None);
    assert_eq!(decode_found(&Queried::Job(job).finish().unwrap()).unwrap().value, ReadResponse::Count(KEYS as u64));
}

#[test]
fn opened_scan_pins_the_revision_at_which_it_began() {
    let mut machine = filled();
    let before = scan_all(&mut machine, None);
    let job = begin(&mut machine, &open(None));
    transact(&mut machine, clear(None)).unwrap();
    let opened = decode_found(&Queried::Job(job).finish().unwrap()).unwrap();
    assert_eq!(scan_all(&mut machine, Some(opened.revision)), before);
}

#[test]
fn installed_snapshot_fails_running_reads() {
    let mut machine = filled();
    let index = machine.applied;
    let snapshot = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
    let pinned = pin(&mut machine);
    let jobs = [count(None), open(None), count(Some(pinned))].map(|read| begin(&mut machine, &read));
    install(&mut machine, index, &snapshot).unwrap();
    let [counted, opened, at] = jobs.map(|job| decode_found(&Queried::Job(job).finish().unwrap()));
    assert!(matches!((counted, opened), (Err(Error::Unavailable(_)), Err(Error::Unavailable(_)))));
    assert_eq!(at, Err(Error::SnapshotGone(pinned)));
    assert!(!machine.past.pins.is_any_pinned());
}

#[test]
fn page_of_events_is_whole_whatever_is_written_or_compacted_meanwhile() {
    let mut machine = machine();
    let history = |command| entry(WriteRequest::History(command));
    run(&mut machine, vec![membership(9), history(HistoryCommand::Enable(Retention::default()))]);
    let from = Position::after(Revision(machine.applied.0));
    let write = |machine: &mut LevelMachine, version: u8| {
        transact(machine, (0..10).rev().map(|key| Step::put(vec![key], vec![version; 10_000])).collect()).unwrap()
    };
    (1..=8).for_each(|version| drop(write(&mut machine, version)));
    let query = EventQuery { range: KeyRange::all(), from, values: true, previous: true };
    let job = begin(&mut machine, &encode_lookup(None, &ReadRequest::ManyEvents { query, bytes_max: u32::MAX }));
    let latest = write(&mut machine, 9).revision;
    run(&mut machine, vec![history(HistoryCommand::Compact(latest))]);
    (0..20).for_each(|_| drop(apply(&mut machine, vec![Entry::noop()])));
    let page = EventPage::try_from(decode_found(&Queried::Job(job).finish().unwrap()).unwrap().value).unwrap();
    let seen = page.events.iter().map(|event| {
        let Change::Put { key, value } = &event.change else { panic!("{event:?}") };
        (value.value[9_999], event.previous.as_ref().map_or(0, |it| it.value.value[0]), key[0])
    });
    assert!(seen.eq((1..=8).flat_map(|version| (0..10).rev().map(move |key| (version, version - 1, key)))));
    assert_eq!((page.more, page.next.revision), (false, latest));
}
