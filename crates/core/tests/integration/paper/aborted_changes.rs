//! Aborted changes of voters (C16; thesis §4.2.1).

use std::time::Duration;

use coracle_core::{
    Body, CallOff, CalledOff, Event, Input, MemberRole, MembershipChange, NodeId, NodeRecord, Outcome, ProposalId,
};

use super::membership::{elect, group, records, voters};
use crate::common::{Cluster, id};

/// Sends `leader` one request, to set the records `set` and to remove the nodes `remove`.
fn request(cluster: &mut Cluster, leader: NodeId, set: Vec<NodeRecord>, remove: &[NodeId]) {
    let number = ProposalId(1000 + cluster.nodes[&leader].outcomes.len() as u64);
    let change = MembershipChange { set, remove: remove.to_vec() };
    cluster.handle(leader, Input::ChangeMembership { id: number, change });
    cluster.run(Duration::from_millis(100));
    let outcome = cluster.nodes[&leader].outcomes[&number.0];
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

/// Returns the changes that node `n` aborted: the reason, and the nodes that keep their roles.
fn aborted(cluster: &Cluster, n: NodeId) -> Vec<(CallOff, Vec<NodeId>)> {
    let what = |event: &Event| match event {
        Event::ChangeCalledOff(CalledOff { reason, nodes, .. }) => Some((*reason, nodes.clone())),
        _ => None,
    };
    cluster.nodes[&n].events.iter().filter_map(what).collect()
}

fn role_of(cluster: &Cluster, leader: NodeId, n: NodeId) -> Option<MemberRole> {
    cluster.raft(leader).status().membership.node(n).map(|node| node.role)
}

/// Thesis §4.2.1: an unreachable learner does not block a change forever. No voter leaves if its replacement does not
/// join.
#[test]
fn c16_change_is_aborted_if_a_learner_is_unreachable() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    let leaving = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.down.push(id(4));
    let stay: Vec<u64> = (1..=4).filter(|n| id(*n) != leaving).collect();
    cluster.change_membership(leader, records(&stay, &[]));
    cluster.run(Duration::from_secs(29));
    assert_eq!(cluster.raft(leader).status().membership.node(leaving).unwrap().role, MemberRole::Retiring);
    cluster.run(Duration::from_secs(2));
    assert_eq!(aborted(&cluster, leader), [(CallOff::Silent { node: id(4) }, vec![leaving.min(id(4)), id(4)])]);
    let reported: Vec<_> = cluster.raft(leader).status().called_off.into_iter().map(|it| it.reason).collect();
    assert_eq!(reported, [CallOff::Silent { node: id(4) }]);
    assert_eq!(cluster.raft(leader).status().membership.nodes, records(&[1, 2, 3], &[4]));
}

/// A learner that was unreachable gets the full timeout again with a new request: it may have just returned.
#[test]
fn c16_repeated_change_gives_a_learner_the_full_timeout_again() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    cluster.down.push(id(4));
    cluster.change_membership(leader, records(&[1, 2, 3, 4], &[]));
    cluster.run(Duration::from_secs(31));
    assert_eq!(cluster.raft(leader).status().membership.nodes, records(&[1, 2, 3], &[4]));
    cluster.change_membership(leader, records(&[1, 2, 3, 4], &[]));
    cluster.run(Duration::from_secs(29));
    assert_eq!(cluster.raft(leader).status().membership.node(id(4)).unwrap().role, MemberRole::Promotable);
    cluster.down.clear();
    cluster.run(Duration::from_secs(2));
    assert_eq!(voters(&cluster, leader), [1, 2, 3, 4]);
}

/// Thesis §4.2.1: a learner that responds but never catches up has a limited number of rounds.
#[test]
fn c16_change_is_aborted_if_a_learner_never_catches_up() {
    let mut cluster = group(1, 2);
    let leader = elect(&mut cluster);
    cluster.node(id(2)).is_disk_fast = false;
    cluster.change_membership(leader, records(&[1, 2], &[]));
    let mut rounds = 0;
    while aborted(&cluster, leader).is_empty() {
        cluster.run(Duration::from_millis(600));
        // When the learner has the entries of a round, the log has more.
        cluster.propose(leader, "load");
        cluster.sync(id(2));
        cluster.deliver();
        rounds += 1;
        assert!(rounds < 60, "the change is never aborted");
        assert_eq!(voters(&cluster, leader), [1]);
    }
    assert!(rounds >= 10, "the learner had only {rounds} rounds");
    assert_eq!(aborted(&cluster, leader), [(CallOff::TooSlow { node: id(2) }, vec![id(2)])]);
}

/// Thesis §4.2.1: earlier slow rounds no longer count once a learner has caught up, because it may have to wait for
/// another learner.
#[test]
fn c16_occasional_slow_rounds_do_not_abort_a_change() {
    let mut cluster = group(1, 3);
    let leader = elect(&mut cluster);
    request(&mut cluster, leader, records(&[], &[2]), &[]);
    let applied = cluster.raft(leader).status().applied_index;
    cluster.handle(leader, Input::Applied { applied, flushed: applied });
    cluster.handle(leader, Input::Compact { up_to: applied });
    request(&mut cluster, leader, records(&[2, 3], &[]), &[]);
    cluster.handle(leader, Input::SnapshotSending { peer: id(3), index: applied });
    for round in 0..40 {
        // Node 3 gets its snapshot piece by piece. Node 2 is slow in each second round.
        let term = cluster.raft(leader).term().0;
        let body = Body::InstallSnapshotResponse { content: 7, offset: 1 + round, done: false };
        let input = cluster.message(id(3), leader, term, body);
        cluster.handle(leader, input);
        cluster.node(id(2)).is_disk_fast = round % 2 != 0;
        cluster.propose(leader, "load");
        cluster.run(Duration::from_millis(700));
        cluster.sync(id(2));
        cluster.deliver();
        assert_eq!(aborted(&cluster, leader), [], "round {round}");
        assert_eq!(role_of(&cluster, leader, id(2)), Some(MemberRole::Promotable));
    }
}

/// Returns a group of three and its leader. Node 4 is a learner that will be promoted: it responds, but its disk no
/// longer writes.
fn group_with_stalled_learner() -> (Cluster, NodeId) {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    request(&mut cluster, leader, records(&[], &[4]), &[]);
    cluster.run(Duration::from_millis(500));
    cluster.node(id(4)).is_disk_fast = false;
    cluster.propose(leader, "x");
    request(&mut cluster, leader, records(&[4], &[]), &[]);
    (cluster, leader)
}

/// Thesis §4.2.1: a learner that responds but replicates nothing does not block a change forever.
#[test]
fn c16_change_is_aborted_if_a_learner_replicates_nothing() {
    let (mut cluster, leader) = group_with_stalled_learner();
    cluster.run(Duration::from_secs(29));
    let peers = cluster.raft(leader).status().peers;
    assert!(peers.iter().all(|peer| peer.is_active), "the learner responds");
    assert_eq!(role_of(&cluster, leader, id(4)), Some(MemberRole::Promotable));
    cluster.run(Duration::from_secs(2));
    assert_eq!(aborted(&cluster, leader), [(CallOff::Stalled { node: id(4) }, vec![id(4)])]);
    assert_eq!(cluster.raft(leader).status().membership.nodes, records(&[1, 2, 3], &[4]));
}

/// A learner that replicates an entry from time to time is not given up.
#[test]
fn c16_slow_progress_does_not_abort_a_change() {
    let (mut cluster, leader) = group_with_stalled_learner();
    for _ in 0..5 {
        cluster.run(Duration::from_secs(20));
        cluster.propose(leader, "load");
        cluster.sync_one(id(4)).unwrap();
        cluster.pump(id(4));
    }
    assert_eq!((aborted(&cluster, leader), voters(&cluster, leader)), (vec![], vec![1, 2, 3]));
    cluster.node(id(4)).is_disk_fast = true;
    cluster.sync(id(4));
    cluster.run(Duration::from_secs(2));
    assert_eq!(voters(&cluster, leader), [1, 2, 3, 4]);
}

/// Each piece of a snapshot that arrives is progress. Without new pieces, the change is aborted.
#[test]
fn c16_change_waits_while_a_snapshot_arrives() {
    let mut cluster = group(1, 2);
    let leader = elect(&mut cluster);
    cluster.propose(leader, "x");
    let applied = cluster.raft(leader).status().applied_index;
    cluster.handle(leader, Input::Applied { applied, flushed: applied });
    cluster.handle(leader, Input::Compact { up_to: applied });
    request(&mut cluster, leader, records(&[2], &[]), &[]);
    assert_eq!(cluster.node(leader).snapshots_wanted, [id(2)]);
    cluster.run(Duration::from_secs(40));
    assert_eq!(
        role_of(&cluster, leader, id(2)),
        Some(MemberRole::Promotable),
        "the leader is still creating the snapshot"
    );
    cluster.handle(leader, Input::SnapshotSending { peer: id(2), index: applied });
    for piece in 1..=5 {
        cluster.run(Duration::from_secs(20));
        let term = cluster.raft(leader).term().0;
        let body = Body::InstallSnapshotResponse { content: 7, offset: piece * 100, done: false };
        let input = cluster.message(id(2), leader, term, body);
        cluster.handle(leader, input);
        assert_eq!(role_of(&cluster, leader, id(2)), Some(MemberRole::Promotable));
    }
    cluster.run(Duration::from_secs(31));
    assert_eq!(aborted(&cluster, leader), [(CallOff::Stalled { node: id(2) }, vec![id(2)])]);
}

/// A snapshot transfer that restarts again and again does not block a change forever.
#[test]
fn c16_change_is_aborted_if_its_snapshot_restarts_too_often() {
    let mut cluster = group(1, 2);
    let leader = elect(&mut cluster);
    cluster.propose(leader, "x");
    let applied = cluster.raft(leader).status().applied_index;
    cluster.handle(leader, Input::Applied { applied, flushed: applied });
    cluster.handle(leader, Input::Compact { up_to: applied });
    request(&mut cluster, leader, records(&[2], &[]), &[]);
    for transfer in 0..12 {
        assert_eq!(aborted(&cluster, leader).is_empty(), transfer < 11);
        cluster.handle(leader, Input::SnapshotSending { peer: id(2), index: applied.plus(transfer % 2) });
        cluster.run(Duration::from_secs(5));
        cluster.handle(leader, Input::SnapshotSendFailed { peer: id(2) });
        cluster.run(Duration::from_secs(5));
    }
    assert_eq!(aborted(&cluster, leader), [(CallOff::TooSlow { node: id(2) }, vec![id(2)])]);
}

/// A removal that would leave no majority does not wait forever.
#[test]
fn c16_removal_is_aborted_if_it_would_leave_no_majority() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let [alive, dead] = (1..=3).map(id).filter(|n| *n != leader).collect::<Vec<_>>()[..] else {
        panic!("the group does not have two followers")
    };
    cluster.down.push(dead);
    cluster.run(Duration::from_secs(1));
    request(&mut cluster, leader, vec![], &[alive]);
    cluster.run(Duration::from_secs(29));
    assert_eq!(role_of(&cluster, leader, alive), Some(MemberRole::Retiring));
    cluster.run(Duration::from_secs(2));
    assert_eq!(aborted(&cluster, leader), [(CallOff::NoMajority, vec![alive])]);
    assert_eq!(cluster.raft(leader).status().membership.nodes, records(&[1, 2, 3], &[]));
    // The dead node can be removed first, and then the other one.
    for gone in [dead, alive] {
        request(&mut cluster, leader, vec![], &[gone]);
        cluster.run(Duration::from_secs(1));
    }
    assert_eq!(voters(&cluster, leader), [leader.0]);
}

/// An aborted join does not abort the changes of other requests, even if a new leader aborts it.
#[test]
fn c16_aborted_join_does_not_abort_other_requests() {
    for moves in [false, true] {
        let mut cluster = group(3, 5);
        let mut leader = elect(&mut cluster);
        let [next, leaving] = (1..=3).map(id).filter(|n| *n != leader).collect::<Vec<_>>()[..] else {
            panic!("the group does not have two followers")
        };
        cluster.down.push(id(4));
        request(&mut cluster, leader, records(&[4], &[]), &[]);
        request(&mut cluster, leader, records(&[5], &[]), &[leaving]);
        if moves {
            cluster.handle(leader, Input::Transfer { to: Some(next) });
            cluster.run(Duration::from_secs(1));
            leader = next;
        }
        cluster.run(Duration::from_secs(28));
        assert_eq!(role_of(&cluster, leader, leaving), Some(MemberRole::Retiring));
        cluster.run(Duration::from_secs(4));
        assert_eq!(aborted(&cluster, leader), [(CallOff::Silent { node: id(4) }, vec![id(4)])]);
        let stay: Vec<u64> = (1..=3).filter(|n| id(*n) != leaving).chain([5]).collect();
        assert_eq!(cluster.raft(leader).status().membership.nodes, {
            let mut nodes = records(&stay, &[4]);
            nodes.sort_by_key(|node| node.id);
            nodes
        });
    }
}

/// A repeated request does not split an earlier request, and does not delay its abort.
#[test]
fn c16_repeated_requests_do_not_delay_an_abort() {
    let mut cluster = group(3, 5);
    let leader = elect(&mut cluster);
    let leaving = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.down.push(id(4));
    request(&mut cluster, leader, records(&[4], &[]), &[leaving]);
    for n in 0..6 {
        cluster.run(Duration::from_millis(4_500));
        let mut learner = records(&[], &[5]);
        learner[0].client_address = n.to_string();
        request(&mut cluster, leader, learner, &[]);
        request(&mut cluster, leader, records(&[4], &[]), &[]);
    }
    assert_eq!(role_of(&cluster, leader, leaving), Some(MemberRole::Retiring));
    cluster.run(Duration::from_secs(3));
    let mut stay = vec![leaving, id(4)];
    stay.sort();
    assert_eq!(aborted(&cluster, leader), [(CallOff::Silent { node: id(4) }, stay)]);
    assert_eq!(voters(&cluster, leader), [1, 2, 3]);
}
