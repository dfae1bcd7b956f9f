//! The event loop's part when the state is unusable: polling for damage, and reporting a rebuild (C31) or a
//! suspension (C20).

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use coracle_core::{Index, Time};
use coracle_replica::{Completion, Input, RequestError};

use crate::{
    event_loop::EventLoop,
    observe::{event::NodeEvent, measurements::count},
};

/// Interval between polls for damage that the state machine found in the background.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl EventLoop {
    /// Polls the state machine if that is due, so that an idle node repairs itself too. Heartbeat timers keep the loop
    /// turning, or disk measurements while the group hibernates.
    pub(crate) fn poll_state_health(&mut self, now: Time) {
        if now.since(self.state_checked_at) >= CHECK_INTERVAL {
            self.state_checked_at = now;
            self.replica.check_state();
        }
    }

    /// Logs that a rebuild has started, and rejects the queries that the damaged state will never answer.
    pub(crate) fn report_abandoned_state(&mut self, now: Time) {
        if let Some(damage) = self.replica.state_damage() {
            tracing::error!(damage, "the state is damaged; setting it aside and suspending reads until it is rebuilt");
            count(&self.state.meter.state_rebuilds);
            self.state.meter.is_rebuilding.store(true, Relaxed);
        } else {
            tracing::warn!(
                "deleting the old state to make room for the leader's snapshot; a majority has verified its data"
            );
        }
        let rejection = RequestError::Rejected(self.replica.redirection());
        for pending in self.reads.take_running() {
            self.finish(now, pending, Err(rejection.clone()));
        }
    }

    /// Suspends the replica, and reports that once.
    pub(crate) fn suspend(&mut self, now: Time, reason: String) {
        if self.state.suspension.set(reason.clone()).is_err() {
            return;
        }
        tracing::error!("suspended this replica, which keeps voting but serves no requests: {reason}");
        self.state.meter.is_rebuilding.store(false, Relaxed);
        self.replica.handle(now, Input::Done(Completion::Suspended { reason: reason.clone() }));
        for pending in self.reads.take_running() {
            self.finish(now, pending, Err(RequestError::Suspended(reason.clone())));
        }
        self.publish(now);
        self.emit(NodeEvent::Suspended { reason });
    }

    pub(crate) fn report_rebuilt_state(&self, index: Index) {
        let state = if self.state.meter.is_rebuilding.swap(false, Relaxed) { "damaged state" } else { "state" };
        tracing::info!(%index, "rebuilt the {state}; serving reads again");
    }
}
