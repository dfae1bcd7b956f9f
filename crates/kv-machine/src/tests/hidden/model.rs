//! Compares a machine that hides nearly every cleared range with one that deletes each range at once.

use coracle_kv::{
    ChangeStream, WatchSpec,
    history::{Operand, Relation},
    procedure::StateReader,
};
use coracle_tables::batch::SHARED_BYTES_MIN;
use coracle_test_scope::quick_or_full;
use futures_util::{FutureExt, StreamExt};
use proptest::{collection::vec, prelude::*, sample::Index as Pick, test_runner::RngSeed};

use super::*;

#[derive(Clone, Debug)]
enum Action {
    Apply(Vec<Entry>),
    /// Compacts the history up to one of its revisions.
    Compact(Pick),
    ToggleHold,
    Watch(KeyRange),
    BeginSnapshot,
    ReadSnapshot(usize),
    /// Crashes, and loses some recent batches.
    Restart(Pick),
    Idle,
}

/// The state hash and the snapshot digest.
type Hashes = (Option<u64>, Option<u128>);

struct World {
    hiding: LevelMachine,
    store: Arc<Recording>,
    eager: LevelMachine,
    log: Vec<Entry>,
    held: Option<Revision>,
    watchers: Vec<Watcher>,
    /// A snapshot, its bytes so far, its index, and the hashes at that index.
    snapshot: Option<(snapshot::Source, Vec<u8>, Index, Hashes)>,
    has_begun_snapshot: bool,
}

/// Watches both machines. Like a client, it falls back to the history on the hiding one.
struct Watcher {
    range: KeyRange,
    streams: [ChangeStream; 2],
    seen: [Vec<(Revision, Change)>; 2],
    position: Revision,
}

fn open(store: Arc<dyn KvStore>) -> LevelMachine {
    let options = LevelOptions { write_bytes_max: 2000, ..LevelOptions::default() };
    let mut machine = LevelMachine::open(store, options).unwrap();
    machine.past.hidden.pace = Pace { early_keys: 0, late_keys: 1, step: 2 };
    machine
}

fn watch(machine: &LevelMachine, range: &KeyRange, after: Revision) -> ChangeStream {
    machine.changes().watch(WatchSpec { range: range.clone(), after: Some(after), values: true })
}

fn digest(machine: &LevelMachine) -> Option<u128> {
    let mut source = machine.source().with_digest();
    read_all(&mut source, 1 << 20);
    source.digest()
}

impl Watcher {
    /// Takes all available changes. Returns `false` if the history no longer has those that it needs.
    fn poll(&mut self, machine: &mut LevelMachine) -> bool {
        while let Some(Some(Ok(item))) = self.streams[1].next().now_or_never() {
            self.seen[1].extend(item.changes.into_iter().map(|change| (item.revision, change)));
        }
        while let Some(item) = self.streams[0].next().now_or_never() {
            match item.unwrap() {
                Ok(item) => {
                    self.position = item.revision;
                    self.seen[0].extend(item.changes.into_iter().map(|change| (item.revision, change)));
                    continue;
                }
                Err(Error::Compacted { after, .. }) => {
                    let Ok((events, next)) = events(machine, &self.range, after.0 + 1) else {
                        assert!(machine.past.history.span().is_none_or(|(floor, _)| floor > after.0 + 1));
                        return false;
                    };
                    assert!(next.0 > after.0 + 1, "the watcher would spin");
                    self.seen[0].extend(events.into_iter().map(|event| (event.revision, event.change)));
                    self.position = Revision(next.0 - 1);
                }
                Err(error) => assert_eq!(error, Error::Closed),
            }
            self.streams[0] = watch(machine, &self.range, self.position);
        }
        self.seen.iter_mut().for_each(|seen| seen.sort_by_key(|(revision, change)| (*revision, change.key().clone())));
        let is_due = |(revision, _): &&(Revision, Change)| *revision <= self.position;
        assert_eq!(self.seen[0], self.seen[1].iter().filter(is_due).cloned().collect::<Vec<_>>());
        assert!(!machine.past.hidden.is_empty() || self.seen[0] == self.seen[1], "the watcher is stuck");
        true
    }
}

impl World {
    fn new(has_history: bool) -> World {
        let store = Arc::new(Recording::new(MapStore::new()));
        let hiding = open(store.clone());
        let eager = machine();
        let mut world = World {
            hiding,
            store,
            eager,
            log: vec![],
            held: None,
            watchers: vec![],
            snapshot: None,
            has_begun_snapshot: false,
        };
        let mut entries = vec![membership(FORMAT)];
        entries.extend(has_history.then(|| entry(enable_history())));
        world.apply(entries);
        world
    }

    fn apply(&mut self, mut entries: Vec<Entry>) {
        // Time entries are generated as steps.
        let mut time = self.eager.expiry.time();
        for entry in &mut entries {
            if let Some(step) = entry.log_time() {
                time = time.after(step.since(LogTime::ZERO));
                *entry = Entry::time(time);
            }
        }
        self.log.extend(entries.clone());
        let decode = |reply: &Bytes| match decode_updated(reply) {
            Ok(WriteResponse::History(status)) => format!("{:?}", status.map(|it| (it.oldest, it.latest))),
            Err(Error::Protocol(_)) => format!("{:?}", decode_reply(reply)),
            other => format!("{other:?}"),
        };
        let replies = [&mut self.hiding, &mut self.eager]
            .map(|machine| run(machine, entries.clone()).iter().map(decode).collect::<Vec<_>>());
        assert_eq!(replies[0], replies[1]);
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Apply(entries) => self.apply(entries),
            Action::Compact(pick) => {
                let Some((floor, last)) = self.eager.past.history.span() else { return };
                let revision = Revision(floor + pick.index((last - floor + 1) as usize) as u64);
                self.apply(vec![entry(WriteRequest::History(HistoryCommand::Compact(revision)))]);
            }
            Action::ToggleHold => {
                let held = self.held.take();
                for machine in [&mut self.hiding, &mut self.eager] {
                    match held {
                        Some(revision) => drop(query(machine, Query::Release(revision))),
                        None => self.held = Some(pin(machine)),
                    }
                }
            }
            Action::Watch(range) => {
                let position = Revision(self.eager.applied.0);
                let streams = [&self.hiding, &self.eager].map(|machine| watch(machine, &range, position));
                self.watchers.push(Watcher { range, streams, seen: Default::default(), position });
            }
            Action::BeginSnapshot if self.snapshot.is_none() => {
                self.has_begun_snapshot = true;
                let hashes = (self.hiding.state_hash(), digest(&self.hiding));
                self.snapshot = Some((self.hiding.source().with_digest(), Vec::new(), self.hiding.applied, hashes));
            }
            Action::BeginSnapshot => {}
            Action::ReadSnapshot(pieces) => (0..pieces).for_each(|_| self.read_snapshot()),
            Action::Restart(pick) => {
                if self.held.is_some() {
                    self.act(Action::ToggleHold);
                }
                let hash = self.hiding.state_hash();
                let mut maps = self.store.boundaries();
                self.store = Arc::new(Recording::new(MapStore::from(maps.swap_remove(pick.index(maps.len())))));
                (self.hiding, self.snapshot) = (open(self.store.clone()), None);
                catch_up(&mut self.hiding, &self.log);
                assert_eq!(self.hiding.state_hash(), hash);
            }
            Action::Idle => assert_eq!(self.hiding.maintain().unwrap(), Health::Fine),
        }
    }

    /// Reads a snapshot piece. A complete snapshot is installed in another replica, which must then agree.
    fn read_snapshot(&mut self) {
        let Some((mut source, mut bytes, index, hashes)) = self.snapshot.take() else { return };
        if let Some(piece) = source.read(30).unwrap() {
            bytes.extend_from_slice(&piece);
            self.snapshot = Some((source, bytes, index, hashes));
            return;
        }
        let mut copy = open(Arc::new(MapStore::new()));
        install(&mut copy, index, &bytes).unwrap();
        assert_eq!((copy.state_hash(), source.digest()), hashes);
        catch_up(&mut copy, &self.log);
        assert_eq!((copy.state_hash(), digest(&copy)), (self.hiding.state_hash(), digest(&self.hiding)));
    }

    /// Checks that no read can tell the machines apart.
    fn check(&mut self, range: &KeyRange, pick: Pick) {
        let World { hiding, eager, held, .. } = self;
        let span = eager.past.history.span();
        let applied = eager.applied.0;
        let past = span.map(|(floor, last)| Revision(floor + pick.index((last - floor + 1) as usize) as u64));
        let pinned = (0..=applied).filter(|revision| eager.past.pins.is_replicated(*revision)).map(Revision);
        for at in [None, *held, past].into_iter().chain(pinned.map(Some).collect::<Vec<_>>()) {
            let keys: Vec<Bytes> = (0..KEYS).map(name).collect();
            let descending = pick.index(2) == 1;
            let list = RangeQuery { limit: 2, count: true, descending, ..RangeQuery::new(range.clone()) };
            let lookups = [ReadRequest::Range(Box::new(list)), ReadRequest::Count(range.clone())];
            let leases = LEASES.map(ReadRequest::Lease);
            let mut queries: Vec<_> = lookups.iter().chain(&leases).map(|it| encode_lookup(at, it)).collect();
            queries.push(encode_query(&Query::ContainsMany { at, keys: keys.clone() }));
            queries.push(encode_query(&Query::GetMany { at, keys }));
            queries.push(encode_query(&Query::GetMany { at, keys: vec![name(pick.index(KEYS.into()) as u8)] }));
            for query in queries {
                let answers = [&mut *hiding, &mut *eager].map(|machine| {
                    machine.set_current_time(Some(machine.log_time()));
                    machine.query(&query).unwrap()
                });
                assert_eq!(answers[0], answers[1], "{query:?}");
            }
            assert_eq!(scan_all(hiding, at), scan_all(eager, at));
            let page = |machine: &LevelMachine| machine.procedures().page(range, descending, 99, at);
            assert_eq!(page(hiding), page(eager));
        }
        if let Some(first) = past {
            let (found, next) = events(hiding, range, first.0).unwrap();
            let (mut expected, end) = events(eager, range, first.0).unwrap();
            expected.retain(|event| event.revision < next);
            assert_eq!(found, expected);
            assert!(next == end || !hiding.past.hidden.is_empty());
        }
        self.watchers.retain_mut(|watcher| watcher.poll(hiding));
    }

    /// Reclaims everything, and checks that the machines then have the same totals and rows.
    fn finish(mut self) {
        while self.hiding.is_overdue() {
            self.apply(vec![Entry::time(LogTime::ZERO)]);
            self.read_snapshot();
        }
        self.watchers.retain_mut(|watcher| watcher.poll(&mut self.hiding));
        while self.snapshot.is_some() {
            self.read_snapshot();
        }
        if self.held.is_some() {
            self.act(Action::ToggleHold);
        }
        assert_eq!(self.hiding.size().get(), self.eager.size().get());
        // Versions that were kept only for a snapshot remain if history is enabled before they are collected.
        let floor = self.eager.past.history.span().filter(|_| self.has_begun_snapshot).map_or(0, |(floor, _)| floor);
        let is_compared = |row: &[u8]| row[0] != b'h' || u64::from_be_bytes(*row.last_chunk().unwrap()) >= floor;
        let rows = [&mut self.hiding, &mut self.eager].map(|machine| {
            (0..40).for_each(|_| assert_eq!(machine.maintain().unwrap(), Health::Fine));
            let all = layout::RowScan::new(&*machine.kv, coracle_storage::ScanRange::all()).map(Result::unwrap);
            let rows: Page = all.filter(|(row, _)| b"adehjklnxz".contains(&row[0]) && is_compared(row)).collect();
            // A revision's changes are in a different order.
            let (changes, others): (Page, Page) = rows.into_iter().partition(|(row, _)| row[0] == b'j');
            (changes.len(), others, machine.past.blocks.count(&*machine.kv, &KeyRange::all()).unwrap())
        });
        assert_eq!(rows[0], rows[1]);
    }
}

fn catch_up(machine: &mut LevelMachine, log: &[Entry]) {
    for entry in &log[machine.applied.0 as usize..] {
        run(machine, vec![entry.clone()]);
    }
}

const KEYS: u8 = 12;
const LEASES: [LeaseId; 2] = [LeaseId(1 << 40), LeaseId(1 << 41)];

fn name(number: u8) -> Bytes {
    vec![number / 3, number % 3].into()
}

fn keys() -> impl Strategy<Value = Bytes> + Clone {
    (0..KEYS).prop_map(name)
}

fn ranges() -> impl Strategy<Value = KeyRange> + Clone {
    let bound =
        || prop_oneof![Just(Bound::Unbounded), keys().prop_map(Bound::Included), keys().prop_map(Bound::Excluded)];
    (bound(), bound()).prop_map(|(from, to)| KeyRange { from, to })
}

fn transactions() -> impl Strategy<Value = WriteRequest> {
    let expiry = prop_oneof![
        4 => Just(Expiry::Never),
        1 => Just(Expiry::Keep),
        1 => (1..900_u64).prop_map(|ttl| Expiry::After(Duration::from_millis(ttl))),
        1 => prop::sample::select(&LEASES[..]).prop_map(Expiry::Lease),
    ];
    let condition = prop_oneof![
        keys().prop_map(Condition::Exists),
        (ranges(), 0..3_u64).prop_map(|(range, it)| Condition::Compare(range, Relation::Equal, Operand::Version(it))),
    ];
    let read = (ranges(), any::<[bool; 2]>(), 1..9_u64, prop::option::weighted(0.3, 1..30_u64));
    let step = prop_oneof![
        4 => (keys(), expiry.clone()).prop_map(|(key, expiry)| Step::Put { key, value: "1".into(), expiry }),
        4 => (ranges(), prop::option::weighted(0.3, 0..6_u32), any::<bool>())
            .prop_map(|(range, limit, reverse)| Step::Clear { range, limit, reverse }),
        1 => keys().prop_map(Step::Get),
        1 => keys().prop_map(Step::Delete),
        1 => keys().prop_map(|key| Step::Increment(key, 1)),
        1 => (keys(), expiry.clone()).prop_map(|(key, expiry)| Step::Expire { key, expiry }),
        1 => condition.clone().prop_map(|it| Step::If { conditions: vec![it], then: 0, otherwise: 0 }),
        2 => read.prop_map(|(range, [values, descending], limit, revision)| {
            let revision = revision.map(Revision);
            let all = RangeQuery::new(range);
            Step::Range(Box::new(RangeQuery { values, descending, limit, revision, count: true, ..all }))
        }),
    ];
    let value = prop_oneof![3 => Just(Bytes::from("2")), 1 => Just(Bytes::from("3".repeat(SHARED_BYTES_MIN)))];
    let fill = vec((keys(), value, expiry), 6..14).prop_map(|puts| {
        steps(puts.into_iter().map(|(key, value, expiry)| Step::Put { key, value, expiry }).collect())
    });
    let mixed = (vec(condition, 0..2), vec(step, 1..5)).prop_map(|(conditions, then)| {
        WriteRequest::Transaction(Transaction { conditions, otherwise: then[1..].to_vec(), then })
    });
    prop_oneof![fill, mixed]
}

fn actions() -> impl Strategy<Value = Action> {
    let lease = || prop::sample::select(&LEASES[..]);
    let hold = (1..900_u64).prop_map(|hold| WriteRequest::Pin { hold: Duration::from_millis(hold), revision: None });
    let put = |key| Entry::command(encode_command(&txn(vec![Op::Put { key, value: "3".into() }])));
    let entries = prop_oneof![
        24 => transactions().prop_map(entry),
        3 => keys().prop_map(put),
        8 => (0..150_u64).prop_map(|step| Entry::time(LogTime::from_millis(step))),
        8 => (lease(), 1..2000_u64)
            .prop_map(|(id, ttl)| entry(WriteRequest::GrantWithId(id, Duration::from_millis(ttl)))),
        2 => lease().prop_map(|id| entry(WriteRequest::Revoke(id))),
        1 => hold.prop_map(entry),
        1 => prop_oneof![Just(enable_history()), Just(WriteRequest::History(HistoryCommand::Disable))].prop_map(entry),
    ];
    prop_oneof![
        12 => vec(entries, 1..5).prop_map(Action::Apply),
        1 => any::<Pick>().prop_map(Action::Compact),
        1 => Just(Action::ToggleHold),
        2 => ranges().prop_map(Action::Watch),
        2 => Just(Action::BeginSnapshot),
        2 => (1..12_usize).prop_map(Action::ReadSnapshot),
        1 => any::<Pick>().prop_map(Action::Restart),
        1 => Just(Action::Idle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: quick_or_full(32, 256),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn hiding_a_range_looks_like_deleting_it(
        actions in vec((actions(), ranges(), any::<Pick>()), 1..30),
        has_history in prop::bool::weighted(0.7),
    ) {
        let mut world = World::new(has_history);
        for (action, range, pick) in actions {
            world.act(action);
            world.check(&range, pick);
        }
        world.finish();
    }
}
