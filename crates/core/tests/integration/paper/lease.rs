//! Leases and vote holds (thesis §6.4.1; C13), and nodes that prefer other leaders (C15).

use std::time::Duration;

use coracle_core::{
    Body, Config, ConfigError, Index, Input, Membership, NodeId, Outcome, ReadId, RejectReason, Role, Term,
};

use crate::common::{Cluster, Disk, config, id};

const LEASE: Duration = Duration::from_millis(500);
const HEARTBEAT: Duration = Duration::from_millis(100);

fn leasing(n: NodeId) -> Config {
    Config { lease_duration: LEASE, ..config(n, n.0) }
}

/// Creates a cluster of three nodes whose vote holds last half a second.
fn cluster() -> Cluster {
    let membership = Membership::of_voters((1..=3).map(id));
    let mut cluster = Cluster::with_disks([]);
    for n in (1..=3).map(id) {
        cluster.start_with(leasing(n), Disk::bootstrapped(&membership));
    }
    cluster
}

fn lease_read(cluster: &mut Cluster, n: NodeId, name: u64) -> Option<Index> {
    cluster.handle(n, Input::Read { first: ReadId(name), count: 1, is_lease: true });
    cluster.node(n).ready.get(&name).copied()
}

fn others(leader: NodeId) -> [NodeId; 2] {
    let others: Vec<NodeId> = (1..=3).map(id).filter(|n| *n != leader).collect();
    [others[0], others[1]]
}

/// Sends one heartbeat round, and delivers the responses after `delay`.
fn heartbeat(cluster: &mut Cluster, leader: NodeId, delay: Duration) {
    cluster.network.clear();
    cluster.now = cluster.now.plus(HEARTBEAT);
    cluster.handle(leader, Input::Time);
    assert!(!cluster.network.is_empty(), "a round was sent");
    cluster.now = cluster.now.plus(delay);
    cluster.deliver();
}

#[test]
fn c13_lease_read_needs_no_messages() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(HEARTBEAT * 3);
    cluster.network.clear();
    let commit_index = cluster.raft(leader).commit_index();
    assert_eq!(lease_read(&mut cluster, leader, 100), Some(commit_index));
    assert!(cluster.network.is_empty(), "the leader sends no messages");
    let follower = others(leader)[0];
    assert_eq!(lease_read(&mut cluster, follower, 100), None, "a follower needs the leader");
    cluster.deliver();
    assert_eq!(cluster.node(follower).ready[&100], commit_index);
}

#[test]
fn c13_no_lease_without_vote_holds() {
    let membership = Membership::of_voters((1..=3).map(id));
    let mut cluster = Cluster::with_disks([]);
    cluster.start_with(leasing(id(1)), Disk::bootstrapped(&membership));
    for n in [2, 3].map(id) {
        cluster.start_with(config(n, n.0), Disk::bootstrapped(&membership));
    }
    cluster.run(Duration::from_secs(1));
    cluster.time_out(id(1));
    cluster.run(Duration::from_secs(3));
    let Some(leader) = cluster.leader() else { panic!("there is no leader") };
    assert_eq!(lease_read(&mut cluster, leader, 100), None);
    cluster.run(HEARTBEAT);
    assert!(cluster.node(leader).ready.contains_key(&100), "a read round answers the read");
}

/// h16: a lease counts from the start of its round, less the clock drift, and not from the arrival of the responses.
#[test]
fn h16_lease_begins_when_the_round_is_sent() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(LEASE);
    // No messages and no timers for so long end the lease of earlier rounds.
    cluster.now = cluster.now.plus(LEASE);
    heartbeat(&mut cluster, leader, Duration::from_millis(300));
    assert!(lease_read(&mut cluster, leader, 100).is_some());
    cluster.now = cluster.now.plus(Duration::from_millis(140));
    assert!(lease_read(&mut cluster, leader, 101).is_some(), "440 of 450 ms");
    cluster.now = cluster.now.plus(Duration::from_millis(20));
    assert_eq!(lease_read(&mut cluster, leader, 102), None, "460 of 450 ms");
}

/// h16: the lease of a paused leader ends before the other nodes elect another one.
#[test]
fn h16_lease_ends_before_another_leader_is_elected() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(HEARTBEAT * 3);
    cluster.isolate(leader);
    cluster.down.push(leader);
    let mut name = 100;
    loop {
        cluster.run(Duration::from_millis(10));
        let is_elected = others(leader).iter().any(|n| cluster.raft(*n).is_leader());
        name += 1;
        let answered = lease_read(&mut cluster, leader, name).is_some();
        cluster.network.clear();
        assert!(!(answered && is_elected), "two leaders answer reads");
        if is_elected {
            return;
        }
    }
}

/// h17 for leases: a new leader has no lease before it has committed an entry of its term.
#[test]
fn c13_no_lease_before_a_commit_in_the_term() {
    let mut cluster = cluster();
    cluster.run(LEASE);
    cluster.network.clear();
    cluster.time_out(id(1));
    while let Some(message) = cluster.network.pop_front() {
        if !matches!(message.body, Body::AppendEntries { .. }) {
            cluster.handle(message.to, Input::Message(message));
        }
    }
    assert!(cluster.raft(id(1)).is_leader());
    cluster.now = cluster.now.plus(HEARTBEAT);
    cluster.handle(id(1), Input::Time);
    while let Some(message) = cluster.network.pop_front() {
        if !matches!(message.body, Body::AppendEntries { .. }) {
            cluster.handle(message.to, Input::Message(message));
        }
    }
    assert_eq!(lease_read(&mut cluster, id(1), 100), None);
}

/// h59: a restarted voter does not know its earlier vote hold, and waits until that has surely ended.
#[test]
fn h59_restarted_voter_respects_its_earlier_vote_hold() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(HEARTBEAT * 3);
    let [voter, asker] = others(leader);
    let disk = cluster.nodes[&voter].disk.clone();
    cluster.start_with(leasing(voter), disk);
    cluster.network.clear();
    let status = cluster.raft(asker).status();
    let ask =
        |term| Body::RequestVote { last_log_index: status.last_index, last_log_term: Term(term), is_transfer: false };
    let term = status.term.0;
    let input = cluster.message(asker, voter, term + 1, ask(term));
    cluster.handle(voter, input.clone());
    assert_eq!(cluster.raft(voter).term(), Term(term), "an ignored vote request changes nothing");
    let pre = Body::PreVote { next_term: Term(term + 1), last_log_index: Index(9), last_log_term: Term(term) };
    let pre = cluster.message(asker, voter, term, pre);
    cluster.handle(voter, pre);
    assert_eq!(cluster.between(voter, asker), [&Body::PreVoteResponse { next_term: Term(term + 1), granted: false }]);
    cluster.network.clear();
    cluster.now = cluster.now.plus(LEASE);
    cluster.handle(voter, input);
    assert_eq!(cluster.between(voter, asker), [&Body::RequestVoteResponse { granted: true }]);
}

/// h59: a node that is the only voter after a restart may have given a vote hold to the old leader, which does not yet
/// know of its own removal.
#[test]
fn h59_last_voter_respects_its_earlier_vote_hold() {
    let (last, leaving) = (id(1), id(2));
    let membership = Membership::of_voters([last, leaving]);
    let mut cluster = Cluster::with_disks([]);
    for n in [last, leaving] {
        cluster.start_with(leasing(n), Disk::bootstrapped(&membership));
    }
    cluster.run(LEASE);
    cluster.time_out(leaving);
    cluster.deliver();
    assert!(cluster.raft(leaving).is_leader());
    cluster.change_membership(leaving, Membership::of_voters([last]).nodes);
    let is_alone = |cluster: &Cluster| {
        let membership = cluster.raft(last).status().membership;
        !membership.is_joint() && membership.nodes.len() == 1
    };
    while let Some(message) = cluster.network.pop_front() {
        // The leader does not learn that its own removal is committed.
        if !(is_alone(&cluster) && matches!(message.body, Body::AppendEntriesResponse { .. })) {
            cluster.handle(message.to, Input::Message(message));
        }
    }
    assert!(is_alone(&cluster), "the last entry of the change has not arrived");
    heartbeat(&mut cluster, leaving, Duration::ZERO);
    let disk = cluster.nodes[&last].disk.clone();
    cluster.start_with(leasing(last), disk);
    for name in 100.. {
        cluster.handle(last, Input::Time);
        let answered = lease_read(&mut cluster, leaving, name).is_some();
        if cluster.raft(last).is_leader() {
            assert!(!answered, "two leaders answer reads");
            return;
        }
        assert!(name < 200, "the node never becomes the leader");
        cluster.now = cluster.now.plus(Duration::from_millis(20));
    }
}

/// C13: a vote hold continues in the next term. The leader that got it may campaign nevertheless (C15).
#[test]
fn c13_vote_hold_continues_in_the_next_term() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(HEARTBEAT * 3);
    let [voter, asker] = others(leader);
    cluster.network.clear();
    let term = cluster.raft(voter).term().0;
    let status = cluster.raft(voter).status();
    let later = cluster.message(asker, voter, term + 1, Body::RequestVoteResponse { granted: false });
    cluster.handle(voter, later);
    assert_eq!((cluster.raft(voter).term(), cluster.raft(voter).leader()), (Term(term + 1), None));
    let ask =
        |is_transfer| Body::RequestVote { last_log_index: status.last_index, last_log_term: Term(term), is_transfer };
    let of_asker = cluster.message(asker, voter, term + 1, ask(false));
    cluster.handle(voter, of_asker);
    assert_eq!(cluster.between(voter, asker), [&Body::RequestVoteResponse { granted: false }]);
    let of_leader = cluster.message(leader, voter, term + 1, ask(false));
    cluster.handle(voter, of_leader);
    assert_eq!(cluster.between(voter, leader), [&Body::RequestVoteResponse { granted: true }]);
}

/// C14, h15, h59: after the request to campaign, there is no lease for the rest of the term, because the target may
/// campaign late.
#[test]
fn h15_no_lease_after_a_failed_transfer() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    cluster.run(HEARTBEAT * 3);
    assert!(lease_read(&mut cluster, leader, 100).is_some());
    let target = others(leader)[0];
    cluster.handle(leader, Input::Transfer { to: Some(target) });
    cluster.network.retain(|message| message.body != Body::TimeoutNow);
    assert_eq!(lease_read(&mut cluster, leader, 101), None, "there is no lease during the transfer");
    cluster.run(Duration::from_millis(1500));
    assert!(cluster.raft(leader).is_leader() && !cluster.raft(leader).is_transferring());
    assert!(cluster.node(leader).ready.contains_key(&101), "a read round answers the read");
    assert_eq!(lease_read(&mut cluster, leader, 102), None, "there is no lease after the transfer");
    cluster.deliver();
    assert!(cluster.node(leader).ready.contains_key(&102));
}

/// Vote holds of a majority of only one half of a joint configuration are no lease.
#[test]
fn h10_lease_needs_both_halves_of_a_joint_configuration() {
    assert_eq!(lease_with_half_of_a_joint_group(|_| [4, 5].map(id)), None, "only the old half responds");
    assert_eq!(lease_with_half_of_a_joint_group(others), None, "only the new half responds");
}

/// Returns the result of a lease read during a change from 1, 2 and 3 to the leader, 4 and 5, while two nodes are
/// silent.
fn lease_with_half_of_a_joint_group(silent: impl Fn(NodeId) -> [NodeId; 2]) -> Option<Index> {
    let membership = Membership::of_voters((1..=3).map(id));
    let mut cluster = Cluster::with_disks([]);
    for n in (1..=5).map(id) {
        let disk = if n.0 <= 3 { Disk::bootstrapped(&membership) } else { Disk::not_joined() };
        cluster.start_with(leasing(n), disk);
    }
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    let nodes = Membership::of_voters([leader, id(4), id(5)]).nodes;
    cluster.change_membership(leader, nodes);
    while !cluster.raft(leader).status().membership.is_joint() {
        let Some(message) = cluster.network.pop_front() else {
            cluster.now = cluster.now.plus(HEARTBEAT);
            cluster.handle(leader, Input::Time);
            continue;
        };
        cluster.handle(message.to, Input::Message(message));
    }
    // From here on, only one half responds.
    for n in silent(leader) {
        cluster.cut.extend([(n, leader), (leader, n)]);
    }
    cluster.now = cluster.now.plus(LEASE);
    cluster.network.clear();
    heartbeat(&mut cluster, leader, Duration::ZERO);
    assert!(cluster.raft(leader).status().membership.is_joint());
    lease_read(&mut cluster, leader, 100)
}

#[test]
fn lease_longer_than_an_election_timeout_is_rejected() {
    let lease_duration = Duration::from_millis(501);
    assert!(matches!(Config { lease_duration, ..config(id(1), 1) }.validate(), Err(ConfigError::Lease { .. })));
    assert!(matches!(Config { clock_drift_percent: 100, ..leasing(id(1)) }.validate(), Err(ConfigError::Lease { .. })));
    assert_eq!(leasing(id(1)).validate(), Ok(()));
}

/// C15: a weakened leader transfers leadership at once, and declines it until it is no longer weakened.
#[test]
fn c15_weakened_leader_transfers_leadership_and_declines_it() {
    let mut cluster = Cluster::new(3);
    let weak = cluster.elect();
    cluster.handle(weak, Input::Weaken { duration: Duration::from_secs(60) });
    cluster.deliver();
    let Some(leader) = cluster.leader() else { panic!("no other node takes over at once") };
    assert_ne!(leader, weak);
    cluster.handle(leader, Input::Transfer { to: Some(weak) });
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.leader(), Some(leader), "the weakened node declines");
    cluster.handle(weak, Input::Weaken { duration: Duration::ZERO });
    cluster.handle(leader, Input::Transfer { to: Some(weak) });
    cluster.deliver();
    assert_eq!(cluster.leader(), Some(weak));
}

/// C15: a weakened node lets others campaign first, still votes, and campaigns if no other node can win.
#[test]
fn c15_a_weakened_node_votes_and_campaigns_last() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let [weak, other] = others(leader);
    cluster.handle(weak, Input::Weaken { duration: Duration::from_secs(60) });
    cluster.down.push(leader);
    cluster.run(Duration::from_millis(2500));
    assert!(cluster.raft(other).is_leader());
    // Here, only the weakened node has an up-to-date log, so it campaigns after a delay.
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let [weak, other] = others(leader);
    cluster.isolate(other);
    let proposal = cluster.propose(leader, "only here and there");
    cluster.deliver();
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
    cluster.handle(weak, Input::Weaken { duration: Duration::from_secs(60) });
    cluster.down.push(leader);
    cluster.heal();
    cluster.run(Duration::from_secs(6));
    assert_eq!(cluster.raft(weak).role(), Role::Leader);
}

/// h14, P8: proposals are rejected as `Busy` before the lag of the state machine exceeds its limit.
#[test]
fn proposals_are_rejected_while_the_state_machine_lags() {
    let membership = Membership::of_voters([id(1)]);
    let mut cluster = Cluster::with_disks([]);
    cluster.start_with(Config { unapplied_bytes_max: 100, ..config(id(1), 1) }, Disk::bootstrapped(&membership));
    cluster.run(Duration::from_secs(2));
    cluster.node(id(1)).is_applying = false;
    let mut accepted = 0;
    let busy = loop {
        let proposal = cluster.propose(id(1), "0123456789");
        match cluster.node(id(1)).outcomes.get(&proposal) {
            Some(Outcome::Committed { .. }) => accepted += 1,
            other => break other.copied(),
        }
        assert!(accepted < 20, "there is no limit");
    };
    assert_eq!(busy, Some(Outcome::Rejected(RejectReason::Busy)));
    assert!(accepted >= 5);
    let applied = cluster.raft(id(1)).commit_index();
    cluster.handle(id(1), Input::Applied { applied, flushed: Index(0) });
    let proposal = cluster.propose(id(1), "again");
    assert!(matches!(cluster.node(id(1)).outcomes[&proposal], Outcome::Committed { .. }));
}
