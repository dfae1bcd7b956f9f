//! The event loop's part in a withdrawal (C36).

use coracle_core::{Time, Withdrawal};
use coracle_replica::Completion;
use tracing::Span;

use super::EventLoop;
use crate::{
    bootstrap::side_log::{self, Contradiction},
    cluster::own_problems,
};

impl EventLoop {
    /// Withdraws instead of stopping if storage work has failed because the files are gone. Returns whether it has.
    pub(super) fn withdraws_after(&mut self, now: Time, completion: &Completion) -> bool {
        let Completion::Failed { what, .. } = completion else { return false };
        let files = self.store.required_files();
        let is_lost = files.is_some_and(|files| files.first_missing().is_some());
        if is_lost {
            tracing::warn!("{what}");
            self.replica.withdraw(now, Withdrawal::StorageLost);
        }
        is_lost
    }

    pub(super) fn report_withdrawal(&self, reason: Withdrawal) {
        let is_new = self.state.withdrawal.set(reason).is_ok();
        self.announce_stop();
        tracing::error!("{}", own_problems::withdrawn(reason));
        if let (Withdrawal::Contradicted { leader }, Some(cluster), true) =
            (reason, self.state.bootstrap.cluster(), is_new)
        {
            self.record(Contradiction { cluster, leader });
        }
    }

    /// Makes a contradiction outlast a restart, after which a snapshot could replace the state without any conflict.
    fn record(&self, contradiction: Contradiction) {
        let group = self.state.group();
        let log = self.store.log();
        let span = Span::current();
        self.storage.spawn_blocking(move || {
            if let Err(error) = side_log::record(&*log, group, contradiction) {
                tracing::error!(parent: span, %error, "failed to record the withdrawal; back up this node before you restart it");
            }
        });
    }
}
