//! Hibernation (C17) and leader priorities (C15), with the work that the replica adds to the core's.

use coracle_core::{FORMAT_MAX, GroupId, Time};
use coracle_storage::{LogStore, internal::DiskRoom};

use super::*;
use crate::{
    Replica,
    testing::{Build, List},
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl Cluster {
    pub(super) fn enable_hibernation(&mut self) {
        NODES.into_iter().for_each(|id| self.call(id, |replica| replica.set_hibernation(Some(SECOND))));
    }

    pub(super) fn is_hibernating(&self) -> bool {
        NODES.into_iter().all(|id| self.replica(id).is_hibernating())
    }
}

/// Returns a hibernating group of three that has applied some commands, and its leader.
fn asleep() -> (Cluster, NodeId) {
    let build = Build {
        configure: defaults,
        open: |disk| Box::new(List::new(disk)),
        clock_offset: |_, _| Duration::ZERO,
        format: FORMAT_MAX,
    };
    let mut cluster = Cluster::with_build(3, true, 1, build);
    cluster.enable_hibernation();
    let leader = cluster.elect();
    write_one_by_one(&mut cluster, leader, 10);
    assert!(cluster.run_until(2 * SECOND, |cluster| cluster.is_hibernating()));
    cluster.delivered.clear();
    (cluster, leader)
}

#[test]
fn c17_local_work_does_not_wake_the_group() {
    let (mut cluster, leader) = asleep();
    for id in NODES {
        let now = cluster.now;
        let peer = cluster.other_than(id);
        cluster.call(id, |replica| {
            replica.record_disk(now, DiskRoom { bytes: 1 << 30, margin: None, above_floor: None }, Index(1))
        });
        cluster.call(id, Replica::check_state);
        cluster.input(id, Input::Unreachable { peer });
        let query = cluster.query(id, Consistency::Stale);
        cluster.wait_for(&[query]);
        assert_eq!(cluster.replica(id).raft().usage().tail_bytes, 0);
    }
    assert!(cluster.is_hibernating() && cluster.delivered.is_empty());
    assert!(NODES.into_iter().all(|id| cluster.replica(id).next_timer().is_none()));
    // The follower has blocked its leader as unreachable, and still has to get a command through at once.
    let follower = NODES.into_iter().find(|id| cluster.other_than(*id) == leader).unwrap_or(cluster.other_than(leader));
    let request = cluster.propose(follower);
    assert!(cluster.run_until(SECOND / 5, |cluster| cluster.reply(request).is_some_and(Result::is_ok)));
}

#[test]
fn c17_bounded_read_wakes_the_group_once_its_state_is_too_old() {
    let (mut cluster, leader) = asleep();
    let follower = cluster.other_than(leader);
    for (pause, stays_asleep) in [(0, false), (5, true), (60, false)] {
        cluster.run_for(pause * SECOND);
        let query = cluster.query(follower, Consistency::Bounded { max_age: 30 * SECOND });
        cluster.wait_for(&[query]);
        assert!(cluster.reply(query).unwrap().is_ok());
        assert_eq!(cluster.is_hibernating(), stays_asleep, "after {pause} s");
    }
}

#[test]
fn c19_hibernating_replica_scrubs_rarely_and_alone() {
    let (mut cluster, leader) = asleep();
    let hours = |hours: u32| hours * 3600 * SECOND;
    cluster.call(leader, Replica::start_scrub);
    assert!(cluster.replica(leader).next_timer() > Some(cluster.now.plus(hours(6))));
    cluster.run_for(hours(13));
    assert!(cluster.is_hibernating() && cluster.delivered.is_empty());
    cluster.log(leader).damage(Index(5));
    let is_repaired = |cluster: &mut Cluster| cluster.log(leader).recover(GroupId(1), 0).unwrap().damaged.is_empty();
    assert!(cluster.run_until(hours(13), is_repaired));
    assert!(cluster.run_until(5 * SECOND, |cluster| cluster.is_hibernating()));
}

#[test]
fn c15_hibernating_group_moves_to_its_preferred_leader() {
    let (mut cluster, leader) = asleep();
    let preferred = cluster.other_than(leader);
    cluster.run_for(60 * SECOND);
    cluster.call(preferred, |replica| replica.set_leader_priority(Time::ZERO, 1));
    cluster.run_for(3 * SECOND);
    assert!(cluster.is_hibernating() && cluster.leader() == Some(preferred));
    assert_eq!(cluster.replica(preferred).transfer_candidates().count(), 0);
}
