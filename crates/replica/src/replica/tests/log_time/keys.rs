//! Time entries for a state with expiring keys: their dates (C41), and how many an idle group writes (C27).

use std::{
    cell::RefCell,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle_core::{Body, ClusterFormat, EntryBatch, FORMAT_MAX, Index, NodeId, SideMessage, WallTime};
use coracle_storage::{ExpiringKeys, LogStore, StateMachine};

use super::{SECOND, Timers, duration};
use crate::{
    Consistency, RequestId,
    testing::{Build, Cluster, list_of},
    wall_clock::uptime_millis,
};

const NOON: i64 = 1_800_000_000_000;
const HOUR: i64 = 3_600_000;
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Default)]
struct Watched(AtomicBool);

impl ExpiringKeys for Watched {
    fn is_awaited(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

thread_local! {
    /// One for each start of a node.
    static WATCHED: RefCell<Vec<Arc<Watched>>> = const { RefCell::new(Vec::new()) };
}

/// Starts three nodes whose system clocks are off by `errors`.
fn cluster(errors: [i64; 3], seed: u64) -> Cluster {
    let open = |_| -> Box<dyn StateMachine> {
        let watched = Arc::<Watched>::default();
        WATCHED.with_borrow_mut(|all| all.push(watched.clone()));
        Box::new(Timers { format: ClusterFormat::at_most(FORMAT_MAX), keys: Some(watched), ..Timers::default() })
    };
    WATCHED.take();
    let build = Build { configure: |_| {}, open, clock_offset: |_, _| Duration::ZERO, format: FORMAT_MAX };
    let mut cluster = Cluster::with_build(3, false, seed, build);
    set_clocks(&mut cluster, errors);
    cluster.elect();
    cluster
}

fn set_clocks(cluster: &mut Cluster, errors: [i64; 3]) {
    let now = cluster.now;
    for (id, error) in NODES.into_iter().zip(errors) {
        if cluster.is_running(id) {
            cluster.call(id, |replica| replica.set_system_time(now, NOON + uptime_millis(now) + error));
        }
    }
}

/// Returns the last date in the leader's log up to `index`.
fn date_at(cluster: &Cluster, index: Index) -> Option<WallTime> {
    let log = cluster.log(cluster.leader().unwrap()).recover(coracle_core::GroupId(1), usize::MAX).unwrap();
    let entries = log.tail.iter().flat_map(EntryBatch::iter).filter(|(at, _)| *at <= index);
    entries.filter_map(|(_, entry)| entry.wall_time()).last()
}

fn finish(cluster: &mut Cluster, request: RequestId) -> crate::Reply {
    assert!(cluster.run_until(30 * SECOND, |cluster| cluster.reply(request).is_some()));
    cluster.reply(request).unwrap().clone().unwrap()
}

/// Starts a timer of an hour, stops all nodes for a minute, and starts those in `returning`. Returns the time of day.
fn outage(cluster: &mut Cluster, returning: &[NodeId], errors: [i64; 3]) -> i64 {
    let command = (3600_u64 << 32).to_be_bytes().to_vec().into();
    let request = RequestId(1 << 40);
    cluster.input(NodeId(1), crate::Input::Propose { request, command });
    finish(cluster, request);
    cluster.run_for(SECOND);
    NODES.into_iter().for_each(|id| cluster.stop(id));
    cluster.run_for(60 * SECOND);
    returning.iter().for_each(|id| cluster.start(*id));
    set_clocks(cluster, errors);
    NOON + uptime_millis(cluster.now)
}

#[test]
fn c41_first_requests_after_an_outage_follow_a_true_date() {
    for (seed, errors) in (0..12).zip([[0; 3], [HOUR, 0, 0], [0, -HOUR, 0], [0, 0, 3000]].into_iter().cycle()) {
        let mut cluster = cluster(errors, seed);
        let returned_at = outage(&mut cluster, &NODES, errors);
        let mut requests = NODES.map(|id| cluster.query(id, Consistency::Linearizable)).to_vec();
        requests.extend((seed % 2 == 0).then(|| cluster.propose(NodeId(2))));
        for request in requests {
            let index = finish(&mut cluster, request).index;
            let date = date_at(&cluster, index).unwrap();
            let now = NOON + uptime_millis(cluster.now);
            assert!(date.earliest <= now && date.latest >= returned_at, "seed {seed}: {date:?} at {now}");
        }
    }
}

#[test]
fn c41_disagreeing_clocks_stop_nothing_and_date_nothing() {
    for (returning, errors) in [(&NODES[..2], [0, HOUR, 0]), (&NODES[..], [-HOUR, 0, HOUR])] {
        let mut cluster = cluster([0; 3], 1);
        let returned_at = outage(&mut cluster, returning, errors);
        cluster.elect();
        for request in [cluster.query(NodeId(1), Consistency::Linearizable), cluster.propose(NodeId(2))] {
            finish(&mut cluster, request);
        }
        cluster.run_for(40 * SECOND);
        assert!(date_at(&cluster, Index::MAX).unwrap().latest < returned_at - 50_000);
    }
}

#[test]
fn c18_reads_pass_a_first_date_that_cannot_commit() {
    let mut cluster = cluster([0; 3], 1);
    outage(&mut cluster, &NODES, [0; 3]);
    // Without the voters' clocks, the leader commits its no-op and then waits.
    cluster.lost = |message| matches!(message.body, Body::Side(SideMessage::WallTimeResponse { .. }));
    assert!(cluster.run_until(30 * SECOND, |cluster| cluster.leader().is_some()));
    let leader = cluster.leader().unwrap();
    cluster.full.extend(NODES.into_iter().filter(|id| *id != leader));
    cluster.lost = |_| false;
    let request = cluster.query(leader, Consistency::Linearizable);
    cluster.run_for(SECOND);
    assert!(cluster.reply(request).is_none());
    finish(&mut cluster, request);
}

#[test]
fn c41_correction_by_a_majority_reaches_the_log_without_a_command() {
    let mut cluster = cluster([HOUR; 3], 1);
    outage(&mut cluster, &NODES, [HOUR; 3]);
    cluster.run_for(5 * SECOND);
    set_clocks(&mut cluster, [0, HOUR, 0]);
    cluster.run_for(3 * SECOND);
    let date = date_at(&cluster, Index::MAX).unwrap();
    assert!(date.latest.abs_diff(NOON + uptime_millis(cluster.now)) < 3100, "{date:?}");
}

/// Starts timers that end every few milliseconds for two seconds. Returns the leader, a follower, and when they began.
fn dense_timers() -> (Cluster, [NodeId; 2], coracle_core::Time) {
    let mut cluster = cluster([0; 3], 1);
    cluster.run_for(3 * SECOND);
    let leader = cluster.leader().unwrap();
    let began = cluster.now;
    for _ in 0..500 {
        cluster.propose(leader);
    }
    cluster.run_for(Duration::ZERO);
    (cluster, [leader, NodeId(leader.0 % 3 + 1)], began)
}

/// Returns the timers that should have ended by now, within two steps of the fine resolution.
fn due(cluster: &Cluster, began: coracle_core::Time) -> usize {
    (1..=500).filter(|number| duration(*number) + Duration::from_millis(11) < cluster.now.since(began)).count()
}

#[test]
fn c27_keys_that_nobody_observes_share_few_time_entries() {
    let (mut cluster, [leader, _], _) = dense_timers();
    cluster.run_for(3 * SECOND);
    let entries = cluster.log_times(leader).len();
    assert!(cluster.list(leader).len() == 500 && entries < 25, "{entries} time entries");
}

#[test]
fn c27_keys_expire_promptly_for_a_reader_after_any_pause() {
    for (node, pause) in [(0, 7), (1, 7), (0, 330), (1, 330)] {
        let (mut cluster, nodes, began) = dense_timers();
        while cluster.now.since(began) < 2 * SECOND {
            cluster.run_for(Duration::from_millis(pause));
            let (due, request) = (due(&cluster, began), cluster.query(nodes[node], Consistency::Linearizable));
            let ended = list_of(&finish(&mut cluster, request).data).len();
            assert!(ended >= due, "node {node}, pause {pause}: {ended} of {due}");
        }
    }
}

#[test]
fn c27_keys_expire_promptly_for_a_watch_on_any_node() {
    for node in [0, 1] {
        let (mut cluster, nodes, began) = dense_timers();
        WATCHED.with_borrow(|all| all[nodes[node].0 as usize - 1].0.store(true, Ordering::Relaxed));
        cluster.run_for(Duration::from_millis(200));
        while cluster.now.since(began) < 2 * SECOND {
            cluster.run_for(Duration::from_millis(13));
            assert!(cluster.list(nodes[0]).len() >= due(&cluster, began), "node {node}");
        }
    }
}

#[test]
fn c18_read_does_not_wait_for_a_time_entry_that_cannot_commit() {
    let (mut cluster, [leader, _], _) = dense_timers();
    cluster.run_for(Duration::from_millis(330));
    cluster.full.extend(NODES.into_iter().filter(|id| *id != leader));
    let request = cluster.query(leader, Consistency::Linearizable);
    assert!(cluster.run_until(Duration::from_millis(150), |cluster| cluster.reply(request).is_some()));
    assert!(cluster.reply(request).unwrap().is_ok());
}

#[test]
fn c40_held_log_dates_every_command_by_the_majority_of_clocks() {
    for (errors, is_precise) in [([HOUR, 0, 0], true), ([0, -HOUR, 0], true), ([HOUR, -HOUR, 0], false)] {
        let mut cluster = cluster(errors, 3);
        for id in NODES {
            let hold = crate::internal::LogHold::default();
            hold.keep_after(Index::ZERO);
            cluster.call(id, |replica| replica.set_log_hold(hold.clone()));
        }
        for number in 1..=12 {
            if number % 4 == 0 {
                let to = Some(NODES[number as usize / 4 - 1]);
                cluster.input(cluster.leader().unwrap(), crate::Input::Transfer { to });
            }
            cluster.run_for(Duration::from_millis(100 * number));
            let sent = NOON + uptime_millis(cluster.now);
            let request = RequestId(1 << 40 | number);
            let command = (3600 << 32 | number).to_be_bytes().to_vec().into();
            cluster.input(NodeId(3), crate::Input::Propose { request, command });
            finish(&mut cluster, request);

            let log = cluster.log(cluster.leader().unwrap()).recover(coracle_core::GroupId(1), usize::MAX).unwrap();
            let entries = Vec::from_iter(log.tail.iter().flat_map(EntryBatch::entries));
            let mut earlier = entries.iter().rev().skip_while(|entry| entry.kind != coracle_core::EntryKind::Command);
            let date = earlier.find_map(|entry| entry.as_date()).unwrap();
            assert_eq!(date.is_precise(), is_precise, "{errors:?}, command {number}: {date:?}");
            let acknowledged = NOON + uptime_millis(cluster.now);
            assert!(date.earliest <= acknowledged && sent <= date.latest.saturating_add(500), "{date:?} for {sent}");
        }
    }
}
