//! Compacts the MVCC history before it takes a cluster to its disk reserve (C30).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use coracle_core::ClusterFormat;
use coracle_level::{auth::UserId, history::HistoryCommand, store::WriteRequest, wire::encode_update_of};
use coracle_node::WeakGroup;
use coracle_storage::internal::{DiskPolicy, simulator::limit};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{internal::probes, space::Space};

/// Time that the replicas get to free the space of one compaction, before the history is halved again.
const PAUSE: Duration = Duration::from_secs(2);
/// Proposal timeout. The task keeps the node alive in the meantime.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node is gone. `room` changes only while the node leads a group whose majority is short of space.
pub(crate) async fn run(node: WeakGroup, mut room: watch::Receiver<u64>, space: Arc<Space>, bytes: Arc<AtomicU64>) {
    let mut not_before = Instant::now();
    while room.changed().await.is_ok() {
        let room_bytes = *room.borrow();
        let history_bytes = bytes.load(Ordering::Relaxed);
        let policy = DiskPolicy { reserve_bytes: space.usage().map_or(0, |disk| disk.reserve_bytes) };
        let Some(bytes_max) = policy.history_limit(room_bytes, history_bytes) else { continue };
        let is_urgent = bytes_max == 0;
        // Dropping a small history would only cancel watches.
        if history_bytes < limit(1 << 20, 64 << 10) || !is_urgent && Instant::now() < not_before {
            continue;
        }
        let Some(node) = node.upgrade() else { return };
        if node.format() >= ClusterFormat::V0_1_3.number() {
            tracing::warn!(
                room_bytes,
                history_bytes,
                "most disks are near their reserve; compacting the history early"
            );
            let command = HistoryCommand::Shrink { bytes_max };
            let command = encode_update_of(Some(UserId::PROGRAM), &WriteRequest::History(command), None);
            probes::HISTORY_SHRINK.widen();
            // The next measurement causes another attempt.
            let _ = timeout(PROPOSAL_TIMEOUT, node.propose(command)).await;
            not_before = Instant::now() + PAUSE;
        }
    }
}
