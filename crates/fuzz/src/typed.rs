//! The decoders of typed state machines: values, log entries, queries, snapshots and fixtures.

use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU16, time::Duration};

use bytes::Bytes;
use coracle::typed::{ApplyContext, Typed, TypedMachine};
use coracle_core::{Entry, EntryBatch, EntryKind, FORMAT_MAX, Index, LogTime, Membership, NodeId, Term};
use coracle_level::{
    auth::UserId,
    machine::wire::encode_comparison_start,
    store::{IdempotencyKey, SessionId, SessionLimits},
};
use coracle_storage::{MachineRoles, StateMachine, StorageError};
use coracle_typed::{
    internal::{Dump, Encoding, Fixture, Link, answer_poll, reencode},
    wire::{Cap, Command, Items, Query, Response},
};
use serde::{Deserialize, Serialize};

use crate::source::Source;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Value {
    Unit,
    Scalars(i128, u8, char, Bytes),
    Maybe(Option<Option<Box<Value>>>),
    List(Vec<Value>),
    Map {
        by_number: BTreeMap<u32, Value>,
        by_text: BTreeMap<String, ()>,
    },
    Tagged(Tagged),
    Flattened {
        #[serde(alias = "key")]
        id: u8,
        #[serde(flatten)]
        rest: Untagged,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Count { count: u8 },
    Flag { flag: Option<bool> },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Address { address: IpAddr, note: Option<Option<bool>> },
}

#[derive(Default, Serialize, Deserialize)]
struct Register {
    value: Option<Value>,
}

impl TypedMachine for Register {
    type Command = Value;
    type Reply = Option<Value>;
    type Query = Value;
    type Answer = bool;
    const VERSION: u32 = 2;

    fn apply(&mut self, value: Value, context: &mut ApplyContext) -> Option<Value> {
        context.cancel_wake(context.time() + Duration::from_secs(1));
        context.wake_at(context.time() + Duration::from_secs(2));
        self.value.replace(value)
    }

    fn query(&self, value: Value) -> bool {
        self.value == Some(value)
    }
}

/// The first byte selects the decoder.
pub(crate) fn typed(data: &[u8]) {
    let mut source = Source::new(data);
    let which = source.below(5);
    let data = source.rest();
    let mut machine = started();
    let before = dump(&mut machine);
    match which {
        0 => return value(data),
        1 => match apply(&mut machine, around(data)) {
            Ok(()) => drop(Link::of(&mut machine).map(|link| link.changes(Index(1)))),
            Err(error) => return assert!(!error.to_string().contains("panicked"), "{error}"),
        },
        // A poll's response has a layout of its own.
        2 if answer_poll(data, |_| Bytes::new()).is_some() => return,
        2 => {
            let response = machine.query(data).expect("a query cannot fail");
            assert!(!matches!(Response::decode(&response), None | Some(Response::Panicked(_))));
            let _ = (Response::decode(data), Dump::from_response(data).map(|it| it.index));
        }
        3 if machine.install(Index(9), &mut &data[..]).is_err() => return,
        3 => {}
        _ => return drop(Fixture::decode(data).and_then(|it| it.replay(|| Typed::new(Register::default())))),
    }
    if let (Some(before), Some(after)) = (before, dump(&mut machine)) {
        assert_eq!(before.difference(&after).is_some(), after.difference(&before).is_some());
    }
    machine.state_hash();
}

/// Returns a command behind the fillers that a short run needs, and then a time entry.
fn around(command: &[u8]) -> [Entry; 4] {
    [Entry::filler(), Entry::filler(), Entry::command(command.to_vec()), Entry::time(LogTime::from_millis(9000))]
}

fn run() -> Bytes {
    let mut commands = Vec::new();
    (0..2).for_each(|_| Items::put(&mut commands, |out| out.extend(encoded(Encoding::Lossless))));
    let once = IdempotencyKey { session: SessionId(2), sequence: 2, floor: 0 };
    Command::Run { count: NonZeroU16::MIN.saturating_add(1), once, version: 1, commands: Items(&commands) }.encode()
}

/// Checks that every decoded value round-trips.
fn value(data: &[u8]) {
    if let Ok((value, encoded)) = reencode::<Value>(data, |_| false) {
        assert_eq!(Encoding::Lossless.decode(&encoded), Ok(value), "a remote request keeps its meaning");
    }
    for encoding in [Encoding::Legacy, Encoding::Lossless] {
        if let Ok(value) = encoding.decode::<Value>(data) {
            // An alternative form can be shallower than the canonical one.
            match Encoding::Lossless.encode_checked(&value) {
                Ok(encoded) => assert_eq!(Encoding::Lossless.decode(&encoded), Ok(value)),
                Err(why) => assert!(!why.contains("written but not read"), "false alarm: {why}"),
            }
        }
    }
}

fn dump(machine: &mut Typed<Register>) -> Option<Dump> {
    Dump::from_response(&machine.query(&Query::Dump.encode()).ok()?)
}

fn apply(machine: &mut Typed<Register>, entries: impl IntoIterator<Item = Entry>) -> Result<(), StorageError> {
    machine.apply(&[EntryBatch::new(machine.applied().applied.next(), Term(1), entries)], &mut Vec::new())
}

fn some_value() -> Value {
    let tagged = Value::Tagged(Tagged::Address { address: [10, 0, 0, 1].into(), note: Some(None) });
    let map = Value::Map { by_number: [(7, tagged)].into(), by_text: [("k".to_owned(), ())].into() };
    Value::List(vec![Value::Unit, Value::Scalars(i128::MIN, 1, 'é', "bytes".into()), Value::Maybe(Some(None)), map])
}

fn encoded(encoding: Encoding) -> Vec<u8> {
    let mut out = Vec::new();
    encoding.encode(&some_value(), &mut out).expect("the value is serializable");
    out
}

fn command(sequence: Option<u64>, encoding: Encoding) -> Bytes {
    let once = sequence.map(|sequence| IdempotencyKey { session: SessionId(2), sequence, floor: 0 });
    Command::Apply { once, version: 1, encoding, payload: &encoded(encoding) }.encode()
}

fn first_entries() -> [Entry; 7] {
    let members = Membership::of_voters([NodeId(1)]).with_format(FORMAT_MAX);
    let commands = [Command::Open(SessionLimits::default()).encode(), command(Some(1), Encoding::Lossless)];
    let [open, first] = commands.map(Entry::command);
    let members = Entry { kind: EntryKind::Membership, data: members.encode() };
    let newer = Entry::command(Command::Announce(NodeId(1), 3).encode());
    let offer = Entry::command(Command::OfferStore(NodeId(1)).encode());
    let owned = Entry::command(Command::Open(SessionLimits::default()).encode_for(Some(UserId(7))));
    [members, open, first, newer, offer, owned, Entry::command(encode_comparison_start(false))]
}

fn started() -> Typed<Register> {
    let mut machine = Typed::new(Register::default());
    apply(&mut machine, first_entries()).expect("the entries are valid");
    machine
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let snapshot = started().snapshot().and_then(|mut source| source.read(usize::MAX));
    let snapshot = snapshot.ok().flatten().expect("the state is serializable");
    let fixture = Fixture { entries: vec![EntryBatch::new(Index(1), Term(1), first_entries())], snapshot };
    let others = [Command::Announce(NodeId(1), 2), Command::Migrate(2), Command::Skip(Index(3))].map(|it| it.encode());
    let commands = [command(Some(2), Encoding::Lossless), command(None, Encoding::Legacy)].into_iter().chain(others);
    let initial = b"\x81\xa5value\xa4Unit";
    let commands =
        commands.chain([Command::Initialize(Index(3), initial).encode(), Command::Declare(initial).encode()]);
    let touch = Command::Touch(IdempotencyKey { session: SessionId(6), sequence: 1, floor: 0 });
    let store = Membership::of_voters([NodeId(1)]).encode();
    let commands = commands.chain([
        touch.encode_for(Some(UserId(7))),
        Command::CreateStore(&store).encode(),
        Command::ClearOffers.encode(),
        run(),
    ]);
    let value = encoded(Encoding::Lossless);
    let queries = [Query::Ask(&value), Query::Reply(SessionId(2), 1), Query::Ineffective(Index(1), Index(9))];
    let mut seeds = vec![(0, value.clone()), (0, encoded(Encoding::Legacy))];
    seeds.extend(commands.map(|command| (1, command.to_vec())));
    seeds.extend(queries.map(|query| (2, query.encode().to_vec())));
    seeds.push((2, Cap::new(2).encode(&Query::Ask(&value).encode()).to_vec()));
    seeds.extend([(3, fixture.snapshot.to_vec()), (4, fixture.encode())]);
    // A field under its alias, and an unknown one inside and outside of serde's buffers.
    seeds.push((0, b"\x81\xa9Flattened\x82\xa3key\x01\xa3new\x01".to_vec()));
    seeds.push((0, b"\x81\xa3Map\x83\xa9by_number\x80\xa7by_text\x80\xa3new\x91\x01".to_vec()));
    seeds.into_iter().map(|(which, bytes)| [vec![which], bytes].concat()).collect()
}
