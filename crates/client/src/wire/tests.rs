use std::ops::Bound;

use bytes::Bytes;
use coracle_level::{
    Condition, Expiry, LeaseId, Outcome, Step, StepResult, Transaction,
    auth::UserId,
    handle::Committed,
    history::*,
    machine::wire::{Op, Txn},
    procedure::{Effect, Effects},
    store::{
        Answer, Call, IdempotencyKey, ReadRequest, ReadResponse, ScanPage, ScanSpec, SessionId, WriteRequest,
        WriteResponse,
    },
};

use super::*;
use crate::pb::pipeline_call::Request;

fn assert_call_survives(call: Call) {
    assert_eq!(request_from_wire(request_to_wire(call.clone()).unwrap()), Ok(call));
}

fn assert_answer_survives(call: Call, answer: Answer) {
    let request = request_to_wire(call).unwrap();
    assert_eq!(response_from_wire(&request, response_to_wire(answer.clone()).unwrap()), Ok(answer));
}

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn value() -> Value {
    Value { value: key("v"), created: Revision(1), modified: Revision(2), version: 3 }
}

fn transaction() -> Transaction {
    let open = KeyRange { from: Bound::Excluded(key("a")), to: Bound::Included(key("b")) };
    let ranges = [KeyRange::all(), KeyRange::key("a"), open];
    let mut conditions = vec![
        Condition::Exists(key("a")),
        Condition::Absent(key("")),
        Condition::RevisionIs(key("b"), Revision(4)),
        Condition::ValueIs(key("c"), key("x")),
    ];
    conditions.extend(ranges.clone().map(|range| Condition::Unchanged(range, Revision(5))));
    let put = |expiry| Step::Put { key: key("k"), value: key("v"), expiry };
    let mut then = vec![
        Step::Get(key("a")),
        put(Expiry::Never),
        put(Expiry::After(Duration::from_millis(1500))),
        put(Expiry::Lease(LeaseId(6))),
        Step::Delete(key("d")),
        Step::Increment(key("n"), i64::MIN),
    ];
    then.extend(ranges.map(|range| Step::Clear { range, limit: Some(0), reverse: true }));
    let otherwise = vec![Step::Clear { range: KeyRange::prefix("p"), limit: None, reverse: false }];
    Transaction { conditions, then, otherwise }
}

#[test]
fn updates_survive_conversion() {
    let hold = Duration::from_secs(60);
    let once = Some(IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 });
    for (update, once) in [
        (WriteRequest::Transaction(transaction()), once),
        (WriteRequest::Transaction(Transaction::default()), None),
        (WriteRequest::Grant(hold), once),
        (WriteRequest::KeepAlive(vec![LeaseId(1), LeaseId(u64::MAX)]), None),
        (WriteRequest::Revoke(LeaseId(3)), once),
        (WriteRequest::Pin { hold, revision: None }, once),
        (WriteRequest::Pin { hold, revision: Some(Revision(7)) }, None),
        (WriteRequest::Unpin(Revision(7)), None),
    ] {
        assert_call_survives(Call::Update { update, once });
    }
}

#[test]
fn procedures_have_no_wire_form() {
    let writes = vec![(key("a"), Effect::Delete)];
    let conditions = Vec::new();
    let expected = Vec::new();
    let effects = Effects {
        author: UserId::PROGRAM,
        writes,
        conditions,
        expected,
        patches: Vec::new(),
        reply: key(""),
        is_announced: false,
    };
    let try_increment = Transaction { then: vec![Step::TryIncrement(key("a"), 1)], ..Transaction::default() };
    for update in [
        WriteRequest::Effects(Box::new(effects)),
        WriteRequest::Signal(key("s")),
        WriteRequest::Transaction(try_increment),
    ] {
        let sent = request_to_wire(Call::Update { update, once: None }).and_then(request_from_wire);
        assert!(matches!(sent, Err(coracle_level::Error::Unsupported(_))), "{sent:?}");
    }
}

#[test]
fn results_of_updates_survive_conversion() {
    let results = vec![
        StepResult::Done,
        StepResult::Value(None),
        StepResult::Value(Some(value())),
        StepResult::Removed(9),
        StepResult::Integer(-1),
    ];
    for updated in [
        WriteResponse::Transaction(Outcome { revision: Revision(8), held: true, results }),
        WriteResponse::Granted(LeaseId(1)),
        WriteResponse::KeptAlive(vec![true, false]),
        WriteResponse::Revoked(2),
        WriteResponse::Pinned(Revision(3)),
        WriteResponse::Unpinned,
    ] {
        let update = WriteRequest::Transaction(transaction());
        assert_answer_survives(Call::Update { update, once: None }, Answer::Updated(updated));
    }
}

#[test]
fn lookups_and_their_results_survive_conversion() {
    let scan =
        ScanSpec { from: Bound::Unbounded, to: Bound::Excluded(key("z")), reverse: true, limit: 7, values: true };
    let open = ReadRequest::Open { scan, hold: Duration::from_secs(1) };
    for lookup in [
        ReadRequest::Count(KeyRange::prefix("a")),
        ReadRequest::TimesToLive(vec![key("a"), key("")]),
        ReadRequest::Lease(LeaseId(1)),
        open.clone(),
    ] {
        let at = ReadAt::Revision(Revision(2));
        assert_call_survives(Call::Lookup { at, lookup });
    }
    let status = LeaseStatus { ttl: Duration::from_secs(2), remaining: Duration::from_millis(3), keys: vec![key("a")] };
    for value in [
        ReadResponse::Count(5),
        ReadResponse::TimesToLive(vec![None, Some(None), Some(Some(Duration::ZERO))]),
        ReadResponse::Lease(None),
        ReadResponse::Lease(Some(status)),
        ReadResponse::Opened(ScanPage { entries: vec![(key("a"), key("b"))], more: true }),
    ] {
        let read = Versioned { value, revision: Revision(6) };
        assert_answer_survives(Call::Lookup { at: ReadAt::Stale, lookup: open.clone() }, Answer::Found(read));
    }
}

#[test]
fn watches_and_changes_survive_conversion() {
    for (after, values) in [(None, true), (Some(Revision(0)), false)] {
        let watch = WatchSpec { range: KeyRange::prefix("a"), after, values };
        assert_eq!(watch_from_wire(watch_to_wire(watch.clone())), watch);
    }
    let changes = vec![
        Change::Put { key: key("a"), value: value() },
        Change::Deleted { key: key("b") },
        Change::Expired { key: key("c") },
    ];
    let wire = changes.iter().cloned().map(change_to_wire).collect();
    let wire = pb::Changes { revision: 4, changes: wire, ..Default::default() };
    assert_eq!(changes_from_wire(wire), Ok(Changes { revision: Revision(4), changes }));
}

#[test]
fn unknown_kinds_are_errors_that_state_the_effect() {
    let transaction = Some(pb::Transaction { then: vec![pb::Step::default()], ..Default::default() });
    let request = Request::Transact(pb::TransactRequest { transaction, ..Default::default() });
    assert!(matches!(request_from_wire(request), Err(Error::Unsupported(why)) if why.contains("step")));
    let changes = pb::Changes { changes: vec![pb::Change::default()], ..Default::default() };
    assert!(matches!(changes_from_wire(changes), Err(Error::Protocol(_))));
}

#[test]
fn times_to_live_are_rounded_up_and_never_become_valid() {
    for (ttl, expected) in [
        (Duration::ZERO, 0),
        (Duration::from_micros(999), 0),
        (Duration::from_millis(1), 1),
        (Duration::from_micros(1001), 2),
        (Duration::MAX, u64::MAX),
    ] {
        assert_eq!(ttl_ms(ttl), expected, "{ttl:?}");
    }
}

#[test]
fn consistencies_survive_conversion() {
    let bounded = ReadAt::Bounded(Duration::from_millis(500));
    for at in [ReadAt::Linearizable, ReadAt::Lease, bounded, ReadAt::Stale, ReadAt::Revision(Revision(9))] {
        assert_eq!(read_at_from_wire(Some(read_at_to_wire(at).unwrap())).unwrap(), at);
    }
    assert_eq!(read_at_from_wire(None).unwrap(), ReadAt::Linearizable);
    let unknown = pb::ReadAt { consistency: 77, ..Default::default() };
    assert!(matches!(read_at_from_wire(Some(unknown)), Err(Error::Protocol(text)) if text.contains("77")));
    for contradictory in [
        pb::ReadAt { revision: 9, ..Default::default() },
        pb::ReadAt { revision: 9, consistency: Consistency::Stale.into(), ..Default::default() },
        pb::ReadAt { max_age_ms: 9, ..Default::default() },
    ] {
        let error = read_at_from_wire(Some(contradictory)).unwrap_err();
        assert!(matches!(&error, Error::Protocol(text) if text.contains("requires CONSISTENCY_")), "{error}");
    }
    let long = read_at_to_wire(ReadAt::Bounded(Duration::MAX)).unwrap();
    let fine = read_at_to_wire(ReadAt::Bounded(Duration::from_micros(1999))).unwrap();
    assert_eq!((long.max_age_ms, fine.max_age_ms), (u64::MAX, 1), "the bound is rounded down");
}

#[test]
fn scans_survive_conversion() {
    for (from, to) in [
        (Bound::Included(key("k")), Bound::Excluded(key("k"))),
        (Bound::Excluded(Bytes::new()), Bound::Included(Bytes::new())),
        (Bound::Unbounded, Bound::Unbounded),
    ] {
        let scan = ScanSpec { from, to, reverse: true, limit: 7, values: false };
        assert_call_survives(Call::Page { at: ReadAt::Stale, scan });
    }
}

#[test]
fn results_survive_conversion() {
    let value = Value { value: key("k"), created: Revision(1), modified: Revision(2), version: 3 };
    let values = Versioned { value: vec![None, Some(value)], revision: Revision(4) };
    assert_answer_survives(Call::GetMany { at: ReadAt::Stale, keys: Vec::new() }, Answer::Values(values.clone()));
    assert_eq!(values_from_wire(values_to_wire(values.clone())), values);
    let page = ScanPage { entries: vec![(key("k"), Bytes::new())], more: true };
    let page = Versioned { value: page, revision: Revision(5) };
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 1, values: true };
    assert_answer_survives(Call::Page { at: ReadAt::Stale, scan }, Answer::Page(page));
    let committed = Committed { revision: Revision(6), integers: vec![i64::MIN, 0, i64::MAX] };
    assert_answer_survives(Call::write(Vec::new(), None), Answer::Committed(committed));
}

#[test]
fn transactions_survive_conversion() {
    let ops = vec![
        Op::Put { key: key("k"), value: Bytes::new() },
        Op::Delete { key: key("k") },
        Op::Increment { key: key("k"), by: -3 },
    ];
    let once = IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 };
    assert_call_survives(Call::Commit { txn: Txn { ops }, once: Some(once) });
}

#[test]
fn blind_write_accepts_only_plain_steps() {
    let plain = Transaction { then: vec![Step::put("k", "v")], ..Transaction::default() };
    for invalid in [
        Transaction { conditions: vec![Condition::exists("k")], ..plain.clone() },
        Transaction { otherwise: vec![Step::put("k", "w")], ..plain },
        Transaction { then: vec![Step::get("k")], ..Transaction::default() },
    ] {
        let transaction = Some(transaction::transaction_to_wire(invalid));
        let request = Request::Transact(pb::TransactRequest { transaction, idempotency_key: None, blind: true });
        assert!(matches!(request_from_wire(request), Err(Error::Protocol(why)) if why.contains("blind")));
    }
}

#[test]
fn history_requests_survive_conversion() {
    let created = (Revision(1), Revision(2));
    let modified = (Revision(3), Revision(4));
    let query = RangeQuery {
        revision: Some(Revision(9)),
        limit: 0,
        count: true,
        created,
        modified,
        ..RangeQuery::new("a".."b")
    };
    let sorted = RangeQuery { sort_by: SortBy::Modified, descending: true, values: false, ..RangeQuery::new(..) };
    let from = Position { revision: Revision(5), index: 6 };
    for lookup in [
        ReadRequest::Range(Box::new(query.clone())),
        ReadRequest::Range(Box::new(sorted)),
        ReadRequest::Events(EventQuery { range: KeyRange::key("a"), from, values: false, previous: true }),
        ReadRequest::History,
        ReadRequest::Leases { from: LeaseId(3), limit: 0 },
    ] {
        assert_call_survives(Call::Lookup { at: ReadAt::Stale, lookup });
    }
    let conditions = vec![Condition::Compare(KeyRange::all(), Relation::Less, Operand::Lease(LeaseId(2)))];
    let inner = Transaction { conditions, then: vec![Step::Range(Box::new(query))], ..transaction() };
    let middle = Transaction { otherwise: inner.into_steps().chain([Step::get("z")]).collect(), ..transaction() };
    for update in [
        WriteRequest::Transaction(Transaction { then: middle.into_steps().collect(), ..transaction() }),
        WriteRequest::GrantWithId(LeaseId(u64::MAX), Duration::from_secs(1)),
        WriteRequest::History(HistoryCommand::Enable(Retention::default())),
        WriteRequest::History(HistoryCommand::Disable),
        WriteRequest::History(HistoryCommand::Compact(Revision(8))),
    ] {
        assert_call_survives(Call::Update { update, once: None });
    }
}

#[test]
fn history_responses_survive_conversion() {
    let latest = Revision(7);
    let lease = Some(LeaseId(4));
    let record = Record { key: key("a"), value: value(), lease };
    let change = Change::Put { key: key("a"), value: value() };
    let events = vec![Event { revision: Revision(2), change, lease, previous: Some(record.clone()) }];
    for value in [
        ReadResponse::Range(RangePage { records: vec![record], more: true, count: 5, latest }),
        ReadResponse::Events(EventPage { events, next: Position::after(latest), more: true, latest }),
        ReadResponse::History(Some(HistoryStatus {
            oldest: Revision(1),
            latest,
            bytes: 3,
            retention: Retention::default(),
        })),
        ReadResponse::History(None),
    ] {
        let call = Call::Lookup { at: ReadAt::Stale, lookup: ReadRequest::History };
        assert_answer_survives(call, Answer::Found(Versioned { value, revision: Revision(8) }));
    }
}
