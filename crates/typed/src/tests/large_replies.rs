//! Batches whose replies are much larger than their commands, as in a replay.

use coracle_core::FORMAT_MAX;

use super::*;

const REPLY_BYTES: usize = 1_000_000;

/// Replies with as many bytes as its command asks for.
#[derive(Serialize, Deserialize)]
struct Padding;

impl TypedMachine for Padding {
    type Command = usize;
    type Reply = String;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, len: usize, _: &mut ApplyContext) -> String {
        "x".repeat(len)
    }

    fn query(&self, (): ()) {}
}

fn started_in(format: u32) -> Typed<Padding> {
    let mut machine = Typed::new(Padding);
    let [_, open] = prelude();
    apply(&mut machine, [members_in(format, &[1]), open]).unwrap();
    machine
}

#[test]
fn c26_long_batch_in_a_released_format_returns_all_its_replies() {
    let replies = apply(&mut started_in(19), (1..=40).map(|sequence| command(sequence, 1, REPLY_BYTES))).unwrap();
    assert!(replies.iter().all(|reply| reply.len() > REPLY_BYTES));
}

#[test]
fn long_batch_holds_only_its_first_replies_and_its_last_changes() {
    let mut machine = started_in(FORMAT_MAX);
    let large = (1..=100).map(|sequence| command(sequence, 1, REPLY_BYTES));
    let replies = apply(&mut machine, large.chain([command(101, 1, 1)])).unwrap();
    assert!(replies.iter().map(Bytes::len).sum::<usize>() < 35 * REPLY_BYTES);
    assert_eq!(Response::decode(&replies[99]), Some(Response::Stored));
    assert_eq!(machine.query(&Query::Reply(SessionId(2), 100).encode()).unwrap(), replies[0]);
    assert_eq!(Response::decode(&replies[100]), Some(Response::Done(b"\xa1x")));

    let first = machine.ledger.link().changes(Index(1)).unwrap_err();
    assert!(first > Index(20) && machine.ledger.link().changes(first).unwrap()[0].0.index == first);
    assert_eq!(apply(&mut machine, [command(102, 1, REPLY_BYTES)]).unwrap()[0], replies[0], "the next batch has room");
}
