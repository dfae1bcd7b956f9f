//! Linearizable reads (thesis §6.4; C12).

use std::time::Duration;

use coracle_core::{Body, Index, Input, NodeId};

use crate::common::{Cluster, id};

/// Creates a cluster of three whose leader has not committed an entry of its term yet.
fn fresh_leader() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.time_out(id(1));
    while let Some(message) = cluster.network.pop_front() {
        if !matches!(message.body, Body::AppendEntries { .. }) {
            cluster.handle(message.to, Input::Message(message));
        }
    }
    assert!(cluster.raft(id(1)).is_leader());
    cluster
}

/// h17: a new leader answers no read before it has committed an entry of its term.
#[test]
fn h17_new_leader_answers_no_read_before_a_commit_in_its_term() {
    let mut cluster = fresh_leader();
    let read = cluster.read(id(1));
    for peer in [2, 3] {
        let input = cluster.message(id(peer), id(1), 2, Body::HeartbeatResponse { round: 1, promise: 0 });
        cluster.handle(id(1), input);
    }
    assert_eq!(cluster.node(id(1)).ready.get(&read), None);
    cluster.run(Duration::from_millis(500));
    assert_eq!(cluster.node(id(1)).ready[&read], Index(2));
}

/// h18: a response to an earlier round confirms no later read.
#[test]
fn h18_response_to_an_earlier_round_confirms_no_read() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let other = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let term = cluster.raft(leader).term().0;
    cluster.network.clear();
    let read = cluster.read(leader);
    let round = cluster.between(leader, other).into_iter().find_map(|body| match body {
        Body::Heartbeat { round, .. } => Some(*round),
        _ => None,
    });
    let round = round.unwrap();
    let late = cluster.message(other, leader, term, Body::HeartbeatResponse { round: round - 1, promise: 0 });
    cluster.handle(leader, late);
    assert_eq!(cluster.node(leader).ready.get(&read), None);
    let echo = cluster.message(other, leader, term, Body::HeartbeatResponse { round, promise: 0 });
    cluster.handle(leader, echo);
    assert!(cluster.node(leader).ready.contains_key(&read));
}

/// A response to a round that never began confirms nothing.
#[test]
fn response_to_a_round_that_never_began_confirms_no_read() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let other = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let term = cluster.raft(leader).term().0;
    let forged = cluster.message(other, leader, term, Body::HeartbeatResponse { round: u64::MAX, promise: 0 });
    cluster.handle(leader, forged);
    cluster.network.clear();
    let read = cluster.read(leader);
    assert_eq!(cluster.node(leader).ready.get(&read), None);
}

/// C12: a leader without a majority answers no read.
#[test]
fn c12_a_leader_without_a_majority_answers_no_read() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.isolate(leader);
    let read = cluster.read(leader);
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.node(leader).ready.get(&read), None);
    assert_eq!(cluster.node(leader).failed_reads, [read]);
}

/// Returns the peers with a heartbeat in flight.
fn receivers(cluster: &Cluster, leader: NodeId) -> Vec<NodeId> {
    let is_receiver =
        |peer: &NodeId| cluster.between(leader, *peer).iter().any(|body| matches!(body, Body::Heartbeat { .. }));
    (1..=3).map(id).filter(is_receiver).collect()
}

/// Returns a leader with a read in progress, the peer that has to confirm it, and the other peer.
fn read_with_one_peer() -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.read(leader);
    cluster.deliver();
    cluster.read(leader);
    let [fastest] = receivers(&cluster, leader)[..] else { panic!("one peer is enough") };
    let other = (1..=3).map(id).find(|n| ![leader, fastest].contains(n)).unwrap();
    (cluster, [leader, fastest, other])
}

/// C12: without the peer that was the fastest, a read does not wait for the next heartbeat.
#[test]
fn c12_broken_connection_lets_the_other_peers_confirm_a_read() {
    let (mut cluster, [leader, fastest, other]) = read_with_one_peer();
    cluster.network.clear();
    cluster.handle(leader, Input::Unreachable { peer: other });
    assert_eq!(receivers(&cluster, leader), [], "this peer is not needed");
    cluster.handle(leader, Input::Unreachable { peer: fastest });
    assert!(receivers(&cluster, leader).contains(&other));
}

/// C12: a new membership can need responses of other peers.
#[test]
fn c12_new_members_confirm_a_read_in_progress() {
    let (mut cluster, [leader, _, other]) = read_with_one_peer();
    let nodes = cluster.raft(leader).status().membership.nodes;
    cluster.change_membership(leader, nodes.into_iter().filter(|node| [leader, other].contains(&node.id)).collect());
    assert!(receivers(&cluster, leader).contains(&other));
}

/// C12: the round for a follower's read also goes to this follower, which may lack the commit index.
#[test]
fn c12_follower_that_reads_gets_the_commit_index() {
    let (mut cluster, [leader, _, other]) = read_with_one_peer();
    cluster.deliver();
    cluster.read(other);
    while receivers(&cluster, leader).is_empty() {
        let message = cluster.network.pop_front().unwrap();
        cluster.handle(message.to, Input::Message(message));
    }
    assert!(receivers(&cluster, leader).contains(&other));
}

/// A follower's read returns everything that was acknowledged before it.
#[test]
fn a_follower_reads_at_the_leaders_commit_index() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let follower = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.propose(leader, "a");
    cluster.deliver();
    let read = cluster.read(follower);
    cluster.deliver();
    assert_eq!(cluster.node(follower).ready[&read], Index(3));
}

/// C12: a response to a request of an earlier incarnation answers nothing.
#[test]
fn c12_read_response_to_an_earlier_incarnation_is_ignored() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let follower = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let term = cluster.raft(leader).term().0;
    let read = cluster.read(follower);
    let (nonce, sequence) = cluster
        .between(follower, leader)
        .into_iter()
        .find_map(|body| match body {
            Body::ReadIndex { nonce, sequence } => Some((*nonce, *sequence)),
            _ => None,
        })
        .unwrap();
    let body = Body::ReadIndexResponse { nonce: nonce ^ 1, sequence, index: Some(Index(1)) };
    let input = cluster.message(leader, follower, term, body);
    cluster.handle(follower, input);
    assert_eq!(cluster.node(follower).ready.get(&read), None);
}

/// A lost request is repeated. Without a leader, the read fails.
#[test]
fn follower_repeats_a_lost_read_request() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let follower = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let read = cluster.read(follower);
    cluster.network.clear();
    cluster.run(Duration::from_millis(400));
    assert!(cluster.node(follower).ready.contains_key(&read));
    cluster.down.push(leader);
    let lost = cluster.read(follower);
    cluster.run(Duration::from_secs(3));
    assert!(cluster.node(follower).failed_reads.contains(&lost));
}

#[test]
fn round_is_the_last_one_until_another_read_waits() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    assert!(!cluster.raft(leader).is_in_last_read_round());
    for is_last in [true, false] {
        cluster.read(leader);
        assert_eq!(cluster.raft(leader).is_in_last_read_round(), is_last);
    }
}
