//! Tests of expiry with many keys, from cluster format 9 on and before.

use std::time::Duration;

use coracle_kv::{
    Condition, Expiry, KeyRange, LeaseId, ReadRequest, ReadResponse, ScanSpec, Step, StepResult, Transaction,
    WriteRequest, WriteResponse,
    history::{HistoryCommand, RangeQuery, Retention},
    procedure::StateReader,
};
use coracle_storage::{BackgroundWrites, Detail, FlushJob, KvBatch, KvRoles, ScanRange, ValueStart, VisitRow};
use parking_lot::Mutex;

use super::{
    limits::{clear, membership, pass, puts, transact, update},
    *,
};
use crate::command::{decode_found, encode_lookup};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Expiry = Expiry::After(SECOND);
/// Log time at which keys are due if they were written at time zero with that TTL.
const DUE: u64 = 1100;

/// Store that records its scans.
struct Observed {
    store: MapStore,
    scans: Mutex<Vec<Scan>>,
    is_congested: Mutex<bool>,
}

struct Scan {
    from: Bytes,
    rows: usize,
    is_copy: bool,
}

impl Observed {
    fn new() -> Arc<Observed> {
        Arc::new(Observed { store: MapStore::new(), scans: Mutex::default(), is_congested: Mutex::default() })
    }

    fn read(&self, range: &ScanRange, count_max: usize, bytes_max: usize, is_copy: bool) -> Result<Page> {
        let page = self.store.scan(range, count_max, bytes_max)?;
        let (Bound::Included(from) | Bound::Excluded(from)) = range.from.clone() else { panic!("no lower bound") };
        self.scans.lock().push(Scan { from, rows: page.len(), is_copy });
        Ok(page)
    }

    /// Returns the scans over these row kinds since the last call.
    fn take(&self, kinds: &[u8]) -> Vec<Scan> {
        self.scans.lock().drain(..).filter(|scan| kinds.contains(&scan.from[0])).collect()
    }
}

impl KvStore for Observed {
    fn applied(&self) -> Result<Option<Index>> {
        self.store.applied()
    }
    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.store.write(batch, applied)
    }
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.get(key)
    }
    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.read(range, count_max, bytes_max, true)
    }
    fn flush(&self) -> Result<Index> {
        self.store.flush()
    }
    fn replace_begin(&self) -> Result<()> {
        self.store.replace_begin()
    }
    fn replace_add(&self, page: Page) -> Result<()> {
        self.store.replace_add(page)
    }
    fn replace_end(&self, applied: Index) -> Result<()> {
        self.store.replace_end(applied)
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.background = Some(self);
        roles
    }

    fn visit(
        &self,
        range: &ScanRange,
        _: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.read(range, count_max, bytes_max, false)?
            .iter()
            .for_each(|(key, value)| visit(key, ValueStart::whole(value)));
        Ok(())
    }
}

impl BackgroundWrites for Observed {
    fn begin_flush(&self) -> Result<FlushJob> {
        let flushed = self.flush();
        Ok(Box::new(move || flushed))
    }

    fn is_congested(&self) -> bool {
        *self.is_congested.lock()
    }
}

fn open(store: &Arc<Observed>, format: u32) -> LevelMachine {
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    if machine.format() < format {
        apply(&mut machine, vec![membership(format)]);
    }
    machine
}

fn grant(machine: &mut LevelMachine) -> LeaseId {
    let Ok(WriteResponse::Granted(lease)) = update(machine, WriteRequest::Grant(SECOND)) else {
        panic!("expected a lease")
    };
    lease
}

fn count(machine: &mut LevelMachine, at: Option<Revision>) -> ReadResponse {
    decode_found(&machine.query(&encode_lookup(at, &ReadRequest::Count(KeyRange::all()))).unwrap()).unwrap().value
}

/// Returns a machine with 2,500 due keys, of which the first 1,000 are deleted.
fn with_backlog(store: &Arc<Observed>) -> LevelMachine {
    let mut machine = open(store, 9);
    transact(&mut machine, puts("k", 2500, TTL)).unwrap();
    pass(&mut machine, DUE);
    assert_eq!((machine.expiry.keys, machine.is_overdue()), (1500, true));
    machine
}

/// Returns a machine, a restarted copy, and a copy from its snapshot.
fn with_copies(mut original: LevelMachine, store: &Observed) -> [LevelMachine; 3] {
    let copy = Arc::new(Observed {
        store: store.store.read().clone().into(),
        scans: Mutex::default(),
        is_congested: Mutex::default(),
    });
    let mut installed = machine();
    install(&mut installed, original.applied, &read_all(&mut *original.snapshot().unwrap(), 1 << 20)).unwrap();
    [original, open(&copy, 9), installed]
}

#[test]
fn c27_backlog_waits_for_a_congested_store_unless_it_is_growing() {
    let store = Observed::new();
    let mut machine = with_backlog(&store);
    *store.is_congested.lock() = true;
    assert!(!machine.is_overdue());
    // The deadline still asks for time entries at the usual interval.
    assert!(machine.next_deadline().unwrap() <= machine.log_time());
    pass(&mut machine, DUE + 100);
    assert_eq!((machine.expiry.keys, machine.is_overdue()), (500, false));
    *store.is_congested.lock() = false;
    assert!(machine.is_overdue());
    *store.is_congested.lock() = true;
    transact(&mut machine, puts("a", 999, TTL)).unwrap();
    assert!(!machine.is_overdue());
    transact(&mut machine, puts("b", 1, TTL)).unwrap();
    assert!(machine.is_overdue());
}

#[test]
fn c27_leases_never_wait_for_a_congested_store() {
    let store = Observed::new();
    let mut machine = open(&store, 9);
    *store.is_congested.lock() = true;
    (0..1001).for_each(|_| _ = grant(&mut machine));
    pass(&mut machine, DUE);
    assert!(machine.is_overdue());
}

#[test]
fn c26_expiring_keys_are_limited_only_before_format_9() {
    let store = Observed::new();
    let mut machine = open(&store, 3);
    machine.expiry.keys = 1_000_000;
    let refused = transact(&mut machine, puts("a", 1, TTL));
    assert!(matches!(refused, Err(Error::LimitExceeded { limit, .. }) if limit == "expiring_keys_max"));
    assert_eq!(store.get(b"x").unwrap(), None);
    apply(&mut machine, vec![membership(9)]);
    machine.expiry.keys = 50_000_000;
    let lease = grant(&mut machine);
    transact(&mut machine, [puts("a", 1, TTL), puts("lock", 1, Expiry::Lease(lease))].concat()).unwrap();
}

#[test]
fn c26_time_entry_before_format_9_deletes_as_many_keys_as_it_always_did() {
    let mut machine = open(&Observed::new(), 3);
    transact(&mut machine, puts("k", 10_500, TTL)).unwrap();
    pass(&mut machine, DUE);
    assert_eq!((count(&mut machine, None), machine.is_overdue()), (ReadResponse::Count(500), false));
}

/// Returns puts whose keys each count ten times toward a time entry's budget.
fn long_puts(kind: &str, count: usize, expiry: Expiry) -> Vec<Step> {
    puts(&format!("{kind:.<1300}"), count, expiry)
}

#[test]
fn c26_c34_time_entry_deletes_fewer_long_keys_from_format_15_on() {
    for (format, left) in [(3, 0), (9, 0), (15, 150)] {
        let mut machine = open(&Observed::new(), format);
        transact(&mut machine, long_puts("k", 250, TTL)).unwrap();
        pass(&mut machine, DUE);
        assert_eq!((machine.expiry.keys, count(&mut machine, None)), (left, ReadResponse::Count(0)), "{format}");
    }
}

#[test]
fn c26_c34_time_entry_ends_fewer_leases_with_long_keys_but_splits_none() {
    for (format, left) in [(3, [0; 3]), (9, [0; 3]), (15, [300, 150, 0])] {
        let mut machine = open(&Observed::new(), format);
        for kind in ["a", "b", "c"] {
            let lease = grant(&mut machine);
            transact(&mut machine, long_puts(kind, 150, Expiry::Lease(lease))).unwrap();
        }
        for (time, left) in (DUE..).zip(left) {
            pass(&mut machine, time);
            assert_eq!((machine.expiry.keys, machine.expiry.leases.len()), (left, left / 150), "{format}");
        }
    }
}

#[test]
fn c34_time_entry_catches_up_by_the_cost_of_the_added_keys() {
    for (added, deleted) in [(long_puts("more", 40, TTL), 140), (puts("more", 40, TTL), 104)] {
        let mut machine = open(&Observed::new(), 15);
        transact(&mut machine, long_puts("k", 300, TTL)).unwrap();
        pass(&mut machine, DUE);
        transact(&mut machine, added).unwrap();
        pass(&mut machine, DUE + 1);
        assert_eq!(machine.expiry.keys, 240 - deleted);
    }
}

#[test]
fn key_costs_are_the_same_after_a_format_switch_a_restart_and_a_snapshot() {
    let store = Observed::new();
    let mut original = open(&store, 9);
    transact(&mut original, long_puts("k", 1200, TTL)).unwrap();
    pass(&mut original, DUE);
    apply(&mut original, vec![membership(15)]);
    let hashes = with_copies(original, &store).map(|mut machine| {
        pass(&mut machine, DUE + 1);
        assert_eq!(machine.expiry.keys, 100);
        machine.state_hash()
    });
    assert_eq!(hashes, [hashes[0]; 3]);
}

#[test]
fn backlog_shrinks_however_fast_keys_are_added() {
    let mut machine = with_backlog(&Observed::new());
    transact(&mut machine, puts("more", 4000, Expiry::At(SECOND))).unwrap();
    pass(&mut machine, DUE + 1);
    assert_eq!((machine.expiry.keys, machine.is_overdue()), (500, true));
    pass(&mut machine, DUE + 2);
    assert_eq!((machine.expiry.keys, machine.is_overdue(), machine.next_deadline()), (0, false, None));
}

#[test]
fn due_keys_are_absent_before_they_are_deleted() {
    let mut machine = open(&Observed::new(), 9);
    transact(&mut machine, [puts("k", 2500, TTL), puts("stays", 1, Expiry::After(2 * SECOND))].concat()).unwrap();
    let before = pin(&mut machine);
    pass(&mut machine, DUE);
    let during = pin(&mut machine);
    assert_eq!((get(&mut machine, None, "k002000"), scan_all(&mut machine, None).len()), (Ok(None), 1));
    let ttl = machine.query(&encode_lookup(None, &ReadRequest::TimesToLive(vec![key("k002000")]))).unwrap();
    assert_eq!(decode_found(&ttl).unwrap().value, ReadResponse::TimesToLive(vec![None]));

    let conditions = vec![Condition::absent("k002000")];
    let then = vec![
        Step::put_with("k002000", "lock", Expiry::Keep),
        Step::increment("k002001", 7),
        Step::Get(key("k002002")),
        Step::del("k002003"),
        Step::Expire { key: key("k002004"), expiry: Expiry::Never },
    ];
    let taken =
        update(&mut machine, WriteRequest::Transaction(Transaction { conditions, then, otherwise: Vec::new() }));
    let Ok(WriteResponse::Transaction(outcome)) = taken else { panic!("unexpected {taken:?}") };
    let absent = [StepResult::Integer(7), StepResult::Value(None), StepResult::Removed(0), StepResult::Found(false)];
    assert_eq!(outcome.results[1..], absent);
    (1..=2).for_each(|later| pass(&mut machine, DUE + later));
    assert_eq!(get(&mut machine, None, "k002000").unwrap().map(|value| value.version), Some(1));
    let counts = [Some(before), Some(during), None].map(|at| count(&mut machine, at));
    assert_eq!((counts, machine.expiry.keys), ([2501, 1, 3].map(ReadResponse::Count), 1));
}

/// Returns the key counts found by a range query and by a scan's first page.
fn listed(machine: &mut LevelMachine, at: Option<Revision>) -> [usize; 2] {
    let range = ReadRequest::Range(Box::new(RangeQuery::new(KeyRange::all())));
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 9999, values: false };
    [range, ReadRequest::Open { scan, hold: SECOND }].map(|lookup| {
        match decode_found(&machine.query(&encode_lookup(at, &lookup)).unwrap()).unwrap().value {
            ReadResponse::Range(page) => page.records.len(),
            ReadResponse::Opened(page) => page.entries.len(),
            other => panic!("unexpected {other:?}"),
        }
    })
}

#[test]
fn revision_in_the_history_has_one_content_during_a_backlog() {
    let mut machine = open(&Observed::new(), 9);
    update(&mut machine, WriteRequest::History(HistoryCommand::Enable(Retention::default()))).unwrap();
    transact(&mut machine, puts("k", 2500, TTL)).unwrap();
    pass(&mut machine, DUE);
    let at = Some(Revision(machine.applied.0));
    let expect_all = |machine: &mut LevelMachine, when: &str| {
        assert_eq!((listed(machine, at), count(machine, at)), ([1500; 2], ReadResponse::Count(1500)), "{when}");
        assert!(get(machine, at, "k002000").unwrap().is_some(), "{when}");
    };
    expect_all(&mut machine, "while it is current");
    decode_answer(&machine.query(&encode_query(&Query::HoldForProcedure)).unwrap()).unwrap();
    assert!(machine.procedures().get(b"k002000", at).unwrap().is_none());
    expect_all(&mut machine, "while a procedure holds it");
    (1..=2).for_each(|later| pass(&mut machine, DUE + later));
    let newest = Revision(machine.applied.0);
    update(&mut machine, WriteRequest::History(HistoryCommand::Compact(newest))).unwrap();
    expect_all(&mut machine, "when only the pin remains");
}

/// Returns whether a range query and a scan, each for the first current key in a range, are told to retry.
fn must_wait(machine: &mut LevelMachine, range: KeyRange) -> [bool; 2] {
    let query = RangeQuery { limit: 1, ..RangeQuery::new(range.clone()) };
    let scan = ScanSpec { from: range.from, to: range.to, reverse: false, limit: 1, values: false };
    [ReadRequest::Range(Box::new(query)), ReadRequest::Open { scan, hold: SECOND }].map(|lookup| {
        match decode_found(&machine.query(&encode_lookup(None, &lookup)).unwrap()) {
            Ok(_) => false,
            Err(Error::Busy { .. }) => true,
            Err(error) => panic!("unexpected {error}"),
        }
    })
}

#[test]
fn c41_current_listing_waits_only_for_the_due_keys_in_its_range() {
    let mut machine = open(&Observed::new(), 9);
    update(&mut machine, WriteRequest::History(HistoryCommand::Enable(Retention::default()))).unwrap();
    transact(&mut machine, puts("a", 2000, Expiry::After(60 * SECOND))).unwrap();
    transact(&mut machine, puts("k", 2500, TTL)).unwrap();
    pass(&mut machine, DUE);
    // The later pages would be read at the same revision.
    assert_eq!(must_wait(&mut machine, KeyRange::all()), [true; 2]);
    assert_eq!(must_wait(&mut machine, KeyRange::key("k002000")), [true; 2]);
    assert_eq!(must_wait(&mut machine, KeyRange::prefix("a")), [false; 2]);
    assert_eq!(must_wait(&mut machine, KeyRange::key("k000000")), [false; 2]);
    assert_eq!(get(&mut machine, None, "k002000"), Ok(None));
    let held = decode_answer(&machine.query(&encode_query(&Query::Hold)).unwrap());
    assert!(matches!(held, Err(Error::Busy { .. })), "{held:?}");
    (1..=2).for_each(|later| pass(&mut machine, DUE + later));
    let snapshot = Some(pin(&mut machine));
    assert_eq!([None, snapshot].map(|at| count(&mut machine, at)), [2000, 2000].map(ReadResponse::Count));
    assert_eq!(must_wait(&mut machine, KeyRange::all()), [false; 2]);
}

#[test]
fn replicated_pin_has_one_content_during_a_backlog() {
    let mut machine = open(&Observed::new(), 9);
    transact(&mut machine, puts("k", 2500, TTL)).unwrap();
    pass(&mut machine, DUE);
    assert_eq!(listed(&mut machine, None), [0; 2]);
    update(&mut machine, WriteRequest::Pin { hold: SECOND, revision: None }).unwrap();
    // The scan would continue at the pinned revision.
    let pinned = Some(Revision(machine.applied.0));
    assert_eq!((must_wait(&mut machine, KeyRange::all()), listed(&mut machine, pinned)), ([true; 2], [1500; 2]));
}

#[test]
fn key_that_expired_after_it_was_read_is_a_conflict_once() {
    for range in [KeyRange::key("k002000"), KeyRange::prefix("k0020")] {
        let mut machine = with_backlog(&Observed::new());
        let mut write_if_unchanged = |revision| {
            let conditions = vec![Condition::unchanged(range.clone(), revision)];
            let then = vec![Step::put_with("k002000", "new", Expiry::Keep)];
            match update(
                &mut machine,
                WriteRequest::Transaction(Transaction { conditions, then, otherwise: Vec::new() }),
            ) {
                Ok(WriteResponse::Transaction(outcome)) => outcome,
                other => panic!("unexpected {other:?}"),
            }
        };
        let first = write_if_unchanged(Revision(2));
        assert!(!first.held && write_if_unchanged(first.revision).held);
    }
}

#[test]
fn lease_ends_at_once_beside_a_backlog_of_keys() {
    let mut machine = open(&Observed::new(), 9);
    let lease = grant(&mut machine);
    transact(&mut machine, [puts("k", 2500, TTL), puts("leased", 1500, Expiry::Lease(lease))].concat()).unwrap();
    pass(&mut machine, DUE);
    assert_eq!((machine.expiry.keys, machine.expiry.leases.len()), (1500, 0));
}

#[test]
fn backlog_survives_a_restart_and_a_snapshot() {
    let store = Observed::new();
    let mut original = with_backlog(&store);
    let lease = grant(&mut original);
    transact(&mut original, puts("leased", 300, Expiry::Lease(lease))).unwrap();
    let mut machines = with_copies(original, &store);
    for (time, left) in [(DUE + 1, 500), (DUE + 2, 300), (3 * DUE, 0)] {
        let hashes = machines.each_mut().map(|machine| {
            assert_eq!(count(machine, None), ReadResponse::Count(300));
            pass(machine, time);
            assert_eq!(machine.expiry.keys, left);
            machine.state_hash()
        });
        assert_eq!(hashes, [hashes[0]; 3]);
    }
}

#[test]
fn start_does_not_read_the_expiring_keys() {
    let store = Observed::new();
    let mut machine = open(&store, 3);
    let lease = grant(&mut machine);
    transact(&mut machine, [puts("k", 500, TTL), puts("leased", 500, Expiry::Lease(lease))].concat()).unwrap();
    apply(&mut machine, vec![membership(9)]);
    store.take(b"");
    let mut restarted = open(&store, 9);
    assert_eq!(store.take(b"dek").iter().map(|scan| scan.rows).sum::<usize>(), 2);
    assert_eq!((restarted.expiry.keys, restarted.state_hash()), (1000, machine.state_hash()));
    pass(&mut restarted, DUE);
    assert_eq!(count(&mut restarted, None), ReadResponse::Count(0));
}

#[test]
fn start_leaves_a_long_history_to_later_batches() {
    let store = Arc::new(Recording::without_updates(MapStore::new()));
    let history = || store.scan(&layout::all(layout::HISTORY), 1, 1).unwrap().len();
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    apply(&mut machine, vec![membership(9)]);
    transact(&mut machine, puts("k", 1000, Expiry::Never)).unwrap();
    pin(&mut machine);
    transact(&mut machine, clear(None)).unwrap();
    // This store returns three rows per scan.
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let pinned = pin(&mut machine);
    assert_eq!((history(), count(&mut machine, Some(pinned))), (1, ReadResponse::Count(0)));
    (0..100).for_each(|_| drop(apply(&mut machine, vec![Entry::noop()])));
    assert_eq!(history(), 0);
}

#[test]
fn expiry_resumes_behind_the_rows_that_it_has_deleted() {
    let store = Observed::new();
    let mut machine = with_backlog(&store);
    store.take(b"");
    pass(&mut machine, DUE + 1);
    assert!(store.take(b"e")[0].from.ends_with(b"k001000"));

    let mut machine = open(&store, 9);
    let lease = grant(&mut machine);
    transact(&mut machine, puts("leased", 10_005, Expiry::Lease(lease))).unwrap();
    pass(&mut machine, 3 * DUE);
    store.take(b"");
    pass(&mut machine, 3 * DUE + 1);
    assert!(store.take(b"k")[0].from.ends_with(b"leased009999"));
    assert_eq!((machine.expiry.keys, machine.expiry.leases.len()), (0, 0));
}

#[test]
fn count_and_clear_copy_no_values() {
    let store = Observed::new();
    let mut machine = open(&store, 9);
    transact(&mut machine, puts("k", 2000, Expiry::Never)).unwrap();
    store.take(b"");
    assert_eq!(count(&mut machine, None), ReadResponse::Count(2000));
    assert_eq!(transact(&mut machine, clear(None)).unwrap().results, [StepResult::Removed(2000)]);
    let scans = store.take(b"d");
    assert!(!scans.is_empty() && scans.iter().all(|scan| !scan.is_copy));
}

fn pass_lightly(machine: &mut LevelMachine, millis: u64) {
    apply(machine, vec![Entry::light_time(LogTime::from_millis(millis))]);
}

#[test]
fn c27_only_deadlines_after_the_switch_to_format_19_use_its_resolution() {
    let mut machine = open(&Observed::new(), 15);
    transact(&mut machine, puts("before", 1, TTL)).unwrap();
    apply(&mut machine, vec![membership(19)]);
    transact(&mut machine, puts("after", 2, TTL)).unwrap();
    for (time, keys) in [(1004, 3), (1005, 1), (DUE - 1, 1), (DUE, 0)] {
        pass_lightly(&mut machine, time);
        assert_eq!(machine.expiry.keys, keys, "at {time} ms");
    }
}

#[test]
fn c27_light_time_entries_start_a_backlog_and_leave_it_to_the_others() {
    let store = Observed::new();
    let mut machine = open(&store, 19);
    transact(&mut machine, puts("k", 1030, TTL)).unwrap();
    transact(&mut machine, puts("later", 1, Expiry::After(2 * SECOND))).unwrap();
    pass_lightly(&mut machine, DUE);
    assert_eq!((machine.expiry.keys, machine.is_overdue()), (31, true));
    let hashes = with_copies(machine, &store).map(|mut machine| {
        pass_lightly(&mut machine, 2 * DUE);
        assert_eq!(machine.expiry.keys, 31);
        assert_eq!(count(&mut machine, None), ReadResponse::Count(0), "due keys are hidden");
        pass(&mut machine, 2 * DUE);
        assert_eq!((machine.expiry.keys, machine.next_deadline()), (0, None));
        machine.state_hash()
    });
    assert!(hashes[0].is_some() && hashes.iter().all(|hash| *hash == hashes[0]));
}
