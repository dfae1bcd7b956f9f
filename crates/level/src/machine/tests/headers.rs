//! Requests that need only headers do not load values.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use coracle_storage::{KvBatch, Page, ScanRange, ValueStart, VisitStart};

use super::{
    history::look_up,
    limits::{clear, membership, transact, update},
    *,
};
use crate::api::{
    Condition, Expiry, KeyRange, ReadRequest, Step, Transaction, WriteRequest, WriteResponse,
    history::{Operand, RangePage, RangeQuery, Relation},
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
    assert!(matches!(deleted, WriteResponse::Transaction(outcome) if outcome.succeeded));
    assert_eq!(loads(), 0, "conditions, and a delete");

    assert_eq!((get(machine, None, "b").unwrap().unwrap().value.len(), loads()), (VALUE_BYTES, 1));
    transact(machine, clear(None)).unwrap();
    assert_eq!((loads(), scan_all(machine, None)), (0, Vec::new()), "a clear");
}
