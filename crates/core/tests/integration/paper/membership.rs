//! Membership changes (Raft §6; thesis §4; C16).

use std::time::Duration;

use coracle_core::{
    Body, Entry, EntryBatch, EntryKind, Event, Index, Input, MemberRole, Membership, NodeId, NodeRecord, Outcome,
    RejectReason, Role, Term,
};

use crate::common::{Cluster, Disk, id};

/// Creates a group of the nodes 1 to `members`, and new nodes without a group up to `all`.
pub(super) fn group(members: u64, all: u64) -> Cluster {
    let membership = Membership::of_voters((1..=members).map(id));
    let disk = |n| if n <= members { Disk::bootstrapped(&membership) } else { Disk::not_joined() };
    Cluster::with_disks((1..=all).map(|n| (id(n), disk(n))))
}

pub(super) fn records(voters: &[u64], learners: &[u64]) -> Vec<NodeRecord> {
    let mut nodes = Membership::of_voters(voters.iter().chain(learners).map(|n| id(*n))).nodes;
    for node in nodes.iter_mut().filter(|node| learners.contains(&node.id.0)) {
        node.role = MemberRole::Learner;
    }
    nodes
}

pub(super) fn voters(cluster: &Cluster, n: NodeId) -> Vec<u64> {
    cluster.raft(n).status().membership.voters().map(|id| id.0).collect()
}

/// Runs until there is a leader whose log is committed.
pub(super) fn elect(cluster: &mut Cluster) -> NodeId {
    for _ in 0..500 {
        cluster.run(Duration::from_millis(20));
        if let Some(leader) = cluster.leader()
            && cluster.raft(leader).status().commit_index == cluster.raft(leader).status().last_index
        {
            return leader;
        }
    }
    panic!("no node is elected");
}

/// A group grows from one to three nodes. The new voters are learners first, and get all earlier entries.
#[test]
fn c16_new_voters_catch_up_before_they_vote() {
    let mut cluster = group(1, 3);
    let leader = elect(&mut cluster);
    cluster.propose(leader, "before");
    cluster.down = vec![id(3)];
    cluster.change_membership(leader, records(&[1, 2, 3], &[]));
    cluster.run(Duration::from_secs(1));
    assert_eq!(voters(&cluster, leader), [1], "the voters stay the same while a learner is missing");
    let proposal = cluster.propose(leader, "meanwhile");
    cluster.deliver();
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
    cluster.down.clear();
    cluster.run(Duration::from_secs(2));
    for n in 1..=3 {
        assert_eq!(voters(&cluster, id(n)), [1, 2, 3]);
        assert!(!cluster.raft(id(n)).status().membership.is_joint());
        assert!(cluster.nodes[&id(n)].applied.iter().any(|(_, _, data)| data.as_ref() == b"before"));
    }
}

/// Several voters are replaced in one change, through one joint configuration.
#[test]
fn c16_several_voters_are_replaced_at_once() {
    let mut cluster = group(3, 5);
    let leader = elect(&mut cluster);
    let stays = leader.0;
    cluster.change_membership(leader, records(&[stays, 4, 5], &[]));
    cluster.run(Duration::from_secs(2));
    let expected: Vec<u64> = [vec![stays], vec![4, 5]].concat();
    for n in &expected {
        assert_eq!(voters(&cluster, id(*n)), expected);
    }
    let of_events = |event: &&Event| matches!(event, Event::Membership { .. });
    assert_eq!(
        cluster.node(leader).events.iter().filter(of_events).count(),
        3,
        "the intent, the joint configuration, and its end"
    );
}

/// C16, h7: a removed leader continues until the change is committed, without counting itself, and then transfers
/// leadership.
#[test]
fn h07_removed_leader_transfers_leadership() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let others: Vec<u64> = (1..=3).filter(|n| id(*n) != leader).collect();
    cluster.change_membership(leader, records(&others, &[]));
    cluster.run(Duration::from_millis(300));
    assert_eq!(cluster.raft(leader).role(), Role::Follower);
    let next = elect(&mut cluster);
    assert!(others.contains(&next.0));
    assert_eq!(voters(&cluster, next), others);
    let proposal = cluster.propose(next, "on");
    cluster.down.push(leader);
    cluster.run(Duration::from_millis(300));
    assert!(matches!(cluster.node(next).outcomes[&proposal], Outcome::Committed { .. }));
}

/// h8: a node that was removed during a partition does not disturb the group.
#[test]
fn h08_removed_node_does_not_disturb_the_group() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let removed = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.isolate(removed);
    let others: Vec<u64> = (1..=3).filter(|n| id(*n) != removed).collect();
    cluster.change_membership(leader, records(&others, &[]));
    cluster.run(Duration::from_secs(5));
    let term = cluster.raft(leader).term();
    cluster.heal();
    cluster.run(Duration::from_secs(5));
    assert_eq!((cluster.leader(), cluster.raft(leader).term()), (Some(leader), term));
}

/// C16: a reachable node learns of its removal, and never campaigns again.
#[test]
fn c16_removed_node_learns_of_its_removal() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let removed = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let others: Vec<u64> = (1..=3).filter(|n| id(*n) != removed).collect();
    cluster.change_membership(leader, records(&others, &[]));
    cluster.run(Duration::from_secs(3));
    assert_eq!(voters(&cluster, removed), others);
    assert_eq!(cluster.raft(removed).commit_index(), cluster.raft(removed).status().membership_index);
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.raft(removed).role(), Role::Follower);
    assert!(
        cluster.raft(leader).status().peers.iter().all(|peer| peer.id != removed),
        "the leader no longer sends entries to the removed node"
    );
}

/// C16, h2: at most one change is uncommitted, and a leader begins none before it has committed an entry of its term.
#[test]
fn h02_change_waits_for_earlier_changes_and_a_commit_in_the_term() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    cluster.change_membership(leader, records(&[1, 2, 3], &[4]));
    let second = cluster.change_membership(leader, records(&[1, 2], &[]));
    let refused = Outcome::Rejected(RejectReason::ChangeInProgress);
    assert_eq!(cluster.node(leader).outcomes[&second], refused);
    cluster.run(Duration::from_secs(1));
    // This leader has not committed an entry of its term yet.
    let target = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    while let Some(message) = cluster.network.pop_front() {
        let is_own_noop = message.from == target && matches!(message.body, Body::AppendEntries { .. });
        if !is_own_noop {
            cluster.handle(message.to, Input::Message(message));
        }
    }
    assert!(cluster.raft(target).is_leader());
    let early = cluster.change_membership(target, records(&[1, 2], &[]));
    assert_eq!(cluster.node(target).outcomes[&early], refused);
}

/// h3: two nodes that were removed while they lagged cannot elect a leader with the old majority.
#[test]
fn h03_lagging_removed_nodes_cannot_win_an_election() {
    let mut cluster = group(5, 5);
    let leader = elect(&mut cluster);
    let [a, b] = (1..=5).map(id).filter(|n| *n != leader).collect::<Vec<_>>()[..2] else {
        panic!("the group has fewer than two followers")
    };
    for lagging in [a, b] {
        cluster.isolate(lagging);
        let stay: Vec<u64> = voters(&cluster, leader).into_iter().filter(|n| id(*n) != lagging).collect();
        cluster.change_membership(leader, records(&stay, &[]));
        cluster.run(Duration::from_secs(1));
    }
    // These two reach each other and one other node, but not the leader: three of the old five nodes.
    cluster.heal();
    let third = (1..=5).map(id).find(|n| ![leader, a, b].contains(n)).unwrap();
    for n in (1..=5).map(id).filter(|n| ![a, b, third].contains(n)) {
        for m in [a, b, third] {
            cluster.cut.extend([(n, m), (m, n)]);
        }
    }
    cluster.run(Duration::from_secs(6));
    for n in [a, b] {
        assert!(!cluster.raft(n).is_leader());
    }
}

/// C16, h4: an uncommitted change is reverted if its entry is truncated.
#[test]
fn h04_a_truncated_change_is_rolled_back() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    cluster.isolate(leader);
    cluster.change_membership(leader, records(&[1, 2, 3], &[4]));
    assert!(
        cluster.raft(leader).status().membership.node(id(4)).is_some(),
        "a membership is in force when it is appended"
    );
    let next = cluster.elect_among_connected(leader);
    cluster.propose(next, "other");
    cluster.heal();
    cluster.run(Duration::from_secs(2));
    assert!(cluster.raft(leader).status().membership.node(id(4)).is_none());
    assert_eq!(cluster.raft(leader).status().membership_index, Index(1));
}

/// h9, h64: the end of the joint configuration follows from the log, so a new leader continues the change.
#[test]
fn h09_a_new_leader_ends_the_joint_configuration() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    let target = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let gone = (1..=3).map(id).find(|n| *n != leader && *n != target).unwrap();
    cluster.change_membership(leader, records(&[leader.0, target.0, 4], &[]));
    for _ in 0..200 {
        cluster.run(Duration::from_millis(10));
        if cluster.nodes.values().any(|node| node.raft.status().membership.is_joint()) {
            break;
        }
        // Small steps make sure that the loop ends in the joint configuration.
        let is_joint = cluster.raft(leader).status().membership.is_joint();
        assert!(!is_joint || !cluster.network.is_empty());
    }
    cluster.down.push(leader);
    cluster.run(Duration::from_secs(4));
    cluster.down.clear();
    cluster.run(Duration::from_secs(4));
    let end = cluster.leader().unwrap();
    assert_eq!(voters(&cluster, end).len(), 3);
    assert!(!voters(&cluster, end).contains(&gone.0));
    assert!(!cluster.raft(end).status().membership.is_joint());
}

/// h6: a learner votes when asked, because it may be a voter without knowing.
#[test]
fn h06_a_learner_votes_when_asked() {
    let mut cluster = group(3, 4);
    let leader = elect(&mut cluster);
    cluster.change_membership(leader, records(&[1, 2, 3], &[4]));
    cluster.run(Duration::from_secs(1));
    let status = cluster.raft(id(4)).status();
    assert_eq!(status.commit_index, cluster.raft(leader).commit_index(), "a learner gets the log");
    cluster.now = cluster.now.plus(Duration::from_secs(2));
    let ask = Body::RequestVote {
        last_log_index: status.last_index,
        last_log_term: cluster.raft(id(4)).term_at(status.last_index).unwrap(),
        is_transfer: false,
    };
    let asker = (1..=3).map(id).find(|n| *n != leader).unwrap();
    let input = cluster.message(asker, id(4), status.term.0 + 1, ask);
    cluster.network.clear();
    cluster.handle(id(4), input);
    assert_eq!(cluster.between(id(4), asker), [&Body::RequestVoteResponse { granted: true }]);
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.raft(id(4)).role(), Role::Follower, "a learner never campaigns");
}

/// Invalid memberships are rejected with the reason, and a pending change can be reverted.
#[test]
fn c16_invalid_changes_are_rejected_and_pending_ones_can_be_reverted() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let mut other_incarnation = records(&[1, 2, 3], &[]);
    other_incarnation[0].incarnation.0 += 1;
    let twice = [records(&[1, 2, 3], &[]), records(&[1], &[])].concat();
    for (nodes, part) in
        [(records(&[], &[1, 2]), "vote"), (other_incarnation, "incarnation"), (twice, "more than once")]
    {
        let id = cluster.change_membership(leader, nodes);
        let Outcome::Rejected(RejectReason::Membership { why }) = cluster.node(leader).outcomes[&id] else {
            panic!("the change is not rejected")
        };
        assert!(why.contains(part), "{why}");
    }
    cluster.change_membership(leader, records(&[1, 2, 9], &[]));
    cluster.run(Duration::from_secs(1));
    assert_eq!(voters(&cluster, leader), [1, 2, 3], "node 9 does not exist");
    cluster.change_membership(leader, records(&[1, 2, 3], &[]));
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.raft(leader).status().membership.nodes, records(&[1, 2, 3], &[]));
}

/// I11: a membership that replaces another one at the same index is in force immediately.
#[test]
fn h04_membership_replaced_at_the_same_index_is_in_force() {
    let mut cluster = group(3, 3);
    let plain = Membership::of_voters((1..=3).map(id));
    let mut joint = Membership::of_voters((1..=5).map(id));
    for node in &mut joint.nodes[..2] {
        node.role = MemberRole::Retiring;
    }
    joint.outgoing = (1..=3).map(id).collect();
    for (from, term, membership) in [(2, 2, &plain), (3, 3, &joint)] {
        let entry = Entry { kind: EntryKind::Membership, data: membership.encode() };
        let body = Body::AppendEntries {
            prev_log_index: Index(1),
            prev_log_term: Term(1),
            leader_commit: Index(1),
            entries: EntryBatch::new(Index(2), Term(term), [Entry::noop(), entry]).into(),
        };
        let input = cluster.message(id(from), id(1), term, body);
        cluster.handle(id(1), input);
    }
    assert!(cluster.raft(id(1)).status().membership.is_joint());
    cluster.time_out(id(1));
    let granted = Body::PreVoteResponse { next_term: Term(4), granted: true };
    let input = cluster.message(id(2), id(1), 3, granted);
    cluster.handle(id(1), input);
    assert_eq!(cluster.raft(id(1)).role(), Role::PreCandidate, "1 and 2 are not a majority of 3, 4 and 5");
}

/// C1, h34: a new incarnation of a removed node has an empty log, and gets everything from the start.
#[test]
fn h34_new_incarnation_of_a_removed_node_gets_the_whole_log() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    for _ in 0..5 {
        cluster.propose(leader, "x");
    }
    cluster.run(Duration::from_millis(300));
    let gone = (1..=3).map(id).find(|n| *n != leader).unwrap();
    cluster.down.push(gone);
    let stay: Vec<u64> = (1..=3).filter(|n| id(*n) != gone).collect();
    cluster.change_membership(leader, records(&stay, &[]));
    cluster.run(Duration::from_millis(200));
    cluster.start(gone, Disk::not_joined());
    let mut again = records(&[1, 2, 3], &[]);
    again.iter_mut().find(|node| node.id == gone).unwrap().incarnation.0 = 7;
    cluster.change_membership(leader, again);
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.node(gone).fatal, None);
    assert_eq!(voters(&cluster, leader), [1, 2, 3]);
}

/// C14, C16: a transfer during a membership change finds a new leader at once, at whatever step it begins.
#[test]
fn c14_transfer_during_a_membership_change_succeeds_at_once() {
    for steps in 0..60 {
        let mut cluster = group(3, 5);
        let leader = elect(&mut cluster);
        cluster.change_membership(leader, records(&[leader.0, 4, 5], &[]));
        for _ in 0..steps {
            let Some(message) = cluster.network.pop_front() else { break };
            cluster.handle(message.to, Input::Message(message));
        }
        cluster.handle(leader, Input::Transfer { to: None });
        cluster.run(Duration::from_millis(100));
        assert!(cluster.leader().is_some(), "there is no leader after {steps} messages");
    }
}

/// The size of a membership is limited, because the other limits do not apply to it.
#[test]
fn c16_too_large_membership_is_rejected() {
    let mut cluster = group(1, 1);
    let leader = elect(&mut cluster);
    let mut nodes = records(&[1], &[]);
    nodes[0].metadata = vec![0; 300_000].into();
    let change = cluster.change_membership(leader, nodes);
    let outcome = cluster.node(leader).outcomes[&change];
    assert!(matches!(outcome, Outcome::Rejected(RejectReason::Membership { .. })), "{outcome:?}");
}

/// A second change does not revert the first one, even if that still waits for its learner.
#[test]
fn c16_second_change_keeps_the_pending_first_one() {
    let mut cluster = group(1, 3);
    let leader = elect(&mut cluster);
    cluster.down = vec![id(2)];
    for n in [2, 3] {
        let set = records(&[n], &[]);
        let change = coracle_core::MembershipChange { set, remove: Vec::new() };
        cluster.handle(leader, Input::ChangeMembership { id: coracle_core::ProposalId(1000 + n), change });
        cluster.run(Duration::from_millis(100));
    }
    cluster.down.clear();
    cluster.run(Duration::from_secs(3));
    assert_eq!(voters(&cluster, leader), [1, 2, 3]);
}

/// A voter that has moved gets its new address in one entry. It votes and acknowledges all the time.
#[test]
fn c16_new_address_of_a_voter_needs_one_entry() {
    let mut cluster = group(3, 3);
    let leader = elect(&mut cluster);
    let last = cluster.raft(leader).last_index();
    let mut nodes = records(&[1, 2, 3], &[]);
    nodes[1].addresses = vec!["/memory/7".to_owned()];
    cluster.change_membership(leader, nodes.clone());
    assert_eq!(voters(&cluster, leader), [1, 2, 3]);
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.raft(leader).last_index(), last.next());
    for n in 1..=3 {
        assert_eq!(cluster.raft(id(n)).status().membership.nodes, nodes);
    }
}

/// C16, h7: a removed node still gets entries until some time after the commit of its removal, even from a new leader.
#[test]
fn c16_new_leader_informs_nodes_that_its_predecessor_removed() {
    let mut cluster = group(4, 4);
    let leader = elect(&mut cluster);
    let removed = (1..=4).map(id).find(|n| *n != leader).unwrap();
    cluster.change_membership(leader, records(&(1..=4).filter(|n| id(*n) != removed).collect::<Vec<_>>(), &[]));
    // The last entry of the change is appended on all nodes, but committed only at the leader, which then fails.
    while voters(&cluster, leader).contains(&removed.0) || cluster.raft(leader).status().membership.is_joint() {
        let Some(message) = cluster.network.pop_front() else { break };
        cluster.handle(message.to, Input::Message(message));
    }
    let appends: Vec<_> = cluster.network.drain(..).filter(|m| matches!(m.body, Body::AppendEntries { .. })).collect();
    for message in appends {
        cluster.handle(message.to, Input::Message(message));
    }
    cluster.network.clear();
    cluster.down.push(leader);
    cluster.run(Duration::from_secs(4));
    let next = cluster.leader().unwrap();
    assert_ne!(next, leader);
    let status = cluster.raft(removed).status();
    assert!(status.commit_index >= status.membership_index, "the removed node knows of its removal");
    assert!(status.membership.node(removed).is_none());
}
