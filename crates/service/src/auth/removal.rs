//! Withholds a removed node's data, because the node no longer learns which users have lost access.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle::{
    Detail, Node, NodeRole,
    internal::StoreState,
    level::{Error, Result},
};
use tokio::{task::JoinSet, time::sleep};

/// Interval for checking whether a removed node has rejoined.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REMOVED: &str = "this node was removed from the cluster, so it serves no data; connect to a member";

/// Whether the node has been removed. Every request reads this, and the node's own status would be too slow for that.
#[derive(Clone, Default)]
pub(super) struct Removal(Arc<AtomicBool>);

impl Removal {
    /// Spawns a task on `tasks` that follows the node's membership.
    pub(super) fn follow(node: &Node, tasks: &mut JoinSet<()>) -> Removal {
        let mut observer = node.observe(Detail::Changes);
        let flag = Arc::new(AtomicBool::new(is_removed(node)));
        let removal = Removal(Arc::clone(&flag));
        let node = node.clone();
        tasks.spawn(async move {
            loop {
                if is_removed(&node) {
                    flag.store(true, Ordering::Relaxed);
                    while !has_rejoined(&node) {
                        sleep(POLL_INTERVAL).await;
                    }
                }
                flag.store(false, Ordering::Relaxed);
                if observer.next().await.is_none() {
                    return;
                }
            }
        });
        removal
    }

    /// Checks that the node may serve data.
    ///
    /// # Errors
    /// [`Error::Unavailable`], so that the client tries another node.
    pub(super) fn check(&self) -> Result<()> {
        if self.0.load(Ordering::Relaxed) { Err(Error::Unavailable(REMOVED.to_owned())) } else { Ok(()) }
    }
}

fn is_removed(node: &Node) -> bool {
    node.status().role() == Some(NodeRole::Removed)
}

/// Returns whether the node is a member again, and has applied the user changes that it missed.
fn has_rejoined(node: &Node) -> bool {
    let has_caught_up = |group: &Node| {
        !is_removed(group) && {
            let status = group.group().raft_status();
            status.applied_index >= status.membership_index
        }
    };
    has_caught_up(node) && !matches!(StoreState::of(node), StoreState::Running(store) if !has_caught_up(store))
}
