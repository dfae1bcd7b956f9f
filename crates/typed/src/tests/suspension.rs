//! The rules that tell a removed field from an old build (C20), and the verdicts that suspend a replica (C29).

use coracle_tables::comparison::{Member, Message, Report, StateHash};
use serde_json::json;

use super::*;

#[derive(Default, Serialize, Deserialize)]
struct Sale {
    #[serde(default)]
    price: u8,
}

/// A release that knows no tips, in its commands or in its state.
#[derive(Default, Serialize, Deserialize)]
struct Till<const VERSION: u32> {
    price: u8,
}

impl<const VERSION: u32> TypedMachine for Till<VERSION> {
    type Command = Sale;
    type Reply = ();
    type Query = ();
    type Answer = ();
    const VERSION: u32 = VERSION;

    fn apply(&mut self, sale: Sale, _: &mut ApplyContext) {
        self.price = sale.price;
    }

    fn query(&self, (): ()) {}
}

/// Has a field that [`Till`] lacks.
#[derive(Serialize, Deserialize)]
struct WithTips<const VERSION: u32> {
    price: u8,
    tip: u8,
}

impl<const VERSION: u32> TypedMachine for WithTips<VERSION> {
    type Command = Sale;
    type Reply = ();
    type Query = ();
    type Answer = ();
    const VERSION: u32 = VERSION;

    fn apply(&mut self, _: Sale, _: &mut ApplyContext) {}

    fn query(&self, (): ()) {}
}

/// Returns the first entries of a group whose two members have announced these versions.
fn announced([first, second]: [u32; 2]) -> Vec<Entry> {
    vec![members_in(19, &[1, 2]), prelude()[1].clone(), announce(1, first), announce(2, second)]
}

fn is_suspended<T>(result: Result<T>, parts: &[&str]) -> bool {
    match result {
        Ok(_) => false,
        Err(StorageError::Suspended(why)) if parts.iter().all(|part| why.contains(part)) => true,
        Err(error) => panic!("unexpected {error:?}"),
    }
}

#[test]
fn c20_unknown_field_in_a_command_is_a_removal_only_if_a_member_was_older_and_none_newer() {
    let with_tip = |tip: Option<u8>| json!({"price": 1, "tip": tip});
    for (versions, accepted, sale, expected) in [
        ([1, 1], 0, with_tip(Some(15)), false),
        ([1, 2], 0, with_tip(Some(15)), false),
        ([2, 2], 0, with_tip(Some(15)), true),
        ([2, 3], 0, with_tip(Some(15)), true),
        ([1, 3], 0, with_tip(Some(15)), true),
        ([2, 3], 0, with_tip(Some(0)), true),
        ([2, 3], 0, with_tip(None), false),
        ([2, 3], 4, with_tip(Some(15)), true),
        ([2, 3], 5, with_tip(Some(15)), false),
        // No version excuses what looks like a rename.
        ([1, 1], 0, json!({"tip": 15}), true),
    ] {
        let mut machine = Typed::new(Till::<2>::default()).accept_undecodable_up_to(Index(accepted));
        let applied = apply(&mut machine, announced(versions).into_iter().chain([command(1, 1, &sale)]));
        let parts = ["\"tip\" in the command at index 5", "upgrade this node", "accept_undecodable_up_to(Index(5))"];
        assert_eq!(is_suspended(applied, &parts), expected, "{versions:?} {accepted} {sale}");
    }
}

#[test]
fn c20_unknown_field_in_a_snapshot_is_a_removal_only_if_its_writer_was_older() {
    fn outcomes<const WRITER: u32>(versions: [u32; 2]) -> [bool; 2] {
        // Without a command, the snapshot does not record its writer.
        [Some(command(1, 1, Sale::default())), None].map(|sale| {
            let mut writer = Typed::new(WithTips::<WRITER> { price: 1, tip: 15 });
            apply(&mut writer, announced(versions).into_iter().chain(sale)).unwrap();
            let installed = Typed::new(Till::<2>::default()).install(Index(9), &mut &snapshot(&mut writer)[..]);
            is_suspended(installed, &["\"tip\" in the snapshot at index 9", "raise VERSION"])
        })
    }
    assert_eq!(outcomes::<1>([1, 2]), [false; 2]);
    assert_eq!(outcomes::<1>([1, 3]), [false, true]);
    assert_eq!(outcomes::<2>([2, 2]), [true; 2]);
    assert_eq!(outcomes::<3>([1, 3]), [true; 2]);
}

#[test]
fn c20_unknown_field_in_the_initial_state_is_a_removal_only_if_all_members_were_older() {
    let mut state = Vec::new();
    Lossless.encode(&WithTips::<1> { price: 1, tip: 15 }, &mut state).unwrap();
    for (versions, expected) in [([1, 1], false), ([2, 1], true), ([3, 1], true)] {
        let initialize = Entry::command(Command::Initialize(Index(1), &state).encode());
        let applied = apply(&mut Typed::new(Till::<2>::default()), announced(versions).into_iter().chain([initialize]));
        assert_eq!(is_suspended(applied, &["\"tip\" in the initial state at index 5"]), expected, "{versions:?}");
    }
}

#[test]
fn c29_verdict_suspends_only_a_replica_that_a_majority_contradicts() {
    let entry = |message: Message| Entry::command(message.encode());
    let log = |digests: [u128; 3], copy| {
        let reports = (1..).zip(digests).map(|(node, digest)| {
            entry(Message::Report { round: 2, node, report: Report { hash: Some(StateHash::new(1, digest)), copy } })
        });
        let members = Member::all(&Membership::of_voters([1, 2, 3].map(NodeId)));
        let start = [self::members(&[1, 2, 3]), Entry::command(encode_comparison_start(false))];
        Vec::from_iter(start.into_iter().chain(reports).chain([entry(Message::Finish {
            round: 2,
            leader: 2,
            members,
        })]))
    };
    let replica = |node| {
        let mut machine = Typed::new(Diary::<1>::default());
        Link::of(&mut machine).unwrap().comparisons().attach(NodeId(node), 0);
        machine
    };
    let [a, b, c] = [1, 2, 3].map(|high| high << 64);
    for (digests, copy, expected) in [
        ([a, b, b], 1, true),
        ([b, b, a], 1, false),
        ([a, b, c], 1, false),
        // Only the order differs.
        ([b + 1, b, b], 1, false),
        // Version 0.1.4 has reported these hashes.
        ([a, b, b], 0, false),
    ] {
        let applied = apply(&mut replica(1), log(digests, copy));
        assert_eq!(is_suspended(applied, &["at index 2", "replace this node"]), expected, "{digests:?} {copy}");
    }

    let mut peer = replica(2);
    apply(&mut peer, log([a, b, b], 1)).unwrap();
    let mut rebuilt = replica(1);
    rebuilt.install(Index(6), &mut &snapshot(&mut peer)[..]).unwrap();
    apply(&mut rebuilt, log([a, b, b], 1).pop()).expect("a repeated verdict is not about the peer's state");
}
