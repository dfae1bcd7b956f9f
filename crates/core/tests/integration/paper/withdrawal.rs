//! A node that its leader contradicts, or that has lost its storage, leaves the protocol (C36).

use std::time::Duration;

use coracle_core::{Body, Event, Index, Input, NodeId, Outcome, Withdrawal};

use crate::common::{Cluster, id};

const LONG: Duration = Duration::from_secs(10);

/// Restores all nodes from images, of which node 3's is the newest, and lets the others elect a leader without it.
fn restored_from_staggered_images() -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let older = [1, 2].map(|n| (id(n), cluster.node(id(n)).disk.clone()));
    for _ in 0..10 {
        cluster.propose(leader, "only in the newest image");
        cluster.run(Duration::from_millis(200));
    }
    let mut newest = cluster.node(id(3)).disk.clone();
    newest.hard_state.commit_index = newest.last_index();

    let mut cluster = Cluster::with_disks(older);
    cluster.start(id(3), newest);
    cluster.down.push(id(3));
    let leader = cluster.elect();
    cluster.down.clear();
    (cluster, leader)
}

#[test]
fn h68_contradicted_node_keeps_its_log_and_takes_no_part_in_elections() {
    let (mut cluster, leader) = restored_from_staggered_images();
    let terms = cluster.node(id(3)).disk.terms();
    cluster.propose(leader, "after the restore");

    cluster.run(LONG);

    let reason = Withdrawal::Contradicted { leader };
    assert_eq!(cluster.raft(id(3)).withdrawal(), Some(reason));
    assert_eq!(cluster.node(id(3)).events.iter().filter(|event| **event == Event::Withdrew(reason)).count(), 1);
    cluster.down.push(leader);
    cluster.run(LONG);
    assert!(cluster.nodes.keys().all(|n| *n == leader || cluster.raft(*n).leader().is_none()));
    assert_eq!(cluster.node(id(3)).disk.terms(), terms);
    assert_eq!(cluster.node(id(3)).fatal, None);
}

#[test]
fn c36_read_fails_even_before_any_entry_shows_the_contradiction() {
    let (mut cluster, leader) = restored_from_staggered_images();
    let term = cluster.raft(leader).term().0;
    cluster.handle(id(3), cluster.message(leader, id(3), term, Body::Heartbeat { round: 0, leader_commit: Index(0) }));

    let read = cluster.read(id(3));
    while let Some(message) = cluster.network.pop_front() {
        if !matches!(message.body, Body::AppendEntries { .. }) {
            cluster.handle(message.to, Input::Message(message));
        }
    }

    assert_eq!(cluster.node(id(3)).ready.get(&read), None);
    assert_eq!(cluster.node(id(3)).failed_reads, [read]);
}

#[test]
fn c36_withdrawn_leader_is_replaced_and_acknowledges_nothing() {
    let mut cluster = Cluster::new(3);
    let lost = cluster.elect();

    cluster.call(lost, |raft, now| raft.withdraw(now, Withdrawal::StorageLost));
    cluster.run(LONG);

    let leader = cluster.leader().unwrap();
    assert_ne!(leader, lost);
    cluster.down.extend([1, 2, 3].map(id).into_iter().filter(|n| ![leader, lost].contains(n)));
    let proposal = cluster.propose(leader, "needs the lost node");
    cluster.run(LONG);
    assert!(!matches!(cluster.node(leader).outcomes[&proposal], Outcome::Committed { .. }));
}

#[test]
fn c36_only_voter_does_not_lead_again() {
    let mut cluster = Cluster::new(1);
    let only = cluster.elect();

    cluster.call(only, |raft, now| raft.withdraw(now, Withdrawal::StorageLost));
    cluster.run(LONG);

    assert_eq!(cluster.leader(), None);
}
