//! Revisions that this node's clients have pinned, and the task that releases expired pins.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::RejectReason;
use coracle_level::{
    Revision,
    auth::{UserId, UserTable},
    machine::{
        internal::HoldDeadlines,
        wire::{Query, encode_query_of},
    },
};
use coracle_node::{Group, Reply};
use coracle_replica::{Consistency, RequestError};
use parking_lot::Mutex;
use tokio::{sync::Notify, task::JoinHandle};

use crate::internal::probes;

/// Backoff before retrying on a busy node.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct PinnedRevisions {
    shared: Arc<Shared>,
    expiry: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    deadlines: Mutex<HoldDeadlines>,
    /// Notified when a revision is added, whose deadline may be the next one.
    added: Notify,
}

impl PinnedRevisions {
    pub(crate) fn new(node: Group) -> PinnedRevisions {
        let shared = Arc::new(Shared::default());
        let expiry = node.runtime().clone().spawn(release_expired(shared.clone(), node));
        PinnedRevisions { shared, expiry }
    }

    /// Adds a revision that the state machine has pinned for a user. It expires if it is not read for `duration`.
    pub(crate) fn add(&self, user: UserId, revision: Revision, duration: Duration) {
        self.shared.deadlines.lock().hold_of(user, revision, duration, now());
        self.shared.added.notify_one();
    }

    /// Resets the idle timeout for a user's pins on the revision. Returns whether anyone has pinned the revision.
    pub(crate) fn extend(&self, user: UserId, revision: Revision) -> bool {
        self.shared.deadlines.lock().touch_of(user, revision, now())
    }

    /// Removes a pin on behalf of a user. If the pin existed, returns its holder, for whom the caller must release it
    /// in the state machine.
    pub(crate) fn remove(
        &self,
        user: UserId,
        revision: Revision,
        users: &UserTable,
    ) -> coracle_level::Result<Option<UserId>> {
        self.shared.deadlines.lock().release_of(user, revision, users)
    }
}

impl Drop for PinnedRevisions {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

/// Returns tokio's time, which tests can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

async fn release_expired(shared: Arc<Shared>, node: Group) {
    loop {
        let next = shared.deadlines.lock().next();
        let expired = async {
            match next {
                Some(next) => tokio::time::sleep_until(next.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = expired => {}
            () = shared.added.notified() => continue,
            _ = node.stopped() => return,
        }
        let expired = shared.deadlines.lock().expired_with_holders(now());
        for (revision, holder) in expired {
            probes::PIN_EXPIRED.reach();
            // This fails only if the node has stopped, which has released all revisions.
            let _ = release(&node, holder, revision).await;
        }
    }
}

/// Releases a revision in the state machine. Retries while the node is busy, because the revision would otherwise stay
/// pinned.
pub(crate) async fn release(node: &Group, holder: UserId, revision: Revision) -> Result<Reply, RequestError> {
    loop {
        let released = node.query(encode_query_of(holder, &Query::Release(revision)), Consistency::Stale).await;
        if !matches!(released, Err(RequestError::Rejected(RejectReason::Busy))) {
            return released;
        }
        tokio::time::sleep(BUSY_PAUSE).await;
    }
}
