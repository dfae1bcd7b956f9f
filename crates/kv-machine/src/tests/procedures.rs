//! Tests cluster format 9: effects, signals, the state reader, and rejection of writes in the first layout.

mod garbage;
mod margin;
mod model;
mod salvage;

use std::time::Duration;

use coracle_kv::{
    Condition, Effect, Effects, Expiry, KeyRange, LeaseId, Ranked, Step, Transaction, UserChange, UserCommand,
    UserRole, WriteRequest, WriteResponse,
    collection::{CollectionHead, ELEMENTS, GUARDS, elements_prefix},
    procedure::{Expected, KeyCount, Notice, Splice, StateReader, fingerprint},
};

use super::{
    limits::{membership, pass, puts, transact, update},
    *,
};
use crate::command::{decode_updated, encode_update, encode_update_of, encode_user_command, growth};
use coracle_storage::Growth;

const SECOND: Duration = Duration::from_secs(1);

fn open(store: Arc<dyn KvStore>) -> LevelMachine {
    LevelMachine::open(store, LevelOptions::default()).unwrap()
}

fn in_format(format: u32) -> LevelMachine {
    let mut machine = machine();
    run(&mut machine, vec![membership(format)]);
    machine
}

fn run(machine: &mut LevelMachine, entries: Vec<Entry>) -> Vec<Bytes> {
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries)], &mut replies).unwrap();
    replies
}

fn entry(update: &WriteRequest) -> Entry {
    Entry::command(encode_update(update, None))
}

fn steps(then: Vec<Step>) -> WriteRequest {
    WriteRequest::Transaction(Transaction { then, ..Transaction::default() })
}

fn effects_with(writes: Vec<(Bytes, Effect)>, change: impl FnOnce(&mut Effects)) -> WriteRequest {
    let author = UserId::PROGRAM;
    let expected = Vec::new();
    let conditions = Vec::new();
    let mut effects =
        Effects { author, writes, conditions, expected, patches: Vec::new(), reply: Bytes::new(), is_announced: false };
    change(&mut effects);
    WriteRequest::Effects(Box::new(effects))
}

fn effects(writes: Vec<(Bytes, Effect)>) -> WriteRequest {
    effects_with(writes, |_| {})
}

fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> (Bytes, Effect) {
    (key.into(), Effect::Put(value.into(), Expiry::Never))
}

fn head(version: u64) -> Bytes {
    CollectionHead { version, body: b"" }.encode()
}

fn element(key: &str, version: u64, number: usize) -> Bytes {
    [&elements_prefix(key.as_bytes(), version)[..], format!("{number:06}").as_bytes()].concat().into()
}

fn guard(key: &str) -> Bytes {
    [GUARDS, key.as_bytes()].concat().into()
}

/// Returns the writes that create a collection.
fn collection(key: &str, version: u64, len: usize) -> Vec<(Bytes, Effect)> {
    let elements = (0..len).map(|number| set(element(key, version, number), "v"));
    elements.chain([set(key.to_owned(), head(version))]).collect()
}

/// Adds an admin, and returns the ID of a second user who may write the keys that start with `prefix`.
fn add_writer(machine: &mut LevelMachine, prefix: &'static str) -> UserId {
    for (name, role) in [("ada", UserRole::Admin), ("eve", UserRole::Write(key(prefix)))] {
        let change = UserChange { roles: Some(vec![role]), has_certificate: Some(true), ..UserChange::default() };
        run(machine, vec![Entry::command(encode_user_command(&UserCommand::Set { name: name.to_owned(), change }))]);
    }
    UserId(machine.applied.0)
}

fn update_as(machine: &mut LevelMachine, user: UserId, update: &WriteRequest) -> coracle_kv::Result<WriteResponse> {
    decode_updated(&run(machine, vec![Entry::command(encode_update_of(Some(user), update, None))])[0])
}

#[test]
fn c26_format_3_has_no_procedures_and_no_rules_for_collections() {
    let store = Arc::new(MapStore::new());
    let mut machine = open(store.clone());
    run(&mut machine, vec![membership(3)]);
    let hash = machine.state_hash();
    let try_increment = steps(vec![Step::TryIncrement(key("a"), 1)]);
    for request in [effects(vec![set("a", "1")]), WriteRequest::Signal(key("s")), try_increment] {
        assert!(matches!(update(&mut machine, request), Err(Error::Unsupported(_))));
    }
    assert_eq!(machine.state_hash(), hash);

    let rows = [element("a", 1, 0), element("a", 1, 1), key("!redis!h1:af")];
    transact(&mut machine, rows.iter().map(|row| Step::put(row, "v")).chain([Step::put("a", head(1))]).collect())
        .unwrap();
    let before = machine.applied.0;
    transact(&mut machine, vec![Step::del("a"), Step::del(&rows[1]), Step::del(&rows[2])]).unwrap();
    pass(&mut machine, 1000);
    assert_eq!((scan_all(&mut machine, None), machine.next_deadline()), (vec![(rows[0].clone(), key("v"))], None));
    assert!(rows[1..].iter().all(|row| !machine.past.deletions.is_none_after(before, &KeyRange::key(row))));
    assert!(store.read().rows.keys().all(|row| !b"cnw".contains(&row[0])));
    assert_eq!((machine.procedures().is_supported(), machine.procedures().key_count(0)), (false, None));
}

#[test]
fn c23_effects_are_applied_at_one_revision_or_not_at_all() {
    let mut machine = in_format(9);
    let state = machine.procedures();
    let mut notices = machine.procedures().subscribe();
    transact(&mut machine, vec![Step::put_with("a", "1", SECOND)]).unwrap();
    let writes = || vec![set("b", "2"), (key("a"), Effect::Put(key("2"), Expiry::Keep))];
    let expecting = |value: Option<&str>, expiry| {
        let expected = Expected { key: key("a"), value: value.map(|value| fingerprint(value.as_bytes())), expiry };
        effects_with(writes(), |effects| effects.expected = vec![expected])
    };
    let hash = machine.state_hash();
    let expiries = [Expiry::Never, Expiry::After(2 * SECOND)].map(|expiry| expecting(Some("1"), Some(expiry)));
    for stale in [expecting(None, None), expecting(Some("0"), None)].into_iter().chain(expiries) {
        assert_eq!(update(&mut machine, stale), Ok(WriteResponse::Conflict(Some(key("a")))));
        assert_eq!(notices.try_recv().unwrap()[..], [Notice::Conflict(key("a"))]);
    }
    let watching = effects_with(writes(), |it| it.conditions = vec![Condition::unchanged(.., Revision(1))]);
    assert_eq!(update(&mut machine, watching), Ok(WriteResponse::Conflict(None)));
    assert_eq!(machine.state_hash(), hash);

    let completed = update(&mut machine, expecting(Some("1"), Some(Expiry::After(SECOND))));
    let revision = Revision(machine.applied.0);
    assert_eq!(completed, Ok(WriteResponse::Completed(revision, Bytes::new())));
    let [a, b] = [b"a", b"b"].map(|key| state.get(key, None).unwrap().unwrap());
    assert_eq!((a.modified, b.modified, a.expiry), (revision, revision, Expiry::At(Duration::from_millis(1100))));
}

#[test]
fn c22_session_keeps_the_reply_of_applied_effects_but_not_a_conflict() {
    let mut machine = in_format(9);
    apply(&mut machine, vec![Entry::command(encode_command(&Command::OpenSession { limits: Default::default() }))]);
    let once = IdempotencyKey { session: SessionId(2), sequence: 1, floor: 0 };
    let attempt = |machine: &mut LevelMachine, reply: &'static str, value| {
        let request = effects_with(vec![set("a", reply)], |effects| {
            (effects.reply, effects.is_announced) = (key(reply), true);
            effects.expected = vec![Expected { key: key("other"), value, expiry: None }];
        });
        decode_updated(&run(machine, vec![Entry::command(encode_update(&request, Some(once)))])[0])
    };
    assert_eq!(attempt(&mut machine, "first", Some(0)), Ok(WriteResponse::Conflict(Some(key("other")))));
    let completed = Ok(WriteResponse::Completed(Revision(4), key("second")));
    assert_eq!(attempt(&mut machine, "second", None), completed);

    let mut other = self::machine();
    install(&mut other, machine.applied, &read_all(&mut *machine.snapshot().unwrap(), 100)).unwrap();
    let mut notices = other.procedures().subscribe();
    assert_eq!(attempt(&mut other, "third", None), completed);
    assert_eq!(scan_all(&mut other, None), [(key("a"), key("second"))]);
    assert_eq!(
        notices.try_recv().unwrap()[..],
        [Notice::Completed { once, revision: Revision(4), reply: key("second") }]
    );
}

#[test]
fn effects_cannot_attach_a_key_to_a_lease() {
    let mut machine = in_format(9);
    update(&mut machine, WriteRequest::Grant(SECOND)).unwrap();
    let lease = Expiry::Lease(LeaseId(2));
    transact(&mut machine, vec![Step::put("a", "1"), Step::put_with("b", "1", lease)]).unwrap();
    for effect in [Effect::Put(key("2"), lease), Effect::Expire(lease)] {
        assert!(matches!(update(&mut machine, effects(vec![(key("a"), effect)])), Err(Error::Rejected(_))));
    }
    update(&mut machine, effects(vec![(key("b"), Effect::Put(key("2"), Expiry::Keep))])).unwrap();
    assert_eq!(update(&mut machine, WriteRequest::Revoke(LeaseId(2))), Ok(WriteResponse::Revoked(1)));
    assert_eq!(scan_all(&mut machine, None), [(key("a"), key("1"))]);
}

#[test]
fn effects_need_their_authors_roles_and_signals_name_it() {
    let mut machine = in_format(9);
    let eve = add_writer(&mut machine, "e");
    let mut notices = machine.procedures().subscribe();
    let reads =
        effects_with(Vec::new(), |it| it.expected = vec![Expected { key: key("a"), value: None, expiry: None }]);
    for denied in [effects(collection("a", 1, 1)), effects(vec![set("!redis!d1:e", "")]), reads] {
        assert!(matches!(update_as(&mut machine, eve, &denied), Err(Error::PermissionDenied(_))));
    }
    update_as(&mut machine, eve, &effects(collection("e", 1, 1))).unwrap();
    let hash = machine.state_hash();
    assert_eq!(update_as(&mut machine, eve, &WriteRequest::Signal(key("s"))), Ok(WriteResponse::Signaled));
    assert_eq!(notices.try_recv().unwrap()[..], [Notice::Signal { author: eve, data: key("s") }]);
    assert_eq!(machine.state_hash(), hash);
}

#[test]
fn c26_first_layout_writes_are_rejected_from_format_9_on() {
    let row = "!redis!h1:af";
    let list = key("!redis!l1:a");
    let elements = KeyRange::prefix("!redis!h1:a");
    let collection_steps = [
        Step::Create { key: key("a"), value: key("marker"), elements: elements.clone() },
        Step::DeleteEmpty { key: key("a"), value: key("marker"), elements: elements.clone() },
        Step::Push { list: list.clone(), value: key("v"), front: true },
        Step::Trim { list: key("!redis!l0:"), first: 0, last: -1, values: false },
        Step::Rank { ranking: key("!redis!z1:a"), name: key("m"), score: None },
        Step::Unrank { ranking: key("!redis!z1:a"), members: Ranked::Ranks(0, 0), values: false },
    ];
    let row_steps = [Step::put(row, "1"), Step::del(row), Step::increment(row, 1), Step::clear(elements)];
    let mut old = in_format(3);
    let mut machine = in_format(9);
    let hash = machine.state_hash();
    let is_rejected = |error: Option<Error>| matches!(error, Some(Error::Rejected(why)) if why.contains("format 7"));
    for step in collection_steps.iter().chain(&row_steps) {
        transact(&mut old, vec![step.clone()]).unwrap();
        let then = vec![Step::put("b", "1")];
        let otherwise = vec![step.clone()];
        let unused_branch = WriteRequest::Transaction(Transaction { conditions: Vec::new(), then, otherwise });
        assert!(is_rejected(update(&mut machine, unused_branch).err()), "{step:?}");
    }
    for step in collection_steps {
        assert!(is_rejected(transact(&mut machine, vec![Step::put("a", head(1)), step]).err()));
    }
    for op in [put(row, "1"), Op::Delete { key: key(row) }, Op::Increment { key: key(row), by: 1 }] {
        assert!(is_rejected(commit(&mut machine, vec![op]).err()));
    }
    assert_eq!(machine.state_hash(), hash);

    for step in row_steps {
        transact(&mut machine, vec![step, Step::put("a", head(1))]).unwrap();
    }
    commit(&mut machine, vec![put(row, "1"), Op::Put { key: key("a"), value: head(1) }]).unwrap();
    update(&mut machine, effects(vec![(key(row), Effect::Delete)])).unwrap();
    let push = Step::Push { list: key("list"), value: key("v"), front: true };
    for step in [push, Step::get(row), Step::put("!redis!h01:a", ""), Step::clear("!redis!h1:a".."!redis!h1:c")] {
        transact(&mut machine, vec![step]).unwrap();
    }
}

#[test]
fn c30_effects_that_shrink_a_collection_do_not_count_as_growing() {
    let pop = || (element("a", 1, 0), Effect::Delete);
    let rewrite = || set("a", head(1));
    let rows = |count: usize, len: usize| (1..=count).map(move |at| set(element("a", 1, at), vec![0; len]));
    let grows = |writes| growth(&encode_update(&effects(writes), None)) == Growth::Any;
    assert!(!grows(vec![pop(), rewrite()]) && !grows(vec![pop(), (key("a"), Effect::Release)]));
    assert!(!grows(rows(3, 2000).chain([pop(), rewrite()]).collect()));
    assert!(!grows(vec![(key("a"), Effect::Expire(Expiry::After(SECOND)))]) && !grows(Vec::new()));
    assert!(grows(collection("a", 1, 1)) && grows(vec![pop(), rewrite(), set("b", "1")]));
    assert!(grows(rows(1, 10_000).chain([pop()]).collect()) && grows(rows(10, 1).chain([pop()]).collect()));
    assert_eq!(growth(&encode_update(&WriteRequest::Signal(key("s")), None)), Growth::None);
}

#[test]
fn large_effects_and_garbage_collection_are_not_quick() {
    let mut machine = in_format(9);
    let is_quick = |machine: &LevelMachine, entries: Vec<Entry>| {
        machine.is_quick(MachineCall::Apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries)]))
    };
    let time = || Entry::time(LogTime::from_millis(100));
    let deletes = |key: &str, count| effects((0..count).map(|at| (element(key, 1, at), Effect::Delete)).collect());
    let outline = |request| command::outline(&encode_update(&request, None));
    let expected = vec![Expected { key: key("a"), value: None, expiry: None }];
    let small = effects_with(vec![set("ab", "1"), set("ac", "1")], |effects| effects.expected = expected);
    assert_eq!(outline(small.clone()), Some(command::Outline::Effects { writes: 2, key_bytes: 4, expected: 1 }));
    assert_eq!(outline(WriteRequest::Signal(key("s"))), Some(command::Outline::Signal));
    assert!(is_quick(&machine, vec![entry(&small), time()]));
    // Both are short entries, because their keys share a prefix.
    assert!(!is_quick(&machine, vec![entry(&deletes("a", 5000))]));
    assert!(!is_quick(&machine, vec![entry(&deletes(&"a".repeat(60_000), 300))]));
    assert!(!is_quick(&machine, [vec![entry(&deletes("a", 1))], vec![time(); 5]].concat()));

    update(&mut machine, effects(collection("a", 1, 100))).unwrap();
    let watching = effects_with(Vec::new(), |it| it.conditions = vec![Condition::unchanged(.., Revision(9))]);
    assert!(!is_quick(&machine, vec![entry(&watching)]));
    transact(&mut machine, vec![Step::del("a")]).unwrap();
    assert!(!is_quick(&machine, vec![time()]));
}

#[test]
fn existing_keys_are_counted_in_steps_that_skip_elements() {
    let mut machine = in_format(3);
    transact(&mut machine, [puts("k", 20_500, Expiry::Never), puts("!redis!d3:", 10, SECOND.into())].concat()).unwrap();
    transact(&mut machine, [puts("!redis!h1:a", 30_000, Expiry::Never), puts("!a", 5, Expiry::Never)].concat())
        .unwrap();
    run(&mut machine, vec![membership(9)]);
    let state = machine.procedures();
    pass(&mut machine, 100);
    assert_eq!((state.key_count(0), machine.next_deadline()), (None, Some(LogTime::from_millis(100))));
    let changes = vec![Step::del("k000000"), Step::del("k020499"), Step::put("a", ""), Step::put_with("z", "", SECOND)];
    transact(&mut machine, changes).unwrap();
    pass(&mut machine, 200);
    let count = |keys, expiring| Some(KeyCount { keys, expiring });
    let counts = || [0, 3, 4, 256].map(|space| state.key_count(space));
    assert_eq!(counts(), [count(20_505, 1), count(10, 10), count(0, 0), None]);
    pass(&mut machine, 2000);
    assert_eq!((counts(), machine.next_deadline()), ([count(20_504, 0), count(0, 0), count(0, 0), None], None));
}

#[test]
fn reader_pages_skip_expired_keys_and_respect_pins() {
    let mut machine = in_format(9);
    transact(&mut machine, [puts("a", 1500, SECOND.into()), puts("b", 3, Expiry::Never)].concat()).unwrap();
    let state = machine.procedures();
    let pinned = pin(&mut machine);
    pass(&mut machine, 2000);
    let page = |reverse, limit, at| {
        let page = state.page(&KeyRange::all(), reverse, limit, at).unwrap();
        (page.entries.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), page.more)
    };
    assert_eq!(page(false, 2, None), (vec![key("b000000"), key("b000001")], true));
    assert_eq!(page(true, 4, None), (vec![key("b000002"), key("b000001"), key("b000000")], false));
    assert_eq!(page(false, 1, Some(pinned)), (vec![key("a000000")], true));
    assert_eq!(state.get(b"a001499", None), Ok(None));
    assert_eq!(state.get(b"b000000", Some(Revision(1))), Err(Error::SnapshotGone(Revision(1))));
}

/// A plain put can reach the store ahead of its batch.
#[test]
fn c23_reader_never_sees_an_entry_before_the_earlier_ones() {
    let mut machine = in_format(9);
    let state = machine.procedures();
    let _notices = machine.procedures().subscribe();
    let plain = |name| encode_command(&txn(vec![put(name, "1")]));
    for command in [plain("a"), encode_update(&effects(vec![set("b", "1"), set("c", "1")]), None), plain("d")] {
        machine.applied = machine.applied.next();
        machine.execute(machine.applied.0, &command).unwrap();
    }
    let visible = || [b"a", b"b", b"c", b"d"].map(|key| state.get(key, None).unwrap().is_some());
    assert_eq!(visible(), [true, false, false, false]);
    machine.write().unwrap();
    assert_eq!((visible(), state.key_count(0).unwrap().keys), ([true; 4], 4));
}

#[test]
fn c31_epoch_changes_with_an_installation_and_is_absent_during_a_rebuild() {
    let mut machine = open(Arc::new(Recording::volatile(MapStore::new())));
    let log = vec![membership(9), entry(&effects(vec![set("a", "1")]))];
    run(&mut machine, log.clone());
    let state = machine.procedures();
    let snapshot = read_all(&mut *machine.snapshot().unwrap(), 100);
    let mut epochs = vec![state.epoch()];
    assert!(install(&mut machine, Index(2), &snapshot[..snapshot.len() - 1]).is_err());
    assert_eq!(state.epoch(), None);
    install(&mut machine, Index(2), &snapshot).unwrap();
    epochs.push(state.epoch());
    machine.set_aside("a test", Index(2)).unwrap();
    for entry in log {
        assert_eq!(state.epoch(), None);
        run(&mut machine, vec![entry]);
    }
    epochs.push(state.epoch());
    assert!(epochs[0].is_some() && epochs.is_sorted_by(|one, other| one < other), "{epochs:?}");
    assert_eq!((state.is_supported(), state.key_count(0).unwrap().keys), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn c27_probable_time_follows_the_leaders_clock_across_idleness_and_restarts() {
    let store = Arc::new(MapStore::new());
    let mut machine = open(store.clone());
    run(&mut machine, vec![membership(9), Entry::time(LogTime::from_millis(5000))]);
    drop(machine);
    let mut machine = open(store);
    let state = machine.procedures();
    assert_eq!((state.log_time(), state.probable_time()), (5 * SECOND, 5 * SECOND));
    // Log time stands still without a leader, and a new leader's first entry carries its clock.
    for _ in 0..2 {
        tokio::time::advance(60 * SECOND).await;
        machine.set_current_time(Some(LogTime::ZERO));
        run(&mut machine, vec![Entry::noop()]);
        assert_eq!(state.probable_time(), 5 * SECOND);
    }
    machine.set_current_time(Some(LogTime::from_millis(7000)));
    tokio::time::advance(Duration::from_millis(1050)).await;
    assert_eq!((state.log_time(), state.probable_time()), (5 * SECOND, 8 * SECOND));
}

#[test]
fn c26_edits_need_format_19_and_apply_whole_or_not_at_all() {
    for (format, second, expected) in
        [(15, 3..5, "abcde"), (19, 3..5, "aXYcXY"), (19, 0..1, "abcde"), (19, 3..6, "abcde")]
    {
        let mut machine = in_format(format);
        let splices = [1..2, second].map(|replaced| Splice::new(replaced, key("XY")).unwrap());
        let edit = effects(vec![set("a", ""), (key("k"), Effect::Edit(splices.into(), Expiry::Keep))]);
        run(&mut machine, vec![entry(&effects(vec![set("k", "abcde")])), entry(&edit)]);
        let state = machine.procedures();
        assert_eq!(state.get(b"k", None).unwrap().unwrap().value, expected);
        assert_eq!(state.get(b"a", None).unwrap().is_some(), expected != "abcde");
    }
}
