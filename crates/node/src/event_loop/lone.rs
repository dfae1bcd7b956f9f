//! The event loop's part in guarding a cluster that began with one member (C2).

use coracle_core::{Status, Time};
use tracing::Span;

use super::EventLoop;
use crate::{bootstrap::side_log, cluster::lone::Origin};

impl EventLoop {
    /// Applies the guards before the turn's requests reach the replica.
    pub(super) fn guard_lone_cluster(&mut self, now: Time) {
        self.replica.set_peers_missing(self.lone.holds_writes());
        if let Some(reason) = self.lone.rival.get() {
            self.replica.withdraw(now, *reason);
        }
    }

    /// Lifts the guards once enough members have joined. They stay lifted if the cluster shrinks again.
    pub(super) fn settle_lone_cluster(&self, status: &Status) {
        if !self.state.lone.update(status) {
            return;
        }
        let group = self.state.group();
        let log = self.store.log();
        let span = Span::current();
        self.storage.spawn_blocking(move || {
            if let Err(error) = side_log::record_origin(&*log, group, Origin::Settled) {
                tracing::warn!(parent: span, %error, "cannot record that the cluster has grown; will retry at the next start");
            }
        });
    }
}
