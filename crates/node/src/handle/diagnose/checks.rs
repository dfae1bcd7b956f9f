//! The active part of a diagnosis: a read on this node, and a question to each member.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use coracle_core::{Index, NodeId};
use coracle_replica::{Consistency, Input, Wire};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::{applied::MemberQuestion, member_report::MemberReport, request_header::Tag},
    handle::{Group, ping::Ping},
    observe::symptoms::EVIDENCE_AGE_MAX,
    request::Origin,
};

const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Clients' reads wait for the round that a linearizable check has started (C12). After a check, the next ones are
/// therefore stale reads for this many times its duration, up to a limit.
const READ_PAUSE_FACTOR: u32 = 100;
const READ_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Number of recent pings per member. The fastest one counts, because the others include queueing delay.
const PINGS_MAX: usize = 5;
/// Age of the commit index that a node has to approach. An older index keeps followers ready during a burst of writes.
const COMMIT_AGE: Duration = Duration::from_secs(10);

/// The latest answers from the other members.
#[derive(Default)]
pub(crate) struct Checks {
    pub(super) members: BTreeMap<NodeId, MemberCheck>,
    /// The leader's commit index in each recent second, starting with the oldest.
    commits: VecDeque<(Instant, Index)>,
    /// The earliest time for the next linearizable read.
    read_at: Option<Instant>,
}

impl Checks {
    fn add_commit(&mut self, index: Index, now: Instant) {
        self.commits.retain(|(at, _)| now - *at <= COMMIT_AGE);
        if self.commits.back().is_none_or(|(at, _)| now - *at >= Duration::from_secs(1)) {
            self.commits.push_back((now, index));
        }
    }

    /// Forgets the answers that no later call has renewed.
    pub(super) fn expire(&mut self) {
        self.members.retain(|_, check| check.pinged_at.is_some_and(|at| at.elapsed() < EVIDENCE_AGE_MAX));
    }

    /// Returns the oldest recent commit index. A follower's own one stops at the end of its log, so it shows no lag.
    pub(super) fn earlier_commit(&self) -> Index {
        self.commits.front().map_or(Index::ZERO, |(_, index)| *index)
    }
}

#[derive(Default)]
pub(super) struct MemberCheck {
    /// Kept across missed pings, because the first answer after a partition can be seconds late.
    pings: VecDeque<Ping>,
    pinged_at: Option<Instant>,
    is_silent: bool,
    /// Whether the process at the member's address is another node, or has not started.
    is_absent: bool,
    /// `None` if the member is silent, is starting, or runs version 0.1.3 or older.
    pub(super) report: Option<MemberReport>,
}

impl MemberCheck {
    fn add_ping(&mut self, ping: Option<Ping>) {
        self.pinged_at = Some(Instant::now());
        self.is_silent = ping.is_none();
        if let Some(ping) = ping {
            self.pings.truncate(PINGS_MAX - 1);
            self.pings.push_front(ping);
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_silent || self.is_absent
    }

    /// Returns the fastest recent ping, unless the member missed the last one.
    pub(super) fn ping(&self) -> Option<Ping> {
        self.pings.iter().min_by_key(|ping| ping.round_trip).copied().filter(|_| !self.is_silent)
    }
}

impl Group {
    /// Runs all checks, and records each result as soon as it is known.
    pub(super) async fn run_checks(&self) {
        let status = self.raft_status();
        self.shared.checks.lock().members.retain(|id, _| status.membership.node(*id).is_some());
        let others = status.membership.nodes.iter().map(|node| node.id).filter(|id| *id != status.id);
        let mut members = JoinSet::new();
        for id in others {
            members.spawn(self.clone().check_member(id));
        }
        self.check_read().await;
        while members.join_next().await.is_some() {}
    }

    async fn check_read(&self) {
        // A linearizable read would keep the group from hibernating. A stale one still passes through the event loop
        // and the state machine's queue.
        let is_due =
            !self.shared.may_hibernate && self.shared.checks.lock().read_at.is_none_or(|at| at <= Instant::now());
        let consistency = if is_due { Consistency::Linearizable } else { Consistency::Stale };
        let mut error = "no response".to_owned();
        let reading = async {
            // Otherwise, another problem explains why reads fail.
            while self.is_running() && self.raft_status().leader.is_some() && !self.raft_status().is_state_behind {
                let began = Instant::now();
                match self.submit_as(Origin::Diagnosis, |request| Input::Barrier { request, consistency }).await {
                    Ok(_) if is_due => {
                        let pause = (began.elapsed() * READ_PAUSE_FACTOR).min(READ_PAUSE_MAX);
                        self.shared.checks.lock().read_at = Some(began + pause);
                        return;
                    }
                    Ok(_) => return,
                    Err(rejection) => error = rejection.to_string(),
                }
                sleep(READ_RETRY_DELAY).await;
            }
        };
        let has_failed = timeout(self.shared.state.stall_limit(), reading).await.is_err();
        self.shared.state.symptoms.lock().failed_read = has_failed.then(|| (error, Instant::now()));
    }

    async fn check_member(self, member: NodeId) {
        let ping = timeout(MEMBER_TIMEOUT, self.ping(member)).await.ok().flatten();
        self.shared.checks.lock().members.entry(member).or_default().add_ping(ping);
        let asking = async {
            ping?;
            match self.ask_report(member).await {
                Some(report) => Some((report.commit_index, Some(report))),
                // An older leader's followers must not be ready either while they catch up.
                None => Some((self.ask_applied(member).await.ok()?, None)),
            }
        };
        let answer = timeout(MEMBER_TIMEOUT, asking).await.ok().flatten();
        let mut checks = self.shared.checks.lock();
        // Another member may have a longer history that the cluster has abandoned (C36).
        if let Some((commit_index, _)) = answer.as_ref().filter(|_| self.raft_status().leader == Some(member)) {
            checks.add_commit(*commit_index, Instant::now());
        }
        let check = checks.members.entry(member).or_default();
        // Any process answers a ping.
        check.is_absent = ping.is_some() && answer.is_none();
        check.report = answer.and_then(|(_, report)| report);
    }

    async fn ask_report(&self, member: NodeId) -> Option<MemberReport> {
        let state = &self.shared.state;
        let question = MemberQuestion { group: state.group(), cluster: state.bootstrap.cluster()?, member };
        for address in state.possible_addresses(member) {
            if let Ok(answer) = self.shared.transport.ask(&address, question.encode(Tag::Report)).await {
                return MemberReport::decode(&answer).ok();
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_answer_after_a_partition_does_not_count_as_distance() {
        let mut check = MemberCheck::default();
        let mut record = |micros: Option<u64>| {
            check
                .add_ping(micros.map(|micros| Ping { round_trip: Duration::from_micros(micros), clock_skew_us: None }));
            check.ping().map(|ping| ping.round_trip.as_micros())
        };
        assert_eq!([record(Some(200)), record(None), record(Some(2_500_000))], [Some(200), None, Some(200)]);
        // A lasting increase in latency replaces the old answers.
        assert_eq!([Some(90_000); 4].map(record), [200, 200, 200, 90_000].map(Some));
    }

    #[test]
    fn follower_has_ten_seconds_for_a_burst_but_none_at_its_start() {
        let mut checks = Checks::default();
        let start = Instant::now();
        checks.add_commit(Index(5000), start);
        for seconds in 1..=11 {
            assert_eq!(checks.earlier_commit(), Index(5000));
            checks.add_commit(Index(900_000), start + Duration::from_secs(seconds));
        }
        assert_eq!(checks.earlier_commit(), Index(900_000));
    }
}
