//! Leader priorities (C15).

use std::time::Duration;

use coracle_core::{Body, HIBERNATION_FORMAT, Input, Membership, NodeId};

use crate::common::{Cluster, Disk, id};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a group of three, its leader, and a follower with priority 5.
fn group() -> (Cluster, NodeId, NodeId) {
    let membership = Membership::of_voters((1..=3).map(id)).with_format(HIBERNATION_FORMAT);
    let mut cluster = Cluster::with_disks((1..=3).map(|n| (id(n), Disk::bootstrapped(&membership))));
    let leader = cluster.elect();
    let preferred = id(leader.0 % 3 + 1);
    cluster.call(preferred, |raft, now| raft.set_leader_priority(now, 5));
    (cluster, leader, preferred)
}

/// Runs until `leader` names a successor, and returns the whole seconds that this took.
fn seconds_until_preferred(cluster: &mut Cluster, leader: NodeId) -> u64 {
    let start = cluster.now;
    while cluster.raft(leader).preferred_leader().is_none() {
        assert!(cluster.now.since(start) < 100 * SECOND);
        cluster.run(SECOND / 100);
    }
    (cluster.now.since(start) + SECOND / 10).as_secs()
}

#[test]
fn c15_higher_priority_is_preferred_once_it_has_been_responsive_for_a_while() {
    let (mut cluster, leader, preferred) = group();
    cluster.run(SECOND);
    cluster.cut.push((preferred, leader));
    cluster.run(SECOND);
    cluster.heal();
    assert_eq!(seconds_until_preferred(&mut cluster, leader), 2);
    assert_eq!(cluster.raft(leader).preferred_leader(), Some(preferred));
}

#[test]
fn c15_equal_priority_is_a_candidate_but_not_preferred() {
    let (mut cluster, leader, preferred) = group();
    cluster.call(leader, |raft, now| raft.set_leader_priority(now, 5));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.raft(leader).preferred_leader(), None);
    assert_eq!(cluster.raft(leader).transfer_candidates().collect::<Vec<_>>(), [preferred]);
}

#[test]
fn c15_priority_is_forgotten_after_a_restart() {
    let (mut cluster, leader, preferred) = group();
    cluster.run(SECOND);
    cluster.restart(preferred);
    cluster.run(4 * SECOND);
    assert_eq!(cluster.raft(leader).preferred_leader(), None);
}

#[test]
fn c15_weakened_node_is_not_preferred() {
    let (mut cluster, leader, preferred) = group();
    cluster.handle(preferred, Input::Weaken { duration: 20 * SECOND });
    assert_eq!(seconds_until_preferred(&mut cluster, leader), 20);
}

#[test]
fn c15_leader_backs_off_after_transfers_that_time_out() {
    let (mut cluster, leader, preferred) = group();
    let mut waits = Vec::new();
    for _ in 0..4 {
        waits.push(seconds_until_preferred(&mut cluster, leader));
        cluster.handle(leader, Input::Transfer { to: Some(preferred) });
        cluster.network.retain(|message| message.body != Body::TimeoutNow);
        cluster.run(SECOND);
    }
    assert_eq!(waits, [2, 2, 4, 8]);
}

/// Each new leader starts without a backoff, so the preferred node has to remember its own failures.
#[test]
fn c15_preferred_node_backs_off_if_it_keeps_losing_leadership() {
    let (mut cluster, mut leader, preferred) = group();
    let mut wait = 0;
    for _ in 0..6 {
        wait = seconds_until_preferred(&mut cluster, leader);
        cluster.handle(leader, Input::Transfer { to: Some(preferred) });
        cluster.deliver();
        assert!(cluster.raft(preferred).is_leader());
        cluster.isolate(preferred);
        leader = cluster.elect_among_connected(preferred);
        cluster.heal();
    }
    assert!(wait >= 28, "{wait} s");
}
