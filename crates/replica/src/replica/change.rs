//! Requests of operators: membership changes, and snapshots on demand.

use coracle_core::{Index, Input as RaftInput, MembershipChange, ProposalId, RejectReason};

use super::{Replica, proposals::Origin};
use crate::{Reply, RequestError, RequestId};

/// Operator requests that wait for a snapshot.
#[derive(Debug, Default)]
pub(super) struct SnapshotRequests {
    /// Requests that wait for the next snapshot.
    next: Vec<RequestId>,
    /// Requests that wait for the snapshot that is being taken.
    current: Vec<RequestId>,
    /// Request that only wants space back.
    reclaiming: Option<RequestId>,
}

impl SnapshotRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.next.is_empty()
    }

    /// Returns whether requests wait for the snapshot that is being taken.
    pub(super) fn has_current(&self) -> bool {
        !self.current.is_empty()
    }

    /// Assigns all requests to the snapshot that begins now. It covers everything that was submitted to the state
    /// machine.
    pub(super) fn begin(&mut self) {
        self.current.append(&mut self.next);
    }

    fn take_all(&mut self) -> Vec<RequestId> {
        self.begin();
        std::mem::take(&mut self.current)
    }
}

impl Replica {
    /// Passes a membership change to the core, which rejects it with the leader's ID if another node leads.
    pub(super) fn on_change_membership(&mut self, request: RequestId, change: MembershipChange) {
        if !self.admit(request, 1, 0) {
            return;
        }
        let id = ProposalId(self.proposals.proposed.push(Origin::Change(request)));
        self.step_core(RaftInput::ChangeMembership { id, change });
    }

    /// Takes a snapshot of the current state, and then compacts the log below its durable part.
    pub(super) fn on_take_snapshot(&mut self, request: RequestId) {
        if !self.admit(request, 1, 0) {
            return;
        }
        if self.is_behind_log() || self.submitted_index() == Index::ZERO {
            return self.reply(request, Err(RequestError::Rejected(RejectReason::Busy)));
        }
        self.compaction.requests.next.push(request);
        self.compaction.mark_due();
    }

    /// Marks the upcoming [`Input::TakeSnapshot`](crate::Input::TakeSnapshot) with ID `request` as a request to reclaim
    /// disk space.
    ///
    /// Such a request compacts the log further than usual. A durable state is only flushed, because a snapshot would
    /// double its disk usage.
    pub fn reclaim_with(&mut self, request: RequestId) {
        self.compaction.requests.reclaiming = Some(request);
    }

    /// Starts the work for the waiting requests.
    pub(super) fn serve_snapshot_requests(&mut self) {
        let requests = &self.compaction.requests;
        let is_reclaiming = requests.reclaiming.is_some_and(|request| requests.next.contains(&request));
        if is_reclaiming && requests.next.len() == 1 && self.compaction.is_durable && !self.is_snapshot_oversized() {
            self.compaction.requests.begin();
            self.flush_state();
        } else {
            self.take_snapshot();
        }
        self.compaction.is_shrinking = is_reclaiming && !self.compaction.is_idle() && self.options.compaction.is_none();
    }

    /// Replies to the requests whose snapshot is stored. The snapshot covers `index`.
    pub(super) fn answer_snapshot_requests(&mut self, index: Index) {
        for request in std::mem::take(&mut self.compaction.requests.current) {
            self.reply(request, Ok(Reply { data: bytes::Bytes::new(), index }));
        }
    }

    /// Fails all requests for a snapshot.
    pub(super) fn fail_snapshot_requests(&mut self, error: &RequestError) {
        self.compaction.keeps_log = false;
        for request in self.compaction.requests.take_all() {
            self.reply(request, Err(error.clone()));
        }
    }
}
