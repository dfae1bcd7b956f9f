//! Context for the tasks that run alongside a node's event loop.

use std::{sync::Arc, time::Duration};

use coracle_core::{MembershipChange, Status};
use coracle_replica::{Input, RequestError};
use coracle_transport::Transport;
use tokio::{
    sync::{oneshot, watch},
    time::{sleep, timeout},
};

use crate::{
    cluster::shared_state::{Activity, MembershipState, SharedNodeState},
    inbox::Inbox,
    request::{Origin, Outcome, Request, Waiter},
};

/// Maximum sleep for a hibernating leader's tasks while a member is unresponsive.
const SILENT_PEER_INTERVAL: Duration = Duration::from_secs(30);

/// Context for the tasks that run alongside a node's event loop and exit with it.
#[derive(Clone)]
pub(crate) struct Background {
    pub(crate) state: Arc<SharedNodeState>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) status: watch::Receiver<Arc<Status>>,
}

impl Background {
    /// Waits for `duration`, and then for as long as the group hibernates or is queued, and its member records need no
    /// attention. Returns false as soon as the event loop has ended.
    pub(crate) async fn wait(&mut self, duration: Duration) -> bool {
        let state = &self.state;
        let mut activity = state.activity.subscribe();
        if timeout(duration, activity.wait_for(|activity| *activity == Activity::Ended)).await.is_ok() {
            return false;
        }
        // Subscribe before checking, so that no change is missed.
        let claimed = state.moves.claimed.notified();
        let changed = state.metadata.changed.notified();
        let requested = state.record_work.notified();
        if !self.has_record_work() {
            // A silent member may need an invitation before it can accept the leader, let alone wake it.
            let has_silent_peer = self.status.borrow().peers.iter().any(|peer| !peer.is_active);
            tokio::select! {
                () = sleep(SILENT_PEER_INTERVAL), if has_silent_peer => {}
                _ = activity.wait_for(|activity| matches!(activity, Activity::Awake | Activity::Ended)) => {}
                () = claimed => {}
                () = changed => {}
                () = requested => {}
            }
        }
        state.activity() != Activity::Ended
    }

    /// Returns whether a member is joining, is being replaced, or has new addresses or metadata.
    fn has_record_work(&self) -> bool {
        let state = &self.state;
        let status = self.status.borrow().clone();
        state.membership() == MembershipState::Joining
            || state.moves.is_pending()
            || state.has_outdated_record(&status.membership)
            || state.addresses.is_any_outdated()
            || state.replacements.is_requested()
            || state.metadata.has_announcements()
            || state.metadata.is_missing(status.id, &status.membership)
    }

    /// Proposes a membership change, which the event loop drops if the membership has changed in the meantime.
    pub(crate) async fn change_membership(&self, origin: Origin, change: MembershipChange) -> Outcome {
        let (waiter, outcome) = oneshot::channel();
        let input = Input::ChangeMembership { request: self.inbox.next_request(), change };
        self.inbox.push_requests([Request { origin, input, waiter: Waiter::One(waiter) }]);
        outcome.await.unwrap_or(Err(RequestError::Unknown))
    }

    /// Returns whether the membership lists none of this node's addresses.
    pub(crate) fn has_moved(&self, status: &Status) -> bool {
        let own = self.state.own();
        let record = status.membership.node(own.id);
        record.is_some_and(|record| record.addresses.iter().all(|at| !own.addresses.contains(at)))
    }
}
