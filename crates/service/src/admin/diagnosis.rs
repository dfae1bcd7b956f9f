//! Keeps the node's diagnosis current, and converts it for the ports.

use std::{sync::Arc, time::Duration};

use coracle::{
    Diagnosis, Metric, ProblemKind, Samples, Severity,
    client::pb,
    core::NodeId,
    internal::certificate_problem,
    transport::{LogLimit, links::LOG_INTERVAL},
};
use tokio::time::sleep;

use super::{LocalNode, node_state};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The problems that are a lack of progress, so that no event logs them.
const STALLS: [ProblemKind; 4] =
    [ProblemKind::StorageStalled, ProblemKind::CommitStalled, ProblemKind::ApplyStalled, ProblemKind::ReadsFailing];
/// The problems that `pb::Diagnosis` has always listed.
const TIMING_WARNINGS: [ProblemKind; 7] = [
    ProblemKind::NoLeader,
    ProblemKind::ReadsFailing,
    ProblemKind::MemberBehind,
    ProblemKind::SnapshotRoom,
    ProblemKind::SlowDisk,
    ProblemKind::SlowLink,
    ProblemKind::ClockSkew,
];

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl LocalNode {
    /// Repeats the diagnosis's checks for as long as the node runs.
    pub(super) async fn keep_diagnosing(self: Arc<Self>) {
        let log = LogLimit::new(1, LOG_INTERVAL);
        while self.node.is_running() {
            let diagnosis = self.node.diagnose().await;
            if let Some(problem) = diagnosis.critical().filter(|problem| STALLS.contains(&problem.kind))
                && log.permit().is_some()
            {
                tracing::warn!("{problem}");
            }
            if self.node.group().raft_status().leader.is_some() {
                sleep(CHECK_INTERVAL).await;
            } else if self.node.wait_for_leader(CHECK_INTERVAL).await.is_none() {
                // A stopping node returns at once.
                sleep(CHECK_INTERVAL / 100).await;
            }
        }
    }

    /// Returns the node's diagnosis with the ports' problems, and with names in place of the members' IDs.
    pub(super) fn diagnosis(&self) -> Diagnosis {
        let mut diagnosis = self.node.last_diagnosis();
        // The client ports' certificates may expire before the node's.
        diagnosis.problems.retain(|problem| problem.kind != ProblemKind::Certificate);
        diagnosis.extend(self.certificate_expiry().and_then(certificate_problem));
        if !self.settings.completeness.is_complete() {
            diagnosis.extend([self.settings.completeness.problem()]);
        }
        for problem in &mut diagnosis.problems {
            if let Some(member) = problem.member {
                let notes = self.monitor.notes.borrow();
                let label = node_state::label_among(notes.names.iter().map(|(id, name)| (*id, &name[..])), member.0);
                problem.cause = problem.cause.replace(&member.to_string(), &label);
            }
        }
        diagnosis
    }

    /// Returns the cause if this node or its leader makes no progress.
    #[cfg(feature = "etcd")]
    pub(crate) fn stall(&self) -> Option<String> {
        self.node.last_diagnosis().problems.into_iter().find(|it| STALLS.contains(&it.kind)).map(|it| it.cause)
    }

    pub(super) fn own_problems(&self) -> pb::ProblemList {
        let Diagnosis { problems, voters, healthy_voters, failures_tolerated, .. } = self.diagnosis();
        let problems = problems.into_iter().map(|problem| pb::Problem {
            kind: problem.kind.as_str().to_owned(),
            is_critical: problem.severity == Severity::Critical,
            member: problem.member.map(|member| member.0),
            cause: problem.cause,
            next_step: problem.next_step,
        });
        pb::ProblemList {
            problems: problems.collect(),
            voters: voters as u32,
            healthy_voters: healthy_voters as u32,
            failures_tolerated: failures_tolerated as u32,
        }
    }

    /// Returns the node's timing and its warnings.
    pub(super) fn own_timing(&self) -> pb::Diagnosis {
        let status = self.node.group().raft_status();
        let peers = status.membership.nodes.iter().filter_map(|member| {
            let ping = self.node.group().recent_ping(member.id)?;
            let round_trip_us = micros(ping.round_trip);
            Some(pb::PeerTiming { node_id: member.id.0, round_trip_us, clock_skew_us: ping.clock_skew_us })
        });
        let warnings = self.diagnosis().problems.into_iter().filter(|problem| TIMING_WARNINGS.contains(&problem.kind));
        pb::Diagnosis {
            sync_time_us: micros(self.node.group().write_time()),
            peers: peers.collect(),
            warnings: warnings.map(|problem| problem.to_string()).collect(),
        }
    }

    /// Extends `timeout`, which suits a nearby member, by the latency to `member`. A request takes two round trips, or
    /// three if the member has several addresses.
    pub(super) fn timeout_for(&self, member: NodeId, timeout: Duration) -> Duration {
        timeout + 4 * self.node.group().recent_ping(member).map_or(Duration::ZERO, |ping| ping.round_trip)
    }

    pub(super) fn diagnosis_metrics(&self) -> [Metric; 5] {
        let timing = self.own_timing();
        let per_peer = |name, help, micros: fn(&pb::PeerTiming) -> Option<f64>| {
            let sample =
                |peer: &pb::PeerTiming| Some((vec![("peer", NodeId(peer.node_id).to_string())], micros(peer)? / 1e6));
            Metric { name, help, samples: Samples::Gauge(timing.peers.iter().filter_map(sample).collect()) }
        };
        let Diagnosis { problems, failures_tolerated, .. } = self.diagnosis();
        let by_kind = problems.chunk_by(|a, b| (a.kind, a.severity) == (b.kind, b.severity)).map(|same| {
            let labels = [("kind", same[0].kind.as_str()), ("severity", same[0].severity.as_str())];
            (labels.map(|(name, value)| (name, value.to_owned())).into(), same.len() as f64)
        });
        let samples = Samples::Gauge(by_kind.collect());
        let sync_seconds = timing.sync_time_us as f64 / 1e6;
        [
            Metric { name: "coracle_problems", help: "Problems in this node's diagnosis.", samples },
            Metric::gauge(
                "coracle_failures_tolerated",
                "Further voter failures that the cluster survives.",
                failures_tolerated as f64,
            ),
            Metric::gauge("coracle_slowest_sync_seconds", "Duration of the slowest recent log syncs.", sync_seconds),
            per_peer("coracle_peer_ping_seconds", "Shortest recent round-trip time.", |peer| {
                Some(peer.round_trip_us as f64)
            }),
            per_peer("coracle_peer_clock_skew_seconds", "Time by which the peer's clock is ahead.", |peer| {
                peer.clock_skew_us.map(|skew| skew as f64)
            }),
        ]
    }
}
