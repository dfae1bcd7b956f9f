//! Replicas that rejoin after their deletion (C32).

use std::time::Duration;

use coracle_core::{AppendResult, Body, ClusterId, Index, Input, MemberRole, Membership, NodeId, Recovered, Term};

use crate::common::{Cluster, Disk, id};

const SECOND: Duration = Duration::from_secs(1);

/// Removes a follower from a group of `count`, and replaces its replica. Returns the leader and that follower.
fn deleted(count: u64) -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::new(count);
    let leader = cluster.elect();
    let node = id(leader.0 % count + 1);
    cluster.change_membership(leader, Membership::of_voters((1..=count).map(id).filter(|n| *n != node)).nodes);
    cluster.run(4 * SECOND);
    assert!(cluster.raft(node).committed_membership().unwrap().1.node(node).is_none());
    let Recovered { hard_state, base, .. } = Recovered::rejoining(ClusterId(0), cluster.raft(node).term());
    cluster.start(node, Disk { hard_state, base, ..Disk::default() });
    (cluster, leader, node)
}

fn add_again(cluster: &mut Cluster, leader: NodeId, count: u64) {
    cluster.change_membership(leader, Membership::of_voters((1..=count).map(id)).nodes);
}

#[test]
fn c32_rejoining_replica_abstains_in_every_term_and_after_restarts() {
    let (mut cluster, leader, node) = deleted(3);
    for term in [2, 3, 9, 9] {
        let (last_log_index, last_log_term) = (Index(99), Term(2));
        for body in [
            Body::PreVote { next_term: Term(term + 1), last_log_index, last_log_term },
            Body::RequestVote { last_log_index, last_log_term, is_transfer: false },
        ] {
            cluster.handle(node, cluster.message(leader, node, term, body));
        }
        let is_refusal = |body: &&Body| {
            matches!(body, Body::PreVoteResponse { granted: false, .. } | Body::RequestVoteResponse { granted: false })
        };
        assert_eq!(cluster.between(node, leader).into_iter().filter(is_refusal).count(), 2);
        cluster.restart(node);
        assert!(cluster.raft(node).is_rejoining() && cluster.raft(node).vote().is_none());
    }
}

#[test]
fn c32_delayed_acknowledgement_does_not_count_for_the_new_replica() {
    let (mut cluster, leader, node) = deleted(3);
    let (term, index) = cluster.raft(leader).log_end();
    add_again(&mut cluster, leader, 3);
    let delayed = Body::AppendEntriesResponse { result: AppendResult::Matched { index }, needs_snapshot: false };
    let delayed = cluster.message(node, leader, term.0, delayed);
    cluster.handle(leader, delayed.clone());
    // The leader is elected again without an election timeout.
    cluster.run(SECOND / 10);
    assert!(cluster.raft(leader).is_leader() && cluster.raft(leader).term() > term);
    cluster.handle(leader, delayed);
    cluster.run(SECOND);
    let status = cluster.raft(node).status();
    assert!(status.membership.is_voter(node) && status.last_index == cluster.raft(leader).last_index());
    assert!(cluster.node(node).fatal.is_none() && !cluster.node(node).disk.hard_state.is_rejoining());
}

#[test]
fn c32_old_memberships_make_no_voter() {
    let (mut cluster, leader, node) = deleted(3);
    let entries = cluster.node(leader).disk.runs[..2].to_vec().into();
    let (prev_log_index, prev_log_term) = (Index::ZERO, Term(0));
    let replay = Body::AppendEntries { prev_log_index, prev_log_term, leader_commit: Index(9), entries };
    cluster.handle(node, cluster.message(leader, node, 3, replay));
    assert!(cluster.raft(node).status().membership.is_voter(node));
    cluster.network.clear();
    cluster.time_out(node);
    assert!(cluster.network.is_empty() && cluster.raft(node).committed_membership().is_none());
}

/// If the replica waited for a commit, a leader that restarts in the joint configuration could never get its vote.
#[test]
fn c32_replica_can_vote_before_it_is_promoted() {
    let (mut cluster, leader, node) = deleted(2);
    add_again(&mut cluster, leader, 2);
    while cluster.raft(leader).status().membership.node(node).unwrap().role != MemberRole::Voter {
        match cluster.network.pop_front() {
            Some(message) => cluster.handle(message.to, Input::Message(message)),
            None => cluster.time_out(leader),
        }
    }
    cluster.restart(leader);
    cluster.restart(node);
    assert!(!cluster.raft(node).is_rejoining());
    cluster.elect();
}
