//! Deadlines in an idle group across elections, transfers and restarts (C27).

use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle_core::{Body, FORMAT_MAX, Message, NodeId, SideMessage, Time};

use super::{SECOND, timers_on};
use crate::{
    Consistency, Input, ReplicaOptions, RequestId,
    log_clock::CHECKPOINT_INTERVAL,
    replica::tests::{defaults, small_log},
    testing::Cluster,
};

/// Idle group with a running timer.
struct Idle {
    cluster: Cluster,
    ids: Vec<NodeId>,
    /// Time at which the timer ends if nothing extends it.
    end: Time,
    /// Total time without a leader since the timer began.
    leaderless: Duration,
}

impl Idle {
    fn new(count: u64, seconds: u64, seed: u64) -> Idle {
        Idle::with(count, seconds, seed, defaults)
    }

    fn with(count: u64, seconds: u64, seed: u64, configure: fn(&mut ReplicaOptions)) -> Idle {
        let mut cluster = timers_on(count, configure, FORMAT_MAX, seed);
        let leader = cluster.elect();
        let ids = (1..=count).map(NodeId).collect();
        let mut idle = Idle { cluster, ids, end: Time::ZERO, leaderless: Duration::ZERO };
        idle.end = idle.begin_timer(leader, seconds);
        idle
    }

    /// Proposes a timer, and returns its earliest end.
    fn begin_timer(&mut self, id: NodeId, seconds: u64) -> Time {
        let number = seconds << 32;
        let command = Bytes::copy_from_slice(&number.to_be_bytes());
        self.cluster.input(id, Input::Propose { request: RequestId(number), command });
        self.cluster.now.plus(Duration::from_secs(seconds))
    }

    fn run(&mut self, duration: Duration) {
        let end = self.cluster.now.plus(duration);
        let step = Duration::from_millis(10);
        while self.cluster.now < end {
            self.cluster.run_for(step);
            if self.cluster.leader().is_none() {
                self.leaderless += step;
            }
        }
    }

    fn leader(&mut self) -> NodeId {
        for _ in 0..1000 {
            self.run(Duration::from_millis(10));
            if let Some(leader) = self.cluster.leader() {
                return leader;
            }
        }
        panic!("no leader");
    }

    /// Returns the leader and two followers.
    fn roles(&mut self) -> [NodeId; 3] {
        let leader = self.leader();
        [leader, NodeId(leader.0 % 3 + 1), NodeId((leader.0 + 1) % 3 + 1)]
    }

    fn has_ended(&mut self, seconds: u64) -> bool {
        let cluster = &mut self.cluster;
        self.ids.iter().any(|id| cluster.is_running(*id) && cluster.list(*id).contains(&(seconds << 32)))
    }

    /// Checks that the timer ends neither early nor later than the time without a leader plus `extension`.
    #[track_caller]
    fn expect_end(&mut self, seconds: u64, extension: Duration) {
        while !self.has_ended(seconds) {
            let late = self.cluster.now.since(self.end);
            assert!(late <= self.leaderless + extension, "{late:?} late, {:?} without a leader", self.leaderless);
            self.run(Duration::from_millis(10));
        }
        assert!(self.cluster.now >= self.end, "{:?} early", self.end.since(self.cluster.now));
    }

    /// Stops nodes at the same time, as the driver does on a clean shutdown.
    fn shut_down(&mut self, ids: &[NodeId]) {
        for id in ids {
            self.cluster.call(*id, |replica| {
                replica.handle(Time::ZERO, Input::Transfer { to: None });
                replica.save_time(Time::ZERO);
            });
        }
        while ids.iter().any(|id| self.cluster.is_running(*id)) {
            self.run(Duration::from_millis(10));
            for id in ids {
                let is_idle = |replica: &crate::Replica| !replica.is_saving_time() && !replica.raft().is_transferring();
                if self.cluster.is_running(*id) && is_idle(self.cluster.replica(*id)) {
                    self.cluster.stop(*id);
                }
            }
        }
    }

    fn remaining(&mut self, id: NodeId) -> Duration {
        let request = RequestId(u64::MAX - self.cluster.replies().len() as u64);
        self.cluster.input(id, Input::Query { request, query: "remaining".into(), consistency: Consistency::Stale });
        self.cluster.input(id, Input::Time);
        self.cluster.run_for(Duration::ZERO);
        Duration::from_millis(self.cluster.reply(request).unwrap().clone().unwrap().data.get_u64())
    }
}

fn is_reading(message: &Message) -> bool {
    matches!(message.body, Body::Side(SideMessage::ClockReading(_)))
}

#[test]
fn c27_election_extends_a_deadline_only_by_the_time_without_a_leader() {
    for seed in 1..=5 {
        let mut idle = Idle::new(3, 20, seed);
        idle.run(15 * SECOND);
        let [leader, follower, _] = idle.roles();
        idle.cluster.stop(leader);
        // This command reaches the new leader before its clock starts.
        idle.run(Duration::from_millis(450));
        idle.cluster.propose(follower);
        idle.expect_end(20, SECOND);
    }
}

#[test]
fn c27_command_waits_for_the_clock_of_a_new_leader() {
    let mut idle = Idle::new(3, 20, 1);
    idle.run(15 * SECOND);
    let old = idle.leader();
    idle.cluster.stop(old);
    idle.cluster.lost = |message| matches!(message.body, Body::AppendEntriesResponse { .. });
    let leader = idle.leader();
    let second_end = idle.begin_timer(leader, 10);
    idle.run(Duration::from_millis(100));
    idle.cluster.lost = |_| false;
    idle.expect_end(20, SECOND);
    idle.end = second_end;
    idle.expect_end(10, SECOND);
}

#[test]
fn c27_repeated_transfers_do_not_stop_a_deadline() {
    for millis in [2000, 300, 30] {
        let mut idle = Idle::new(3, 10, millis);
        while !idle.has_ended(10) {
            assert!(idle.cluster.now < idle.end.plus(SECOND), "a transfer every {millis} ms");
            let [leader, next, _] = idle.roles();
            idle.cluster.input(leader, Input::Transfer { to: Some(next) });
            idle.run(Duration::from_millis(millis));
        }
        idle.expect_end(10, SECOND);
    }
}

#[test]
fn c27_candidate_that_was_down_gets_the_time_from_its_voters() {
    let mut idle = Idle::new(3, 25, 1);
    idle.run(SECOND);
    let [leader, absent, voter] = idle.roles();
    idle.cluster.stop(absent);
    idle.run(15 * SECOND);
    idle.cluster.stop(leader);
    idle.cluster.start(absent);
    let no_campaigns: [fn(&Message) -> bool; 3] = [
        |message| message.from.0 == 1 && matches!(message.body, Body::PreVote { .. }),
        |message| message.from.0 == 2 && matches!(message.body, Body::PreVote { .. }),
        |message| message.from.0 == 3 && matches!(message.body, Body::PreVote { .. }),
    ];
    idle.cluster.lost = no_campaigns[voter.0 as usize - 1];
    assert_eq!(idle.leader(), absent);
    idle.expect_end(25, SECOND);
}

#[test]
fn c27_restarted_followers_learn_the_time_from_the_leader() {
    let mut idle = Idle::with(3, 25, 1, small_log);
    idle.run(15 * SECOND);
    let [leader, first, second] = idle.roles();
    for id in [first, second] {
        idle.cluster.stop(id);
        idle.cluster.start(id);
        idle.run(Duration::from_millis(200));
        let error = idle.remaining(id).abs_diff(idle.end.since(idle.cluster.now));
        assert!(error < Duration::from_millis(200), "a query is off by {error:?}");
    }
    idle.cluster.stop(leader);
    idle.expect_end(25, SECOND);
}

#[test]
fn c27_time_stands_still_without_a_leader() {
    let mut idle = Idle::new(3, 20, 1);
    idle.run(10 * SECOND);
    let [leader, follower, _] = idle.roles();
    idle.cluster.stop(leader);
    idle.cluster.isolate(follower);
    idle.run(60 * SECOND);
    assert!(idle.remaining(follower).abs_diff(10 * SECOND) < SECOND);
    idle.cluster.cut.clear();
    idle.end = idle.end.plus(std::mem::take(&mut idle.leaderless));
    idle.expect_end(20, SECOND);
}

#[test]
fn c27_clean_restart_of_all_nodes_keeps_the_time() {
    let orders: [&[&[usize]]; 4] = [&[&[0, 1, 2]], &[&[1, 2], &[0]], &[&[1], &[2], &[0]], &[&[0], &[1], &[2]]];
    for order in orders {
        let mut idle = Idle::new(3, 28, 1);
        idle.run(10 * SECOND);
        let roles = idle.roles();
        for group in order {
            idle.shut_down(&group.iter().map(|role| roles[*role]).collect::<Vec<_>>());
            idle.run(3 * SECOND);
        }
        // The first leader stays down, so its log cannot help.
        roles[1..].iter().for_each(|id| idle.cluster.start(*id));
        // A leader that has lost its majority takes up to a second to step down.
        idle.expect_end(28, 2 * SECOND);
    }
}

#[test]
fn c27_clean_restart_of_a_single_node_keeps_the_time() {
    let mut idle = Idle::new(1, 20, 1);
    idle.run(15 * SECOND);
    idle.shut_down(&[NodeId(1)]);
    idle.run(SECOND);
    idle.cluster.start(NodeId(1));
    idle.expect_end(20, SECOND);
}

#[test]
fn c27_shutdown_does_not_wait_long_for_an_unreachable_leader() {
    let mut idle = Idle::new(3, 20, 1);
    idle.run(10 * SECOND);
    let [_, follower, _] = idle.roles();
    idle.cluster.isolate(follower);
    let began = idle.cluster.now;
    idle.shut_down(&[follower]);
    assert!(idle.cluster.now.since(began) < 2 * SECOND);
}

#[test]
fn c27_crash_of_all_nodes_loses_at_most_the_checkpoint_interval() {
    let mut idle = Idle::new(3, 150, 1);
    idle.run(119 * SECOND);
    for id in idle.roles() {
        idle.cluster.stop(id);
        idle.cluster.start(id);
    }
    idle.expect_end(150, CHECKPOINT_INTERVAL + SECOND);
}

/// A leader that missed the readings, as an older version does, continues from the last time entry.
#[test]
fn c27_reading_from_before_a_later_command_is_not_used() {
    let mut idle = Idle::new(3, 100, 1);
    idle.run(20 * SECOND);
    let [leader, witness, other] = idle.roles();
    idle.cluster.lost = is_reading;
    for id in [leader, other] {
        idle.cluster.stop(id);
        idle.cluster.start(id);
    }
    idle.cluster.isolate(witness);
    let unaware = idle.leader();
    idle.end = idle.begin_timer(unaware, 10);
    idle.cluster.cut.clear();
    idle.run(SECOND);
    idle.cluster.input(unaware, Input::Transfer { to: Some(witness) });
    assert_eq!(idle.leader(), witness);
    idle.expect_end(10, SECOND);
}

#[test]
fn c27_idle_group_writes_two_entries_a_minute_until_its_last_deadline() {
    let mut idle = Idle::new(3, 300, 1);
    idle.cluster.run_for(299 * SECOND);
    let [leader, next, _] = idle.roles();
    assert_eq!(idle.cluster.log_times(leader).len(), 9);
    idle.expect_end(300, SECOND);
    let times = idle.cluster.log_times(leader);
    idle.cluster.delivered.clear();
    idle.cluster.run_for(100 * SECOND);
    let readings = idle.cluster.delivered.iter().filter(|message| is_reading(message)).count();
    assert!((400..=404).contains(&readings), "{readings} readings, expected two a second for each follower");
    assert_eq!(idle.cluster.log_times(next), times);
}
