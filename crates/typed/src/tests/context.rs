//! Callers, wall time, random numbers and announced commands in the log.

use std::time::UNIX_EPOCH;

use coracle_core::{ClusterId, FORMAT_MAX, WallTime};

use super::*;
use crate::{Caller, Timers};

/// Replies with the wall time in milliseconds, the caller and a random number.
#[derive(Serialize, Deserialize)]
struct Mirror;

type Seen = (u64, Option<(String, bool)>, u64);

impl TypedMachine for Mirror {
    type Command = ();
    type Reply = Seen;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): (), context: &mut ApplyContext) -> Seen {
        let now = context.now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        (now, context.caller().map(|it| (it.name().to_owned(), it.is_admin())), context.random_u64())
    }

    fn query(&self, (): ()) {}
}

fn mirror(format: u32) -> Typed<Mirror> {
    let mut machine = Typed::new(Mirror);
    apply(&mut machine, [members_in(format, &[1, 2])]).unwrap();
    machine
}

fn look() -> Bytes {
    Command::Apply { once: None, version: 1, encoding: Lossless, payload: b"\xc0" }.encode()
}

fn seen(machine: &mut Typed<Mirror>, entries: impl IntoIterator<Item = Entry>, command: Bytes) -> Seen {
    let reply = apply(machine, entries.into_iter().chain([Entry::command(command)])).unwrap().pop().unwrap();
    let Some(Response::Done(reply)) = Response::decode(&reply) else { panic!("unexpected {reply:?}") };
    Lossless.decode(reply).unwrap()
}

fn dated(millis: u64, unix_millis: i64) -> Entry {
    Entry::dated_time(LogTime::from_millis(millis), WallTime { earliest: unix_millis, latest: unix_millis + 9 })
}

fn seed(cluster: u64, byte: u8) -> Entry {
    Entry::command(Command::Seed(ClusterId(cluster), &[byte; 32]).encode())
}

fn reloaded(machine: &mut Typed<Mirror>) -> Typed<Mirror> {
    let mut copy = Typed::new(Mirror);
    copy.install(machine.applied().applied, &mut &snapshot(machine)[..]).unwrap();
    copy
}

#[test]
fn c44_wall_time_never_goes_back_until_a_restore() {
    let mut machine = mirror(FORMAT_MAX);
    assert_eq!(seen(&mut machine, [seed(1, 1), dated(100, 50_000)], look()).0, 50_000);
    assert_eq!(seen(&mut machine, [time(150)], look()).0, 50_050);
    assert_eq!(machine.ledger.link().stalled_at(), None);
    assert_eq!(seen(&mut machine, [dated(200, 10_000), time(300), seed(1, 2)], look()).0, 50_050);
    let mut machine = reloaded(&mut machine);
    assert_eq!(machine.ledger.link().stalled_at(), Some(UNIX_EPOCH + Duration::from_millis(50_050)));
    assert_eq!(seen(&mut machine, [time(400)], look()).0, 50_050);
    assert_eq!(seen(&mut machine, [seed(2, 3)], look()).0, 10_200);
    assert_eq!(seen(&mut machine, [dated(500, i64::MAX - 9)], look()).0, 253_402_300_799_999);
}

#[test]
fn c44_caller_belongs_to_its_own_command() {
    let mut machine = mirror(FORMAT_MAX);
    let command = wire::with_caller(&Caller::new("ada", true), &look());
    assert_eq!(command[..9], *b"\xc1T\x12\x01\x00\x03ada");
    assert_eq!(seen(&mut machine, [], command).1, Some(("ada".to_owned(), true)));
    assert_eq!(seen(&mut machine, [], look()).1, None);
}

#[test]
fn c26_earlier_formats_know_no_caller_seed_date_or_commands() {
    let mut machine = mirror(19);
    let described = Entry::command(Command::Describe(NodeId(1), 2, b"\x90").encode());
    let called = Entry::command(wire::with_caller(&Caller::new("ada", false), &look()));
    let replies = apply(&mut machine, [seed(1, 1), described, called]).unwrap();
    assert_eq!(replies, [(); 3].map(|()| Response::Undecodable.encode()));
    let unseeded = ApplyContext::new(Index(6), LogTime::ZERO, 1).random_u64();
    assert_eq!(seen(&mut machine, [dated(100, 50_000)], look()), (0, None, unseeded));
}

#[test]
fn c44_seed_survives_a_snapshot_and_changes_with_the_cluster() {
    let mut machine = mirror(FORMAT_MAX);
    apply(&mut machine, [seed(1, 1)]).unwrap();
    let mut same = reloaded(&mut machine);
    let mut restored = reloaded(&mut machine);
    let expected = seen(&mut machine, [time(1)], look()).2;
    assert_eq!(seen(&mut same, [time(1)], look()).2, expected);
    assert_ne!(seen(&mut restored, [seed(2, 2)], look()).2, expected);
}

#[test]
fn c44_random_numbers_never_change() {
    // RFC 8439, appendix A.1: the first test vector, and the fifth, whose nonce ends in 2.
    let context = |index| ApplyContext::new(Index(index), LogTime::ZERO, 1);
    let mut first = context(0);
    let mut bytes = [0; 4];
    assert_eq!(first.random_u64().to_le_bytes(), [0x76, 0xb8, 0xe0, 0xad, 0xa0, 0xf1, 0x3d, 0x90]);
    first.random_bytes(&mut bytes);
    assert_eq!(bytes, [0x40, 0x5d, 0x6a, 0xe5]);
    assert_eq!(context(2).random_u64().to_le_bytes(), [0xc2, 0xc6, 0x4d, 0x37, 0x8c, 0xd5, 0x36, 0x37]);
    assert_eq!(context(0).random_below(1000), 0x903d_f1a0_ade0_b876 % 1000);
    assert_eq!([context(0).random_below(0), context(0).random_below(1)], [0, 0]);
    // The first number is one of those that would bias the result.
    let mut unbiased = context(2);
    let bound = (1 << 63) + 1;
    let fair = std::iter::repeat_with(|| unbiased.random_u64()).find(|number| *number >= bound - 2).unwrap();
    assert_eq!(context(2).random_below(bound), fair % bound);
}

proptest! {
    /// The model is a map, and the wake-ups are counted as the ledger does.
    #[test]
    fn c43_timers_keep_exactly_one_early_enough_wake_up(steps in prop::collection::vec((0..3_u8, 0..6_u8, 0..400_u64), 0..60)) {
        let mut timers = Timers::<u8>::default();
        let mut model = std::collections::BTreeMap::new();
        let mut wakes: Vec<LogTime> = Vec::new();
        let mut now = LogTime::ZERO;
        for (index, (kind, key, millis)) in (1..).zip(steps) {
            let delay = Duration::from_millis(millis);
            if kind == 2 {
                now += delay;
            }
            let mut context = ApplyContext::new(Index(index), now, 1);
            if kind == 0 {
                timers.set(&mut context, key, delay);
                model.insert(key, now + delay + Duration::from_millis(100));
            } else if kind == 1 {
                prop_assert_eq!(timers.cancel(&key), model.remove(&key).is_some());
            } else if wakes.extract_if(.., |at| *at <= now).count() > 0 {
                let mut due: Vec<_> = model.extract_if(.., |_, at| *at <= now).map(|(key, at)| (at, key)).collect();
                due.sort();
                let fired: Vec<_> = std::iter::from_fn(|| timers.pop_due(&mut context)).collect();
                prop_assert_eq!(fired, due.into_iter().map(|(_, key)| key).collect::<Vec<_>>());
            }
            wakes.retain(|at| !context.cancelled().contains(at));
            wakes.extend(context.deadlines());
            timers = Lossless.decode(&Lossless.encode_checked(&timers).unwrap()).unwrap();
            prop_assert!(wakes.len() <= 1 && model.values().all(|at| wakes.first().is_some_and(|wake| wake <= at)));
            prop_assert_eq!((timers.len(), timers.deadline(&key)), (model.len(), model.get(&key).copied()));
        }
    }
}
