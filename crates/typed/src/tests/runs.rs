//! Several commands in one entry.

use std::num::NonZeroU16;

use coracle_core::FORMAT_MAX;

use super::*;
use crate::{history::Cause, wire::Items};

/// Replies with each command's index, and panics at 13.
#[derive(Default, Serialize, Deserialize)]
struct Indexes(Vec<u64>);

impl TypedMachine for Indexes {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u64>;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: u64, context: &mut ApplyContext) -> u64 {
        assert_ne!(command, 13);
        self.0.push(context.index().0);
        context.index().0
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.0.clone()
    }
}

/// Applies the entries up to index 3, after which the group accepts version 2.
fn started_in(format: u32, mut machine: Typed<Indexes>) -> Typed<Indexes> {
    let [_, open] = prelude();
    apply(&mut machine, [members_in(format, &[1]), open, announce(1, 2)]).unwrap();
    machine
}

fn machine() -> Typed<Indexes> {
    started_in(FORMAT_MAX, Typed::new(Indexes::default()))
}

/// Returns a run behind its fillers.
fn run(sequence: u64, version: u32, values: &[u64]) -> Vec<Entry> {
    let mut commands = Vec::new();
    values.iter().for_each(|value| Items::put(&mut commands, |out| Lossless.encode(value, out).unwrap()));
    let once = IdempotencyKey { session: SessionId(2), sequence, floor: 0 };
    let count = NonZeroU16::new(values.len() as u16).unwrap();
    let run = Entry::command(Command::Run { count, once, version, commands: Items(&commands) }.encode());
    values[1..].iter().map(|_| Entry::filler()).chain([run]).collect()
}

fn responses(reply: &[u8]) -> Vec<Response<'_>> {
    let Some(Response::Done(items)) = Response::decode(reply) else { panic!("unexpected {reply:?}") };
    Items(items).into_iter().map(|item| Response::decode(item).unwrap()).collect()
}

fn changes(machine: &Typed<Indexes>, from: u64) -> Vec<(u64, Cause)> {
    let changes = machine.ledger.link().changes(Index(from)).unwrap();
    changes.into_iter().map(|(record, ..)| (record.index.0, record.cause)).collect()
}

#[test]
fn c22_commands_in_a_run_have_their_own_indexes_and_take_effect_once() {
    let mut machine = machine();
    let replies = apply(&mut machine, [run(1, 1, &[1, 1, 1]), run(1, 1, &[1, 1, 1])].concat()).unwrap();
    assert_eq!(responses(&replies[0]), [Response::Done(&[4]), Response::Done(&[5]), Response::Done(&[6])]);
    assert_eq!(replies[0], replies[1]);
    assert_eq!(machine.machine.0, [4, 5, 6]);
    assert_eq!(ask::<Ineffective>(&mut machine, Query::Ineffective(Index(1), Index(9))).1, [7, 8, 9]);
    assert_eq!(changes(&machine, 5), [(5, Cause::Command(Lossless)), (6, Cause::Command(Lossless))]);
}

#[test]
fn run_bytes_are_stable() {
    let key = [[0, 0, 0, 0, 0, 0, 0, 2], [0, 0, 0, 0, 0, 0, 0, 9], [0; 8]].concat();
    let expected = [&b"\xc1T\x0f\0\x02"[..], &key, b"\0\0\0\x01", b"\0\0\0\x01\x05", b"\0\0\0\x01\x06"].concat();
    let entries = run(9, 1, &[5, 6]);
    assert_eq!((&entries[0].data[..], &entries[1].data[..]), (&[4][..], &expected[..]));
}

#[test]
fn run_is_refused_before_its_format_without_its_fillers_or_with_a_wrong_count() {
    let mut old = started_in(19, Typed::new(Indexes::default()));
    assert_eq!(apply(&mut old, run(1, 1, &[1, 1])).unwrap(), [Response::Undecodable.encode()]);

    let mut machine = machine();
    apply(&mut machine, [command(1, 1, 1)]).unwrap();
    assert_eq!(apply(&mut machine, run(2, 1, &[1, 1]).pop()).unwrap(), [Response::Undecodable.encode()]);
    let mut cut = run(3, 1, &[1, 1]);
    cut[1].data = cut[1].data.slice(..cut[1].data.len() - 1);
    assert_eq!(apply(&mut machine, cut).unwrap(), [Response::Undecodable.encode()]);
    assert_eq!((old.machine.0, machine.machine.0), (vec![], vec![4]));
}

#[test]
fn c20_panic_in_a_run_names_its_command_and_a_skip_keeps_the_others() {
    let error = apply(&mut machine(), run(1, 1, &[1, 13, 1])).unwrap_err().to_string();
    assert!(error.contains("skip_entry(Index(5))"), "{error}");

    let mut machine = started_in(FORMAT_MAX, Typed::new(Indexes::default()).skip_entry(Index(5)));
    assert_eq!(apply(&mut machine, run(1, 1, &[1, 13, 1])).unwrap(), [Response::Unconfirmed.encode()]);
    assert_eq!(changes(&machine, 1), [(4, Cause::Command(Lossless))], "the feed stops at an unconfirmed skip");
    let confirmation = Entry::command(Command::Skip(Index(5)).encode());
    let replies = apply(&mut machine, [vec![confirmation], run(1, 1, &[1, 13, 1])].concat()).unwrap();
    assert_eq!(responses(&replies[1]), [Response::Done(&[4]), Response::Skipped, Response::Done(&[6])]);
    assert_eq!(changes(&machine, 5), [(6, Cause::Command(Lossless))]);
}

#[test]
fn feed_never_separates_a_migration_from_its_command_in_a_run() {
    // One read ends after 256 changes, which is right after the migration here.
    let mut machine = machine();
    apply(&mut machine, [run(1, 1, &[1; 255]), run(2, 2, &[1, 1])].concat()).unwrap();
    let command = Cause::Command(Lossless);
    assert_eq!(changes(&machine, 1)[255..], [(259, Cause::Migration), (259, command), (260, command)]);
}
