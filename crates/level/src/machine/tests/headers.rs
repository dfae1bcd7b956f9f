//! Requests load only the values that they need.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use coracle_storage::{KvBatch, Page, ScanRange, ValueStart, VisitStart};

use super::{
    history::{entry, look_up, run},
    limits::{clear, membership, transact, update},
    *,
};
use crate::api::{
    Condition, Expiry, KeyRange, ReadRequest, Step, Transaction, WriteRequest, WriteResponse,
    history::{EventPage, EventQuery, HistoryCommand, Operand, Position, RangePage, RangeQuery, Relation, Retention},
};

const VALUE_BYTES: usize = 1000;

/// Counts the large values that are read whole.
struct Loads(MapStore, AtomicUsize);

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

    fn inspect_start(&self, key: &[u8], visit: &mut dyn FnMut(Option<ValueStart<'_>>)) -> Result<()> {
        self.0.inspect_start(key, visit)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.0.scan(range, count_max, bytes_max).inspect(|page| page.iter().for_each(|(_, value)| self.count(value)))
    }

    fn visit_starts(&self, range: &ScanRange, count: usize, bytes: usize, visit: &mut VisitStart<'_>) -> Result<()> {
        self.0.visit_starts(range, count, bytes, visit)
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
}

#[test]
fn requests_that_need_only_headers_load_no_value() {
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0)));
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
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0)));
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
    let store = Arc::new(Loads(MapStore::new(), AtomicUsize::new(0)));
    let (mut machine, query) = with_history(store.clone());
    let large = Step::put("a", vec![0; VALUE_BYTES]);
    let steps = [Step::put("a", vec![0; VALUE_BYTES]), Step::del("a"), large.clone(), large];
    let revisions = steps.map(|step| transact(&mut machine, vec![step]).unwrap().revision);
    store.1.store(0, Relaxed);
    let query = EventQuery { from: Position::before(revisions[1]), ..query };
    assert_eq!(look_up::<EventPage>(&mut machine, ReadRequest::Events(query)).unwrap().events.len(), 3);
    assert_eq!(store.1.load(Relaxed), 3, "each value is loaded once");
}
