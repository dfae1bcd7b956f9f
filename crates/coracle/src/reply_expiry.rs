//! Proposes that the replicas drop the replies that they keep for idle or dead clients (C22).
//!
//! A state machine's deadline would keep its group writing time entries, and prevent hibernation. This task asks only
//! the local replica, and writes one entry if there is something to drop.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use coracle_level::machine::internal::ReplyExpiry;
use coracle_node::{Consistency, Group, RequestError, WeakGroup, internal::propose_unchecked};
use tokio::time::{sleep, timeout};

/// A reply lasts for at least one interval, and at most two.
const INTERVAL_MIN: Duration = Duration::from_secs(20 * 60);
/// Maximum random addition to an interval, so that a process's groups do not all wake together.
const JITTER_SECS: u64 = 8 * 60;
/// Timeout for an attempt. The task keeps the node alive in the meantime.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node has stopped. Every member takes part, so that elections and restarts do not postpone the expiry.
pub(crate) async fn run(node: WeakGroup) {
    while let Some(applied) = node.upgrade().filter(Group::is_running).map(|node| node.raft_status().applied_index) {
        sleep(INTERVAL_MIN + Duration::from_secs(RandomState::new().hash_one(()) % JITTER_SECS)).await;
        if let Some(node) = node.upgrade().filter(|node| node.format() >= ReplyExpiry::FORMAT.number()) {
            // After a failure, another member or the next round drops the replies.
            let _ = Box::pin(timeout(ATTEMPT_TIMEOUT, expire(&node, ReplyExpiry(applied)))).await;
        }
    }
}

async fn expire(node: &Group, expiry: ReplyExpiry) -> Result<(), RequestError> {
    if node.query(expiry.encode(), Consistency::Stale).await?.data == ReplyExpiry::response(true) {
        propose_unchecked(node, expiry.encode()).await?;
    }
    Ok(())
}
