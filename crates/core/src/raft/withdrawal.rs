//! A replica that leaves the protocol to protect its data (C36).

use super::{Raft, hibernation::Phase, outputs::Dirty};
use crate::{Event, Index, NodeId, RejectReason, Time, Withdrawal};

impl Raft {
    /// Makes this replica ignore its peers until it is restarted. It no longer leads, campaigns, votes or acknowledges,
    /// and nothing replaces its log or its state. A second call has no effect.
    pub fn withdraw(&mut self, now: Time, reason: Withdrawal) {
        self.now = self.now.max(now);
        if self.withdrawal.is_some() || self.fatal.is_some() {
            return;
        }
        self.withdrawal = Some(reason);
        self.step_down(RejectReason::NotLeader { leader: None });
        self.fail_follower_reads(RejectReason::NoQuorum);
        self.following.leader = None;
        self.hibernation.phase = Phase::Awake;
        self.reset_election_timer();
        self.outputs.events.push(Event::Withdrew(reason));
        self.outputs.dirty = Dirty::Everything;
    }

    /// Returns why this replica has [withdrawn](Raft::withdraw), if it has.
    pub fn withdrawal(&self) -> Option<Withdrawal> {
        self.withdrawal
    }

    /// Handles proof that the leader of this term has another history.
    #[cold]
    pub(super) fn on_contradiction(&mut self, leader: NodeId, fault: &'static str) {
        self.report_fault(leader, fault);
        self.withdraw(self.now, Withdrawal::Contradicted { leader });
    }

    /// Returns whether the leader's read index contradicts this log. The leader has committed an entry of its own term
    /// at or before that index (C12).
    pub(super) fn contradicts_read_index(&self, index: Index) -> bool {
        index <= self.commit_index && self.log.term_at(self.commit_index).is_some_and(|term| term < self.term)
    }
}
