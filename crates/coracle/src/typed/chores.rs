//! The task that acts on a typed replica's status: it reports skipped commands, and proposes the node's version, skips
//! and early migrations.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use coracle_core::RejectReason;
use coracle_level::internal::Backoff;
use coracle_node::{Consistency, Node, NodeEvent, RequestError, WeakNode};
use coracle_typed::{
    internal::Link,
    wire::{Command, Query},
};
use tokio::time::sleep;

/// Initial and maximum backoff between proposal attempts.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Runs until the node and its state machine are dropped. It has no timer while there is nothing to do.
pub(super) fn run(node: WeakNode, link: &Arc<Link>) -> impl Future<Output = ()> + use<> {
    let (mut status, link) = (link.status(), Arc::downgrade(link));
    async move {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            status.mark_unchanged();
            match Box::pin(attempt(&node, &link)).await {
                Some(Err(_)) => sleep(backoff.next_pause()).await,
                Some(Ok(())) if status.changed().await.is_ok() => {}
                _ => return,
            }
        }
    }
}

/// Does whatever is due. Returns `None` once the node has stopped.
async fn attempt(node: &WeakNode, link: &Weak<Link>) -> Option<Result<(), RequestError>> {
    let (node, link) = (node.upgrade()?, link.upgrade()?);
    for (index, reason) in link.take_reports() {
        tracing::error!(node = %node.id(), %index, "skipped a committed command: {reason}");
        node.publish_event(NodeEvent::CommandSkipped { index, reason });
    }
    node.is_running().then_some(())?;
    Some(propose(&node, &link).await)
}

async fn propose(node: &Node, link: &Link) -> Result<(), RequestError> {
    let Some(chore) = link.chore(node.id()) else { return Ok(()) };
    let recorded = link.status().borrow().versions.members.get(&node.id()).copied();
    // A release that cannot apply the existing log must stop before it claims support for its version, because the
    // first command of that version rules out a rollback. A downgrade cannot wait.
    if !matches!(chore, Command::Announce(_, version) if Some(version) < recorded) {
        node.query(Query::Version.encode(), Consistency::Linearizable).await?;
    }
    let Some(chore) = link.chore(node.id()) else { return Ok(()) };
    // Other replicas may need this node's snapshot after a skip, and only a leader can send one.
    if matches!(chore, Command::Skip(_)) && !node.raft_status().membership.is_voter(node.id()) {
        return Err(RequestError::Rejected(RejectReason::ChangeInProgress));
    }
    node.propose_unchecked(chore.encode()).await?;
    if let Command::Skip(index) = chore {
        tracing::warn!(node = %node.id(), %index, "recorded in the log that all replicas skip an entry");
    }
    Ok(())
}
