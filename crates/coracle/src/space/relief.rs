//! Two ways to make room on a full disk. A leader compacts the MVCC history before it takes the cluster to its reserve
//! (C30), and a follower asks for permission to give up its keys or tables for a snapshot (C35).

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use coracle_core::Time;
use coracle_level::{
    auth::UserId,
    history::HistoryCommand,
    machine::{
        Feeds,
        internal::{ComparisonFeed, RoomRequest},
        wire::{CommandReply, decode_reply, encode_update_of},
    },
    store::WriteRequest,
};
use coracle_node::{Group, WeakGroup, internal::propose_unchecked};
use coracle_storage::internal::{DiskPolicy, simulator::limit};
use futures_util::future::select;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::internal::probes;

/// Time that the replicas get to free the space of one compaction, before the history is halved again.
const PAUSE: Duration = Duration::from_secs(2);
/// Proposal timeout. The task keeps the node alive in the meantime.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll intervals during a shortage, while a verdict is awaited and otherwise.
const BUSY_TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(1);

/// Starts the key-value store's task, which runs until the node is gone.
pub(crate) fn spawn(node: &Group, feeds: &Feeds) {
    let shrinking = shrink_history(node.downgrade(), node.watch_majority_room(), feeds.history_bytes.clone());
    let asking = ask_to_discard(node.downgrade(), feeds.comparisons.clone());
    node.runtime().spawn(async move {
        select(pin!(shrinking), pin!(asking)).await;
    });
}

/// Halves or drops the history. `room` changes only while the node leads a group whose majority is short of space.
async fn shrink_history(node: WeakGroup, mut room: watch::Receiver<u64>, bytes: Arc<AtomicU64>) {
    let mut not_before = Instant::now();
    while room.changed().await.is_ok() {
        let room_bytes = *room.borrow();
        let history_bytes = bytes.load(Ordering::Relaxed);
        let Some(node) = node.upgrade() else { return };
        let policy = DiskPolicy { reserve_bytes: node.disk_usage().map_or(0, |disk| disk.reserve_bytes) };
        let Some(bytes_max) = policy.history_limit(room_bytes, history_bytes) else { continue };
        let is_urgent = bytes_max == 0;
        // Dropping a small history would only cancel watches.
        if history_bytes < limit(1 << 20, 64 << 10) || !is_urgent && Instant::now() < not_before {
            continue;
        }
        tracing::warn!(room_bytes, history_bytes, "most disks are near their reserve; compacting the history early");
        let command = HistoryCommand::Shrink { bytes_max };
        let command = encode_update_of(Some(UserId::PROGRAM), &WriteRequest::History(command), None);
        probes::HISTORY_SHRINK.widen();
        // The next measurement causes another attempt.
        let _ = timeout(PROPOSAL_TIMEOUT, node.propose(command)).await;
        not_before = Instant::now() + PAUSE;
    }
}

/// Asks for a replica comparison while the leader's snapshot only fits in the state's place. The state machine reports
/// a grant to the replica as [`Health::MayDiscard`](coracle_storage::Health::MayDiscard).
pub(crate) async fn ask_to_discard(node: WeakGroup, feed: ComparisonFeed) {
    let started = Instant::now();
    let now = || Time::ZERO.plus(started.elapsed());
    let mut changes = feed.subscribe();
    let mut request = RoomRequest::new(feed.clone());
    loop {
        changes.mark_unchanged();
        let Some(node) = node.upgrade().filter(Group::is_running) else { return };
        let status = node.raft_status();
        if status.membership.has_majority_without(status.id)
            && let Some(command) = request.poll(now())
        {
            if let Ok(Ok(reply)) = timeout(PROPOSAL_TIMEOUT, propose_unchecked(&node, command)).await
                && let Ok(CommandReply::Committed(committed)) = decode_reply(&reply.data)
            {
                request.on_reply(now(), committed.revision.0);
            }
            continue;
        }
        drop(node);
        if feed.shortage().is_some() {
            let _ = timeout(if request.is_busy() { BUSY_TICK } else { IDLE_TICK }, changes.changed()).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}
