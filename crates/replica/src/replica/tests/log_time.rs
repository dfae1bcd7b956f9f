//! Time entries (C27).

mod handover;
mod keys;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{
    ClusterFormat, EntryBatch, EntryKind, FORMAT_MAX, FORMAT_MIN, Index, LogTime, NodeId, Rng, TIME_RESOLUTION, Time,
};
use coracle_storage::{
    Applied, ExpiringKeys, MachineRoles, Result, SnapshotReader, SnapshotSource, StateMachine, Timed,
};
use coracle_test_scope::quick_or_full;

use super::{SECOND, small_log};
use crate::{
    ReplicaOptions,
    testing::{Build, Cluster, list_of},
};

/// State machine in which each command starts a timer. A query returns the timers that have ended.
#[derive(Default)]
struct Timers {
    time: LogTime,
    current: Option<LogTime>,
    running: Vec<(LogTime, u64)>,
    ended: Vec<u64>,
    applied: Index,
    saved: Index,
    /// Maximum number of timers that one time entry ends.
    ended_max: Option<usize>,
    /// Selects the resolution that timers rely on.
    format: ClusterFormat,
    /// Makes the timers count as the TTLs of keys.
    keys: Option<Arc<dyn ExpiringKeys>>,
}

/// Returns the duration of the timer with this number.
fn duration(number: u64) -> Duration {
    // `handover` gives the duration in seconds, in the upper half.
    match number >> 32 {
        0 => Duration::from_millis(1 + number * 379 % 2000),
        seconds => Duration::from_secs(seconds),
    }
}

impl StateMachine for Timers {
    fn applied(&self) -> Applied {
        Applied { applied: self.applied, flushed: self.saved }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        for entry in entries.iter().flat_map(EntryBatch::entries) {
            if let Some(time) = entry.log_time() {
                assert!(time >= self.time, "the time falls from {} to {time}", self.time);
                self.time = time;
                let due = self.running.extract_if(.., |(at, _)| *at <= time);
                self.ended.extend(due.take(self.ended_max.unwrap_or(usize::MAX)).map(|(_, number)| number));
            } else if entry.kind == EntryKind::Command {
                let number = entry.data.clone().get_u64();
                self.running.push((self.time.after(self.format.time_resolution() + duration(number)), number));
                replies.push(Bytes::new());
            }
        }
        self.applied = entries.last().map_or(self.applied, EntryBatch::last);
        Ok(())
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        if query == b"remaining" {
            let now = self.current.unwrap_or_default().max(self.time);
            let remaining = self.next_deadline().unwrap_or_default().since(now);
            return Ok(Bytes::copy_from_slice(&(remaining.as_millis() as u64).to_be_bytes()));
        }
        Ok(self.ended.iter().flat_map(|number| number.to_be_bytes()).collect())
    }

    fn flush(&mut self) -> Result<Index> {
        Ok(self.saved)
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        let mut out = Vec::new();
        out.put_u64(self.time.as_millis());
        out.put_u64(self.running.len() as u64);
        for (at, number) in &self.running {
            out.put_u64(at.as_millis());
            out.put_u64(*number);
        }
        self.ended.iter().for_each(|number| out.put_u64(*number));
        Ok(Box::new(Saved(Some(out.into()))))
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(snapshot, &mut bytes).unwrap();
        let mut numbers = list_of(&bytes).into_iter();
        let mut next = || numbers.next().unwrap();
        self.time = LogTime::from_millis(next());
        self.running = (0..next()).map(|_| (LogTime::from_millis(next()), next())).collect();
        self.ended = numbers.collect();
        (self.applied, self.saved) = (index, index);
        Ok(())
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl MachineRoles for Timers {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn timed(&mut self) -> Option<&mut dyn Timed> {
        Some(self)
    }
}

impl Timed for Timers {
    fn log_time(&self) -> LogTime {
        self.time
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.running.iter().map(|(at, _)| *at).min()
    }

    fn is_overdue(&self) -> bool {
        self.next_deadline().is_some_and(|next| next <= self.time)
    }

    fn set_current_time(&mut self, time: Option<LogTime>) {
        self.current = time;
    }

    fn expiring_keys(&self) -> Option<Arc<dyn ExpiringKeys>> {
        self.keys.clone()
    }
}

struct Saved(Option<Bytes>);

impl SnapshotSource for Saved {
    fn read(&mut self, _: usize) -> Result<Option<Bytes>> {
        Ok(self.0.take())
    }
}

fn timers(configure: fn(&mut ReplicaOptions), format: u32, seed: u64) -> Cluster {
    timers_on(3, configure, format, seed)
}

fn timers_on(count: u64, configure: fn(&mut ReplicaOptions), format: u32, seed: u64) -> Cluster {
    // Clocks differ by days, and a restart changes them.
    let clock_offset = |id: NodeId, starts| Duration::from_secs(Rng::new(id.0 << 32 | starts).below(1_000_000));
    let open: fn(_) -> Box<dyn StateMachine> = match format {
        FORMAT_MAX => |_| Box::new(Timers { format: ClusterFormat::at_most(FORMAT_MAX), ..Timers::default() }),
        _ => |_| Box::new(Timers::default()),
    };
    Cluster::with_build(count, false, seed, Build { configure, open, clock_offset, format })
}

/// Runs for `limit`, and checks that no node ends a timer too early.
fn run_checked(cluster: &mut Cluster, begun: &BTreeMap<u64, Time>, limit: Duration) {
    cluster.run_until(limit, |cluster| {
        for id in (1..=3).map(NodeId).filter(|id| cluster.is_running(*id)).collect::<Vec<_>>() {
            for number in cluster.list(id) {
                let passed = cluster.now.since(begun[&number]);
                assert!(passed >= duration(number), "{id} ends timer {number} after {passed:?}");
            }
        }
        false
    });
}

fn random_run(seed: u64, format: u32) {
    let mut cluster = timers(small_log, format, seed);
    let mut rng = Rng::new(seed ^ 0x5eed);
    let mut begun = BTreeMap::new();
    for _ in 0..150 {
        let id = NodeId(1 + rng.below(3));
        match rng.below(16) {
            0 if cluster.is_running(id) => cluster.stop(id),
            0..=3 if !cluster.is_running(id) => cluster.start(id),
            1 => cluster.leader().into_iter().for_each(|leader| cluster.isolate(leader)),
            2..=4 => cluster.cut.clear(),
            _ if cluster.is_running(id) => {
                let request = cluster.propose(id);
                begun.insert(request.0, cluster.now);
            }
            _ => {}
        }
        let limit = Duration::from_millis(rng.below(1500));
        run_checked(&mut cluster, &begun, limit);
    }
    cluster.cut.clear();
    for id in (1..=3).map(NodeId).filter(|id| !cluster.is_running(*id)).collect::<Vec<_>>() {
        cluster.start(id);
    }
    run_checked(&mut cluster, &begun, 30 * SECOND);
    let ended = cluster.list(NodeId(1));
    let acknowledged =
        begun.keys().filter(|number| cluster.reply(crate::RequestId(**number)).is_some_and(|it| it.is_ok()));
    let missing: Vec<_> = acknowledged.filter(|number| !ended.contains(number)).collect();
    assert!(missing.is_empty() && ended.len() > 20, "of {} timers, these do not end: {missing:?}", begun.len());
    assert!((2..=3).all(|id| cluster.list(NodeId(id)) == ended), "the replicas differ");
}

#[test]
fn c27_deadline_is_never_early() {
    for seed in 1..=quick_or_full(3, 20) {
        println!("seed {seed}");
        random_run(seed, FORMAT_MIN);
        random_run(seed, FORMAT_MAX);
    }
}

#[test]
fn c27_time_stands_still_while_commands_wait_for_peers() {
    let mut cluster = timers_on(1, super::defaults, FORMAT_MAX, 1);
    let node = cluster.elect();
    cluster.propose(node);
    cluster.run_for(Duration::from_millis(100));
    cluster.stop(node);
    cluster.start(node);
    cluster.call(node, |replica| replica.set_peers_missing(true));
    cluster.run_for(100 * SECOND);
    assert_eq!((cluster.leader(), cluster.list(node)), (Some(node), vec![]));
    cluster.call(node, |replica| replica.set_peers_missing(false));
    cluster.run_for(Duration::from_millis(200));
    assert_eq!(cluster.list(node), [0; 0], "the pause does not count");
    cluster.run_for(SECOND);
    assert_eq!(cluster.list(node), [1]);
}

#[test]
fn c27_idle_group_writes_no_time() {
    let mut cluster = timers(super::defaults, FORMAT_MIN, 1);
    let leader = cluster.elect();
    cluster.run_for(100 * SECOND);
    assert_eq!(cluster.log_times(leader), []);
    // One entry is in front of the command, and one ends its timer.
    cluster.propose(leader);
    cluster.run_for(100 * SECOND);
    let times = cluster.log_times(leader);
    assert_eq!(times.len(), 2, "{times:?}");
    let delay = times[1].since(times[0]);
    assert_eq!(delay, TIME_RESOLUTION + duration(1));
}

#[test]
fn c27_busy_group_writes_the_time_once_per_resolution() {
    let mut cluster = timers(super::defaults, FORMAT_MIN, 2);
    let leader = cluster.elect();
    cluster.run_for(SECOND);
    for _ in 0..1000 {
        cluster.propose(leader);
        cluster.run_for(Duration::from_millis(3));
    }
    let times = cluster.log_times(leader);
    assert!((25..=31).contains(&times.len()), "{} times in 3 s", times.len());
    assert!(times.windows(2).all(|pair| pair[1].since(pair[0]) >= TIME_RESOLUTION), "{times:?}");
}

#[test]
fn c27_light_entries_end_timers_within_10_ms_and_stop_when_the_group_is_idle() {
    let mut cluster = timers(super::defaults, FORMAT_MAX, 3);
    let leader = cluster.elect();
    cluster.run_for(SECOND);
    let mut begun = BTreeMap::new();
    for step in 0..4000 {
        if step < 1500 && step % 7 == 0 {
            begun.insert(cluster.propose(leader).0, cluster.now);
        }
        run_checked(&mut cluster, &begun, Duration::from_millis(1));
        let ended = cluster.list(leader);
        for (number, at) in begun.iter().filter(|(number, _)| !ended.contains(number)) {
            let late = cluster.now.since(*at).saturating_sub(duration(*number));
            assert!(late <= Duration::from_millis(10), "timer {number} is {late:?} late");
        }
    }
    let times = cluster.log_times(leader);
    assert!(times.windows(2).all(|pair| pair[1].since(pair[0]) >= Duration::from_millis(5)), "{times:?}");
    cluster.run_for(100 * SECOND);
    assert_eq!(cluster.log_times(leader), times);
}

#[test]
fn c27_backlog_is_worked_off_with_consecutive_time_entries() {
    for seed in 1..=10 {
        let open = |_| -> Box<dyn StateMachine> { Box::new(Timers { ended_max: Some(1), ..Timers::default() }) };
        let build = Build { configure: super::defaults, open, clock_offset: |_, _| Duration::ZERO, format: FORMAT_MIN };
        let mut cluster = Cluster::with_build(3, false, seed, build);
        let leader = cluster.elect();
        cluster.run_for(SECOND);
        let begun: BTreeMap<u64, Time> = (0..200).map(|_| (cluster.propose(leader).0, cluster.now)).collect();
        // All timers are due within 2.1 s. With one entry per resolution, they would take 20 s.
        run_checked(&mut cluster, &begun, 6 * SECOND);
        assert!((1..=3).all(|id| cluster.list(NodeId(id)).len() == 200), "seed {seed}");
        let written = cluster.log_times(leader).len();
        cluster.run_for(10 * SECOND);
        assert!(written <= 202 && cluster.log_times(leader).len() == written, "seed {seed}: {written} entries");
    }
}

#[test]
fn c27_format_1_has_no_time() {
    let mut cluster = timers(|options| options.format_max = 1, 1, 3);
    let leader = cluster.elect();
    for _ in 0..10 {
        cluster.propose(leader);
        cluster.run_for(SECOND);
    }
    assert_eq!(cluster.log_times(leader), []);
    assert_eq!(cluster.list(leader), []);
}

#[test]
fn c27_state_machine_that_does_not_use_the_time_gets_none() {
    let mut cluster = Cluster::new(1, false, 4, super::defaults);
    let leader = cluster.elect();
    for _ in 0..10 {
        cluster.propose(leader);
        cluster.run_for(SECOND);
    }
    assert_eq!((cluster.log_times(leader), cluster.list(leader).len()), (vec![], 10));
}

#[test]
fn c17_group_stays_awake_until_its_last_deadline() {
    let mut cluster = timers(small_log, FORMAT_MIN, 1);
    cluster.enable_hibernation();
    let leader = cluster.elect();
    cluster.run_for(3600 * SECOND);
    assert!(cluster.is_hibernating());
    let number = 20u64 << 32;
    let begun = cluster.now;
    let command = Bytes::copy_from_slice(&number.to_be_bytes());
    cluster.input(leader, crate::Input::Propose { request: crate::RequestId(number), command });
    assert!(cluster.run_until(21 * SECOND, |cluster| {
        assert!(!cluster.is_hibernating());
        cluster.list(leader) == [number]
    }));
    assert!(cluster.now.since(begun) >= duration(number), "the hour of hibernation does not count");
    assert!(cluster.run_until(2 * SECOND, |cluster| cluster.is_hibernating()));
}
