//! Suspension (C20): the state machine cannot continue, but the replica keeps its part in the quorum.
//!
//! To the core, this is a rebuild that never ends: the node stores entries and votes, and leads only as a caretaker.
//! Nothing is stored about a suspension. The next start reaches the same entry or snapshot, and decides again.

use coracle_storage::Applied;

use super::{Replica, apply::Applying};
use crate::{Effect, Input, RequestError};

impl Replica {
    /// Returns why the state machine has [suspended](coracle_storage::StorageError::Suspended) this replica, if it has.
    pub fn suspension(&self) -> Option<&str> {
        self.suspension.as_deref()
    }

    /// Stops using the state, and fails the requests that wait for it.
    pub(super) fn suspend(&mut self, reason: String) {
        if self.suspension.is_some() {
            return;
        }
        let error = RequestError::Suspended(self.suspension.insert(reason).clone());
        self.raft.suspend_state(self.now);
        self.rebuilding.cancel();
        self.applying = Applying::new(Applied::default());
        self.end_state_work();
        self.reject_reads(&error);
        self.fail_snapshot_requests(&error);
        while let Some(waiting) = self.proposals.waiting.pop_front() {
            self.requests.release(waiting.command.len());
            self.reply(waiting.request, Err(error.clone()));
        }
    }

    /// Rejects a request that needs the state. Returns whether the input was such a request.
    ///
    /// The leader could answer a command, but its caller must learn that it runs the wrong release.
    #[cold]
    pub(super) fn rejects_while_suspended(&mut self, input: &Input) -> bool {
        let needs_state = !matches!(input, Input::ChangeMembership { .. });
        let Some(request) = input.request().filter(|_| needs_state) else { return false };
        // A duplicate must not answer the earlier request with the same ID.
        if !self.requests.is_live(request) {
            let error = RequestError::Suspended(self.suspension.clone().unwrap_or_default());
            self.effects.late.push_back(Effect::Reply { request, result: Err(error) });
        }
        true
    }
}
