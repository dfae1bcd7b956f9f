//! Decides when a node starts a comparison, reports its hash and, as the leader, asks for the verdict.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{NodeId, Role, Status, Time};

use super::{
    Comparison, ComparisonFeed,
    feed::State,
    protocol::{Member, Message, Report, Round, Trigger},
};

/// Delay before proposing a command again if it had no effect.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Delay between a verdict and the follow-up comparison that checks the rebuilt replica.
const FOLLOW_UP: Duration = Duration::from_secs(5);
/// Time after a node's start, and after the last verdict, at which a replica that has not been compared asks for a
/// comparison. The nodes of a rolling restart share one if they start within this time.
const FIRST_AFTER: Duration = Duration::from_secs(300);
/// A member may take this many times as long as the slowest one that has reported.
const SLOWNESS_MAX: u32 = 4;

/// Timing options for a [`Comparer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ComparerOptions {
    /// Interval between periodic comparisons, or `None` to disable them. Default: one hour.
    ///
    /// A node that has just started waits five minutes at most.
    pub interval: Option<Duration>,
    /// Time that the leader waits for an unreachable member. Default: 3 s.
    ///
    /// Reachable members get ten times as long, plus four times what the slowest report so far has taken.
    pub patience: Duration,
}

impl Default for ComparerOptions {
    fn default() -> ComparerOptions {
        ComparerOptions { interval: Some(Duration::from_secs(3600)), patience: Duration::from_secs(3) }
    }
}

/// A node's part in replica comparisons, without I/O. Its driver proposes the commands that [`poll`](Comparer::poll)
/// returns, and calls [`ComparisonFeed::hash_piece`].
#[derive(Debug)]
pub struct Comparer {
    feed: ComparisonFeed,
    options: ComparerOptions,
    /// Last finished round, and when this node first saw it.
    finished: (u64, Time),
    open: Option<OpenRound>,
    proposed: Option<(Message, Time)>,
    /// Whether a comparison has opened at this node's request. Only the first is early, so that a replica that never
    /// reports a hash does not keep the others busy.
    has_started_one: bool,
}

/// The open round's progress, timed by this node's clock.
#[derive(Clone, Copy, Debug)]
struct OpenRound {
    index: u64,
    seen_at: Time,
    hashes: usize,
    /// Time that the last of these hashes took to arrive.
    slowest: Duration,
}

impl Comparer {
    /// Creates the comparer for the node that is [attached](ComparisonFeed::attach) to `feed`.
    pub fn new(feed: ComparisonFeed, options: ComparerOptions, now: Time) -> Comparer {
        Comparer { feed, options, finished: (0, now), open: None, proposed: None, has_started_one: false }
    }

    /// Returns whether a comparison was in progress at the last poll. The driver should then poll more often.
    pub fn is_busy(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the next command to propose. Its outcome does not matter: the comparer retries as needed.
    pub fn poll(&mut self, now: Time, status: &Status) -> Option<Bytes> {
        let feed = self.feed.clone();
        let state = feed.state();
        self.observe(now, &state);
        let is_member = status.membership.node(status.id).is_some();
        if status.format() < feed.format() || status.leader.is_none() || !is_member {
            return None;
        }
        let message = match &state.table.open {
            None => {
                let after = state.table.last_round();
                self.is_due(now, status, &state).then_some(Message::Start(Trigger::Periodic { after }))
            }
            Some(_) if state.is_hashing => None,
            Some(round) if !round.reports.contains_key(&status.id.0) => {
                let report = state.report.unwrap_or(Report { hash: None, copy: 0 });
                Some(Message::Report { round: round.index, node: status.id.0, report })
            }
            Some(round) => (status.role == Role::Leader && self.is_over(now, status, round)).then(|| Message::Finish {
                round: round.index,
                leader: status.id.0,
                members: Member::all(&status.membership),
            }),
        }?;
        if self.proposed.as_ref().is_some_and(|(last, at)| *last == message && now.since(*at) < RETRY_AFTER) {
            return None;
        }
        Some(self.proposed.insert((message, now)).0.encode())
    }

    fn observe(&mut self, now: Time, state: &State) {
        if state.table.last_round() > self.finished.0 {
            self.finished = (state.table.last_round(), now);
        }
        if let (Some(Round { trigger, .. }), Some((Message::Start(asked), _))) = (&state.table.open, &self.proposed) {
            self.has_started_one |= trigger == asked;
        }
        self.open = state.table.open.as_ref().map(|round| {
            let new = OpenRound { index: round.index, seen_at: now, hashes: 0, slowest: Duration::ZERO };
            let open = self.open.filter(|open| open.index == round.index).unwrap_or(new);
            let hashes = round.reports.values().filter(|report| report.hash.is_some()).count();
            if hashes > open.hashes { OpenRound { hashes, slowest: now.since(open.seen_at), ..open } } else { open }
        });
    }

    /// Returns whether to start a comparison. An idle cluster starts none once all replicas have been compared.
    fn is_due(&self, now: Time, status: &Status, state: &State) -> bool {
        let table = &state.table;
        let waited = now.since(self.finished.1);
        if table.rebuilding == Some(status.id.0) {
            return waited >= self.options.interval.map_or(FOLLOW_UP, |interval| interval.min(FOLLOW_UP));
        }
        let Some(interval) = self.options.interval else { return false };
        // A restarted replica reloads its state from disk, where it may have changed in the meantime.
        let has_reported = |last: &Comparison| last.replicas.iter().any(|it| it.id == status.id.0 && it.hash.is_some());
        let was_compared = state.is_hashed && table.last.as_ref().is_some_and(has_reported);
        let is_first_due = !was_compared && !self.has_started_one && waited >= FIRST_AFTER;
        // Using log time preserves the schedule across restarts.
        let (written, written_at) = self.feed.written();
        if !is_first_due && waited.max(Duration::from_millis(written_at.saturating_sub(table.finished_at))) < interval {
            return false;
        }
        let Some(last) = &table.last else { return status.role == Role::Leader };
        let has_suspect_left = last.suspects.iter().any(|id| status.membership.node(NodeId(*id)).is_none());
        !was_compared || (status.role == Role::Leader && (written > last.revision.0 || has_suspect_left))
    }

    /// Returns whether the leader has waited long enough for the missing reports.
    fn is_over(&self, now: Time, status: &Status, round: &Round) -> bool {
        let Some(open) = self.open else { return false };
        let patience = self.options.patience;
        // Without any hash, there is no telling how long hashing takes.
        let expected = if open.hashes == 0 { patience * 200 } else { open.slowest * SLOWNESS_MAX };
        let mut missing = status.membership.nodes.iter().filter(|node| !round.reports.contains_key(&node.id.0));
        missing.all(|node| {
            let is_reachable = status.peers.iter().any(|peer| peer.id == node.id && peer.is_active);
            now.since(open.seen_at) >= if is_reachable { expected + patience * 10 } else { patience }
        })
    }
}
