//! Notices when this node has had no leader for longer than a failover takes.

use std::{future::pending, time::Duration};

use coracle::{Detail, Node, NodeEvent, NodeRole, Observer, internal::publish_event};
use coracle_listener::LeaderStatus;
use tokio::{sync::watch, time::timeout};

/// Minimum time without a leader after which the quorum counts as lost.
const LEADERLESS_MIN: Duration = Duration::from_secs(2);

/// Keeps `status` up to date, and reports the loss and the return of the quorum.
pub(super) async fn follow(node: &Node, status: &watch::Sender<LeaderStatus>) {
    let mut observer = node.observe(Detail::Changes);
    let mut had_leader = false;
    loop {
        let round_trip = |voter| Some(node.group().recent_ping(voter)?.round_trip);
        let round_trip =
            node.group().raft_status().membership.voters().filter_map(round_trip).max().unwrap_or_default();
        let limit = leaderless_max(node.group().election_timeout_max(), round_trip, node.group().write_time());
        if timeout(limit, wait_until(node, &mut observer, true)).await.is_err() {
            status.send_replace(LeaderStatus::Lost);
            let is_reported = had_leader && node.status().role() != Some(NodeRole::Removed);
            if is_reported {
                tracing::warn!("lost the quorum: no leader for {limit:.1?}; rejecting writes until one is elected");
                publish_event(node.group(), NodeEvent::QuorumLost);
            }
            wait_until(node, &mut observer, true).await;
            if is_reported {
                tracing::info!("regained the quorum");
                publish_event(node.group(), NodeEvent::QuorumRestored);
            }
        }
        had_leader = true;
        status.send_replace(LeaderStatus::Known);
        wait_until(node, &mut observer, false).await;
        status.send_replace(LeaderStatus::Electing);
    }
}

/// Returns the time that two elections take. Each needs a timeout, two round trips and two syncs.
fn leaderless_max(election_timeout: Duration, round_trip: Duration, write_time: Duration) -> Duration {
    election_timeout.saturating_mul(2).max(LEADERLESS_MIN).saturating_add(4 * (round_trip + write_time))
}

async fn wait_until(node: &Node, observer: &mut Observer, has_leader: bool) {
    while node.group().raft_status().leader.is_some() != has_leader {
        if observer.next().await.is_none() {
            // The node has stopped.
            pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_elections_do_not_count_as_a_lost_quorum() {
        let limit = |millis: [u64; 3]| {
            let [timeout, round_trip, write_time] = millis.map(Duration::from_millis);
            leaderless_max(timeout, round_trip, write_time).as_millis()
        };
        assert_eq!([[100, 0, 0], [1000, 300, 0], [1000, 0, 700], [5000, 0, 0]].map(limit), [2000, 3200, 4800, 10_000]);
    }
}
