//! Tests of updates at their limits, and in a cluster of format 1.

use std::time::Duration;

use coracle_kv::{
    Expiry, KeyRange, LeaseId, Outcome, ReadRequest, Step, StepResult, Transaction, WriteRequest, WriteResponse,
};

use super::{support::Recording, *};
use crate::command::{decode_found, decode_updated, encode_lookup, encode_update, unsupported};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn membership(format: u32) -> Entry {
    let membership = Membership::of_voters([NodeId(1)]).with_format(format);
    Entry { kind: EntryKind::Membership, data: membership.encode() }
}

fn open(store: Arc<dyn KvStore>, write_bytes_max: usize) -> LevelMachine {
    let options = LevelOptions { write_bytes_max, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(store, options).unwrap();
    if machine.format() == 1 {
        apply(&mut machine, vec![membership(3)]);
    }
    machine
}

pub(super) fn update(machine: &mut LevelMachine, update: WriteRequest) -> coracle_kv::Result<WriteResponse> {
    let mut replies = Vec::new();
    let entry = Entry::command(encode_update(&update, None));
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), [entry])], &mut replies).unwrap();
    decode_updated(&replies[0])
}

pub(super) fn transact(machine: &mut LevelMachine, then: Vec<Step>) -> coracle_kv::Result<Outcome> {
    match update(machine, WriteRequest::Transaction(Transaction { then, ..Transaction::default() }))? {
        WriteResponse::Transaction(outcome) => Ok(outcome),
        other => panic!("expected a transaction's outcome, got {other:?}"),
    }
}

pub(super) fn puts(kind: &str, count: usize, expiry: Expiry) -> Vec<Step> {
    let put = |number| Step::Put { key: format!("{kind}{number:06}").into(), value: Bytes::from_static(b"v"), expiry };
    (0..count).map(put).collect()
}

pub(super) fn clear(limit: Option<u32>) -> Vec<Step> {
    vec![Step::Clear { range: KeyRange::all(), limit, reverse: false }]
}

pub(super) fn pass(machine: &mut LevelMachine, millis: u64) {
    apply(machine, vec![Entry::time(LogTime::from_millis(millis))]);
}

#[test]
fn c26_first_format_rejects_updates_and_keeps_its_bytes() {
    let store = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let open = Command::OpenSession { limits: SessionLimits::default() };
    apply(&mut machine, vec![Entry::command(encode_command(&open))]);
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    let before = (store.read().rows.clone(), machine.state_hash());
    let once = Some(IdempotencyKey { session: SessionId(1), sequence: 1, floor: 0 });
    let entries =
        [Entry::command(encode_update(&WriteRequest::Grant(SECOND), once)), Entry::time(LogTime::from_millis(5))];
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(Index(3), Term(1), entries)], &mut replies).unwrap();
    assert_eq!(decode_updated(&replies[0]), Err(unsupported()));
    let lookup = encode_lookup(None, &ReadRequest::Count(KeyRange::all()));
    assert_eq!(decode_found(&machine.query(&lookup).unwrap()), Err(unsupported()));
    assert_eq!((store.read().rows.clone(), machine.state_hash()), before);
    assert_eq!(read_all(&mut *machine.snapshot().unwrap(), 1 << 20)[..5], *b"CLVL\x02");
    apply(&mut machine, vec![membership(3)]);
    assert_eq!(update(&mut machine, WriteRequest::Grant(SECOND)), Ok(WriteResponse::Granted(LeaseId(6))));
    assert_eq!(read_all(&mut *machine.snapshot().unwrap(), 1 << 20)[..5], *b"CLVL\x03");
}

#[test]
fn steps_write_no_elements_of_a_key_with_another_value() {
    let mut machine = open(Arc::new(MapStore::new()), 1 << 20);
    let put = |name: &'static str| Step::put(name, "v");
    let create = |name: &'static str| {
        let key = Bytes::from(name);
        let value = Bytes::from("marker");
        let elements = KeyRange::prefix(format!("{name}/"));
        Step::Create { key, value, elements }
    };
    transact(&mut machine, vec![put("text")]).unwrap();
    let steps = vec![create("text"), put("text/1"), Step::increment("text/2", 1), create("set"), put("set/1")];
    let outcome = transact(&mut machine, steps).unwrap();
    assert_eq!(outcome.results[1..], [StepResult::Done, StepResult::Done, StepResult::Value(None), StepResult::Done]);
    let keys: Vec<Bytes> = scan_all(&mut machine, None).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["set", "set/1", "text"]);
}

/// A deadline keeps an idle leader writing time entries.
#[test]
fn c27_last_expiring_key_takes_its_deadline_with_it() {
    let mut machine = open(Arc::new(MapStore::new()), 1 << 20);
    transact(&mut machine, puts("ttl", 1, Expiry::After(SECOND))).unwrap();
    assert!(machine.next_deadline().is_some());
    transact(&mut machine, puts("ttl", 1, Expiry::Never)).unwrap();
    assert_eq!(machine.next_deadline(), None);
}

#[test]
fn c27_time_to_live_counts_from_the_current_time_of_the_replica() {
    let mut machine = open(Arc::new(MapStore::new()), 1 << 20);
    let Ok(WriteResponse::Granted(lease)) = update(&mut machine, WriteRequest::Grant(20 * SECOND)) else {
        panic!("no lease")
    };
    pass(&mut machine, 5100);
    for (current, remaining) in [(15_100, 5), (0, 15)] {
        machine.set_current_time(Some(LogTime::from_millis(current)));
        let found = decode_found(&machine.query(&encode_lookup(None, &ReadRequest::Lease(lease))).unwrap()).unwrap();
        let coracle_kv::ReadResponse::Lease(Some(status)) = found.value else { panic!("no lease") };
        assert_eq!(status.remaining, remaining * SECOND);
    }
}

#[test]
fn time_entry_deletes_a_limited_number_of_keys_and_the_next_one_continues() {
    let mut machine = open(Arc::new(MapStore::new()), 1 << 20);
    let Ok(WriteResponse::Granted(lease)) = update(&mut machine, WriteRequest::Grant(SECOND)) else {
        panic!("expected a lease")
    };
    transact(&mut machine, puts("ttl", 6000, Expiry::After(SECOND))).unwrap();
    transact(&mut machine, puts("leased", 6000, Expiry::Lease(lease))).unwrap();
    assert_eq!(machine.next_deadline(), Some(LogTime::from_millis(1100)));
    pass(&mut machine, 1099);
    assert_eq!(scan_all(&mut machine, None).len(), 12_000);
    pass(&mut machine, 1100);
    assert_eq!(scan_all(&mut machine, None).len(), 2000);
    assert_eq!(update(&mut machine, WriteRequest::KeepAlive(vec![lease])), Ok(WriteResponse::KeptAlive(vec![false])));
    assert!(machine.next_deadline().is_some_and(|next| next <= LogTime::from_millis(1100)));
    pass(&mut machine, 1100);
    assert_eq!((scan_all(&mut machine, None).len(), machine.next_deadline()), (0, None));
}

#[test]
fn clear_of_too_many_keys_changes_nothing() {
    let mut machine = open(Arc::new(MapStore::new()), 4 << 20);
    transact(&mut machine, puts("a", 60_000, Expiry::Never)).unwrap();
    transact(&mut machine, puts("b", 40_001, Expiry::Never)).unwrap();
    let refused = transact(&mut machine, clear(None));
    assert!(matches!(refused, Err(Error::LimitExceeded { limit, got: 100_001, .. }) if limit == "cleared_keys_max"));
    let cleared = transact(&mut machine, clear(Some(100_000))).unwrap();
    assert_eq!(cleared.results, [StepResult::Removed(100_000)]);
    assert_eq!(scan_all(&mut machine, None).len(), 1);
}

#[test]
fn history_of_a_large_clear_survives_a_crash_between_its_parts() {
    let store = Arc::new(Recording::new(MapStore::new()));
    let mut machine = open(store.clone(), 500);
    transact(&mut machine, puts("a", 100, Expiry::Never)).unwrap();
    let pinned = match update(&mut machine, WriteRequest::Pin { hold: SECOND, revision: None }) {
        Ok(WriteResponse::Pinned(revision)) => revision,
        other => panic!("expected a pin, got {other:?}"),
    };
    let before = scan_all(&mut machine, None);
    machine.flush().unwrap();
    transact(&mut machine, clear(None)).unwrap();
    let boundaries = store.boundaries();
    assert!(boundaries.len() > 5, "the history is written in {} batches", boundaries.len());
    for map in boundaries {
        let mut recovered = open(Arc::new(MapStore::from(map)), 500);
        assert_eq!(scan_all(&mut recovered, Some(pinned)), before);
        if recovered.applied < machine.applied {
            assert_eq!(scan_all(&mut recovered, None), before);
            transact(&mut recovered, clear(None)).unwrap();
        }
        assert_eq!(
            (scan_all(&mut recovered, Some(pinned)), recovered.state_hash()),
            (before.clone(), machine.state_hash())
        );
    }
}
