//! Commands that wait on the leader for further ones.

use super::*;
use crate::{
    Replica,
    replica::delay::{DELAY_MAX, DELAYED_BYTES_MAX, DELAYED_COMMANDS_MAX},
};

/// Returns a cluster whose leader delays commands, and that leader.
fn delaying(configure: fn(&mut ReplicaOptions)) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3, false, 1, configure);
    let leader = cluster.elect();
    cluster.run_for(SECOND);
    cluster.call(leader, Replica::delay_commands);
    (cluster, leader)
}

/// Returns whether all requests succeed within a time.
fn succeed_within(cluster: &mut Cluster, limit: Duration, requests: &[RequestId]) -> bool {
    cluster.run_until(limit, |cluster| requests.iter().all(|request| matches!(cluster.reply(*request), Some(Ok(_)))))
}

#[test]
fn delayed_commands_are_proposed_at_the_time_limit() {
    let (mut cluster, leader) = delaying(defaults);
    let before = cluster.replica(leader).raft().last_index();
    let follower = cluster.other_than(leader);
    let own = cluster.propose(leader);
    let forwarded = cluster.propose(follower);
    cluster.run_for(DELAY_MAX / 2);
    assert_eq!(cluster.replica(leader).raft().last_index(), before);
    assert!(succeed_within(&mut cluster, DELAY_MAX / 2, &[own]));
    assert!(succeed_within(&mut cluster, SECOND, &[forwarded]));
}

#[test]
fn second_delay_does_not_extend_the_first() {
    let (mut cluster, leader) = delaying(defaults);
    let write = cluster.propose(leader);
    assert!(!succeed_within(&mut cluster, DELAY_MAX / 2, &[write]));
    cluster.call(leader, Replica::delay_commands);
    assert!(succeed_within(&mut cluster, DELAY_MAX / 2, &[write]));
}

#[test]
fn answer_to_a_query_does_not_hide_the_time_limit() {
    let (mut cluster, leader) = delaying(defaults);
    let write = cluster.propose(leader);
    assert!(!succeed_within(&mut cluster, Duration::ZERO, &[write]));
    cluster.now = cluster.now.plus(DELAY_MAX);
    cluster.input(leader, Input::Done(Completion::Answered { request: RequestId(900), answer: Bytes::new() }));
    assert!(succeed_within(&mut cluster, Duration::ZERO, &[write]));
}

#[test]
fn driver_ends_the_delay() {
    let (mut cluster, leader) = delaying(defaults);
    let write = cluster.propose(leader);
    assert!(!succeed_within(&mut cluster, Duration::ZERO, &[write]));
    cluster.call(leader, Replica::end_delay);
    assert!(succeed_within(&mut cluster, Duration::ZERO, &[write]));
}

#[test]
fn many_commands_end_the_delay() {
    let (mut cluster, leader) = delaying(defaults);
    let mut writes = cluster.propose_many(leader, DELAYED_COMMANDS_MAX - 1);
    assert!(!succeed_within(&mut cluster, Duration::ZERO, &writes[..1]));
    for _ in 0..2 {
        writes.push(cluster.propose(leader));
        assert!(succeed_within(&mut cluster, Duration::ZERO, &writes));
    }
}

#[test]
fn large_command_is_not_delayed() {
    let (mut cluster, leader) = delaying(defaults);
    let before = cluster.replica(leader).raft().last_index();
    cluster.isolate(leader);
    cluster.input(leader, Input::Propose { request: RequestId(900), command: vec![0; DELAYED_BYTES_MAX].into() });
    cluster.run_for(Duration::ZERO);
    assert!(cluster.replica(leader).raft().last_index() > before);
}

#[test]
fn delay_does_not_let_a_command_time_out() {
    let (mut cluster, leader) = delaying(|options| options.leader_wait = DELAY_MAX / 2);
    let write = cluster.propose(leader);
    assert!(succeed_within(&mut cluster, DELAY_MAX, &[write]));
}

#[test]
fn delayed_command_does_not_wait_for_a_leadership_transfer() {
    let (mut cluster, leader) = delaying(defaults);
    let write = cluster.propose(leader);
    let absent = cluster.other_than(leader);
    assert!(!succeed_within(&mut cluster, Duration::ZERO, &[write]));
    cluster.isolate(absent);
    cluster.input(leader, Input::Transfer { to: Some(absent) });
    assert!(succeed_within(&mut cluster, Duration::ZERO, &[write]));
    assert!(cluster.replica(leader).raft().is_transferring());
}
