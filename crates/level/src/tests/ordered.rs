//! Tests ordered writes over a network that drops, delays and reorders requests.

use std::{
    future::poll_fn,
    mem,
    task::{Context, Poll},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, Index, Membership, NodeId, Rng, Term};
use coracle_storage::{MemoryKvStore, StateMachine};
use parking_lot::MutexGuard;

use super::support::*;
use crate::machine::wire::{Command, CommandReply, decode_reply, encode_command, encode_ordered};

#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Answered,
    ReplyLost,
    /// The client times out, and the command is applied later.
    Delayed,
    Rejected,
}

#[derive(Clone)]
struct Network(Arc<Mutex<State>>);

struct State {
    machine: LevelMachine,
    rng: Rng,
    /// Each command gets one of these at random.
    fates: Vec<Fate>,
    delayed: Vec<Bytes>,
    /// Largest number of commands that were submitted together.
    batch_max: usize,
}

impl Network {
    fn new(seed: u64, format: u32) -> Network {
        let mut machine = LevelMachine::open(Arc::new(MemoryKvStore::default()), LevelOptions::default()).unwrap();
        let mut membership = Membership::of_voters([NodeId(1)]);
        membership.format = format;
        machine
            .apply(
                &[EntryBatch::new(
                    Index(1),
                    Term(1),
                    [Entry { kind: EntryKind::Membership, data: membership.encode() }],
                )],
                &mut Vec::new(),
            )
            .unwrap();
        let rng = Rng::new(seed);
        let fates = vec![Fate::Answered];
        Network(Arc::new(Mutex::new(State { machine, rng, fates, delayed: Vec::new(), batch_max: 0 })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn writers<const N: usize>(&self) -> [OrderedWriter; N] {
        let sessions = Sessions::new(Arc::new(self.clone()));
        [(); N].map(|()| OrderedWriter::new(Arc::new(self.clone()), &sessions))
    }
}

impl State {
    fn apply(&mut self, command: Bytes) -> Result<CommandReply> {
        let index = self.machine.applied().applied.next();
        let mut replies = Vec::new();
        self.machine.apply(&[EntryBatch::new(index, Term(1), [Entry::command(command)])], &mut replies).unwrap();
        decode_reply(&replies[0])
    }

    fn send(&mut self, command: Bytes) -> Result<Committed> {
        let timeout = Err(Error::Unknown("timeout".to_owned()));
        match self.fates[self.rng.below(self.fates.len() as u64) as usize] {
            Fate::Answered => match self.apply(command)? {
                CommandReply::Committed(committed) => Ok(committed),
                other => panic!("expected Committed, got {other:?}"),
            },
            Fate::ReplyLost => self.apply(command).map_or(timeout.clone(), |_| timeout),
            Fate::Delayed => {
                self.delayed.push(command);
                timeout
            }
            Fate::Rejected => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Applies each delayed command with the given probability.
    fn deliver(&mut self, probability: f64) {
        for command in mem::take(&mut self.delayed) {
            if self.rng.chance(probability) { drop(self.apply(command)) } else { self.delayed.push(command) }
        }
    }
}

#[async_trait]
impl Kv for Network {
    async fn call(&self, call: Call) -> Result<Answer> {
        match call {
            Call::Commit { txn, once } => {
                self.state().send(encode_command(&Command::Txn { txn, once })).map(Answer::Committed)
            }
            Call::OpenSession => {
                match self.state().apply(encode_command(&Command::OpenSession { limits: SessionLimits::default() }))? {
                    CommandReply::SessionOpened(session) => Ok(Answer::Session(session)),
                    other => panic!("expected a session, got {other:?}"),
                }
            }
            Call::CloseSession(session) => {
                self.state().apply(encode_command(&Command::CloseSession { session })).map(|_| Answer::Done)
            }
            _ => Err(Error::Unsupported("only plain writes".to_owned())),
        }
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(Link { network: self.clone(), calls: Vec::new(), answers: Vec::new() }))
    }
}

struct Link {
    network: Network,
    calls: Vec<(u64, Call)>,
    answers: Vec<(u64, Result<Answer>)>,
}

impl Pipeline for Link {
    fn push(&mut self, number: u64, call: Call) {
        self.calls.push((number, call));
    }

    fn supports_order(&self) -> bool {
        self.network.state().machine.format() >= 9
    }

    fn submit(&mut self) {
        let mut state = self.network.state();
        state.batch_max = state.batch_max.max(self.calls.len());
        for (number, call) in self.calls.drain(..) {
            let (previous, call) = match call {
                Call::After { previous, write } => (Some(previous), *write),
                call => (None, call),
            };
            let checked = Limits::default().check_call(&call);
            let Call::Commit { txn, once: Some(once) } = call else { panic!("expected a commit in a session") };
            let command = encode_command(&Command::Txn { txn, once: Some(once) });
            let command = previous.map_or(command.clone(), |previous| encode_ordered(once.session, previous, &command));
            self.answers.push((number, checked.and_then(|()| state.send(command)).map(Answer::Committed)));
            if state.fates.len() > 1 {
                state.deliver(0.2);
            }
        }
    }

    /// Returns one answer, in any order.
    fn poll_answers(&mut self, _: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        assert!(!self.answers.is_empty(), "no write is in flight");
        let place = self.network.state().rng.below(self.answers.len() as u64);
        answers.push(self.answers.swap_remove(place as usize));
        Poll::Ready(())
    }
}

/// Pipelines an increment for each key. Returns the new values.
async fn increment(writer: &OrderedWriter, keys: &[&str]) -> Vec<Result<i64>> {
    let mut pipeline = writer.pipeline();
    let mut answers = Vec::new();
    for (number, key) in (0..).zip(keys) {
        let txn = Txn { ops: vec![Op::Increment { key: Bytes::copy_from_slice(key.as_bytes()), by: 1 }] };
        pipeline.push(number, Call::Commit { txn, once: None });
        if number % 7 == 0 {
            pipeline.submit();
        }
    }
    while answers.len() < keys.len() {
        poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
    }
    assert!(answers.iter().map(|(number, _)| *number).eq(0..keys.len() as u64), "the answers are out of order");
    let sum = |answer| match answer {
        Answer::Committed(committed) => committed.integers[0],
        other => panic!("expected Committed, got {other:?}"),
    };
    answers.into_iter().map(|(_, answer)| answer.map(sum)).collect()
}

#[tokio::test(start_paused = true)]
async fn c22_pipelined_writes_take_effect_once_and_in_order() {
    for (seed, format) in (0..20).zip([3, 9].into_iter().cycle()) {
        let network = Network::new(seed, format);
        let faults = [Fate::ReplyLost, Fate::Delayed, Fate::Rejected];
        network.state().fates = [Fate::Answered; 12].into_iter().chain(faults).collect();
        let [first, second] = network.writers();
        let expected: Vec<Result<i64>> = (1..=60).map(Ok).collect();
        let sums = tokio::join!(increment(&first, &["a"; 60]), increment(&second, &["b"; 60]));
        assert_eq!(sums, (expected.clone(), expected), "seed {seed}");

        network.state().deliver(1.0);
        assert_eq!(increment(&first, &["a", "b"]).await, [Ok(61), Ok(61)], "seed {seed}");
        assert_eq!(network.state().batch_max > 1, format >= 9);
    }
}

#[tokio::test(start_paused = true)]
async fn pipeline_longer_than_a_session_keeps_its_order() {
    let [writer] = Network::new(0, 9).writers();
    assert!(increment(&writer, &["n"; 1500]).await.into_iter().eq((1..=1500).map(Ok)));
}

#[tokio::test(start_paused = true)]
async fn invalid_write_does_not_stop_the_pipeline() {
    let [writer] = Network::new(0, 9).writers();
    let sums = increment(&writer, &["n", "n", &"k".repeat(5000), "n", "n"]).await;
    assert!(matches!(sums[..], [Ok(1), Ok(2), Err(Error::LimitExceeded { .. }), Ok(3), Ok(4)]), "{sums:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_behind_a_failed_one_fail_without_effect() {
    let network = Network::new(0, 9);
    let [writer] = network.writers();
    network.state().fates = vec![Fate::Rejected];
    let sums = increment(&writer, &["n"; 300]).await;
    assert!(sums.iter().all(|sum| sum.as_ref().is_err_and(Error::is_retryable)), "{sums:?}");
    network.state().fates = vec![Fate::Answered];
    assert_eq!(increment(&writer, &["n"]).await, [Ok(1)]);
}

#[tokio::test(start_paused = true)]
async fn c22_write_with_an_unknown_outcome_never_lands_after_a_later_one() {
    let network = Network::new(0, 9);
    let [writer, other] = network.writers();
    assert_eq!(increment(&writer, &["n"]).await, [Ok(1)]);
    network.state().fates = vec![Fate::Delayed];
    // Another client's write holds the session's floor below the lost one.
    let mut stalled = other.pipeline();
    stalled.push(0, Call::Commit { txn: Txn::default(), once: None });
    stalled.submit();
    let sums = increment(&writer, &["n", "n"]).await;
    assert!(matches!(sums[..], [Err(Error::Unknown(_)), Err(Error::Unknown(_))]), "{sums:?}");

    network.state().fates = vec![Fate::Answered];
    let sums = increment(&writer, &["n"]).await;
    assert!(matches!(sums[..], [Err(Error::Unavailable(_))]), "{sums:?}");
    drop(stalled);
    assert_eq!(increment(&writer, &["n"]).await, [Ok(2)]);
    network.state().deliver(1.0);
    assert_eq!(increment(&writer, &["n"]).await, [Ok(3)]);
}

#[tokio::test(start_paused = true)]
async fn c22_write_in_an_expired_session_is_not_resent_in_a_new_one() {
    let network = Network::new(0, 9);
    let [writer] = network.writers();
    assert_eq!(increment(&writer, &["n"]).await, [Ok(1)]);
    // The first entry sets the format, and the second opens the session.
    network.close_session(SessionId(2)).await.unwrap();
    assert_eq!(increment(&writer, &["n"]).await, [Err(Error::SessionExpired(SessionId(2)))]);
    assert_eq!(increment(&writer, &["n"]).await, [Ok(2)]);
}
