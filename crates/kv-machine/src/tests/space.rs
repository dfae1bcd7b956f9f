//! The rules that keep a cluster from getting stuck on full disks.

use std::time::Duration;

use coracle_core::{Membership, NodeId};
use coracle_kv::{
    Step, WriteRequest,
    history::{HistoryCommand, Retention},
};
use coracle_tables::comparison::{
    CLAIM_GRANTED, CLAIM_PENDING, CLAIM_REFUSED, Member, Message, Report, Rounds, Trigger,
};

use super::{
    history::{entry, run, steps},
    limits::membership,
    *,
};

const HOUR: u64 = 3_600_000;

fn with_history(format: u32) -> LevelMachine {
    let mut machine = LevelMachine::open(Arc::new(Recording::new(MapStore::new())), LevelOptions::default()).unwrap();
    run(&mut machine, vec![membership(format), change(HistoryCommand::Enable(Retention::default()))]);
    machine
}

fn change(command: HistoryCommand) -> Entry {
    entry(WriteRequest::History(command))
}

fn set(key: String, bytes: usize) -> Entry {
    entry(steps(vec![Step::put(key, vec![b'x'; bytes])]))
}

fn old_values(machine: &mut LevelMachine) -> usize {
    machine.maintain().unwrap();
    layout::RowScan::new(&*machine.kv, layout::all(layout::HISTORY)).count()
}

#[test]
fn c30_history_expires_without_writes() {
    for (format, is_compacted, left) in [(9, false, 1), (15, false, 0), (15, true, 0)] {
        let mut machine = with_history(format);
        run(&mut machine, vec![set("key".into(), 2 << 20), set("key".into(), 1)]);
        if is_compacted {
            run(&mut machine, vec![change(HistoryCommand::Compact(Revision(4))), Entry::time(LogTime::ZERO)]);
        }
        run(&mut machine, vec![Entry::time(LogTime::from_millis(HOUR - 1))]);
        assert_eq!((old_values(&mut machine), machine.next_deadline().is_some()), (1, format == 15));
        run(&mut machine, vec![Entry::time(LogTime::from_millis(2 * HOUR))]);
        assert_eq!((old_values(&mut machine), machine.next_deadline()), (left, None));
    }
}

#[test]
fn c30_changes_expire_after_the_size_limit_has_taken_the_last_mark() {
    let mut machine = with_history(15);
    run(&mut machine, vec![change(HistoryCommand::Enable(Retention { bytes: 1 << 20, ..Retention::default() }))]);
    run(&mut machine, (0..3).map(|_| set("key".into(), 2 << 20)).collect());
    while let Some(deadline) = machine.next_deadline() {
        assert_eq!(old_values(&mut machine), 1);
        run(&mut machine, vec![Entry::time(deadline)]);
    }
    assert_eq!(old_values(&mut machine), 0);
}

#[test]
fn c30_size_hint_includes_the_history() {
    let mut machine = with_history(15);
    run(&mut machine, vec![Entry::time(LogTime::ZERO), set("key".into(), 1 << 20), set("key".into(), 1)]);
    assert!(machine.size_hint() > Some(1 << 20));
}

#[test]
fn c26_requests_to_give_up_a_state_are_invalid_before_format_15() {
    let mut machine = with_history(9);
    for message in [Message::Start(Trigger::Room { node: 1 }), Message::Claim { round: 1, node: 1 }] {
        let reply = machine.execute_comparison(3, &message.encode()).unwrap().unwrap();
        assert!(matches!(command::decode_reply(&reply), Err(Error::Protocol(_))), "{message:?}");
    }
}

#[test]
fn c30_shrinking_drops_the_oldest_history_first_and_leaves_pins_readable() {
    let mut machine = with_history(15);
    for round in 1..=4 {
        let time = LogTime::ZERO.after(Duration::from_secs(300 * round));
        run(&mut machine, vec![Entry::time(time), set("key".into(), 1000)]);
    }
    let pin = machine.past.pins.pin_for_read(machine.applied.0);
    run(&mut machine, vec![set("key".into(), 1), change(HistoryCommand::Shrink { bytes_max: 3500 })]);
    assert_eq!(old_values(&mut machine), 3);
    run(&mut machine, vec![change(HistoryCommand::Shrink { bytes_max: 0 })]);
    assert_eq!((old_values(&mut machine), machine.past.history.status().unwrap().bytes), (1, 0));
    drop(pin);
    old_values(&mut machine);
    assert_eq!(old_values(&mut machine), 0);
}

#[test]
fn c08_every_pass_over_a_pinned_state_yields_the_same_bytes() {
    let mut machine = with_history(15);
    run(&mut machine, (0..60).map(|number| set(format!("key {}", number % 40), 10 * number)).collect());
    let origin = machine.snapshot().unwrap();
    let first = read_all(&mut *origin.duplicate().unwrap(), 700);
    run(&mut machine, (0..90).map(|number| set(format!("key {}", 7 * number % 50), number)).collect());
    run(&mut machine, vec![change(HistoryCommand::Shrink { bytes_max: 0 })]);
    assert_eq!(read_all(&mut *origin.duplicate().unwrap(), 700), first);
}

/// Runs a round among five voters, led by node 1, in which node N reports the Nth hash unless that is 0.
fn round(table: &mut Rounds, trigger: Trigger, hashes: [u128; 5]) -> u64 {
    let round = table.newest_round() + 10;
    let now = LogTime::ZERO;
    table.apply(round, now, Message::Start(trigger), coracle_core::ClusterFormat::V0_2_0);
    assert_eq!(table.claim(round, 5, now), CLAIM_PENDING);
    for (node, digest) in (1..).zip(hashes).filter(|(_, digest)| *digest > 0) {
        let report = Report { hash: Some(StateHash::new(1, digest)), copy: node };
        table.apply(round + 1, now, Message::Report { round, node, report }, coracle_core::ClusterFormat::V0_2_0);
    }
    let members = Member::all(&Membership::of_voters((1..=5).map(NodeId)));
    table.apply(round + 2, now, Message::Finish { round, leader: 1, members }, coracle_core::ClusterFormat::V0_2_0);
    round
}

fn ask(table: &mut Rounds, node: u64, hashes: [u128; 5]) -> u64 {
    let round = round(table, Trigger::Room { node }, hashes);
    assert_eq!(table.claim(round, node, LogTime::from_millis(HOUR)), CLAIM_REFUSED, "a verdict gets old");
    table.claim(round, node, LogTime::ZERO)
}

#[test]
fn c35_state_is_given_up_only_after_a_majority_with_the_leader_has_agreed() {
    for (hashes, verdict) in [
        ([7, 7, 7, 0, 0], CLAIM_GRANTED),
        ([7, 7, 0, 0, 7], CLAIM_REFUSED),
        ([7, 7, 8, 0, 0], CLAIM_REFUSED),
        ([8, 7, 7, 7, 0], CLAIM_REFUSED),
    ] {
        assert_eq!(ask(&mut Rounds::default(), 5, hashes), verdict, "{hashes:?}");
    }
}

#[test]
fn c35_nodes_give_up_their_states_one_at_a_time() {
    let table = &mut Rounds::default();
    let verify = Trigger::Operator { trusts_majority: false };
    assert_eq!([5, 4, 5].map(|node| ask(table, node, [7, 7, 7, 0, 0])), [CLAIM_GRANTED, CLAIM_REFUSED, CLAIM_GRANTED]);
    round(table, verify, [7, 7, 7, 0, 7]);
    assert_eq!(ask(table, 4, [7, 7, 7, 0, 7]), CLAIM_GRANTED);
}

#[test]
fn c35_outvoted_state_is_never_given_up() {
    let table = &mut Rounds::default();
    round(table, Trigger::Operator { trusts_majority: false }, [7, 7, 7, 7, 8]);
    assert_eq!(ask(table, 5, [7, 7, 7, 7, 0]), CLAIM_REFUSED);
}
