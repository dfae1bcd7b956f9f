//! Order of the outputs, and the time of the next wake-up (C10).

use alloc::vec::Vec;

use super::{Raft, Role, RoleState, hibernation::Phase, queue::Queue};
use crate::{Event, NodeId, Output, Term, Time};

/// Outputs that the driver has not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Outputs {
    /// Outputs in their final order. Inputs add only messages that need no durable write, because these come first in
    /// any case.
    pub(super) ready: Queue,
    /// Results of proposals and reads, and requests to the driver.
    pub(super) results: Queue,
    pub(super) events: Vec<Event>,
    /// Contents of the last [`Event::Role`].
    pub(super) reported_role: Option<(Role, Term, Option<NodeId>)>,
    /// Part of the state that inputs have changed since outputs were last computed. An input that only moves entries
    /// saves a look at everything else.
    pub(super) dirty: Dirty,
    /// Whether more than entries is in progress, so that each computation looks at everything. It follows from the rest
    /// of the state.
    pub(super) has_other_work: bool,
}

/// Part of the state that has to be looked at for new outputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Dirty {
    #[default]
    Nothing,
    /// An acknowledgement is the only possible output.
    Acknowledgement,
    /// Replication, commits and applying. Everything, if other work is in progress.
    Entries,
    Everything,
}

impl Raft {
    /// Returns the next action for the driver, or [`Output::Wake`] if there is none until the next input.
    #[inline]
    pub fn poll(&mut self) -> Output {
        if self.outputs.ready.restart_when_empty() {
            match core::mem::take(&mut self.outputs.dirty) {
                Dirty::Nothing => {}
                Dirty::Acknowledgement => self.acknowledge(),
                Dirty::Entries => self.compute_outputs(self.outputs.has_other_work),
                Dirty::Everything => self.compute_outputs(true),
            }
        }
        match self.outputs.ready.pop() {
            Some(output) => output,
            None => Output::Wake { at: self.wake_at() },
        }
    }

    /// Computes the outputs that follow from all inputs so far: messages that need no durable write, the write,
    /// acknowledgements, results, entries to apply, events. Without `everything`, it looks only at the work for
    /// entries.
    pub(super) fn compute_outputs(&mut self, everything: bool) {
        if self.fatal.is_none() {
            if self.hibernation.phase != Phase::Awake {
                self.review_hibernation();
            }
            if everything {
                self.report_damage();
                self.advance_rejoin();
                self.advance_campaign();
                self.delay_quorum();
            }
            self.advance_commit();
            if everything {
                // Another membership could need further responses to the same round.
                self.answer_round();
                self.advance_membership();
                self.advance_leader_reads();
                self.advance_follower_reads();
            }
            self.replicate();
            if everything {
                self.advance_caretaker();
                self.advance_transfer();
                self.advance_repair();
            }
            self.start_write();
            if everything {
                self.release_withheld();
            }
            self.acknowledge();
        }
        while let Some(output) = self.outputs.results.pop() {
            self.outputs.ready.push(output);
        }
        self.outputs.results.restart_when_empty();
        if self.fatal.is_none() {
            self.advance_apply();
            if everything {
                self.advance_install();
            }
        }
        if everything {
            self.report_role();
            self.report_membership();
            self.outputs.has_other_work = self.has_other_work();
        }
        if !self.outputs.events.is_empty() {
            self.outputs.events.drain(..).for_each(|event| self.outputs.ready.push(Output::Event(event)));
        }
        self.check_invariants();
    }

    /// Returns whether something other than entries waits for progress or time, so that new entries can have further
    /// consequences.
    pub(super) fn has_other_work(&self) -> bool {
        let membership = self.log.membership();
        let is_changing =
            membership.0 > self.reported_membership || membership.1.is_joint() || membership.1.has_pending_change();
        let has_role_work = match &self.role {
            RoleState::Follower => self.following.leader.is_none() || self.reads.count > 0,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => true,
            RoleState::Leader(leader) => {
                self.commit_index < leader.term_start
                    || leader.reads.count > 0
                    || leader.transfer.is_some()
                    || !membership.1.is_voter(self.config.id)
            }
        };
        has_role_work
            || is_changing
            || self.fatal.is_some()
            || self.is_rejoining
            || self.is_state_behind()
            || self.installing.is_some()
            || !self.repair.is_idle
            || !self.persistence.is_vote_durable()
            || !self.persistence.withheld.is_empty()
            || self.is_quorum_delayed()
    }

    fn report_role(&mut self) {
        let current = (self.role(), self.term, self.leader());
        if self.outputs.reported_role != Some(current) {
            self.outputs.reported_role = Some(current);
            let (role, term, leader) = current;
            self.outputs.events.push(Event::Role { role, term, leader });
        }
    }

    /// Reports that another membership, and perhaps another cluster format, is committed.
    fn report_membership(&mut self) {
        if self.log.membership().0 <= self.reported_membership {
            return;
        }
        let (index, membership) = self.log.membership_at(self.commit_index);
        if index > self.reported_membership {
            let format = membership.format;
            self.reported_membership = index;
            self.outputs.events.push(Event::MembershipCommitted { index });
            if format > self.reported_format {
                self.reported_format = format;
                self.outputs.events.push(Event::FormatCommitted { index, format });
            }
        }
    }

    /// Returns the time of the next timer.
    #[inline(always)]
    fn wake_at(&self) -> Option<Time> {
        if self.fatal.is_some() {
            return None;
        }
        let role = match &self.role {
            _ if self.hibernation.phase != Phase::Awake => self.hibernation_deadline(),
            RoleState::Leader(leader) => {
                let transfer = leader.transfer.as_ref().map_or(leader.quorum_deadline, |transfer| transfer.deadline);
                let role = leader.heartbeat_deadline.min(leader.quorum_deadline).min(transfer);
                let others = [self.commit_notice_deadline(), leader.reads.resend_at()];
                Some(others.into_iter().flatten().fold(role, Time::min))
            }
            _ if self.is_persisting_vote() => None,
            _ => Some(self.election_deadline),
        };
        [role, self.disk_deadline(), self.read_deadline(), self.repair.deadline].into_iter().flatten().min()
    }
}
