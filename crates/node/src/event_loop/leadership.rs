//! The event loop's part in leader balancing: it counts its leadership, and transfers it on request.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use coracle_core::{NodeId, Time};
use coracle_replica::Input;

use crate::{cluster::neighbors::Neighbors, event_loop::EventLoop};

/// Time after which a pending transfer is dropped, because the leader counts behind it are stale.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Balancing {
    /// `None` in a process with a single group.
    neighbors: Option<Arc<Neighbors>>,
    /// Whether the process's leader count includes this group.
    is_counted: bool,
    /// The transfer target, and the deadline for its response.
    hand_over: Option<(NodeId, Time)>,
}

impl Balancing {
    pub(super) fn new(neighbors: Option<Arc<Neighbors>>) -> Balancing {
        Balancing { neighbors, is_counted: false, hand_over: None }
    }

    fn count(&mut self, is_leader: bool) {
        if let Some(neighbors) = self.neighbors.as_ref().filter(|_| self.is_counted != is_leader) {
            self.is_counted = is_leader;
            match is_leader {
                true => neighbors.leaderships.fetch_add(1, Ordering::Relaxed),
                false => neighbors.leaderships.fetch_sub(1, Ordering::Relaxed),
            };
        }
    }
}

impl Drop for Balancing {
    fn drop(&mut self) {
        self.count(false);
    }
}

impl EventLoop {
    pub(super) fn publish_successors(&mut self) {
        if self.balancing.neighbors.is_some() {
            self.balancing.count(self.replica.raft().leader() == Some(self.state.own().id));
            let mut successors = self.state.successors.lock();
            successors.clear();
            successors.extend(self.replica.transfer_candidates());
        }
    }

    /// Prepares a transfer to `to`. A transfer blocks writes until it completes, so it starts only once the voter has
    /// responded: a hibernating leader does not know whether a restarted process has started this group yet.
    pub(super) fn begin_hand_over(&mut self, now: Time, to: NodeId) {
        self.balancing.hand_over = Some((to, now.plus(RESPONSE_TIMEOUT)));
        self.replica.wake(now);
    }

    #[inline]
    pub(super) fn continue_hand_over(&mut self, now: Time, from: NodeId) {
        if let Some((to, deadline)) = self.balancing.hand_over.take_if(|(to, _)| *to == from)
            && now <= deadline
            && self.replica.transfer_candidates().any(|id| id == to)
        {
            self.replica.handle(now, Input::Transfer { to: Some(to) });
        }
    }
}
