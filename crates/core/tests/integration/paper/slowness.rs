//! Distant nodes and slow disks (C18).

use std::{collections::VecDeque, time::Duration};

use coracle_core::{Body, Input, MemberRole, Message, NodeId, NodeRecord, Outcome, Term, Time};

use crate::common::{Cluster, Disk, id};

const SECOND: Duration = Duration::from_secs(1);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A cluster whose messages and writes take time.
struct Slow {
    cluster: Cluster,
    delay: Duration,
    /// The duration of each node's writes.
    sync_times: [Duration; 4],
    /// The time at which each node's pending write ends.
    synced_at: [Option<Time>; 4],
    in_flight: VecDeque<(Time, Message)>,
    sent: Vec<Message>,
}

impl Slow {
    /// Returns three nodes that have elected a leader while they were fast.
    fn start(delay: Duration, sync_time: Duration) -> (Slow, NodeId) {
        let mut cluster = Cluster::new(3);
        let leader = cluster.elect();
        let (sync_times, synced_at) = ([sync_time; 4], [None; 4]);
        (Slow { cluster, delay, sync_times, synced_at, in_flight: VecDeque::new(), sent: Vec::new() }, leader)
    }

    fn run(&mut self, duration: Duration) {
        let (end, cluster) = (self.cluster.now.plus(duration), &mut self.cluster);
        while cluster.now < end {
            while let Some(message) = cluster.network.pop_front() {
                self.sent.push(message.clone());
                self.in_flight.push_back((cluster.now.plus(self.delay), message));
            }
            cluster.now = cluster.now.plus(millis(10));
            let arrived = self.in_flight.partition_point(|(at, _)| *at <= cluster.now);
            for (_, message) in self.in_flight.drain(..arrived) {
                if !cluster.is_cut(message.from, message.to) {
                    cluster.handle(message.to, Input::Message(message));
                }
            }
            for (slot, n) in cluster.nodes.keys().copied().collect::<Vec<_>>().into_iter().enumerate() {
                cluster.node(n).is_disk_fast = false;
                if self.synced_at[slot].take_if(|at| *at <= cluster.now).is_some() {
                    cluster.sync_one(n);
                }
                cluster.handle(n, Input::Time);
                if !cluster.node(n).writes.is_empty() {
                    self.synced_at[slot].get_or_insert(cluster.now.plus(self.sync_times[slot]));
                }
            }
        }
    }

    /// Proposes a command at each leader every 100 ms. Returns the number that were committed.
    fn write_for(&mut self, seconds: u64) -> usize {
        let committed = |cluster: &Cluster| {
            let outcomes = cluster.nodes.values().flat_map(|node| node.outcomes.values());
            outcomes.filter(|outcome| matches!(outcome, Outcome::Committed { .. })).count()
        };
        let before = committed(&self.cluster);
        for _ in 0..seconds * 10 {
            for leader in self.leaders() {
                self.cluster.propose(leader, "a");
            }
            self.run(millis(100));
        }
        committed(&self.cluster) - before
    }

    fn leaders(&self) -> Vec<NodeId> {
        self.cluster.nodes.iter().filter(|(_, node)| node.raft.is_leader()).map(|(n, _)| *n).collect()
    }

    fn term(&self) -> Option<Term> {
        self.cluster.nodes.values().map(|node| node.raft.term()).max()
    }
}

fn other_than(leader: NodeId) -> NodeId {
    id(leader.0 % 3 + 1)
}

#[test]
fn c12_a_distant_follower_reads_in_two_round_trips() {
    let (mut slow, leader) = Slow::start(millis(150), Duration::ZERO);
    let mut read_within = |time| {
        let read = slow.cluster.read(other_than(leader));
        slow.run(time);
        assert!(slow.cluster.node(other_than(leader)).ready.contains_key(&read));
    };
    // The repetitions of the first request start rounds that nobody needs.
    read_within(millis(600));
    read_within(millis(900));
    (0..5).for_each(|_| read_within(millis(600)));
    let is_request = |message: &&Message| matches!(message.body, Body::ReadIndex { sequence: 2.., .. });
    assert_eq!(slow.sent.iter().filter(is_request).count(), 6);
}

#[test]
fn distant_followers_do_not_split_the_vote() {
    // Every pre-vote takes longer than the timeouts can differ.
    let (mut slow, leader) = Slow::start(millis(200), Duration::ZERO);
    let term = slow.term().unwrap();
    for n in (1..=3).map(id) {
        slow.cluster.node(n).raft.set_timeouts(millis(100), millis(800), millis(900)).unwrap();
    }
    slow.run(SECOND);
    slow.cluster.isolate(leader);
    slow.run(2 * SECOND);
    assert!(slow.leaders().iter().any(|n| *n != leader));
    assert_eq!(slow.term(), Some(term.next()));
}

#[test]
fn each_entry_crosses_a_healthy_link_once() {
    let (mut slow, _) = Slow::start(millis(150), millis(400));
    assert!(slow.write_for(5) > 30);
    let entries = slow.sent.iter().filter_map(|message| match &message.body {
        Body::AppendEntries { entries, .. } => Some(entries.iter().map(|run| run.entries().len()).sum::<usize>()),
        _ => None,
    });
    assert_eq!(entries.sum::<usize>(), 2 * 50);
}

#[test]
fn a_probe_leaves_out_a_large_entry_because_it_is_repeated() {
    let (mut slow, leader) = Slow::start(millis(200), Duration::ZERO);
    slow.cluster.handle(leader, Input::Unreachable { peer: other_than(leader) });
    slow.cluster.propose(leader, &"a".repeat(100_000));
    slow.run(3 * SECOND);
    let has_entries =
        |message: &&Message| matches!(&message.body, Body::AppendEntries { entries, .. } if !entries.is_empty());
    assert_eq!(slow.sent.iter().filter(has_entries).count(), 2);
}

#[test]
fn c18_a_leader_is_elected_although_votes_take_longer_than_the_election_timeout() {
    for sync_time in [millis(700), millis(2300)] {
        let (mut slow, leader) = Slow::start(Duration::ZERO, sync_time);
        slow.cluster.isolate(leader);
        slow.run(SECOND + 6 * sync_time);
        assert!(slow.leaders().iter().any(|n| *n != leader), "{sync_time:?}");
    }
}

#[test]
fn c18_elections_back_off_until_a_slow_voter_answers_in_time() {
    let (mut slow, leader) = Slow::start(Duration::ZERO, 3 * SECOND);
    let fast = other_than(leader);
    slow.sync_times[fast.0 as usize - 1] = Duration::ZERO;
    // The other node lacks this entry, and cannot win.
    slow.cluster.cut.push((leader, other_than(fast)));
    slow.cluster.propose(leader, "a");
    slow.run(millis(50));
    slow.cluster.isolate(leader);
    slow.run(40 * SECOND);
    assert_eq!(slow.leaders(), [fast]);
}

#[test]
fn c18_equally_slow_disks_cause_one_handover() {
    let (mut slow, _) = Slow::start(Duration::ZERO, millis(2300));
    slow.write_for(30);
    let term = slow.term();
    assert!(slow.write_for(60) > 500);
    assert_eq!(slow.term(), term);

    let leader = slow.leaders()[0];
    slow.sync_times[leader.0 as usize - 1] = 1000 * SECOND;
    slow.write_for(15);
    assert!(!slow.cluster.raft(leader).is_leader(), "a write that hangs still ends a leadership");
}

#[test]
fn c18_a_leader_whose_disk_slows_down_gradually_hands_over() {
    let (mut slow, leader) = Slow::start(Duration::ZERO, Duration::ZERO);
    for sync_time in [600, 1500, 3000] {
        slow.sync_times[leader.0 as usize - 1] = millis(sync_time);
        slow.write_for(10);
    }
    assert!(matches!(slow.leaders()[..], [other] if other != leader));
}

#[test]
fn c18_a_single_stall_does_not_extend_the_write_timeout() {
    let (mut slow, leader) = Slow::start(Duration::ZERO, 5 * SECOND);
    // The disks are slow only once the cluster runs.
    slow.run(millis(10));
    slow.cluster.propose(leader, "a");
    slow.run(millis(100));
    slow.sync_times = [Duration::ZERO; 4];
    slow.run(10 * SECOND);
    let leader = slow.leaders()[0];
    slow.sync_times[leader.0 as usize - 1] = 1000 * SECOND;
    slow.write_for(3);
    assert!(!slow.cluster.raft(leader).is_leader());
}

#[test]
fn c16_a_learner_is_promoted_during_writes_although_all_disks_are_slow() {
    let (mut slow, leader) = Slow::start(millis(50), millis(600));
    slow.cluster.start(id(4), Disk::not_joined());
    let mut nodes = slow.cluster.raft(leader).status().membership.nodes;
    nodes.push(NodeRecord { id: id(4), ..nodes[0].clone() });
    slow.cluster.change_membership(leader, nodes);
    slow.write_for(30);
    let membership = slow.cluster.raft(leader).status().membership;
    assert_eq!(membership.node(id(4)).map(|node| node.role), Some(MemberRole::Voter));
}
