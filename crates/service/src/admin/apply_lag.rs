//! Asks all members to throttle bulk writes while this node falls behind in applying the log (C34).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use coracle::{
    core::Index,
    internal::StoreState,
    transport::{LogLimit, links::LOG_INTERVAL},
};
use coracle_listener::Budget;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::LocalNode;

/// Lag at which this node requests throttling.
const LAG_MIN: Duration = Duration::from_secs(1);
/// Lag at which it gives up. Its clients time out anyway, and the other nodes' clients should not suffer too.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Measures how long entries wait for the state machine.
#[derive(Default)]
struct ApplyLag {
    /// Indexes that are not applied yet, each with a time at which it was ready. The oldest comes first.
    samples: VecDeque<(Index, Instant)>,
}

impl ApplyLag {
    /// Records a sample, and returns whether the lag calls for throttling.
    fn needs_throttling(&mut self, ready: Index, applied: Index, now: Instant) -> bool {
        self.samples.push_back((ready, now));
        self.samples.retain(|(index, _)| *index > applied);
        // One sample is enough to show that the lag exceeds the maximum.
        while self.samples.get(1).is_some_and(|(_, since)| now - *since >= LAG_MAX) {
            self.samples.pop_front();
        }
        self.samples.front().is_some_and(|(_, since)| (LAG_MIN..LAG_MAX).contains(&(now - *since)))
    }
}

impl LocalNode {
    pub(super) async fn limit_apply_lag(self: Arc<Self>) {
        let mut lag = ApplyLag::default();
        let mut requests = JoinSet::new();
        let log = LogLimit::new(1, LOG_INTERVAL);
        let started = Instant::now();
        while self.node.is_running() {
            sleep(Budget::THROTTLE_INTERVAL).await;
            while requests.try_join_next().is_some() {}
            let StoreState::Running(store) = StoreState::of(&self.node) else { continue };
            let status = store.group().raft_status();
            // An entry counts only once it is durable here, so that a slow link or log does not hold the others back.
            let ready = status.commit_index.min(status.durable_index);
            let is_lagging = lag.needs_throttling(ready, status.applied_index, Instant::now());
            let is_impaired = status.is_full || status.is_state_behind || store.group().is_rebuilding();
            // A restarted node may be much further behind than its first samples show.
            let is_starting = started.elapsed() < LAG_MAX;
            if !is_lagging || is_impaired || is_starting || !status.membership.is_voter(status.id) {
                continue;
            }
            if log.permit().is_some() {
                let unapplied_entries = ready.0 - status.applied_index.0.min(ready.0);
                tracing::info!(unapplied_entries, "state machine is lagging; asking all members to throttle writes");
            }
            self.budget().throttle();
            for member in status.membership.nodes.iter().filter(|member| member.id != status.id) {
                // An unreachable member must not delay the renewals for the others.
                requests.spawn(Arc::clone(&self).request_throttling(member.id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes one entry ready each second, and marks the seconds in which the node requests throttling.
    fn timeline(lag: &mut ApplyLag, seconds: u64, applied: impl Fn(u64) -> u64) -> String {
        let start = Instant::now();
        let sample = |at| lag.needs_throttling(Index(at), Index(applied(at)), start + Duration::from_secs(at));
        (1..=seconds).map(sample).map(|is_needed| if is_needed { '#' } else { '.' }).collect()
    }

    #[test]
    fn c34_node_requests_throttling_only_until_it_has_caught_up() {
        let applied = |second| if (3..7).contains(&second) { 2 } else { second - 1 };
        assert_eq!(timeline(&mut ApplyLag::default(), 9, applied), "...###...");
    }

    #[test]
    fn c34_stuck_node_gives_up_and_keeps_few_samples() {
        let mut lag = ApplyLag::default();
        assert_eq!(timeline(&mut lag, 1000, |_| 0).trim_end_matches('.'), ".#########");
        assert_eq!(lag.samples.len(), 11);
    }
}
