//! Property test of updates, expiry, leases, replicated pins and watches against plain maps.

use std::{collections::BTreeMap, time::Duration};

use coracle_kv::{
    Change, ChangeStream, Changes, Condition, Expiry, KeyRange, LeaseId, Op, Ranked, Score, Step, Transaction,
    WatchSpec, WriteRequest,
};
use coracle_storage::SnapshotSource;
use coracle_test_scope::quick_or_full;
use futures_util::{FutureExt, StreamExt};
use proptest::{prelude::*, sample::Index as Pick};

use self::model::Model;
use super::{support::Recording, *};
use crate::command::{encode_update, is_update};

mod model;

#[derive(Clone, Debug)]
enum Action {
    Apply(Vec<Proposal>),
    ReadPins,
    Watch(KeyRange, Pick, bool),
    PollWatches,
    BeginSnapshot,
    ReadSnapshot(usize),
    Restart(Pick),
}

#[derive(Clone, Debug)]
enum Proposal {
    Transaction(Transaction),
    Plain(Vec<Op>),
    /// Advances time by this many milliseconds.
    Time(u64),
    Grant(u64),
    KeepAlive(Pick),
    Revoke(Pick),
    Pin(u64, Option<Pick>),
    Unpin(Pick),
}

/// The state machine under test, its model, and their common log.
struct World {
    machine: LevelMachine,
    store: Arc<Recording>,
    options: LevelOptions,
    model: Model,
    log: Vec<Entry>,
    replies: Vec<Option<Bytes>>,
    watches: Vec<Watcher>,
    snapshot: Option<PartialSnapshot>,
}

struct PartialSnapshot {
    source: Box<dyn SnapshotSource>,
    bytes: Vec<u8>,
    index: Index,
    hash: Option<u64>,
}

struct Watcher {
    stream: ChangeStream,
    range: KeyRange,
    values: bool,
    /// Last revision whose changes the stream has reported.
    position: u64,
}

impl World {
    fn new(write_bytes_max: usize) -> World {
        let options = LevelOptions { write_bytes_max, ..LevelOptions::default() };
        let store = Arc::new(Recording::new(MapStore::new()));
        let mut world = World {
            machine: LevelMachine::open(store.clone(), options.clone()).unwrap(),
            store,
            options,
            model: Model::new(),
            log: Vec::new(),
            replies: Vec::new(),
            watches: Vec::new(),
            snapshot: None,
        };
        let membership = Membership::of_voters([NodeId(1)]).with_format(3);
        world.append(vec![Entry { kind: EntryKind::Membership, data: membership.encode() }]);
        world
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Apply(proposals) => {
                let entries = proposals.into_iter().map(|proposal| self.entry(proposal)).collect();
                self.append(entries);
            }
            Action::ReadPins => {
                for revision in self.model.pins.keys() {
                    check_state(&mut self.machine, &self.model, Some(Revision(*revision)));
                }
                check_state(&mut self.machine, &self.model, None);
            }
            Action::Watch(range, after, values) => self.watch(range, after, values),
            Action::PollWatches => self.poll_watches(),
            Action::BeginSnapshot => {
                let source = self.machine.snapshot().unwrap();
                let index = self.machine.applied;
                let hash = self.machine.state_hash();
                self.snapshot = Some(PartialSnapshot { source, bytes: Vec::new(), index, hash });
            }
            Action::ReadSnapshot(piece) => self.read_snapshot(piece),
            Action::Restart(pick) => self.restart(pick),
        }
    }

    fn entry(&mut self, proposal: Proposal) -> Entry {
        let lease = |model: &Model, pick: Pick| LeaseId(model.granted[pick.index(model.granted.len())]);
        let pinned = |model: &Model, pick: Pick| Revision(model.pinned[pick.index(model.pinned.len())]);
        let update = match proposal {
            Proposal::Plain(ops) => return Entry::command(encode_command(&txn(ops))),
            Proposal::Time(millis) => {
                self.model.clock += millis;
                return Entry::time(LogTime::from_millis(self.model.clock));
            }
            Proposal::Transaction(mut transaction) => {
                // A strategy draws a lease as an index into the list of all leases.
                for step in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
                    if let Step::Put { expiry: Expiry::Lease(LeaseId(id)), .. }
                    | Step::Expire { expiry: Expiry::Lease(LeaseId(id)), .. } = step
                    {
                        *id = self.model.granted[*id as usize % self.model.granted.len()];
                    }
                }
                WriteRequest::Transaction(transaction)
            }
            Proposal::Grant(ttl) => WriteRequest::Grant(Duration::from_millis(ttl)),
            Proposal::KeepAlive(pick) => WriteRequest::KeepAlive(vec![lease(&self.model, pick), LeaseId(0)]),
            Proposal::Revoke(pick) => WriteRequest::Revoke(lease(&self.model, pick)),
            Proposal::Pin(hold, pick) => WriteRequest::Pin {
                hold: Duration::from_millis(hold),
                revision: pick.map(|pick| pinned(&self.model, pick)),
            },
            Proposal::Unpin(pick) => WriteRequest::Unpin(pinned(&self.model, pick)),
        };
        Entry::command(encode_update(&update, None))
    }

    fn append(&mut self, entries: Vec<Entry>) {
        let first = self.log.len();
        for entry in &entries {
            self.replies.push(self.model.apply(entry));
        }
        self.log.extend(entries);
        apply_from(&mut self.machine, &self.log, &self.replies, first);
    }

    /// Starts a watch after a revision, or after the latest. A revision before the machine's start is rejected.
    fn watch(&mut self, range: KeyRange, after: Pick, values: bool) {
        let newest = self.machine.applied.0;
        let after = Some(after.index(newest as usize + 2) as u64).filter(|after| *after <= newest);
        let spec = WatchSpec { range: range.clone(), after: after.map(Revision), values };
        let mut stream = self.machine.changes().watch(spec);
        let position = after.unwrap_or(newest);
        match stream.next().now_or_never().unwrap().unwrap() {
            Ok(Changes { revision, changes }) => assert_eq!((revision.0, changes), (position, vec![])),
            Err(Error::Compacted { after, oldest }) => {
                assert!(after.0 == position && after < oldest);
                return;
            }
            Err(error) => panic!("{error}"),
        }
        self.watches.push(Watcher { stream, range, values, position });
    }

    /// Checks that each watch yields exactly the unreported changes in its range.
    fn poll_watches(&mut self) {
        for watcher in &mut self.watches {
            for revision in watcher.position + 1..=self.model.newest() {
                let expected = self.model.changes(revision, &watcher.range, watcher.values);
                if expected.is_empty() {
                    continue;
                }
                let Changes { revision: at, mut changes } =
                    watcher.stream.next().now_or_never().expect("a change").unwrap().unwrap();
                changes.sort_by(|a, b| a.key().cmp(b.key()));
                assert_eq!((at, changes), (Revision(revision), expected));
            }
            assert!(watcher.stream.next().now_or_never().is_none(), "there are no further changes");
            watcher.position = self.model.newest();
        }
    }

    /// Reads the next snapshot chunk. A complete snapshot is installed in another machine, which must then agree.
    fn read_snapshot(&mut self, piece: usize) {
        let Some(partial) = &mut self.snapshot else { return };
        if let Some(next) = partial.source.read(piece).unwrap() {
            partial.bytes.extend_from_slice(&next);
            return;
        }
        let Some(PartialSnapshot { bytes, index, hash, .. }) = self.snapshot.take() else { return };
        let mut copy = machine();
        commit(&mut copy, vec![put("a", "previous state")]).unwrap();
        install(&mut copy, index, &bytes).unwrap();
        assert_eq!(copy.state_hash(), hash);
        self.compare_after(copy, index);
    }

    /// Applies the log after `index` to another machine, and compares its replies, pins and final state.
    fn compare_after(&mut self, mut copy: LevelMachine, index: Index) {
        for end in index.0 as usize..self.log.len() {
            apply_from(&mut copy, &self.log[..=end], &self.replies, end);
        }
        assert_eq!(copy.state_hash(), self.machine.state_hash());
        if let Some(deadline) = self.model.next_deadline() {
            assert!(copy.next_deadline().is_some_and(|next| next.as_millis() <= deadline));
        }
        for revision in self.model.pins.keys() {
            check_state(&mut copy, &self.model, Some(Revision(*revision)));
        }
    }

    /// Restarts the machine, losing some recent batches, and replays the log from there.
    fn restart(&mut self, pick: Pick) {
        let mut boundaries = self.store.boundaries();
        let map = boundaries.swap_remove(pick.index(boundaries.len()));
        let applied = map.applied.unwrap();
        self.store = Arc::new(Recording::new(MapStore::from(map)));
        self.machine = LevelMachine::open(self.store.clone(), self.options.clone()).unwrap();
        self.snapshot = None;
        for mut watcher in self.watches.drain(..) {
            assert!(matches!(watcher.stream.next().now_or_never(), Some(Some(Err(Error::Closed)))));
        }
        apply_from(&mut self.machine, &self.log, &self.replies, applied.0 as usize);
    }

    fn finish(mut self) {
        self.act(Action::ReadPins);
        self.poll_watches();
        while self.snapshot.is_some() {
            self.read_snapshot(50);
        }
        let batches_only = Arc::new(Recording::without_updates(MapStore::new()));
        let copy = LevelMachine::open(batches_only, self.options.clone()).unwrap();
        self.compare_after(copy, Index::ZERO);
        // Once everything has expired, none of its rows remain.
        let end = vec![Proposal::Time(1_000_000), Proposal::Plain(vec![])];
        self.act(Action::Apply(end));
        assert_eq!(self.machine.next_deadline(), None);
        for _ in 0..2 * self.machine.past.sweep.rows() + 4 {
            self.act(Action::Apply(vec![Proposal::Plain(vec![])]));
        }
        let newest = self.store.boundaries().pop().unwrap();
        let left = newest.rows.keys().filter(|row| b"hekpl".contains(&row[0])).collect::<Vec<_>>();
        assert!(left.is_empty(), "{left:?}");
    }
}

/// Applies the log from an offset to a machine, and compares the replies.
fn apply_from(machine: &mut LevelMachine, log: &[Entry], expected: &[Option<Bytes>], first: usize) {
    if first == log.len() {
        return;
    }
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), log[first..].to_vec())], &mut replies).unwrap();
    let expected: Vec<_> = expected[first..log.len()].iter().flatten().cloned().collect();
    assert_eq!(replies.len(), expected.len());
    for (reply, expected) in replies.iter().zip(&expected) {
        if is_update(expected) {
            assert_eq!(crate::command::decode_updated(reply), crate::command::decode_updated(expected));
        } else {
            assert_eq!(decode_reply(reply), decode_reply(expected));
        }
    }
}

/// Compares all keys at a revision with the model.
fn check_state(machine: &mut LevelMachine, model: &Model, at: Option<Revision>) {
    assert_eq!(scan_all(machine, at), model.entries(at));
}

fn keys() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["", "a", "a\0", "ab", "b", "n"]).prop_map(key)
}

fn ranges() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        keys().prop_map(KeyRange::key),
        keys().prop_map(KeyRange::prefix),
        (keys(), keys()).prop_map(|(from, to)| KeyRange::new(from..to)),
        Just(KeyRange::all()),
    ]
}

fn transactions() -> impl Strategy<Value = Transaction> {
    let value = || prop::sample::select(vec!["", "x", "5", "9223372036854775807"]).prop_map(key);
    let revision = || (0..30u64).prop_map(Revision);
    let condition = prop_oneof![
        keys().prop_map(Condition::Exists),
        keys().prop_map(Condition::Absent),
        (keys(), revision()).prop_map(|(key, revision)| Condition::RevisionIs(key, revision)),
        (keys(), value()).prop_map(|(key, value)| Condition::ValueIs(key, value)),
        (ranges(), revision()).prop_map(|(range, revision)| Condition::Unchanged(range, revision)),
    ];
    let expiry = prop_oneof![
        Just(Expiry::Never),
        (1..500u64).prop_map(|ttl| Expiry::After(Duration::from_millis(ttl))),
        (0..9u64).prop_map(|lease| Expiry::Lease(LeaseId(lease))),
        Just(Expiry::Keep),
        (0..2000u64).prop_map(|deadline| Expiry::At(Duration::from_millis(deadline))),
    ];
    let index = || -3..3i64;
    let score = || prop::sample::select(vec![-1.0, 0.0, 0.5, 2.0]).prop_map(Score::new);
    let members = prop_oneof![
        (index(), index()).prop_map(|(first, last)| Ranked::Ranks(first, last)),
        (score(), score()).prop_map(|(from, to)| Ranked::Scores(Bound::Included(from), Bound::Excluded(to))),
    ];
    // Collections with few names have many changes.
    let list = || prop::sample::select(vec!["a", "ab"]).prop_map(key);
    let ranking = || Just(key("b"));
    let collection_step = prop_oneof![
        3 => (list(), value(), any::<bool>()).prop_map(|(list, value, front)| Step::Push { list, value, front }),
        1 => (list(), index(), index(), any::<bool>())
            .prop_map(|(list, first, last, values)| Step::Trim { list, first, last, values }),
        3 => (ranking(), keys(), prop::option::weighted(0.8, score()))
            .prop_map(|(ranking, name, score)| Step::Rank { ranking, name, score }),
        1 => (ranking(), members, any::<bool>())
            .prop_map(|(ranking, members, values)| Step::Unrank { ranking, members, values }),
    ];
    let step = prop_oneof![
        5 => collection_step,
        1 => keys().prop_map(Step::Get),
        4 => (keys(), value(), expiry.clone()).prop_map(|(key, value, expiry)| Step::Put { key, value, expiry }),
        1 => keys().prop_map(Step::Delete),
        1 => (keys(), -2..3i64).prop_map(|(key, by)| Step::Increment(key, by)),
        1 => (ranges(), prop::option::of(0..3u32), any::<bool>())
            .prop_map(|(range, limit, reverse)| Step::Clear { range, limit, reverse }),
        1 => (keys(), expiry).prop_map(|(key, expiry)| Step::Expire { key, expiry }),
        1 => (keys(), value(), ranges()).prop_map(|(key, value, elements)| Step::Create { key, value, elements }),
        1 => (keys(), value(), ranges()).prop_map(|(key, value, elements)| Step::DeleteEmpty { key, value, elements }),
    ];
    let steps = || prop::collection::vec(step.clone(), 0..4);
    (prop::collection::vec(condition, 0..3), steps(), steps()).prop_map(|(conditions, then, otherwise)| Transaction {
        conditions,
        then,
        otherwise,
    })
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let op = prop_oneof![
        3 => keys().prop_map(|name| Op::Put { key: name, value: key("1") }),
        1 => keys().prop_map(|key| Op::Delete { key }),
        1 => keys().prop_map(|key| Op::Increment { key, by: 1 }),
    ];
    let proposal = prop_oneof![
        8 => transactions().prop_map(Proposal::Transaction),
        4 => prop::collection::vec(op, 0..3).prop_map(Proposal::Plain),
        5 => (0..300u64).prop_map(Proposal::Time),
        2 => (1..500u64).prop_map(Proposal::Grant),
        2 => any::<Pick>().prop_map(Proposal::KeepAlive),
        1 => any::<Pick>().prop_map(Proposal::Revoke),
        2 => (1..900u64, prop::option::of(any::<Pick>())).prop_map(|(hold, pick)| Proposal::Pin(hold, pick)),
        1 => any::<Pick>().prop_map(Proposal::Unpin),
    ];
    let action = prop_oneof![
        12 => prop::collection::vec(proposal, 1..5).prop_map(Action::Apply),
        2 => Just(Action::ReadPins),
        2 => (ranges(), any::<Pick>(), any::<bool>()).prop_map(|(range, after, values)| Action::Watch(range, after, values)),
        2 => Just(Action::PollWatches),
        1 => Just(Action::BeginSnapshot),
        5 => (1..200usize).prop_map(Action::ReadSnapshot),
        1 => any::<Pick>().prop_map(Action::Restart),
    ];
    prop::collection::vec(action, 1..50)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: quick_or_full(32, 256),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn updates_expiry_pins_and_watches_agree_with_the_model(
        actions in actions(),
        write_bytes_max in prop::sample::select(vec![1usize, 300, 1 << 20]),
    ) {
        let mut world = World::new(write_bytes_max);
        for action in actions {
            world.act(action);
        }
        world.finish();
    }
}
