//! Measures the round-trip time and clock skew to each member, and reports what slows the cluster down.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use coracle::{
    Detail, Metric, NodeEvent, Observation, Samples,
    client::pb,
    core::{Event, Index, NodeId, Term},
};
use coracle_listener::LeaderStatus;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::LocalNode;

const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Number of recent pings per member. The fastest one counts, because the others include queueing delay.
const PINGS_MAX: usize = 5;
/// Above this round-trip time, elections with the default timeouts often need several attempts.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
const SYNC_TIME_MAX: Duration = Duration::from_millis(500);
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);
/// Time for which a member may lack a committed entry. Its linearizable reads wait as long.
const LAG_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Diagnostics {
    pings: Mutex<BTreeMap<NodeId, RecentPings>>,
    /// Members for which this node has stopped keeping its log, and whether that was due to low disk space.
    abandoned: Mutex<BTreeMap<NodeId, bool>>,
    commits: Mutex<RecentCommits>,
    /// The term whose leader did not answer the last ping.
    silent_leader: Mutex<Option<Term>>,
}

/// A member's latest answers. They are kept across missed pings, because the first answer after a partition can be
/// seconds late.
#[derive(Default)]
struct RecentPings {
    answers: VecDeque<pb::PeerTiming>,
    is_silent: bool,
}

impl RecentPings {
    fn record(&mut self, answer: Option<pb::PeerTiming>) {
        self.is_silent = answer.is_none();
        if let Some(answer) = answer {
            self.answers.truncate(PINGS_MAX - 1);
            self.answers.push_front(answer);
        }
    }

    /// Returns the fastest answer, unless the member missed the last ping.
    fn timing(&self) -> Option<pb::PeerTiming> {
        self.answers.iter().min_by_key(|answer| answer.round_trip_us).copied().filter(|_| !self.is_silent)
    }
}

/// Samples of the commit index, back to the latest one that is older than [`LAG_MAX`].
#[derive(Default)]
struct RecentCommits(VecDeque<(Instant, Index)>);

impl RecentCommits {
    fn record(&mut self, now: Instant, commit_index: Index) {
        self.0.push_back((now, commit_index));
        while self.0.get(1).is_some_and(|(at, _)| *at + LAG_MAX <= now) {
            self.0.pop_front();
        }
    }

    /// Returns whether a member that has the log up to `match_index` lags by more than [`LAG_MAX`].
    fn is_lagging(&self, now: Instant, match_index: Index) -> bool {
        // A new leader starts at zero for every member.
        self.0.front().is_some_and(|(at, index)| *at + LAG_MAX <= now && (Index(1)..*index).contains(&match_index))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl Diagnostics {
    fn timing(&self, member: NodeId) -> Option<pb::PeerTiming> {
        self.pings.lock().get(&member)?.timing()
    }

    /// Returns the round-trip time to the most distant of these members that responds.
    pub(super) fn round_trip_max(&self, members: impl Iterator<Item = NodeId>) -> Duration {
        let timings = members.filter_map(|member| self.timing(member));
        Duration::from_micros(timings.map(|timing| timing.round_trip_us).max().unwrap_or(0))
    }

    /// Extends `timeout`, which suits a nearby member, by the latency to `member`. A request takes two round trips, or
    /// three if the member has several addresses.
    pub(super) fn timeout_for(&self, member: NodeId, timeout: Duration) -> Duration {
        timeout + 4 * Duration::from_micros(self.timing(member).map_or(0, |timing| timing.round_trip_us))
    }
}

impl LocalNode {
    /// Pings the other members for as long as the node runs.
    pub(super) async fn ping_members(self: Arc<Self>) {
        while self.node.is_running() {
            let status = self.node.raft_status();
            self.diagnostics.pings.lock().retain(|id, _| status.membership.node(*id).is_some());
            let others = status.membership.nodes.iter().filter(|member| member.id != status.id);
            self.diagnostics.commits.lock().record(Instant::now(), status.commit_index);
            join_all(others.map(|member| self.ping(member.id))).await;
            let is_silent = |leader| leader != status.id && self.diagnostics.timing(leader).is_none();
            *self.diagnostics.silent_leader.lock() = status.leader.is_some_and(is_silent).then_some(status.term);
            // A member that is waiting for a snapshot, or has just received one, is at or before the log start.
            let status = self.node.raft_status();
            let is_behind = |id| status.peers.iter().any(|peer| peer.id == id && peer.match_index <= status.base_index);
            self.diagnostics.abandoned.lock().retain(|id, _| is_behind(*id));
            sleep(PING_INTERVAL).await;
        }
    }

    async fn ping(&self, member: NodeId) {
        let answer = self.node.ping(member).await.map(|ping| pb::PeerTiming {
            node_id: member.0,
            round_trip_us: micros(ping.round_trip),
            clock_skew_us: ping.clock_skew_us,
        });
        self.diagnostics.pings.lock().entry(member).or_default().record(answer);
    }

    /// Records the members that cannot catch up.
    pub(super) async fn follow_catch_ups(self: Arc<Self>) {
        let mut observer = self.node.observe(Detail::Changes);
        while let Some(observation) = observer.next().await {
            if let Observation::Warning(NodeEvent::Replica(Event::CatchUpAbandoned { peer, is_disk_low })) = observation
            {
                self.diagnostics.abandoned.lock().insert(peer, is_disk_low);
            }
        }
    }

    pub(super) fn own_diagnosis(&self) -> pb::Diagnosis {
        let members = self.node.raft_status().membership.nodes.iter().map(|member| member.id).collect::<Vec<_>>();
        let peers = members.into_iter().filter_map(|member| self.diagnostics.timing(member)).collect();
        let mut diagnosis = pb::Diagnosis { sync_time_us: micros(self.node.write_time()), peers, warnings: Vec::new() };
        let name = |id: NodeId| self.name_of(id).unwrap_or_else(|| id.to_string());
        diagnosis.warnings = warnings(&diagnosis, &self.diagnostics.abandoned.lock().clone(), name);
        diagnosis.warnings.extend(self.replication_warnings(name));
        diagnosis.warnings.extend(self.space_warning());
        diagnosis
    }

    /// Warns if this node has no room for a snapshot that it needs, or that a repair would need.
    fn space_warning(&self) -> Option<String> {
        let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
        if let Some(missing) = self.node.snapshot_shortage().map(mebibytes) {
            return Some(format!("cannot catch up: the leader's snapshot needs {missing} MiB more disk space"));
        }
        let room = self.node.repair_room()?;
        let reserve = self.node.disk_usage()?.reserve_bytes;
        let state = if room < 0 { "too full" } else { "almost too full" };
        let missing = mebibytes(reserve.checked_add_signed(-room).filter(|missing| *missing > 0)?);
        Some(format!("the disk is {state} to repair this node from its peers; add at least {missing} MiB"))
    }

    /// Explains why this node, or a member that it leads, cannot serve linearizable reads.
    fn replication_warnings(&self, name: impl Fn(NodeId) -> String) -> Vec<String> {
        let status = self.node.raft_status();
        let now = Instant::now();
        let is_member = status.membership.node(status.id).is_some() && self.node.withdrawal().is_none();
        let own = match status.leader {
            None if is_member && *self.leader_status.borrow() == LeaderStatus::Lost => {
                Some("no leader: if other nodes have one, check the network to this node".to_owned())
            }
            Some(leader) if *self.diagnostics.silent_leader.lock() == Some(status.term) => {
                Some(format!("the leader {} does not respond to this node; check the network", name(leader)))
            }
            _ => None,
        };
        let is_lagging = |index| self.diagnostics.commits.lock().is_lagging(now, index);
        let lagging = status.peers.iter().filter(|peer| peer.is_active && is_lagging(peer.match_index));
        let advice = "if this lasts, its link or its disk is slower than the writes";
        own.into_iter()
            .chain(lagging.map(|peer| format!("{} is over {LAG_MAX:?} behind; {advice}", name(peer.id))))
            .collect()
    }
}

fn warnings(
    diagnosis: &pb::Diagnosis,
    abandoned: &BTreeMap<NodeId, bool>,
    name: impl Fn(NodeId) -> String,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if diagnosis.sync_time_us > micros(SYNC_TIME_MAX) {
        let millis = diagnosis.sync_time_us / 1000;
        warnings.push(format!("slow disk: recent log syncs took up to {millis} ms, which delays writes and elections"));
    }
    for peer in &diagnosis.peers {
        let name = name(NodeId(peer.node_id));
        if peer.round_trip_us > micros(ROUND_TRIP_MAX) {
            let millis = peer.round_trip_us / 1000;
            warnings.push(format!("slow link: a round trip to {name} takes {millis} ms; check the network"));
        }
        // The remote clock may have been read at any point during the round trip.
        let is_skewed = |skew: &i64| skew.unsigned_abs() > micros(CLOCK_SKEW_MAX) + peer.round_trip_us / 2;
        if let Some(skew) = peer.clock_skew_us.filter(is_skewed) {
            let seconds = skew.unsigned_abs() as f64 / 1e6;
            let side = if skew > 0 { "ahead" } else { "behind" };
            warnings.push(format!("clock skew: the clock of {name} is {seconds:.1} s {side}; check NTP"));
        }
    }
    warnings.extend(abandoned.iter().map(|(peer, is_disk_low)| {
        let reason = match is_disk_low {
            true => "the log that it needs does not fit on this node's disk; add disk space or pause writes",
            false => "the log grows faster than it receives it; use a faster link or pause writes",
        };
        format!("{} cannot catch up: {reason}", name(*peer))
    }));
    warnings
}

pub(super) fn metrics(diagnosis: &pb::Diagnosis) -> [Metric; 3] {
    let gauge = |name, help, micros: fn(&pb::PeerTiming) -> Option<f64>| {
        let sample =
            |peer: &pb::PeerTiming| Some((vec![("peer", NodeId(peer.node_id).to_string())], micros(peer)? / 1e6));
        Metric { name, help, samples: Samples::Gauge(diagnosis.peers.iter().filter_map(sample).collect()) }
    };
    let sync_seconds = diagnosis.sync_time_us as f64 / 1e6;
    [
        Metric::gauge("coracle_slowest_sync_seconds", "Duration of the slowest recent log syncs.", sync_seconds),
        gauge("coracle_peer_ping_seconds", "Shortest recent round-trip time.", |peer| Some(peer.round_trip_us as f64)),
        gauge("coracle_peer_clock_skew_seconds", "Time by which the peer's clock is ahead.", |peer| {
            peer.clock_skew_us.map(|skew| skew as f64)
        }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warn(sync_time_us: u64, round_trip_us: u64, skew_us: i64, abandoned: &[(NodeId, bool)]) -> Vec<String> {
        let peers = vec![pb::PeerTiming { node_id: 2, round_trip_us, clock_skew_us: Some(skew_us) }];
        let diagnosis = pb::Diagnosis { sync_time_us, peers, warnings: Vec::new() };
        warnings(&diagnosis, &abandoned.iter().copied().collect(), |id| format!("n{}", id.0))
    }

    #[test]
    fn three_continents_cause_no_warning() {
        assert_eq!(warn(40_000, 300_000, -1_100_000, &[]), [""; 0]);
    }

    #[test]
    fn a_late_answer_after_a_partition_does_not_count_as_distance() {
        let mut pings = RecentPings::default();
        let mut record = |round_trip_us: Option<u64>| {
            pings.record(round_trip_us.map(|round_trip_us| pb::PeerTiming { round_trip_us, ..Default::default() }));
            pings.timing().map(|timing| timing.round_trip_us)
        };
        assert_eq!([record(Some(200)), record(None), record(Some(2_500_000))], [Some(200), None, Some(200)]);
        // A lasting increase in latency replaces the old answers.
        assert_eq!([Some(90_000); 4].map(record), [200, 200, 200, 90_000].map(Some));
    }

    #[test]
    fn a_member_lags_once_it_lacks_an_entry_that_was_committed_ten_seconds_ago() {
        let mut commits = RecentCommits::default();
        let start = Instant::now();
        let mut lagging = |seconds: u64| {
            let now = start + Duration::from_secs(seconds);
            commits.record(now, Index(100 + seconds));
            [0, 99, 100, 110].map(|index| commits.is_lagging(now, Index(index)))
        };
        assert_eq!([lagging(0), lagging(8)], [[false; 4]; 2]);
        assert_eq!(lagging(10), [false, true, false, false]);
        assert_eq!(lagging(18), [false, true, true, false]);
    }

    #[test]
    fn each_problem_is_named() {
        let warnings = warn(700_000, 800_000, -2_500_000, &[(NodeId(3), true)]);
        let starts = [
            "slow disk: recent log syncs took up to 700 ms",
            "slow link: a round trip to n2 takes 800 ms",
            "clock skew: the clock of n2 is 2.5 s behind",
            "n3 cannot catch up: the log that it needs does not fit",
        ];
        assert_eq!(warnings.len(), starts.len());
        assert!(warnings.iter().zip(starts).all(|(warning, start)| warning.starts_with(start)), "{warnings:?}");
    }
}
