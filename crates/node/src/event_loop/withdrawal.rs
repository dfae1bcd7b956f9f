//! The event loop's part in a withdrawal (C36).

use coracle_core::{Time, Withdrawal};
use coracle_replica::Completion;
use coracle_storage::internal::RequiredFiles;

use super::EventLoop;

impl EventLoop {
    /// Withdraws instead of stopping if storage work has failed because the files are gone. Returns whether it has.
    pub(super) fn withdraws_after(&mut self, now: Time, completion: &Completion) -> bool {
        let Completion::Failed { what, .. } = completion else { return false };
        let files = self.store.capabilities().get::<RequiredFiles>();
        let is_lost = files.is_some_and(|files| files.first_missing().is_some());
        if is_lost {
            tracing::warn!("{what}");
            self.replica.withdraw(now, Withdrawal::StorageLost);
        }
        is_lost
    }

    pub(super) fn report_withdrawal(&self, reason: Withdrawal) {
        self.state.withdrawal.get_or_init(|| reason);
        self.announce_stop();
        let advice = match reason {
            Withdrawal::StorageLost => "Its data will be gone once it stops, so back it up first",
            _ => "It may have writes that the others lack, so back up both sides before you restart or replace it",
        };
        tracing::error!(
            "{reason}; this node no longer serves clients, votes or replicates. {advice}: run `coracle backup --stale` with only this node in --endpoints, or call Node::rescue_query"
        );
    }
}
