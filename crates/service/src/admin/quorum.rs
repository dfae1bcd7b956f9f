//! Notices when this node has had no leader for longer than an election takes.

use std::{future::pending, time::Duration};

use coracle::{Detail, Node, NodeEvent, NodeRole, Observer};
use coracle_etcd::LeaderStatus;
use tokio::{sync::watch, time::timeout};

/// Time without a leader after which the quorum counts as lost. A failover takes about half of it.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);

/// Keeps `status` up to date, and reports the loss and the return of the quorum.
pub(super) async fn follow(node: &Node, status: &watch::Sender<LeaderStatus>) {
    let (mut observer, mut had_leader) = (node.observe(Detail::Changes), false);
    loop {
        if timeout(LEADERLESS_MAX, wait_until(node, &mut observer, true)).await.is_err() {
            status.send_replace(LeaderStatus::Lost);
            let is_reported = had_leader && node.status().role() != Some(NodeRole::Removed);
            if is_reported {
                tracing::warn!(
                    "lost the quorum: no leader for {LEADERLESS_MAX:?}; rejecting writes until one is elected"
                );
                node.publish_event(NodeEvent::QuorumLost);
            }
            wait_until(node, &mut observer, true).await;
            if is_reported {
                tracing::info!("regained the quorum");
                node.publish_event(NodeEvent::QuorumRestored);
            }
        }
        had_leader = true;
        status.send_replace(LeaderStatus::Known);
        wait_until(node, &mut observer, false).await;
        status.send_replace(LeaderStatus::Electing);
    }
}

async fn wait_until(node: &Node, observer: &mut Observer, has_leader: bool) {
    while node.raft_status().leader.is_some() != has_leader {
        if observer.next().await.is_none() {
            // The node has stopped.
            pending::<()>().await;
        }
    }
}
