//! Models session, lease and pin ownership in formats 3 and 9, and across the switch.

use std::collections::BTreeMap;

use coracle_test_scope::quick_or_full;
use proptest::prelude::*;

use super::*;

/// Users whose roles change. The next actor is the admin, and the last one the embedding application.
const NAMES: [&str; 2] = ["bob", "eve"];
const PREFIXES: [&[&str]; 4] = [&[""], &["a"], &["b"], &["a", "b"]];
const KEYS: [&str; 3] = ["a1", "a2", "b1"];
const SESSIONS_MAX: usize = 2;
/// Lease and pin TTL, in milliseconds.
const TTL: u64 = 900;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Session,
    Lease,
    Pin,
}

/// Random numbers that select an action, its actor and its arguments.
type Draw = [u8; 4];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Done,
    Denied,
    /// The session, lease or pin is gone, or the lease was not renewed.
    Gone,
}

struct Object {
    kind: Kind,
    owner: Option<UserId>,
    /// A session's last use, or a lease's or pin's deadline.
    mark: u64,
}

#[derive(Default)]
struct Model {
    log: Vec<Entry>,
    /// Expected result of each command.
    expected: Vec<Expected>,
    is_switched: bool,
    time: u64,
    users: BTreeMap<&'static str, (UserId, &'static [&'static str])>,
    objects: BTreeMap<u64, Object>,
    created: Vec<(Kind, u64)>,
    /// Lease of each key.
    keys: BTreeMap<&'static str, u64>,
}

#[derive(Clone, Copy)]
struct Sender {
    id: UserId,
    is_admin: bool,
    prefixes: &'static [&'static str],
}

impl Sender {
    fn may_write(self, key: &str) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

impl Model {
    /// Creates a log that switches to format 9 before the action `switch_at`.
    fn run(draws: &[Draw], switch_at: usize) -> Model {
        let mut model = Model { log: vec![switch(3)], ..Model::default() };
        model.push(set_user("ada", vec![UserRole::Admin]), Expected::Done);
        for (at, draw) in draws.iter().enumerate() {
            if at == switch_at {
                model.log.push(switch(9));
                model.is_switched = true;
                model.release_removed();
            }
            model.act(draw.map(usize::from));
        }
        model
    }

    fn index(&self) -> u64 {
        self.log.len() as u64 + 1
    }

    fn push(&mut self, command: Bytes, expected: Expected) {
        self.log.push(Entry::command(command));
        self.expected.push(expected);
    }

    fn act(&mut self, [action, actor, first, second]: [usize; 4]) {
        let name = NAMES[actor % 2];
        let sender = match (actor % 8, self.users.get(name)) {
            (6, _) => Sender { id: UserId(2), is_admin: true, prefixes: &[""] },
            (7, _) => Sender { id: UserId::PROGRAM, is_admin: true, prefixes: &[""] },
            (_, Some(&(id, prefixes))) => Sender { id, is_admin: false, prefixes },
            (_, None) => return self.set(name, PREFIXES[first % 4]),
        };
        match action % 24 {
            0..=2 => self.set(name, PREFIXES[first % 4]),
            3 if first % 2 == 0 => {
                self.users.remove(name);
                self.push(remove_user(name), Expected::Done);
                self.release_removed();
            }
            3 => self.pass(second as u64 * 3),
            4..=6 => self.create(sender, Kind::Session),
            7 | 8 => self.create(sender, Kind::Lease),
            9 => self.create(sender, Kind::Pin),
            10..=12 => self.use_session(sender, self.pick(Kind::Session, first), second % 4 == 0),
            13 | 14 => self.use_pin(sender, self.pick(Kind::Pin, first), second % 2 == 0),
            15..=18 => self.attach(sender, self.pick(Kind::Lease, first), KEYS[second % 3]),
            _ => self.use_lease(sender, self.pick(Kind::Lease, first), second % 4 == 0),
        }
    }

    /// Returns a recent ID for this kind, or an unknown ID.
    fn pick(&self, kind: Kind, number: usize) -> u64 {
        let ids: Vec<u64> = self.created.iter().rev().filter(|it| it.0 == kind).map(|it| it.1).take(4).collect();
        ids.get(number % ids.len().max(1)).copied().unwrap_or(0)
    }

    fn set(&mut self, name: &'static str, prefixes: &'static [&'static str]) {
        let id = self.users.get(name).map_or(UserId(self.index()), |user| user.0);
        self.users.insert(name, (id, prefixes));
        self.push(set_user(name, writes(prefixes)), Expected::Done);
    }

    fn is_orphan(&self, object: &Object) -> bool {
        let exists = |id| [UserId(2), UserId::PROGRAM].contains(&id) || self.users.values().any(|user| user.0 == id);
        self.is_switched && object.owner.is_some_and(|id| !exists(id))
    }

    fn release_removed(&mut self) {
        let mut objects = std::mem::take(&mut self.objects);
        objects.retain(|_, object| object.kind == Kind::Lease || !self.is_orphan(object));
        self.objects = objects;
    }

    fn pass(&mut self, millis: u64) {
        self.time += millis;
        self.log.push(Entry::time(LogTime::from_millis(self.time)));
        self.objects.retain(|_, object| object.kind == Kind::Session || object.mark > self.time);
        self.keys.retain(|_, lease| self.objects.contains_key(lease));
    }

    fn deadline(&self) -> u64 {
        self.time + 100 + TTL
    }

    fn create(&mut self, sender: Sender, kind: Kind) {
        let owner = (self.is_switched || !sender.may_write("")).then_some(sender.id);
        let ttl = Duration::from_millis(TTL);
        let user = Some(sender.id);
        let (command, mark) = match kind {
            Kind::Lease => (encode_update_of(user, &WriteRequest::Grant(ttl), None), self.deadline()),
            Kind::Pin => {
                (encode_update_of(user, &WriteRequest::Pin { hold: ttl, revision: None }, None), self.deadline())
            }
            Kind::Session => {
                let competes = |it: &Object| it.kind == kind && (!self.is_switched || it.owner == owner);
                let sessions = self.objects.iter().filter(|(_, object)| competes(object));
                let mut sessions: Vec<(u64, u64)> = sessions.map(|(id, object)| (object.mark, *id)).collect();
                sessions.sort_unstable();
                for (_, id) in sessions.iter().rev().skip(SESSIONS_MAX - 1) {
                    self.objects.remove(id);
                }
                let limits = SessionLimits { sessions_max: SESSIONS_MAX as u32, ..SessionLimits::default() };
                (encode_command_of(user, &Command::OpenSession { limits }), self.index())
            }
        };
        self.objects.insert(self.index(), Object { kind, owner, mark });
        self.created.push((kind, self.index()));
        self.push(command, Expected::Done);
    }

    fn access(&self, sender: Sender, id: u64) -> Expected {
        let Some(object) = self.objects.get(&id) else { return Expected::Gone };
        let is_open = sender.may_write("") && (!self.is_switched || object.owner.is_none());
        if sender.is_admin || is_open || object.owner == Some(sender.id) { Expected::Done } else { Expected::Denied }
    }

    /// Removes or touches an object if `access` allows it. Removing an unknown object is not an error.
    fn finish(&mut self, id: u64, access: Expected, ends: bool, mark: u64) -> Expected {
        match (access, ends) {
            (Expected::Done, true) => drop(self.objects.remove(&id)),
            (Expected::Done, false) => self.objects.get_mut(&id).unwrap().mark = mark,
            (Expected::Gone, true) => return Expected::Done,
            _ => {}
        }
        access
    }

    fn use_session(&mut self, sender: Sender, id: u64, ends: bool) {
        let session = SessionId(id);
        let sequence = self.index();
        let once = Some(IdempotencyKey { session, sequence, floor: sequence - 1 });
        let command = if ends { Command::CloseSession { session } } else { Command::Txn { txn: Txn::default(), once } };
        let expected = match self.finish(id, self.access(sender, id), ends, sequence) {
            Expected::Denied if !ends => Expected::Gone,
            expected => expected,
        };
        self.push(encode_command_of(Some(sender.id), &command), expected);
    }

    fn use_pin(&mut self, sender: Sender, id: u64, ends: bool) {
        let renew = WriteRequest::Pin { hold: Duration::from_millis(TTL), revision: Some(Revision(id)) };
        let update = if ends { WriteRequest::Unpin(Revision(id)) } else { renew };
        let expected = self.finish(id, self.access(sender, id), ends, self.deadline());
        self.push(encode_update_of(Some(sender.id), &update, None), expected);
    }

    fn attach(&mut self, sender: Sender, id: u64, key: &'static str) {
        let expected = if sender.may_write(key) { self.access(sender, id) } else { Expected::Denied };
        if expected == Expected::Done {
            self.keys.insert(key, id);
        }
        self.push(encode_update_of(Some(sender.id), &attach(key, LeaseId(id)), None), expected);
    }

    fn use_lease(&mut self, sender: Sender, id: u64, ends: bool) {
        let mut access = self.access(sender, id);
        if access == Expected::Done && self.is_switched {
            if self.keys.iter().any(|(key, lease)| *lease == id && !sender.may_write(key)) {
                access = if ends { Expected::Denied } else { Expected::Gone };
            } else if !ends && self.is_orphan(&self.objects[&id]) {
                access = Expected::Gone;
            }
        }
        let expected = self.finish(id, access, ends, self.deadline());
        self.keys.retain(|_, lease| self.objects.contains_key(lease));
        let update = if ends { WriteRequest::Revoke(LeaseId(id)) } else { WriteRequest::KeepAlive(vec![LeaseId(id)]) };
        self.push(encode_update_of(Some(sender.id), &update, None), expected);
    }

    /// Checks a machine's replies and final state after it has applied the log.
    fn check(&self, machine: &mut LevelMachine, replies: &[Bytes]) {
        assert_eq!(replies.iter().map(classify).collect::<Vec<_>>(), self.expected);
        machine.sessions.assert_charges();
        let keys: Vec<Bytes> = scan_all(machine, None).into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, self.keys.keys().copied().collect::<Vec<_>>());
        let ids = |kinds: &[u8]| {
            let rows = machine.table_rows().filter(|(row, _)| kinds.contains(&row[0]));
            let mut ids: Vec<u64> = rows.map(|(row, _)| layout::parse_numbered(&row).unwrap().0).collect();
            ids.sort_unstable();
            ids
        };
        assert_eq!(ids(b"slp"), self.objects.keys().copied().collect::<Vec<_>>());
        if self.is_switched {
            let owned = self.objects.iter().filter(|(_, object)| object.owner.is_some());
            assert_eq!(ids(b"o"), owned.map(|(id, _)| *id).collect::<Vec<_>>());
        }
    }
}

fn classify(reply: &Bytes) -> Expected {
    let result = match reply[0] {
        1 => decode_reply(reply).map(|_| true),
        2 => decode_updated(reply).map(|updated| updated != WriteResponse::KeptAlive(vec![false])),
        _ => decode_administered(reply).map(|()| true),
    };
    match result {
        Ok(true) => Expected::Done,
        Ok(false) | Err(Error::SessionExpired(_) | Error::LeaseExpired(_) | Error::SnapshotGone(_)) => Expected::Gone,
        Err(Error::PermissionDenied(_)) => Expected::Denied,
        Err(error) => panic!("{error}"),
    }
}

fn apply_run(machine: &mut LevelMachine, entries: &[Entry], replies: &mut Vec<Bytes>) {
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries.to_vec())], replies).unwrap();
}

/// Applies a log in runs of `len` entries. After each, the machine restarts or is replaced by its snapshot.
fn apply_with_restarts(log: &[Entry], len: usize, replies: &mut Vec<Bytes>) -> LevelMachine {
    let open = |store: &Arc<MapStore>| LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let mut store = Arc::new(MapStore::new());
    let mut machine = open(&store);
    for (number, entries) in log.chunks(len).enumerate() {
        apply_run(&mut machine, entries, replies);
        let hash = machine.state_hash();
        let applied = machine.applied;
        if number % 2 == 0 {
            machine = open(&store);
        } else {
            let snapshot = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
            store = Arc::new(MapStore::new());
            machine = open(&store);
            install(&mut machine, applied, &snapshot).unwrap();
        }
        assert_eq!(machine.state_hash(), hash);
        machine.sessions.assert_charges();
        assert!(machine.batch.is_empty(), "the store has no rows of ended objects");
    }
    machine
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: quick_or_full(32, 256),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn owners_agree_with_the_model_across_the_switch(
        draws in prop::collection::vec(any::<Draw>(), 1..150),
        switch_at in 0..40usize,
        len in 1..30usize,
    ) {
        let model = Model::run(&draws, switch_at);
        let mut machine = machine();
        let mut replies = Vec::new();
        apply_run(&mut machine, &model.log, &mut replies);
        model.check(&mut machine, &replies);
        let mut other_replies = Vec::new();
        let mut other = apply_with_restarts(&model.log, len, &mut other_replies);
        prop_assert_eq!((other.state_hash(), other_replies), (machine.state_hash(), replies));
    }
}

#[test]
fn c26_format_3_keeps_the_replies_and_the_state_of_its_release() {
    let mut rng = coracle_core::Rng::new(1);
    let draws: Vec<Draw> = (0..20_000).map(|_| [(); 4].map(|()| rng.next_u64() as u8)).collect();
    let model = Model::run(&draws, usize::MAX);
    let mut machine = machine();
    let mut replies = Vec::new();
    apply_run(&mut machine, &model.log, &mut replies);
    model.check(&mut machine, &replies);
    // Commit 62e287fd produced these numbers.
    assert_eq!(
        (crc32fast::hash(&replies.concat()), machine.state_hash()),
        (3_884_354_795, Some(6_558_720_831_805_289_753))
    );
}
