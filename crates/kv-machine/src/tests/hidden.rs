//! Large range deletes, and the limit on what one entry reads.

mod model;

use std::time::Duration;

use coracle_core::ClusterFormat::V0_1_3;
use coracle_kv::{
    Change, Condition, Effect, Effects, Expiry, KeyRange, LeaseId, ReadRequest, ReadResponse, Step, StepResult,
    Transaction, WatchSpec, WriteRequest, WriteResponse,
    collection::{CollectionHead, elements_prefix},
    history::{Event, EventPage, EventQuery, HistoryCommand, Operand, Position, RangeQuery, Relation, Retention},
    procedure::StateReader,
};
use futures_util::{FutureExt, StreamExt};

use super::{
    history::{entry, look_up, run, steps},
    limits::{clear, membership, pass, puts, transact, update},
    *,
};
use crate::{
    command::{decode_found, decode_updated, encode_lookup},
    past::hidden::Pace,
};

const FORMAT: u32 = V0_1_3.number();

fn enable_history() -> WriteRequest {
    WriteRequest::History(HistoryCommand::Enable(Retention::default()))
}

fn in_format(format: u32) -> LevelMachine {
    let mut machine = machine();
    run(&mut machine, vec![membership(format)]);
    machine
}

/// Returns a machine with history that hides more than four keys, and has `count` keys that start with `a`.
fn filled(count: usize) -> LevelMachine {
    let mut machine = in_format(FORMAT);
    machine.past.hidden.pace = Pace { early_keys: 4, step: 4, ..Pace::default() };
    update(&mut machine, enable_history()).unwrap();
    transact(&mut machine, puts("a", count, Expiry::Never)).unwrap();
    machine
}

fn reclaim_all(machine: &mut LevelMachine) {
    // The history has a much later deadline.
    while machine.next_deadline().is_some_and(|at| at < LogTime::from_millis(60_000)) {
        pass(machine, 1);
    }
}

/// Returns the readable events from a revision on, sorted by revision and key, and the first revision after them.
fn events(machine: &mut LevelMachine, range: &KeyRange, first: u64) -> coracle_kv::Result<(Vec<Event>, Revision)> {
    let mut all = Vec::new();
    let mut from = Position::before(Revision(first));
    loop {
        let query = EventQuery { range: range.clone(), from, values: true, previous: true };
        let page: EventPage = look_up(machine, ReadRequest::Events(query))?;
        assert!(page.more || page.latest < page.next.revision);
        all.extend(page.events);
        if !page.more {
            all.sort_by_key(|event| (event.revision, event.change.key().clone()));
            return Ok((all, page.next.revision));
        }
        from = page.next;
    }
}

#[test]
fn clear_of_over_100_000_keys_needs_format_15() {
    let mut machine = in_format(9);
    transact(&mut machine, puts("a", 60_000, Expiry::Never)).unwrap();
    transact(&mut machine, puts("b", 40_500, Expiry::Never)).unwrap();
    let refused = transact(&mut machine, clear(None));
    assert!(matches!(refused, Err(Error::LimitExceeded { limit, got: 100_001, .. }) if limit == "cleared_keys_max"));
    run(&mut machine, vec![membership(FORMAT)]);
    assert_eq!(transact(&mut machine, clear(None)).unwrap().results, [StepResult::Removed(100_500)]);
    assert!(machine.is_overdue() && machine.procedures().key_count(0).is_none());

    // Entries skip the hidden keys, so they stay within their limits.
    transact(&mut machine, vec![Step::put("a000001", ""), Step::put("c", "")]).unwrap();
    let count = Step::Range(Box::new(RangeQuery { count: true, ..RangeQuery::new(..) }));
    let results = transact(&mut machine, vec![count, Step::clear(..)]).unwrap().results;
    assert!(matches!(&results[..], [StepResult::Range(page), StepResult::Removed(2)] if page.count == 2));
    assert!(machine.meter.used() < 4096);
    reclaim_all(&mut machine);
    assert_eq!(machine.size().get().map(|size| (size.bytes, size.keys)), Some((0, Some(0))));
}

#[test]
fn hidden_ranges_keep_their_encoding() {
    let mut machine = filled(5);
    transact(&mut machine, vec![Step::clear("a".."b")]).unwrap();
    let [one, four, none] = [1_u64, 4, 0].map(u64::to_le_bytes);
    let range = [&[1, 0, 0, 0][..], &one, b"a", &[2, 0, 0, 0], &one, b"b"].concat();
    let expected = [&[2][..], &one, &four, &one, &range, &[0; 4], &none].concat();
    assert_eq!(machine.kv.get(b"a").unwrap().unwrap(), expected);
}

#[test]
fn unchanged_condition_notices_a_hidden_range() {
    let mut machine = filled(9);
    let cleared = transact(&mut machine, clear(None)).unwrap().revision;
    for (revision, expected) in [(cleared.0 - 1, false), (cleared.0, true)] {
        let conditions = vec![Condition::Unchanged(KeyRange::prefix("a"), Revision(revision))];
        let outcome = update(&mut machine, WriteRequest::Transaction(Transaction { conditions, ..Default::default() }));
        assert!(matches!(outcome, Ok(WriteResponse::Transaction(outcome)) if outcome.held == expected));
    }
}

#[test]
fn clear_deletes_at_once_while_too_many_ranges_are_hidden() {
    let mut machine = filled(0);
    for round in 0..40 {
        transact(&mut machine, puts("a", 5, Expiry::Never)).unwrap();
        assert_eq!(transact(&mut machine, clear(None)).unwrap().results, [StepResult::Removed(5)]);
        assert_eq!(machine.past.hidden.clears.len(), 32.min(round + 1));
    }
}

#[test]
fn clear_near_the_quota_frees_its_space_at_once() {
    let mut machine = filled(9);
    run(&mut machine, vec![Entry::command(command::encode_quota(Some(72)))]);
    transact(&mut machine, clear(None)).unwrap();
    transact(&mut machine, puts("b", 9, Expiry::Never)).unwrap();
}

#[test]
fn changes_that_are_reclaimed_and_discarded_in_one_batch_are_deleted() {
    let mut machine = filled(9);
    transact(&mut machine, clear(None)).unwrap();
    machine.maintain().unwrap();
    let [compact, disable] = [HistoryCommand::Compact(Revision(4)), HistoryCommand::Disable].map(WriteRequest::History);
    update(&mut machine, compact).unwrap();
    run(&mut machine, vec![Entry::time(LogTime::ZERO), entry(disable)]);
    reclaim_all(&mut machine);
    machine.maintain().unwrap();
    assert_eq!(b"hj".map(|kind| layout::RowScan::new(&*machine.kv, layout::all(kind)).count()), [0, 0]);
}

#[test]
fn writers_cannot_outrun_reclamation() {
    let mut machine = filled(40);
    transact(&mut machine, clear(None)).unwrap();
    for round in 0..11 {
        transact(&mut machine, puts(&format!("b{round:02}"), 50, Expiry::Never)).unwrap();
        pass(&mut machine, 1);
    }
    assert!(!machine.is_overdue());
}

#[test]
fn long_reads_keep_their_revision_during_reclamation() {
    let mut machine = filled(600);
    let begin = |machine: &mut LevelMachine| {
        update(machine, WriteRequest::History(HistoryCommand::Disable)).unwrap();
        let read = machine.begin_query(&encode_lookup(None, &ReadRequest::Count(KeyRange::all()))).unwrap();
        assert!(matches!(read, Queried::Job(_)));
        read
    };
    machine.past.hidden.pace = Pace { late_keys: 4, step: 200, ..Pace::default() };
    let before = begin(&mut machine);
    transact(&mut machine, vec![Step::clear(..), Step::put("a000300", "")]).unwrap();
    let after = begin(&mut machine);
    pass(&mut machine, 1);
    pass(&mut machine, 1);
    let counts = [before, after].map(|read| decode_found(&read.finish().unwrap()).unwrap().value);
    assert_eq!((counts, machine.is_overdue()), ([600, 1].map(ReadResponse::Count), true));
}

#[test]
fn backup_lists_no_hidden_key_and_finishes_the_clear_after_a_restore() {
    let mut machine = filled(9);
    transact(&mut machine, vec![Step::clear(..), Step::put("b", "1")]).unwrap();
    let mut source = machine.backup();
    reclaim_all(&mut machine);
    let backup = read_all(&mut *source, 64);
    let mut snapshot = Vec::new();
    let write = |piece: &[u8]| {
        snapshot.extend_from_slice(piece);
        Ok(())
    };
    assert_eq!(BackupCopy::open(&mut &backup[..]).unwrap().write(Revision(100), write).unwrap().keys, 1);
    let mut restored = self::machine();
    install(&mut restored, Index(100), &snapshot).unwrap();
    assert_eq!(scan_all(&mut restored, None), [(key("b"), key("1"))]);
    reclaim_all(&mut restored);
    assert_eq!(restored.size().get(), machine.size().get());
    assert_eq!(events(&mut restored, &KeyRange::all(), 100).unwrap().0, []);
}

#[test]
fn c30_snapshot_keeps_reclaimed_large_values_without_copying_them() {
    const VALUE_BYTES: usize = 300 << 10;
    let store = Arc::new(Recording::without_updates(MapStore::new()));
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    machine.past.hidden.pace = Pace { early_keys: 4, step: 4, ..Pace::default() };
    run(&mut machine, vec![membership(FORMAT), entry(enable_history())]);
    for number in 0..9 {
        transact(&mut machine, vec![Step::put(format!("a{number}"), vec![number; VALUE_BYTES])]).unwrap();
    }
    let cleared = transact(&mut machine, clear(None)).unwrap().revision;
    let hash = machine.state_hash();
    let mut source = machine.source();

    *store.new_bytes.lock() = 0;
    reclaim_all(&mut machine);
    assert!(machine.past.hidden.is_empty());
    let written = *store.new_bytes.lock();
    assert!(written < VALUE_BYTES, "{written}");

    let mut restored = self::machine();
    install(&mut restored, Index(cleared.0), &read_all(&mut source, 1 << 20)).unwrap();
    assert_eq!(restored.state_hash(), hash);
}

#[test]
fn hidden_heads_and_elements_are_each_deleted_once() {
    for range in [KeyRange::all(), KeyRange::prefix("a"), KeyRange::prefix("!")] {
        let mut machine = filled(9);
        for name in ["a", "b"] {
            let element = |number| Step::put([elements_prefix(name.as_bytes(), 7), vec![number]].concat(), "");
            let head = Step::put(name, CollectionHead { version: 7, body: b"" }.encode());
            transact(&mut machine, (0..9).map(element).chain([head]).collect()).unwrap();
        }
        transact(&mut machine, vec![Step::del("b"), Step::clear(range)]).unwrap();
        pass(&mut machine, 1);
        transact(&mut machine, vec![Step::clear("a"..)]).unwrap();
        reclaim_all(&mut machine);
        assert_eq!((scan_all(&mut machine, None), machine.size.total()), (vec![], Some(0)));
        let changes = layout::RowScan::new(&*machine.kv, layout::all(past::history::CHANGE));
        assert_eq!(changes.count(), 2 * 29);
    }
}

#[test]
fn only_watchers_of_a_hidden_range_wait_and_all_of_them_are_woken() {
    let mut machine = filled(9);
    let watch = |machine: &LevelMachine, prefix| {
        let mut stream =
            machine.changes().watch(WatchSpec { range: KeyRange::prefix(prefix), after: None, values: false });
        stream.next().now_or_never().unwrap();
        stream
    };
    let mut earlier = watch(&machine, "a");
    let mut other = watch(&machine, "b");
    let cleared = transact(&mut machine, vec![Step::clear("a".."b")]).unwrap().revision;
    let mut later = watch(&machine, "a");
    transact(&mut machine, vec![Step::put("b", "")]).unwrap();
    assert_eq!(other.next().now_or_never().unwrap().unwrap().unwrap().changes.len(), 1);
    assert!([&mut earlier, &mut later].iter_mut().all(|stream| stream.next().now_or_never().is_none()));
    assert_eq!(events(&mut machine, &KeyRange::prefix("a"), cleared.0), Ok((vec![], cleared)));

    reclaim_all(&mut machine);
    let compacted = Error::Compacted { after: Revision(cleared.0 - 1), oldest: cleared };
    assert_eq!(earlier.next().now_or_never(), Some(Some(Err(compacted))));
    assert_eq!(later.next().now_or_never().unwrap().unwrap().unwrap().changes, []);
    assert!([&mut other, &mut later].iter_mut().all(|stream| stream.next().now_or_never().is_none()));
    assert_eq!(events(&mut machine, &KeyRange::prefix("a"), cleared.0).unwrap().0.len(), 9);
}

#[tokio::test]
async fn watch_on_a_store_yields_one_event_per_hidden_key() {
    let kv = crate::MemoryKv::new();
    let write = async |update| coracle_kv::KvExt::update(&kv, update, None).await.unwrap();
    write(enable_history()).await;
    write(steps(puts("a", 5000, Expiry::Never))).await;
    let mut stream = coracle_kv::Kv::watch(&kv, WatchSpec { range: KeyRange::all(), after: None, values: false });
    stream.next().await.unwrap().unwrap();
    write(steps(clear(None))).await;
    write(steps(vec![Step::put("a", "")])).await;
    let sizes = stream.map(|item| item.unwrap().changes.len()).filter(|len| std::future::ready(*len > 0));
    assert_eq!(sizes.take(2).collect::<Vec<_>>().await, [5000, 1]);
}

#[test]
fn entry_that_reads_too_much_changes_nothing_from_format_15_on() {
    const LARGE: usize = 7 << 20;
    let compare = |range| Condition::Compare(range, Relation::Greater, Operand::Version(0));
    let repeated = |it: Condition| {
        WriteRequest::Transaction(Transaction {
            conditions: vec![it; 40],
            then: vec![Step::del("b")],
            otherwise: vec![],
        })
    };
    let keys_only = Step::Range(Box::new(RangeQuery { values: false, ..RangeQuery::new("a".."b") }));
    let writes = vec![(key("a"), Effect::Expire(Expiry::Keep)); 40];
    let (author, (conditions, expected, patches, reply)) = (UserId::ANYONE, Default::default());
    let effects = Effects { author, writes, conditions, expected, patches, reply, is_announced: false };
    let requests = [
        repeated(compare(KeyRange::key("a"))),
        repeated(compare(KeyRange::all())),
        repeated(Condition::Unchanged(KeyRange::all(), Revision(u64::MAX))),
        steps(vec![keys_only; 40]),
        steps(vec![Step::Expire { key: key("a"), expiry: Expiry::Keep }; 40]),
        WriteRequest::Effects(Box::new(effects)),
    ];
    for format in [9, FORMAT] {
        let mut machine = in_format(format);
        transact(&mut machine, vec![Step::put("a", vec![0; LARGE]), Step::put("b", "")]).unwrap();
        for request in requests.clone() {
            match update(&mut machine, request) {
                Err(Error::LimitExceeded { limit, .. }) => assert_eq!((&limit[..], format), ("read_bytes_max", FORMAT)),
                other => assert!(other.is_ok() && format == 9),
            }
        }
        assert_eq!(get(&mut machine, None, "b").unwrap().is_some(), format == FORMAT);
    }
}

#[test]
fn large_values_are_hidden_rather_than_copied_into_the_history() {
    let mut machine = filled(0);
    machine.past.hidden.pace = Pace::default();
    let names = (0..20).map(|number| format!("a{number}"));
    names.clone().for_each(|name| drop(transact(&mut machine, vec![Step::put(name, vec![0; 7 << 20])]).unwrap()));
    let refused = transact(&mut machine, names.map(Step::del).collect());
    assert!(matches!(refused, Err(Error::LimitExceeded { limit, .. }) if limit == "read_bytes_max"));
    for (limit, removed) in [(Some(15), 15), (None, 5)] {
        assert_eq!(transact(&mut machine, clear(limit)).unwrap().results, [StepResult::Removed(removed)]);
        assert!(machine.meter.used() < 16 << 20);
    }
}

#[test]
fn time_entry_expires_few_large_values_from_format_15_on() {
    for (format, left) in [(9, 0), (FORMAT, 2)] {
        let mut machine = in_format(format);
        for key in (0..5).map(|number| Bytes::from(vec![number])) {
            let value = vec![0; 7 << 20].into();
            let expiry = Expiry::After(Duration::from_secs(1));
            transact(&mut machine, vec![Step::Put { key, value, expiry }]).unwrap();
        }
        pass(&mut machine, 2000);
        assert_eq!((machine.expiry.keys, machine.is_overdue(), scan_all(&mut machine, None)), (left, left > 0, vec![]));
        pass(&mut machine, 2001);
        assert_eq!((machine.size.total(), machine.next_deadline()), (Some(0), None));
    }
}
