//! Leadership transfer (thesis §3.10; C14).

use std::time::Duration;

use coracle_core::{Body, Event, Index, Input, NodeId, Outcome, RejectReason, Role, Term};

use crate::common::{Cluster, id};

fn followers(leader: NodeId) -> Vec<NodeId> {
    (1..=3).map(id).filter(|n| *n != leader).collect()
}

/// The target becomes the leader of the next term after one round trip, although all nodes are still in contact with
/// the old leader.
#[test]
fn c14_leadership_moves_to_the_target_at_once() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let target = followers(leader)[1];
    cluster.propose(leader, "a");
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    cluster.deliver();
    assert!(cluster.raft(target).is_leader());
    assert_eq!(cluster.raft(target).term(), Term(3));
    assert_eq!(cluster.raft(leader).role(), Role::Follower);
    assert!(cluster.nodes[&target].applied.iter().any(|(_, _, data)| data.as_ref() == b"a"));
}

/// Without a requested target, the voter with the most complete log takes over.
#[test]
fn c14_transfer_without_a_target_selects_the_most_complete_log() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let others = followers(leader);
    cluster.node(others[0]).is_disk_fast = false;
    cluster.propose(leader, "a");
    cluster.deliver();
    cluster.handle(leader, Input::Transfer { to: None });
    cluster.deliver();
    assert!(cluster.raft(others[1]).is_leader());
}

/// C15: a leader cannot know which voters decline. Without a requested target, the next voter takes over.
#[test]
fn c15_transfer_without_a_target_passes_over_a_weakened_voter() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let [weak, other] = [0, 1].map(|at| followers(leader)[at]);
    cluster.handle(weak, Input::Weaken { duration: Duration::from_secs(60) });
    // The weakened voter has the most complete log, and is asked first.
    cluster.node(other).is_disk_fast = false;
    cluster.propose(leader, "a");
    cluster.deliver();
    cluster.handle(leader, Input::Transfer { to: None });
    assert!(cluster.between(leader, weak).contains(&&Body::TimeoutNow));
    cluster.node(other).is_disk_fast = true;
    cluster.sync(other);
    cluster.run(Duration::from_millis(1500));
    assert!(cluster.raft(other).is_leader());
    let is_aborted = |event: &Event| matches!(event, Event::TransferAborted { .. });
    assert!(!cluster.node(leader).events.iter().any(is_aborted));
}

/// C15: a transfer ends if all voters decline, and the leader continues.
#[test]
fn c15_transfer_is_aborted_when_all_voters_decline() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    for voter in followers(leader) {
        cluster.handle(voter, Input::Weaken { duration: Duration::from_secs(60) });
    }
    cluster.handle(leader, Input::Transfer { to: None });
    cluster.run(Duration::from_millis(2500));
    assert!(cluster.raft(leader).is_leader() && !cluster.raft(leader).is_transferring());
    let aborted = cluster.node(leader).events.iter().filter(|event| matches!(event, Event::TransferAborted { .. }));
    assert_eq!(aborted.count(), 1);
    let proposal = cluster.propose(leader, "on");
    cluster.deliver();
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
}

/// C14, h52: proposals are rejected during a transfer, and so never take effect.
#[test]
fn h52_proposals_are_rejected_during_a_transfer() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let target = followers(leader)[0];
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    let proposal = cluster.propose(leader, "late");
    let expected = Outcome::Rejected(RejectReason::NotLeader { leader: None });
    assert_eq!(cluster.node(leader).outcomes[&proposal], expected);
}

/// h15: a transfer to an unreachable node is aborted, and the leader continues.
#[test]
fn h15_failed_transfer_is_aborted() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let target = followers(leader)[0];
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    cluster.down.push(target);
    cluster.run(Duration::from_millis(1500));
    assert!(cluster.raft(leader).is_leader() && !cluster.raft(leader).is_transferring());
    assert!(cluster.node(leader).events.contains(&Event::TransferAborted { to: Some(target) }));
    let proposal = cluster.propose(leader, "on");
    cluster.deliver();
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    assert!(cluster.node(leader).events.contains(&Event::TransferAborted { to: Some(target) }), "the target is down");
    assert!(!cluster.raft(leader).is_transferring());
}

/// C14: a node campaigns only at the request of the current term's leader.
#[test]
fn c14_timeout_now_of_a_node_that_is_not_the_leader_is_ignored() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let others = followers(leader);
    let term = cluster.raft(leader).term().0;
    for (from, term) in [(others[1], term), (leader, term - 1)] {
        let input = cluster.message(from, others[0], term, Body::TimeoutNow);
        cluster.handle(others[0], input);
        assert_eq!(cluster.raft(others[0]).role(), Role::Follower);
    }
}

/// A target without the whole log gets the missing entries first.
#[test]
fn c14_lagging_transfer_target_gets_the_whole_log_first() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let target = followers(leader)[0];
    for i in 0..10 {
        cluster.propose(leader, &format!("{i}"));
    }
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    assert!(!cluster.between(leader, target).contains(&&Body::TimeoutNow));
    cluster.deliver();
    assert!(cluster.raft(target).is_leader());
    assert!(cluster.raft(target).status().last_index > Index(12));
}
