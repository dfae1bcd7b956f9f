//! Tests of [`Typed`], driven directly with log entries.

mod context;
mod large_replies;
mod runs;
mod suspension;

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, Index, LogTime, Membership, NodeId, Term};
use coracle_storage::{KvOp, MachineRoles, Rebuild, Rebuildable, Result, StateMachine, StorageError, Timed};
use coracle_tables::{
    comparison::encode_comparison_start,
    session::{IdempotencyKey, SessionId, SessionLimits},
};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use crate::{
    ApplyContext, Typed, TypedMachine,
    codec::Encoding::{self, Legacy, Lossless},
    ledger::{Ledger, Rows},
    link::Link,
    wire::{self, Command, Ineffective, Query, Response},
};

/// Records everything that happens to it. Each command sets a deadline in that many seconds, unless it is zero.
#[derive(Default, Serialize, Deserialize)]
struct Diary<const VERSION: u32>(Vec<String>);

impl<const VERSION: u32> TypedMachine for Diary<VERSION> {
    type Command = u64;
    type Reply = usize;
    type Query = ();
    type Answer = Vec<String>;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, seconds: u64, context: &mut ApplyContext) -> usize {
        if seconds > 0 {
            context.wake_after(Duration::from_secs(seconds));
        }
        self.0.push(format!("{seconds} v{}", context.version()));
        self.0.len()
    }

    fn query(&self, (): ()) -> Vec<String> {
        self.0.clone()
    }

    fn wake(&mut self, context: &mut ApplyContext) {
        self.0.push(format!("woken at {}", context.time()));
    }

    fn migrate(&mut self, version: u32) {
        self.0.push(format!("migrated to {version}"));
    }
}

fn members(ids: &[u64]) -> Entry {
    members_in(15, ids)
}

fn members_in(format: u32, ids: &[u64]) -> Entry {
    let membership = Membership::of_voters(ids.iter().copied().map(NodeId)).with_format(format);
    Entry { kind: EntryKind::Membership, data: membership.encode() }
}

/// The entries that every test starts with: members 1 and 2, and session 2.
fn prelude() -> [Entry; 2] {
    [members(&[1, 2]), Entry::command(Command::Open(SessionLimits::default()).encode())]
}

fn command(sequence: u64, version: u32, value: impl Serialize) -> Entry {
    command_in(Lossless, sequence, version, value)
}

fn command_in(encoding: Encoding, sequence: u64, version: u32, value: impl Serialize) -> Entry {
    let once = Some(IdempotencyKey { session: SessionId(2), sequence, floor: sequence.saturating_sub(10) });
    let mut payload = Vec::new();
    encoding.encode(&value, &mut payload).unwrap();
    Entry::command(Command::Apply { once, version, encoding, payload: &payload }.encode())
}

fn announce(node: u64, version: u32) -> Entry {
    Entry::command(Command::Announce(NodeId(node), version).encode())
}

fn time(millis: u64) -> Entry {
    Entry::time(LogTime::from_millis(millis))
}

fn started<const VERSION: u32>() -> Typed<Diary<VERSION>> {
    let mut machine = Typed::new(Diary::default());
    apply(&mut machine, prelude()).unwrap();
    machine
}

fn apply(machine: &mut dyn StateMachine, entries: impl IntoIterator<Item = Entry>) -> Result<Vec<Bytes>> {
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied().applied.next(), Term(1), entries)], &mut replies)?;
    Ok(replies)
}

fn ask<T: Serialize + serde::de::DeserializeOwned>(machine: &mut dyn StateMachine, query: Query<'_>) -> T {
    let response = machine.query(&query.encode()).unwrap();
    let Some(Response::Done(answer)) = Response::decode(&response) else { panic!("unexpected {response:?}") };
    Lossless.decode(answer).unwrap()
}

fn diary(machine: &mut dyn StateMachine) -> Vec<String> {
    ask::<(u64, _)>(machine, Query::Ask(b"\xc0")).1
}

fn snapshot(machine: &mut dyn StateMachine) -> Bytes {
    machine.snapshot().unwrap().read(usize::MAX).unwrap().unwrap()
}

fn copy<const VERSION: u32>(machine: &mut dyn StateMachine) -> Result<Typed<Diary<VERSION>>> {
    let mut copy = Typed::new(Diary::default());
    copy.install(machine.applied().applied, &mut &snapshot(machine)[..]).map(|()| copy)
}

#[test]
fn c22_retry_gets_the_first_reply_even_after_a_snapshot() {
    let mut machine = started::<1>();
    let first = apply(&mut machine, [command(2, 1, 0), command(1, 1, 0)]).unwrap();
    let mut copy = copy::<1>(&mut machine).unwrap();
    assert_eq!(copy.state_hash(), machine.state_hash());
    assert_eq!(apply(&mut copy, [command(2, 1, 0), command(1, 1, 0)]).unwrap(), first);
    assert_eq!(diary(&mut copy).len(), 2);
    assert_eq!(ask::<Ineffective>(&mut copy, Query::Ineffective(Index(1), Index(9))), (0, vec![5, 6]));
}

#[test]
fn c27_each_deadline_wakes_the_machine_once() {
    let mut machine = started::<1>();
    apply(&mut machine, [time(500), command(1, 1, 5), command(2, 1, 1), time(1599)]).unwrap();
    let mut machine = copy::<1>(&mut machine).unwrap();
    assert_eq!(machine.next_deadline(), Some(LogTime::from_millis(1600)));
    apply(&mut machine, [time(1600), time(1700), time(9000), time(9100)]).unwrap();
    assert_eq!(diary(&mut machine)[2..], ["woken at 1600 ms", "woken at 9000 ms"]);
    assert_eq!(machine.next_deadline(), None);
}

#[test]
fn c20_old_and_new_code_reject_a_version_until_all_members_support_it() {
    let entries = [announce(2, 3), command(1, 3, 0), announce(1, 3), command(1, 3, 0), command(2, 1, 0)];
    let mut old = started::<1>();
    let mut new = started::<3>();
    let replies = apply(&mut new, entries.clone()).unwrap();
    assert_eq!(apply(&mut old, entries).unwrap(), replies);
    let rejection = Response::Unsupported { node: NodeId(1), supported: 1 }.encode();
    assert_eq!([&replies[1], &replies[3]], [&rejection; 2], "the session keeps the rejection");
    copy::<1>(&mut new).expect("the new code's snapshot still has the old version");

    apply(&mut new, [command(3, 3, 0), command(4, 1, 0)]).unwrap();
    assert_eq!(diary(&mut new), ["0 v1", "migrated to 2", "migrated to 3", "0 v3", "0 v1"]);
    for error in [apply(&mut old, [command(3, 3, 0)]).unwrap_err(), copy::<1>(&mut new).err().unwrap()] {
        assert!(error.to_string().contains("version 3, but this node supports up to 1"), "{error}");
    }
}

#[test]
fn c20_versions_follow_members_and_never_fall_below_the_state() {
    let mut machine = started::<3>();
    let mut accepted = |entries: Vec<Entry>| {
        apply(&mut machine, entries).unwrap();
        ask::<u32>(&mut machine, Query::Version)
    };
    assert_eq!(accepted(vec![announce(1, 3), announce(9, 3)]), 1);
    assert_eq!(accepted(vec![members(&[1])]), 3, "the old member has left");
    assert_eq!(accepted(vec![announce(1, 2)]), 2, "a downgrade");
    assert_eq!(accepted(vec![command(1, 2, 0), announce(1, 3), members(&[1, 9])]), 2, "a new member");
    assert_eq!(accepted(vec![announce(9, 3)]), 3);
}

#[test]
fn c20_undecodable_command_suspends_the_replica_unless_it_was_unchecked_and_the_loss_is_accepted() {
    let undecodable = [Response::Undecodable.encode()];
    assert_eq!(apply(&mut started::<1>(), [Entry::command("raw bytes")]).unwrap(), undecodable);
    for (encoding, accepted) in [(Legacy, 0), (Legacy, 3), (Lossless, 0), (Lossless, 3)] {
        let mut machine = started::<1>().accept_undecodable_up_to(Index(accepted));
        match apply(&mut machine, [command_in(encoding, 1, 1, "text")]) {
            Ok(replies) => assert!((encoding, accepted) == (Legacy, 3) && replies == undecodable),
            Err(StorageError::Suspended(why)) if (encoding, accepted) != (Legacy, 3) => {
                assert!(why.starts_with("cannot decode the command at index 3 as u64"), "{why}");
            }
            Err(error) => panic!("unexpected {error:?}"),
        }
    }
}

#[test]
fn c26_entries_and_rows_of_format_15_do_not_appear_before_it() {
    let mut machine = Typed::new(Diary::<2>::default());
    apply(&mut machine, [members_in(9, &[1]), prelude()[1].clone(), announce(1, 2)]).unwrap();
    let newer = [Command::Migrate(2).encode(), Command::Skip(Index(2)).encode(), encode_comparison_start(false)];
    let replies = apply(&mut machine, newer.map(Entry::command).into_iter().chain([command(1, 1, 0)])).unwrap();
    assert_eq!(replies, vec![Response::Undecodable.encode(); 4]);
    apply(&mut machine, [command_in(Legacy, 1, 1, 5)]).unwrap();
    let rows = crate::snapshot::read_head(&mut &snapshot(&mut machine)[..], 1).unwrap();
    let own: Vec<_> =
        rows.iter().filter(|(key, _)| key[0].is_ascii_uppercase()).map(|(key, it)| (key[0], it.len())).collect();
    assert_eq!(own, [(b'C', 16), (b'D', 0), (b'V', 16)]);
}

fn starting_with(format: u32, first: &str) -> Typed<Diary<1>> {
    let mut machine = Typed::new(Diary(vec![first.to_owned()]));
    apply(&mut machine, [members_in(format, &[1, 2]), prelude()[1].clone()]).unwrap();
    machine
}

fn initialize(first: &str) -> Entry {
    Entry::command(Link::of(&mut starting_with(19, first)).unwrap().initial_entry().unwrap())
}

#[test]
fn c20_late_initial_state_changes_nothing_even_after_a_snapshot() {
    for (first, expected) in [(initialize("first"), vec!["first"]), (command(1, 1, 0), vec!["own", "0 v1"])] {
        let mut machine = starting_with(19, "own");
        apply(&mut machine, [first]).unwrap();
        for mut machine in [copy::<1>(&mut machine).unwrap(), machine] {
            apply(&mut machine, [initialize("late")]).unwrap();
            assert_eq!(diary(&mut machine), expected);
        }
    }
}

#[test]
fn c26_entries_and_rows_of_format_19_do_not_appear_before_it() {
    let mut machine = starting_with(15, "own");
    assert_eq!(Link::of(&mut machine).unwrap().initial_entry(), None);
    let replies = apply(&mut machine, [initialize("other"), Entry::command(Command::Declare(b"\x90").encode())]);
    assert_eq!(replies.unwrap(), vec![Response::Undecodable.encode(); 2]);
    assert_eq!(diary(&mut machine), ["own"]);
    assert!(!crate::snapshot::read_head(&mut &snapshot(&mut machine)[..], 1).unwrap().contains_key(&b"I"[..]));
}

#[test]
fn c20_replica_answers_nothing_until_the_log_confirms_its_skip() {
    let mut skipping = started::<1>().skip_entry(Index(3));
    let mut other = started::<1>();
    let entries = [command(1, 1, 7), command(2, 1, 0)];
    let unconfirmed = Response::Unconfirmed.encode();
    assert_eq!(apply(&mut skipping, entries.clone()).unwrap(), [unconfirmed.clone(), unconfirmed.clone()]);
    assert_eq!(skipping.query(&Query::Ask(b"\xc0").encode()).unwrap(), unconfirmed);
    let link = Link::of(&mut skipping).unwrap();
    assert!(skipping.snapshot().is_err() && link.changes(Index(1)).unwrap().is_empty());

    let confirmation = Entry::command(link.chore(NodeId(1)).unwrap().encode());
    let replies = apply(&mut skipping, [confirmation.clone(), confirmation.clone(), entries[0].clone()]).unwrap();
    assert_eq!((&replies[2], link.changes(Index(1)).unwrap().len()), (&Response::Skipped.encode(), 1));
    assert_eq!(diary(&mut copy::<1>(&mut skipping).unwrap()), ["0 v1"]);
    assert!(apply(&mut other, entries.into_iter().chain([confirmation])).unwrap_err().is_damage());
    assert_eq!(other.rebuild(), Rebuild::WithEarlierSnapshots { wrong_since: Index(3) });
}

/// An external state does not replay the log, so version 0.1.4 has recorded what it skipped.
#[test]
fn c20_stored_ledger_with_skipped_data_is_unusable_until_the_loss_is_accepted() {
    let load = |rows| Ledger::load(Link::new::<Diary<1>>(1), rows, true).unwrap();
    let mut rows = Rows::from([("z".into(), [3_u64, 4].map(u64::to_be_bytes).concat().into())]);
    let mut ledger = load(rows.clone());
    for accepted in [0, 3, 4] {
        ledger.configure(|options| options.accepted = Index(accepted));
        store(&mut ledger, &mut rows);
        let checked = load(rows.clone()).check_earlier_loss();
        assert_eq!(matches!(checked, Err(StorageError::Suspended(_))), accepted < 4, "{checked:?}");
    }
}

fn store(ledger: &mut Ledger, rows: &mut Rows) {
    for change in ledger.take_changes() {
        match change {
            KvOp::Put(key, value) => rows.insert(key, value),
            KvOp::Delete(key) => rows.remove(&key),
        };
    }
}

#[test]
fn c27_withdrawing_a_shared_deadline_keeps_the_other_request() {
    let at = LogTime::from_millis(5);
    for (format, remaining) in [(15, [Some(at), None]), (9, [Some(at); 2])] {
        let mut ledger = Ledger::load(Link::new::<Diary<1>>(1), Rows::new(), false).unwrap();
        ledger.step(Index(1), &members_in(format, &[1])).unwrap();
        let mut wake = |change: fn(&mut ApplyContext, LogTime)| {
            *ledger.context() = ApplyContext::new(Index(2), LogTime::ZERO, 1);
            change(ledger.context(), at);
            ledger.finish_wake();
            ledger.next_deadline()
        };
        assert_eq!([wake(ApplyContext::wake_at), wake(ApplyContext::wake_at)], [Some(at); 2]);
        assert_eq!([wake(ApplyContext::cancel_wake), wake(ApplyContext::cancel_wake)], remaining);
        let renew = |context: &mut ApplyContext, at| (context.cancel_wake(at), context.wake_at(at)).0;
        assert_eq!(wake(renew), Some(at));
    }
}

#[test]
fn c28_struct_without_a_common_field_is_not_loaded() {
    #[derive(Default, Serialize, Deserialize)]
    struct Other {
        #[serde(default, alias = "total")]
        sum: u8,
        #[serde(skip_deserializing)]
        cache: u8,
    }
    let check = |name: &str| {
        let state =
            Lossless.encode_checked(&std::collections::BTreeMap::from([("a".to_owned(), 1), (name.to_owned(), 2)]));
        crate::related::check_fields(&state.unwrap(), &Other::default())
    };
    assert_eq!(["sum", "total", "cache"].map(check), [Ok(()), Ok(()), Ok(())]);
    assert!(check("seats").unwrap_err().starts_with(r#"it has the fields ["a", "seats"]"#));
}

#[test]
fn commands_without_a_session_are_checked_but_not_deduplicated() {
    let single =
        |version| Entry::command(Command::Apply { once: None, version, encoding: Lossless, payload: &[0] }.encode());
    let mut machine = started::<2>();
    apply(&mut machine, [single(1), single(1), single(2)]).unwrap();
    assert_eq!(diary(&mut machine), ["0 v1", "0 v1"]);
    assert_eq!(ask::<Ineffective>(&mut machine, Query::Ineffective(Index(1), Index(9))), (0, vec![5]));
}

#[test]
fn stored_bytes_never_change() {
    let key = "0000000000000002 0000000000000001 0000000000000000";
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    for (encoding, kind) in [(Legacy, "00"), (Lossless, "05")] {
        assert_eq!(hex(&command_in(encoding, 1, 1, 7).data), format!("c154 {kind} {key} 00000001 07").replace(' ', ""));
    }
    let snapshot = snapshot(&mut Typed::new(Diary::<1>::default()));
    let rows = "00000001 43 00000010 00000000000000000000000000000000 00000001 56 00000004 00000001";
    assert_eq!(hex(&snapshot), format!("c174797065640001 00000001 00000002 {rows} 90").replace(' ', ""));
    assert!(wire::is_snapshot(&snapshot));
}

fn any_entry() -> impl Strategy<Value = Entry> {
    prop_oneof![
        4 => (1..40u64, 1..3u32, 0..3u64).prop_map(|(sequence, version, seconds)| command(sequence, version, seconds)),
        1 => (1..3u64, 1..3u32).prop_map(|(node, version)| announce(node, version)),
        1 => (0..9000u64).prop_map(time),
        1 => (0..11u8, prop::collection::vec(any::<u8>(), 0..300))
            .prop_map(|(kind, rest)| Entry::command([&[0xc1, b'T', kind][..], &rest].concat())),
    ]
}

proptest! {
    #[test]
    fn c22_changed_rows_add_up_to_the_ledger(batches in prop::collection::vec(prop::collection::vec(any_entry(), 1..9), 1..9)) {
        let load = |rows| Ledger::load(Link::new::<Diary<2>>(2), rows, true).unwrap();
        let mut ledger = load(Rows::new());
        let mut stored = Rows::new();
        let mut index = Index::ZERO;
        for batch in [prelude().to_vec()].into_iter().chain(batches) {
            for entry in batch {
                index = index.next();
                let Some(call) = ledger.call(&entry) else {
                    ledger.step(index, &entry).ok();
                    continue;
                };
                if let Ok(Some(seconds)) = ledger.begin(index, &call, &mut Vec::new()) {
                    ledger.context().wake_after(Duration::from_secs(seconds));
                    ledger.finish(&call, &"x".repeat(200 * (seconds % 3) as usize), &mut bytes::BytesMut::new());
                }
            }
            store(&mut ledger, &mut stored);
            prop_assert_eq!(load(stored.clone()).rows(), ledger.rows());
        }
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), at: prop::sample::Index) {
        let mut machine = started::<1>().accept_undecodable_up_to(Index::MAX);
        let once = IdempotencyKey { session: SessionId(2), sequence: 1, floor: 0 };
        let entries = [Command::Apply { once: Some(once), version: 1, encoding: Legacy, payload: &bytes }.encode(), bytes.clone().into()];
        prop_assert_eq!(apply(&mut machine, entries.map(Entry::command)).unwrap().len(), 2);
        for query in [Query::Ask(&bytes).encode(), [&[0xc1, b'T'][..], &bytes].concat().into()] {
            prop_assert!(Response::decode(&machine.query(&query).unwrap()).is_some());
        }
        let _ = Response::decode(&bytes);
        let mut damaged = snapshot(&mut started::<1>()).to_vec();
        let at = at.index(damaged.len());
        damaged[at..].iter_mut().zip(&bytes).take(4).for_each(|(old, new)| *old = *new);
        let _ = machine.install(Index(9), &mut &damaged[..]);
    }
}

#[test]
fn c38_rebuild_does_not_forget_the_key_value_store() {
    let mut machine = started::<1>();
    let link = Link::of(&mut machine).unwrap();
    apply(&mut machine, [members_in(19, &[1, 2])]).unwrap();
    assert!(!link.knows_store());
    apply(&mut machine, [Entry::command(Command::CreateStore(&[]).encode())]).unwrap();
    Rebuildable::set_aside(&mut machine, "a test", Index(4)).unwrap();
    assert!(link.knows_store() && machine.applied().applied == Index::ZERO);
}
