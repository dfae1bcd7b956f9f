//! MVCC history, compared with a model that keeps every state.

use std::{collections::BTreeMap, time::Duration};

use coracle_kv::{
    Change, Condition, Expiry, KeyRange, LeaseId, ReadRequest, ReadResponse, Step, StepResult, Transaction, WatchSpec,
    WriteRequest, WriteResponse,
    history::{
        Event, EventPage, EventQuery, HistoryCommand, LEASE_EXISTS, Operand, Position, RangePage, RangeQuery, Record,
        Relation, Retention, SortBy,
    },
};
use coracle_test_scope::quick_or_full;
use proptest::{collection::vec, prelude::*};

use super::{limits::membership, *};
use crate::{
    command::{decode_found, decode_updated, encode_lookup, encode_update},
    past::history,
};

type State = BTreeMap<Bytes, Record>;

pub(super) fn entry(update: WriteRequest) -> Entry {
    Entry::command(encode_update(&update, None))
}

pub(super) fn steps(then: Vec<Step>) -> WriteRequest {
    WriteRequest::Transaction(Transaction { then, ..Transaction::default() })
}

pub(super) fn run(machine: &mut LevelMachine, entries: Vec<Entry>) -> Vec<Bytes> {
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries)], &mut replies).unwrap();
    replies
}

fn update(machine: &mut LevelMachine, update: WriteRequest) -> coracle_kv::Result<WriteResponse> {
    decode_updated(&run(machine, vec![entry(update)])[0])
}

pub(super) fn look_up<T: TryFrom<ReadResponse, Error = Error>>(
    machine: &mut LevelMachine,
    lookup: ReadRequest,
) -> coracle_kv::Result<T> {
    decode_found(&machine.query(&encode_lookup(None, &lookup)).unwrap())?.value.try_into()
}

fn with_history(kv: Arc<dyn KvStore>, retention: Retention) -> LevelMachine {
    let mut machine = LevelMachine::open(kv, LevelOptions::default()).unwrap();
    run(&mut machine, vec![membership(9), entry(WriteRequest::History(HistoryCommand::Enable(retention)))]);
    machine
}

fn rows(machine: &LevelMachine, kind: u8) -> usize {
    layout::RowScan::new(&*machine.kv, layout::all(kind)).count()
}

fn events(machine: &mut LevelMachine, range: &KeyRange, first: u64) -> coracle_kv::Result<Vec<Event>> {
    let mut all = Vec::new();
    let mut from = Position::before(Revision(first));
    loop {
        let query = EventQuery { range: range.clone(), from, values: true, previous: true };
        let page: EventPage = look_up(machine, ReadRequest::Events(query))?;
        all.extend(page.events);
        if !page.more {
            return Ok(all);
        }
        from = page.next;
    }
}

#[derive(Clone, Debug)]
enum Action {
    /// Transactions in one batch. Each puts or deletes keys in ascending order.
    Write(Vec<BTreeMap<u8, Option<u8>>>),
    Clear(KeyRange),
    /// Compacts this many changes before the last one.
    Compact(usize),
    /// Holds a client's snapshot, or releases it.
    TogglePin,
    Restart,
    /// Starts a snapshot, or installs the one that was started in a second replica.
    ToggleSnapshot,
    Idle,
}

fn name(number: u8) -> Bytes {
    vec![number / 4, number % 4].into()
}

fn range() -> impl Strategy<Value = KeyRange> + Clone {
    prop_oneof![
        Just(KeyRange::all()),
        (0..24_u8).prop_map(|key| KeyRange::key(name(key))),
        (0..24_u8, 0..24_u8).prop_map(|(from, to)| KeyRange::new(name(from)..name(to))),
    ]
}

fn action() -> impl Strategy<Value = Action> {
    // Few keys get many versions.
    let key = prop_oneof![0..2_u8, 0..24_u8];
    let writes = prop::collection::btree_map(key, prop::option::weighted(0.7, 0..3_u8), 1..6);
    prop_oneof![
        10 => vec(writes, 1..12).prop_map(Action::Write),
        1 => range().prop_map(Action::Clear),
        2 => (0..30_usize).prop_map(Action::Compact),
        1 => Just(Action::TogglePin),
        1 => Just(Action::Restart),
        2 => Just(Action::ToggleSnapshot),
        1 => Just(Action::Idle),
    ]
}

fn range_query() -> impl Strategy<Value = RangeQuery> {
    let sort_by =
        prop::sample::select(&[SortBy::Key, SortBy::Version, SortBy::Created, SortBy::Modified, SortBy::Value][..]);
    let limit = prop_oneof![0..5_u64, Just(u64::MAX)];
    (range(), limit, any::<[bool; 2]>(), sort_by, prop_oneof![Just(0), 0..60_u64]).prop_map(
        |(range, limit, [values, descending], sort_by, first)| {
            let modified = (Revision(first), Revision(u64::MAX));
            RangeQuery { limit, values, count: true, sort_by, descending, modified, ..RangeQuery::new(range) }
        },
    )
}

/// Every state since history was enabled, by the revision that produced it.
struct Model {
    states: BTreeMap<u64, State>,
    events: Vec<Event>,
    floor: u64,
}

impl Model {
    fn latest(&self) -> (u64, &State) {
        self.states.last_key_value().map(|(revision, state)| (*revision, state)).unwrap()
    }

    fn write(&mut self, revision: Revision, writes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let mut state = self.latest().1.clone();
        let events = self.events.len();
        for (key, value) in writes {
            let previous = state.remove(&key);
            let (created, version) =
                previous.as_ref().map_or((revision, 1), |it| (it.value.created, it.value.version + 1));
            let change = match value.map(|value| Value { value, created, modified: revision, version }) {
                Some(value) => {
                    state.insert(key.clone(), Record { key: key.clone(), value: value.clone(), lease: None });
                    Change::Put { key, value }
                }
                None if previous.is_some() => Change::Deleted { key },
                None => continue,
            };
            self.events.push(Event { revision, change, lease: None, previous });
        }
        if self.events.len() > events {
            self.states.insert(revision.0, state);
        }
    }

    fn read(&self, query: &RangeQuery) -> coracle_kv::Result<RangePage> {
        let latest = Revision(self.latest().0);
        let revision = query.revision.map_or(u64::MAX, |it| it.0);
        if revision < self.floor {
            return Err(Error::Compacted { after: Revision(revision), oldest: Revision(self.floor) });
        }
        let state = self.states.range(..=revision).next_back().unwrap().1;
        let mut records: Vec<Record> = state.values().filter(|it| query.range.contains(&it.key)).cloned().collect();
        let count = records.len() as u64;
        records.retain(|record| record.value.modified >= query.modified.0);
        records.sort_by(|one, other| query.compare(one, other));
        let more = records.len() as u64 > query.limit;
        records.truncate(query.limit.try_into().unwrap());
        records.iter_mut().filter(|_| !query.values).for_each(|record| record.value.value.clear());
        Ok(RangePage { records, more, count, latest })
    }

    /// Checks a query, and a watch on its range, at the floor and nearby revisions.
    fn check(&self, machine: &mut LevelMachine, query: &RangeQuery) {
        let floor = self.floor;
        let latest = self.latest().0;
        for revision in [None, Some(floor - 1), Some(floor), Some(floor.midpoint(latest)), Some(latest)] {
            let query = RangeQuery { revision: revision.map(Revision), ..query.clone() };
            assert_eq!(look_up(machine, ReadRequest::Range(Box::new(query.clone()))), self.read(&query), "{query:?}");
            let Some(first) = revision else { continue };
            let is_wanted = |event: &&Event| event.revision.0 >= first && query.range.contains(event.change.key());
            let expected = (first >= floor).then(|| self.events.iter().filter(is_wanted).cloned().collect::<Vec<_>>());
            assert_eq!(events(machine, &query.range, first).ok(), expected, "from {first}");
        }
    }

    /// Checks that no rows remain below the floor without readers, and none at all once history is disabled.
    fn check_cleanup(&self, machine: &mut LevelMachine) {
        (0..3).for_each(|_| assert_eq!(machine.maintain().unwrap(), Health::Fine));
        let kept = || self.events.iter().filter(|event| event.revision.0 >= self.floor);
        assert_eq!(rows(machine, history::CHANGE), kept().count());
        assert_eq!(rows(machine, layout::HISTORY), kept().filter(|event| event.previous.is_some()).count());
        update(machine, WriteRequest::History(HistoryCommand::Disable)).unwrap();
        (0..3).for_each(|_| assert_eq!(machine.maintain().unwrap(), Health::Fine));
        assert_eq!([history::CHANGE, layout::HISTORY, b'b', history::EXTENT].map(|it| rows(machine, it)), [0; 4]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(quick_or_full(32, 256)))]

    #[test]
    fn history_matches_the_model_across_compactions_restarts_and_snapshots(
        actions in vec((action(), range_query()), 1..25),
    ) {
        let kv: Arc<dyn KvStore> = Arc::new(MapStore::new());
        let mut machine = with_history(kv.clone(), Retention::default());
        let mut model = Model { states: BTreeMap::from([(2, State::new())]), events: Vec::new(), floor: 2 };
        let mut pinned = None;
        let mut snapshot = None;
        for (action, read) in actions {
            let next = machine.applied.0 + 1;
            match action {
                Action::Write(transactions) => {
                    let mut entries = Vec::new();
                    for (revision, writes) in (next..).zip(transactions) {
                        let writes = writes.iter().map(|(key, value)| (name(*key), value.map(|it| Bytes::from(vec![it]))));
                        model.write(Revision(revision), writes.clone());
                        let step = |(key, value): (Bytes, Option<Bytes>)| value.map_or(Step::del(&key), |it| Step::put(&key, it));
                        entries.push(entry(steps(writes.map(step).collect())));
                    }
                    run(&mut machine, entries);
                }
                Action::Clear(range) => {
                    let keys: Vec<_> = model.latest().1.keys().filter(|key| range.contains(key)).cloned().collect();
                    model.write(Revision(next), keys.into_iter().map(|key| (key, None)));
                    update(&mut machine, steps(vec![Step::clear(range)])).unwrap();
                }
                Action::Compact(back) => {
                    let floor = model.states.keys().rev().nth(back).copied().unwrap_or(0);
                    let compacted = update(&mut machine, WriteRequest::History(HistoryCommand::Compact(Revision(floor))));
                    prop_assert_eq!(compacted.is_ok(), floor > model.floor);
                    model.floor = model.floor.max(floor);
                }
                Action::TogglePin => match pinned.take() {
                    None => pinned = Some((pin(&mut machine), scan_all(&mut machine, None))),
                    Some((revision, keys)) => {
                        prop_assert_eq!(scan_all(&mut machine, Some(revision)), keys);
                        query(&mut machine, Query::Release(revision)).unwrap();
                    }
                },
                Action::Restart => {
                    (pinned, snapshot) = (None, None);
                    machine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
                }
                Action::ToggleSnapshot => match snapshot.take() {
                    None => {
                        let copy = Model { states: model.states.clone(), events: model.events.clone(), ..model };
                        snapshot = Some((machine.snapshot().unwrap(), machine.applied, machine.state_hash(), copy));
                    }
                    Some((mut source, index, hash, model)) => {
                        let mut other = self::machine();
                        install(&mut other, index, &read_all(&mut *source, 64)).unwrap();
                        prop_assert_eq!(other.state_hash(), hash);
                        model.check(&mut other, &read);
                        other.maintain().unwrap();
                        model.check(&mut other, &read);
                    }
                },
                Action::Idle => assert_eq!(machine.maintain().unwrap(), Health::Fine),
            }
            model.check(&mut machine, &read);
            // A transaction sees the same result, including at a past revision.
            for revision in [None, Some(Revision(model.floor))] {
                let read = RangeQuery { revision, ..read.clone() };
                let outcome: coracle_kv::Outcome = update(&mut machine, steps(vec![Step::Range(Box::new(read.clone()))]))?.try_into()?;
                prop_assert_eq!(outcome.results, [StepResult::Range(model.read(&read)?)]);
            }
        }
        drop(snapshot);
        pinned.map(|(revision, _)| query(&mut machine, Query::Release(revision)));
        model.check_cleanup(&mut machine);
    }
}

#[test]
fn writes_compact_what_exceeds_the_retention() {
    let retention = Retention { age: Duration::from_secs(60), bytes: 100_000 };
    let mut machine = with_history(Arc::new(MapStore::new()), retention);
    for _ in 0..1000 {
        update(&mut machine, steps(vec![Step::put("key", [0; 1000])])).unwrap();
    }
    let status = machine.past.history.status().unwrap();
    assert!((90_000..=102_000).contains(&status.bytes), "{status:?}");
    assert!((85..=100).contains(&rows(&machine, layout::HISTORY)));

    for second in 1..=200 {
        let put = entry(steps(vec![Step::put("small", "")]));
        run(&mut machine, vec![Entry::time(LogTime::from_millis(1000 * second)), put]);
    }
    let oldest = machine.past.history.status().unwrap().oldest.0;
    assert!((61..=63).contains(&events(&mut machine, &KeyRange::all(), oldest).unwrap().len()));
}

#[test]
fn count_of_a_large_range_reads_only_its_ends() {
    let mut machine = in_format_9();
    update(&mut machine, steps((0..=255).map(|number| Step::put([number], "")).collect())).unwrap();
    update(&mut machine, WriteRequest::History(HistoryCommand::Enable(Retention::default()))).unwrap();
    let range = KeyRange::new([10]..[201]);
    assert_eq!(machine.past.blocks.count(&*machine.kv, &range).unwrap(), None, "the older keys are not counted yet");
    assert_eq!(look_up(&mut machine, ReadRequest::Count(range.clone())), Ok(191_u64));
    machine.maintain().unwrap();
    // Deleting keys directly in the store, without updating the blocks, reveals which rows a count reads.
    let hidden = [100, 101].map(|number| KvOp::Delete(layout::data_key(&[number])));
    machine.kv.write(hidden.into(), machine.applied).unwrap();
    assert_eq!(look_up(&mut machine, ReadRequest::Count(range)), Ok(191_u64));
}

fn in_format_9() -> LevelMachine {
    let mut machine = machine();
    run(&mut machine, vec![membership(9)]);
    machine
}

#[test]
fn nested_conditions_see_the_state_before_the_transaction() {
    let mut machine = in_format_9();
    let is_new = |key| vec![Condition::Compare(KeyRange::key(key), Relation::Equal, Operand::Version(0))];
    let choose = |conditions, then, otherwise| Transaction { conditions, then, otherwise }.into_steps();
    let inner = choose(vec![Condition::Exists(key("a"))], vec![Step::put("x", "")], vec![Step::put("b", "")]);
    let outer = choose(is_new("a"), inner.collect(), vec![Step::put("y", "")]);
    let all = [Step::put("a", "")].into_iter().chain(outer).chain([Step::put("c", "")]).collect();
    let outcome: coracle_kv::Outcome = update(&mut machine, steps(all)).unwrap().try_into().unwrap();
    let [done, held, failed] = [StepResult::Done, StepResult::Branch(true), StepResult::Branch(false)];
    assert_eq!(outcome.results, [done.clone(), held, failed, done.clone(), done]);
    assert!(scan_all(&mut machine, None).iter().map(|(key, _)| key).eq(["a", "b", "c"]));
}

#[test]
fn chosen_lease_ids_survive_a_snapshot_and_are_skipped_by_automatic_ones() {
    let mut machine = in_format_9();
    let ttl = Duration::from_secs(9);
    for id in [u64::MAX, 5] {
        assert_eq!(
            update(&mut machine, WriteRequest::GrantWithId(LeaseId(id), ttl)),
            Ok(WriteResponse::Granted(LeaseId(id)))
        );
    }
    assert_eq!(
        update(&mut machine, WriteRequest::GrantWithId(LeaseId(5), ttl)),
        Err(Error::Rejected(LEASE_EXISTS.to_owned()))
    );
    assert_eq!(update(&mut machine, WriteRequest::Grant(ttl)), Ok(WriteResponse::Granted(LeaseId(5 | 1 << 56))));
    let put = Step::Put { key: key("a"), value: key("1"), expiry: Expiry::Lease(LeaseId(u64::MAX)) };
    update(&mut machine, steps(vec![put])).unwrap();
    let mut other = self::machine();
    install(&mut other, machine.applied, &read_all(&mut *machine.snapshot().unwrap(), 1 << 20)).unwrap();
    assert_eq!(update(&mut other, WriteRequest::Revoke(LeaseId(u64::MAX))), Ok(WriteResponse::Revoked(1)));
}

#[test]
fn c26_format_3_rejects_the_new_requests() {
    let mut machine = machine();
    run(&mut machine, vec![membership(3)]);
    let hash = machine.state_hash();
    let range = Step::Range(Box::new(RangeQuery::new(..)));
    let enable = WriteRequest::History(HistoryCommand::Enable(Retention::default()));
    for request in
        [enable, WriteRequest::GrantWithId(LeaseId(1), Duration::MAX), steps(vec![Step::put("a", ""), range])]
    {
        assert!(matches!(update(&mut machine, request), Err(Error::Unsupported(_))));
    }
    assert_eq!(machine.state_hash(), hash);
}

#[test]
fn without_history_events_are_known_only_for_an_unchanged_range() {
    let mut machine = in_format_9();
    for step in [Step::put("quiet", ""), Step::put("gone", ""), Step::put("busy", ""), Step::del("gone")] {
        update(&mut machine, steps(vec![step])).unwrap();
    }
    assert_eq!(events(&mut machine, &KeyRange::key("quiet"), 3), Ok(Vec::new()));
    for (key, first) in [("quiet", 2), ("gone", 3), ("busy", 3)] {
        assert!(matches!(events(&mut machine, &KeyRange::key(key), first), Err(Error::Compacted { .. })), "{key}");
    }
}

#[test]
fn written_backup_restores_with_its_revisions_and_a_new_history() {
    let value = Value { value: key("1"), created: Revision(3), modified: Revision(8), version: 4 };
    let records = [("a", Some(LeaseId(1 << 60))), ("b", None)].map(|(name, lease)| Record {
        key: key(name),
        value: value.clone(),
        lease,
    });
    let mut writer = BackupWriter::new(Revision(9));
    let mut backup: Vec<u8> = records.iter().flat_map(|record| writer.add(record)).collect();
    backup.extend(writer.finish(&BTreeMap::from([(LeaseId(1 << 60), Duration::from_secs(5))])));
    let mut snapshot = Vec::new();
    let write = |piece: &[u8]| {
        snapshot.extend_from_slice(piece);
        Ok(())
    };
    BackupCopy::open(&mut &backup[..]).unwrap().write(Revision(100), write).unwrap();
    let mut machine = machine();
    install(&mut machine, Index(100), &snapshot).unwrap();
    let page: RangePage = look_up(&mut machine, ReadRequest::Range(Box::new(RangeQuery::new(..)))).unwrap();
    assert_eq!((&page.records[..], page.latest), (&records[..], Revision(100)));
    assert!(matches!(events(&mut machine, &KeyRange::all(), 9), Err(Error::Compacted { .. })));
    run(&mut machine, vec![Entry::time(LogTime::from_millis(5000))]);
    assert_eq!(events(&mut machine, &KeyRange::all(), 100).unwrap()[0].change, Change::Expired { key: key("a") });
    assert_eq!(machine.size.total(), Some(2));
}

#[test]
fn without_history_a_quiet_range_is_known_to_be_unchanged_up_to_a_restart() {
    let kv: Arc<dyn KvStore> = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
    run(&mut machine, vec![membership(9)]);
    drop(machine.changes().watch(coracle_kv::WatchSpec { range: KeyRange::all(), after: None, values: false }));
    run(&mut machine, ["quiet", "busy"].map(|key| entry(steps(vec![Step::put(key, "")]))).into());
    machine.flush().unwrap();
    let mut machine = LevelMachine::open(kv, LevelOptions::default()).unwrap();
    run(&mut machine, ["quiet", "busy"].map(|key| entry(steps(vec![Step::put(key, "")]))).into());
    let [quiet, busy] = ["quiet", "busy"].map(|key| {
        let query =
            EventQuery { range: KeyRange::key(key), from: Position::after(Revision(2)), values: true, previous: false };
        look_up::<EventPage>(&mut machine, ReadRequest::Events(query)).map(|page| page.next)
    });
    assert_eq!(quiet, Ok(Position::after(Revision(3))));
    assert_eq!(busy, Err(Error::Compacted { after: Revision(2), oldest: Revision(3) }));
}

#[tokio::test]
async fn page_from_before_a_restart_without_history_does_not_hide_later_changes() {
    let kv: Arc<dyn KvStore> = Arc::new(Recording::new(MapStore::new()));
    let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
    let _watch = machine.changes().watch(WatchSpec { range: KeyRange::all(), after: None, values: false });
    run(&mut machine, vec![membership(9), Entry::noop(), entry(steps(vec![Step::put("other", "1")]))]);
    machine.flush().unwrap();
    let mut machine = LevelMachine::open(kv, LevelOptions::default()).unwrap();
    run(&mut machine, vec![entry(steps(vec![Step::put("key", "1")]))]);
    assert!(matches!(events(&mut machine, &KeyRange::key("key"), 3), Err(Error::Compacted { .. })));
}
