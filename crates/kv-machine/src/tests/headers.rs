//! Requests load only the values that they need.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use coracle_kv::{
    Answer, Call, Condition, Expiry, KeyRange, LeaseId, ReadAt, ReadRequest, Step, Transaction, UserId, WriteRequest,
    WriteResponse,
    history::{EventPage, EventQuery, HistoryCommand, Operand, Position, RangePage, RangeQuery, Relation, Retention},
};
use coracle_storage::{Detail, KvBatch, KvRoles, Page, ScanRange, ValueStart, VisitRow, VisitValue};

use super::{
    history::{entry, look_up, run},
    limits::{clear, membership, transact, update},
    *,
};

const VALUE_BYTES: usize = 1000;

/// Counts the large values that are read whole. If the flag is set, it must read a value to return its start.
struct Loads(MapStore, AtomicUsize, bool);

impl Loads {
    fn count(&self, value: &Bytes) {
        self.1.fetch_add(usize::from(value.len() >= VALUE_BYTES), Relaxed);
    }
}

impl KvStore for Loads {
    fn applied(&self) -> Result<Option<Index>> {
        self.0.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.0.write(batch, applied)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.get(key).inspect(|value| value.iter().for_each(|value| self.count(value)))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.0.scan(range, count_max, bytes_max).inspect(|page| page.iter().for_each(|(_, value)| self.count(value)))
    }

    fn flush(&self) -> Result<Index> {
        self.0.flush()
    }

    fn replace_begin(&self) -> Result<()> {
        self.0.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.0.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.0.replace_end(applied)
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        if self.2 || detail == Detail::Value {
            visit(self.get(key)?.as_deref().map(ValueStart::whole));
            return Ok(());
        }
        self.0.inspect(key, detail, visit)
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        if self.2 || detail != Detail::Start {
            self.scan(range, count_max, bytes_max)?
                .iter()
                .for_each(|(key, value)| visit(key, ValueStart::whole(value)));
            return Ok(());
        }
        self.0.visit(range, detail, count_max, bytes_max, visit)
    }
}

#[test]
fn requests_that_need_only_headers_load_no_value() {
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0), false));
    let machine = &mut LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    apply(machine, vec![membership(9)]);
    let keys = ["a", "b", "c"].map(key).to_vec();
    let put = |key: &Bytes| Step::Put { key: key.clone(), value: vec![7; VALUE_BYTES].into(), expiry: Expiry::Never };
    let revision = transact(machine, keys.iter().map(put).collect()).unwrap().revision;
    let loads = || store.1.swap(0, Relaxed);
    loads();

    let contained = query(machine, Query::ContainsMany { at: None, keys: keys.clone() }).unwrap();
    assert!(matches!(contained, QueryReply::Contained(found) if found.value == [true; 3]));
    let ttls: Vec<Option<Option<_>>> = look_up(machine, ReadRequest::TimesToLive(keys)).unwrap();
    assert_eq!(ttls, [Some(None); 3]);
    let listing = RangeQuery { values: false, count: true, ..RangeQuery::new(KeyRange::all()) };
    assert_eq!(look_up::<RangePage>(machine, ReadRequest::Range(Box::new(listing))).unwrap().count, 3);
    assert_eq!(loads(), 0, "reads");

    let conditions = vec![
        Condition::Exists(key("a")),
        Condition::RevisionIs(key("b"), revision),
        Condition::Unchanged(KeyRange::all(), revision),
        Condition::Compare(KeyRange::all(), Relation::Equal, Operand::Version(1)),
    ];
    let deletion = Transaction { conditions, then: vec![Step::Delete(key("a"))], ..Transaction::default() };
    let deleted = update(machine, WriteRequest::Transaction(deletion)).unwrap();
    assert!(matches!(deleted, WriteResponse::Transaction(outcome) if outcome.succeeded()));
    assert_eq!(loads(), 0, "conditions, and a delete");

    assert_eq!((get(machine, None, "b").unwrap().unwrap().value.len(), loads()), (VALUE_BYTES, 1));
    transact(machine, clear(None)).unwrap();
    assert_eq!((loads(), scan_all(machine, None)), (0, Vec::new()), "a clear");
}

/// Returns a machine with history, and a query for all its events.
fn with_history(store: Arc<Loads>) -> (LevelMachine, EventQuery) {
    let mut machine = LevelMachine::open(store, LevelOptions::default()).unwrap();
    run(&mut machine, vec![membership(9), entry(WriteRequest::History(HistoryCommand::Enable(Retention::default())))]);
    let from = Position::after(Revision(machine.applied.0));
    (machine, EventQuery { range: KeyRange::all(), from, values: true, previous: true })
}

#[test]
fn page_of_large_events_is_filled_with_few_loads_whatever_their_key_order() {
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0), false));
    let (mut machine, query) = with_history(store.clone());
    for number in (0..40_u8).rev() {
        let len = if number == 39 { 1 } else { 1_000_000 };
        transact(&mut machine, vec![Step::put(vec![number], vec![0; len])]).unwrap();
    }
    store.1.store(0, Relaxed);
    let page: EventPage = look_up(&mut machine, ReadRequest::ManyEvents { query, bytes_max: 3 << 20 }).unwrap();
    assert_eq!((page.events.len(), page.more), (3, true));
    assert!(store.1.load(Relaxed) <= 5, "{:?} loads", store.1);
}

#[test]
fn deletion_loads_no_later_value() {
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0), false));
    let (mut machine, query) = with_history(store.clone());
    let large = Step::put("a", vec![0; VALUE_BYTES]);
    let steps = [Step::put("a", vec![0; VALUE_BYTES]), Step::del("a"), large.clone(), large];
    let revisions = steps.map(|step| transact(&mut machine, vec![step]).unwrap().revision);
    store.1.store(0, Relaxed);
    let query = EventQuery { from: Position::before(revisions[1]), ..query };
    assert_eq!(look_up::<EventPage>(&mut machine, ReadRequest::Events(query)).unwrap().events.len(), 3);
    assert_eq!(store.1.load(Relaxed), 3, "each value is loaded once");
}

fn capped(machine: &mut LevelMachine, read: &Call, bytes_max: usize) -> coracle_kv::Result<Answer> {
    let call = Call::Capped { bytes_max, read: Box::new(read.clone()) };
    match command::encode_call(call, None, UserId::PROGRAM, SessionLimits::default()).unwrap() {
        command::EncodedCall::Query(query, _, decode) => decode(&machine.query(&query).unwrap()),
        other => panic!("expected a query, got {other:?}"),
    }
}

#[test]
fn capped_read_loads_no_value_above_its_cap_and_names_the_size_to_reserve() {
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0), false));
    let (mut machine, events) = with_history(store.clone());
    let mut write = |byte| transact(&mut machine, vec![Step::put("a", vec![byte; VALUE_BYTES])]).unwrap().revision;
    let (old, _) = (write(1), write(2));
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 1, values: true };
    let range = |range| ReadRequest::Range(Box::new(RangeQuery::new(range)));
    for at in [ReadAt::Stale, ReadAt::Revision(old)] {
        for read in [
            Call::GetMany { at, keys: vec![key("a")] },
            Call::GetMany { at, keys: vec![key("absent"), key("a")] },
            Call::Page { at, scan: scan.clone() },
            Call::Lookup { at, lookup: range(KeyRange::key(key("a"))) },
            Call::Lookup { at, lookup: range(KeyRange::all()) },
            Call::Lookup { at: ReadAt::Stale, lookup: ReadRequest::Events(events.clone()) },
        ] {
            store.1.store(0, Relaxed);
            let mut answer = capped(&mut machine, &read, VALUE_BYTES / 2);
            assert_eq!(store.1.load(Relaxed), 0, "{read:?}");
            // The first error names the value's size, and the second the answer's.
            for _ in 0..2 {
                if let Err(Error::LimitExceeded { limit, got, .. }) = answer {
                    assert_eq!(limit, Call::CAP);
                    answer = capped(&mut machine, &read, got as usize);
                }
            }
            assert_eq!(answer.unwrap(), capped(&mut machine, &read, usize::MAX).unwrap(), "{read:?}");
        }
    }
}

#[test]
fn read_within_its_cap_loads_each_value_once() {
    for loads_for_start in [false, true] {
        let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0), loads_for_start));
        let (mut machine, _) = with_history(store.clone());
        transact(&mut machine, vec![Step::put("a", vec![1; VALUE_BYTES]), Step::put("b", "small")]).unwrap();
        let at = ReadAt::Stale;
        let lookup = ReadRequest::Range(Box::new(RangeQuery::new(KeyRange::all())));
        for read in [Call::GetMany { at, keys: vec![key("a")] }, Call::Lookup { at, lookup }] {
            let expected = capped(&mut machine, &read, usize::MAX).unwrap();
            store.1.store(0, Relaxed);
            assert_eq!(capped(&mut machine, &read, 2 * VALUE_BYTES), Ok(expected));
            assert_eq!(store.1.load(Relaxed), 1, "{read:?}");
        }
    }
}

#[test]
fn capped_read_of_a_lease_stops_listing_keys_at_its_cap() {
    let machine = &mut machine();
    let lease = LeaseId(7);
    apply(machine, vec![membership(9)]);
    update(machine, WriteRequest::GrantWithId(lease, Duration::from_secs(60))).unwrap();
    let put = |byte| Step::Put { key: vec![byte; 100].into(), value: Bytes::new(), expiry: Expiry::Lease(lease) };
    transact(machine, (0..10).map(put).collect()).unwrap();
    let read = Call::Lookup { at: ReadAt::Stale, lookup: ReadRequest::Lease(lease) };
    // Only a complete listing would know the exact size.
    let bytes_max = machine.options.limits.answer_bytes_max;
    assert_eq!(capped(machine, &read, 150), Err(command::cap_exceeded(150, bytes_max)));
    assert!(capped(machine, &read, bytes_max).is_ok());
}
