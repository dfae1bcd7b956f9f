//! A leader whose heartbeats arrive, but whose entries do not (C37).

use std::time::Duration;

use coracle_core::{Body, Event, HIBERNATION_FORMAT, Input, Membership, Message, NodeId, Outcome};

use crate::common::{Cluster, Disk, id};

const SECOND: Duration = Duration::from_secs(1);

/// Returns a group, its leader and its followers.
fn group(count: u64) -> (Cluster, NodeId, Vec<NodeId>) {
    let membership = Membership::of_voters((1..=count).map(id)).with_format(HIBERNATION_FORMAT);
    let mut cluster = Cluster::with_disks((1..=count).map(|n| (id(n), Disk::bootstrapped(&membership))));
    let leader = cluster.elect();
    (cluster, leader, (1..=count).map(id).filter(|n| *n != leader).collect())
}

/// Runs for a time in which the entries on some links are lost.
fn run_losing(cluster: &mut Cluster, duration: Duration, is_broken: impl Fn(&Message) -> bool) {
    let end = cluster.now.plus(duration);
    while cluster.now < end {
        while let Some(message) = cluster.network.pop_front() {
            let is_lost = matches!(message.body, Body::AppendEntries { .. }) && is_broken(&message);
            if !is_lost && !cluster.is_cut(message.from, message.to) {
                cluster.handle(message.to, Input::Message(message));
            }
        }
        cluster.now = cluster.now.plus(SECOND / 100);
        for n in cluster.nodes.keys().copied().filter(|n| !cluster.down.contains(n)).collect::<Vec<_>>() {
            cluster.handle(n, Input::Time);
        }
    }
}

fn stalls(cluster: &Cluster) -> usize {
    cluster.nodes.values().flat_map(|node| &node.events).filter(|event| **event == Event::ReplicationStalled).count()
}

#[test]
fn c37_leader_whose_entries_vanish_is_replaced_and_abstains_for_a_while() {
    let (mut cluster, broken, _) = group(3);
    cluster.propose(broken, "lost");

    run_losing(&mut cluster, 4 * SECOND, |message| message.from == broken);
    assert_eq!(cluster.leader(), Some(broken));
    run_losing(&mut cluster, 4 * SECOND, |message| message.from == broken);

    let leader = cluster.leader().unwrap();
    assert!(leader != broken && cluster.raft(broken).is_weakened());
    let proposal = cluster.propose(leader, "kept");
    run_losing(&mut cluster, 60 * SECOND, |message| message.from == broken);
    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
    assert!(!cluster.raft(broken).is_weakened());
}

#[test]
fn c37_followers_that_wait_for_their_disks_depose_no_leader() {
    let (mut cluster, leader, followers) = group(3);
    // The write is not slow enough to keep these nodes from campaigning.
    for n in &followers {
        let disk = cluster.node(*n).disk.clone();
        let config = coracle_core::Config { disk_write_max: 100 * SECOND, ..crate::common::config(*n, 7) };
        cluster.start_with(config, disk);
        cluster.node(*n).is_disk_fast = false;
    }
    cluster.propose(leader, "waits");

    cluster.run(60 * SECOND);

    assert_eq!((cluster.leader(), stalls(&cluster)), (Some(leader), 0));
}

#[test]
fn c37_leader_stays_if_the_others_have_no_quorum_without_it() {
    for (count, is_replaced) in [(3, false), (5, true)] {
        let (mut cluster, leader, followers) = group(count);
        cluster.down.push(followers[0]);
        cluster.propose(leader, "lost");

        run_losing(&mut cluster, 30 * SECOND, |message| message.from == leader);

        assert_eq!(cluster.raft(leader).is_leader(), !is_replaced, "{count} nodes");
    }
}

#[test]
fn c37_one_broken_link_deposes_no_leader() {
    let (mut cluster, leader, followers) = group(3);
    cluster.propose(leader, "commits");

    run_losing(&mut cluster, 30 * SECOND, |message| message.to == followers[0]);

    assert_eq!((cluster.leader(), stalls(&cluster)), (Some(leader), 0));
}

#[test]
fn c37_large_entry_has_time_to_cross_a_slow_link() {
    let (mut cluster, leader, _) = group(3);
    let proposal = cluster.propose(leader, &"a".repeat(1 << 20));

    run_losing(&mut cluster, 30 * SECOND, |_| true);
    cluster.run(SECOND);

    assert!(matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
}

#[test]
fn c37_successive_leaders_back_off_if_all_links_lose_entries() {
    let (mut cluster, leader, _) = group(3);
    cluster.propose(leader, "lost");

    run_losing(&mut cluster, 200 * SECOND, |_| true);

    // After 5, 10, 20, 40 and 80 s.
    assert_eq!(stalls(&cluster), 5);
    cluster.elect();
}
