//! Hibernation (C17).

use std::time::Duration;

use coracle_core::{Config, HIBERNATION_FORMAT, Input, MemberRole, Membership, NodeId, Outcome, Output, Time};

use crate::common::{Cluster, Disk, id};

const SECOND: Duration = Duration::from_secs(1);
/// Time that covers a heartbeat, but no election timeout.
const TICK: Duration = Duration::from_millis(120);

fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(id)).with_format(HIBERNATION_FORMAT)
}

fn enable(cluster: &mut Cluster, n: NodeId) {
    cluster.call(n, |raft, _| raft.set_hibernation(Some(SECOND)));
}

/// Returns an idle group with leases, its leader, and the other members.
fn idle(membership: &Membership) -> (Cluster, NodeId, Vec<NodeId>) {
    let mut cluster = Cluster::with_disks([]);
    for node in &membership.nodes {
        let config = Config { lease_duration: SECOND / 2, ..Config::new(node.id, 1) };
        cluster.start_with(config, Disk::bootstrapped(membership));
        enable(&mut cluster, node.id);
    }
    let leader = cluster.elect();
    cluster.run(2 * TICK);
    (cluster, leader, membership.nodes.iter().map(|node| node.id).filter(|n| *n != leader).collect())
}

fn awake(cluster: &Cluster) -> Vec<NodeId> {
    let running = cluster.nodes.keys().copied().filter(|n| !cluster.down.contains(n));
    running.filter(|n| !cluster.raft(*n).is_hibernating()).collect()
}

fn timer(cluster: &mut Cluster, n: NodeId) -> Option<Time> {
    let Output::Wake { at } = cluster.node(n).raft.poll() else { panic!("node {n} has outputs") };
    at
}

/// Stops or restarts a process, and reports that to the others.
fn set_down(cluster: &mut Cluster, n: NodeId, is_down: bool) {
    if is_down {
        cluster.down.push(n);
    } else {
        cluster.restart(n);
        enable(cluster, n);
    }
    for other in cluster.nodes.keys().copied().filter(|other| *other != n).collect::<Vec<_>>() {
        cluster.call(other, |raft, now| raft.set_peer_down(now, n, is_down));
    }
}

#[test]
fn c17_idle_group_has_no_timers_and_sends_nothing() {
    for count in [1, 2, 3, 5] {
        let (mut cluster, leader, others) = idle(&voters(count));
        cluster.now = cluster.now.plus(3600 * SECOND);
        for n in (1..=count).map(id) {
            cluster.handle(n, Input::Unreachable { peer: others.first().copied().unwrap_or(leader) });
            cluster.handle(n, Input::Time);
            assert_eq!((timer(&mut cluster, n), cluster.raft(n).leader()), (None, Some(leader)));
        }
        assert!(cluster.network.is_empty() && awake(&cluster).is_empty());
        assert!(cluster.raft(leader).status().peers.iter().all(|peer| peer.is_active));
        assert_eq!(cluster.raft(leader).transfer_candidates().collect::<Vec<_>>(), others);
    }
}

#[test]
fn c17_group_stays_awake_in_an_earlier_format() {
    let (cluster, ..) = idle(&voters(3).with_format(HIBERNATION_FORMAT - 1));
    assert_eq!(awake(&cluster).len(), 3);
}

#[test]
fn c17_leader_stays_awake_for_a_member_without_hibernation() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.call(others[0], |raft, _| raft.set_hibernation(None));
    cluster.run(10 * SECOND);
    assert!(awake(&cluster).contains(&leader) && cluster.raft(others[0]).leader() == Some(leader));
}

#[test]
fn c17_request_wakes_the_group_for_the_idle_timeout_without_an_election() {
    let (mut cluster, leader, others) = idle(&voters(3));
    let term = cluster.raft(leader).term();
    cluster.run(60 * SECOND);
    let proposal = cluster.propose(leader, "a");
    cluster.deliver();
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
    cluster.run(SECOND - TICK);
    assert_eq!(awake(&cluster).len(), 3);
    cluster.run(60 * SECOND);
    assert_eq!(awake(&cluster), []);
    let read = cluster.read(others[0]);
    cluster.deliver();
    assert!(cluster.node(others[0]).ready.contains_key(&read));
    assert_eq!(cluster.raft(leader).term(), term);
}

#[test]
fn c17_leader_that_has_just_woken_holds_no_lease() {
    let (mut cluster, leader, _) = idle(&voters(3));
    cluster.isolate(leader);
    let read = cluster.read_by(leader, true);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.node(leader).failed_reads, [read]);
    assert!(!cluster.raft(leader).is_leader(), "the quorum check has resumed");
}

#[test]
fn c17_dead_leader_is_replaced_within_a_timeout_and_the_rest_sleep_again() {
    let (mut cluster, old, _) = idle(&voters(3));
    cluster.run(10 * SECOND);
    set_down(&mut cluster, old, true);
    cluster.run(SECOND / 2 + 2 * TICK);
    let leader = cluster.raft(id(old.0 % 3 + 1)).leader().unwrap();
    assert_eq!((awake(&cluster), timer(&mut cluster, leader)), (vec![], None));
    // The returning member lags, so the leader wakes for it.
    set_down(&mut cluster, old, false);
    cluster.run(4 * TICK);
    assert_eq!((awake(&cluster), cluster.raft(old).log_end()), (vec![], cluster.raft(leader).log_end()));
}

#[test]
fn c17_leader_wakes_only_when_it_loses_its_quorum() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.run(10 * SECOND);
    set_down(&mut cluster, others[0], true);
    assert!(awake(&cluster).is_empty() && cluster.network.is_empty());
    assert_eq!(cluster.raft(leader).transfer_candidates().collect::<Vec<_>>(), [others[1]]);
    set_down(&mut cluster, others[1], true);
    cluster.run(SECOND + TICK);
    assert!(!cluster.raft(leader).is_leader());
}

#[test]
fn c17_peer_that_responds_although_it_is_reported_down_keeps_its_heartbeats() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.call(leader, |raft, now| raft.set_peer_down(now, others[0], true));
    cluster.run(10 * SECOND);
    assert_eq!((awake(&cluster).len(), cluster.raft(others[0]).leader()), (3, Some(leader)));
}

/// The replica restarts while its process stays up, so the driver reports nothing.
#[test]
fn c17_restarted_voter_or_learner_finds_the_sleeping_leader() {
    let mut membership = voters(4);
    membership.nodes[3].role = MemberRole::Learner;
    let (mut cluster, leader, others) = idle(&membership);
    let term = cluster.raft(leader).term();
    for n in others {
        cluster.restart(n);
        enable(&mut cluster, n);
        cluster.run(SECOND + 2 * TICK);
        assert_eq!((cluster.raft(n).leader(), cluster.raft(n).term(), awake(&cluster)), (Some(leader), term, vec![]));
    }
}

#[test]
fn c17_followers_replace_a_leader_that_restarted_unnoticed() {
    let (mut cluster, old, _) = idle(&voters(3));
    let term = cluster.raft(old).term();
    cluster.restart(old);
    let leader = cluster.elect();
    assert!(cluster.raft(leader).term() > term);
}

#[test]
fn c17_follower_that_missed_the_request_to_sleep_gets_another() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.propose(leader, "a");
    cluster.run(SECOND - TICK);
    cluster.cut.push((leader, others[0]));
    cluster.run(3 * TICK);
    assert!(awake(&cluster).contains(&leader) && !awake(&cluster).contains(&others[1]));
    cluster.heal();
    cluster.run(TICK);
    assert_eq!(awake(&cluster), []);
}

#[test]
fn c15_sleeping_follower_does_not_help_to_depose_its_leader() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.run(10 * SECOND);
    cluster.cut.extend([(leader, others[0]), (others[0], leader)]);
    cluster.call(others[0], |raft, now| raft.set_peer_down(now, leader, true));
    cluster.run(10 * SECOND);
    assert_eq!(cluster.raft(others[1]).leader(), Some(leader));
    assert_eq!(cluster.raft(others[0]).term(), cluster.raft(leader).term());
}

#[test]
fn c17_sleeping_leader_transfers_leadership() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.run(10 * SECOND);
    cluster.handle(leader, Input::Transfer { to: Some(others[1]) });
    cluster.deliver();
    assert!(cluster.raft(others[1]).is_leader());
    cluster.run(2 * TICK);
    assert_eq!(awake(&cluster), []);
}

#[test]
fn c17_leader_that_wakes_before_it_stops_is_replaced() {
    let (mut cluster, leader, _) = idle(&voters(3));
    cluster.call(leader, |raft, now| raft.wake(now));
    cluster.deliver();
    cluster.down.push(leader);
    assert_ne!(cluster.elect_among_connected(leader), leader);
}

/// Without a timer, a driver that balances leaders would never learn that the voter can take over again.
#[test]
fn c17_a_sleeping_leader_has_a_timer_for_the_end_of_a_backoff() {
    let (mut cluster, leader, others) = idle(&voters(3));
    cluster.handle(leader, Input::Transfer { to: Some(others[0]) });
    cluster.network.retain(|message| message.body != coracle_core::Body::TimeoutNow);
    cluster.run(SECOND + 2 * TICK);
    let is_candidate = |cluster: &Cluster| cluster.raft(leader).transfer_candidates().any(|n| n == others[0]);
    assert!(awake(&cluster).is_empty() && !is_candidate(&cluster));
    cluster.now = timer(&mut cluster, leader).unwrap();
    cluster.handle(leader, Input::Time);
    assert!(is_candidate(&cluster));
    assert_eq!(timer(&mut cluster, leader), None);
}
