//! Requests from a leader (Raft §5.3).

use super::{Raft, RoleState, hibernation::Phase};
use crate::{AppendResult, Body, EntryBatch, EntryBatches, Event, Fatal, Index, NodeId, Term, Time};

/// State of a follower for the current term.
#[derive(Clone, Debug)]
pub(super) struct Following {
    /// Leader of the current term, if known. It is never this node.
    pub(super) leader: Option<NodeId>,
    /// Former leader of the current term, if it has stepped down.
    pub(super) resigned: Option<NodeId>,
    /// Time of the last message from a leader, or of this node's start.
    pub(super) last_contact: Time,
    /// Highest index up to which this log provably matches the leader's of this term (C4). At least the commit index.
    pub(super) verified: Index,
    /// Whether the leader waits for an acknowledgement.
    pub(super) is_ack_requested: bool,
    /// Last index that was acknowledged to the leader of this term.
    pub(super) acknowledged: Index,
}

impl Following {
    pub(super) fn new(commit_index: Index, last_contact: Time) -> Following {
        Following {
            leader: None,
            resigned: None,
            last_contact,
            verified: commit_index,
            is_ack_requested: false,
            acknowledged: Index::ZERO,
        }
    }

    pub(super) fn on_term_changed(&mut self, commit_index: Index) {
        *self = Following::new(commit_index, self.last_contact);
    }
}

impl Raft {
    /// Records that the leader stepped down: it requested a pre-vote in its own term, and cannot lead this term again.
    /// Its earlier messages may still arrive, and must not keep other nodes from campaigning.
    pub(super) fn note_resignation(&mut self, from: NodeId, term: Term) {
        if term == self.term && self.following.leader == Some(from) {
            self.following.leader = None;
            self.following.resigned = Some(from);
        }
    }

    /// Accepts the sender of a leader's message as the leader of this term. Returns false if another node is the
    /// leader, or if the sender has stepped down.
    #[inline(always)]
    pub(super) fn accept_leader(&mut self, from: NodeId) -> bool {
        match (&self.role, self.following.leader) {
            _ if self.following.resigned == Some(from) => return false,
            (RoleState::Leader(_), _) => {
                self.report_fault(from, "two leaders in the same term");
                return false;
            }
            (_, Some(leader)) if leader != from => {
                self.report_fault(from, "two leaders in the same term");
                return false;
            }
            _ => {}
        }
        if !matches!(self.role, RoleState::Follower) {
            self.role = RoleState::Follower;
        }
        self.following.leader = Some(from);
        self.following.last_contact = self.now;
        self.leaderless_terms = 0;
        self.hibernation.phase = Phase::Awake;
        self.reset_election_timer();
        true
    }

    #[inline(always)]
    pub(super) fn on_append_entries(
        &mut self,
        from: NodeId,
        prev_log_index: Index,
        prev_log_term: Term,
        leader_commit: Index,
        entries: EntryBatches,
    ) {
        let end = entries.last().map_or(prev_log_index, EntryBatch::last);
        let is_whole = if self.is_next(prev_log_index, prev_log_term, &entries) {
            entries.into_iter().next().is_none_or(|run| self.append_next(run))
        } else {
            if let Some(fault) = self.find_entries_fault(prev_log_index, prev_log_term, &entries) {
                return self.report_fault(from, fault);
            }
            if self.entries_contradict_committed(prev_log_index, prev_log_term, &entries) {
                return self.on_contradiction(from, "entries that conflict with committed entries");
            }
            // Each leader has all committed entries (Raft §5.4.3), so the check can only fail after them.
            if prev_log_index > self.commit_index && self.log.term_at(prev_log_index) != Some(prev_log_term) {
                return self.reject_entries(from, prev_log_index, prev_log_term);
            }
            self.take_missing(from, &entries);
            self.append_missing(entries)
        };
        if !is_whole {
            return self.report_fault(from, "an invalid membership");
        }
        self.following.verified = self.following.verified.max(end);
        self.following.is_ack_requested = true;
        self.update_commit(leader_commit);
    }

    /// Returns whether the entries are a single run right after this log. Nearly all requests are, and they need
    /// neither a comparison nor a truncation.
    #[inline(always)]
    fn is_next(&self, prev: Index, prev_term: Term, entries: &[EntryBatch]) -> bool {
        let [run] = entries else { return false };
        prev == self.log.last_index()
            && prev_term == self.log.last_term()
            && run.first() == prev.next()
            && (prev_term..=self.term).contains(&run.term())
            && run.last() <= Index::MAX
    }

    /// Appends a run right after this log. Returns false if a membership in it is invalid.
    #[inline]
    fn append_next(&mut self, run: EntryBatch) -> bool {
        let membership = run.may_hold_membership().then(|| self.log.membership().0);
        let is_whole = self.log.append(run).is_ok();
        if membership.is_some_and(|before| before != self.log.membership().0) {
            self.on_membership_changed();
        }
        is_whole
    }

    /// Returns a description of the fault if no correct leader sends these entries: they have gaps or falling terms.
    fn find_entries_fault(&self, prev: Index, prev_term: Term, entries: &[EntryBatch]) -> Option<&'static str> {
        if let Some(first) = entries.first() {
            let follows = entries.windows(2).all(|pair| pair[1].follows(&pair[0]));
            if first.first() != prev.next() || first.term() < prev_term || !follows {
                return Some("entries with gaps or decreasing terms");
            }
        }
        if entries.last().is_some_and(|run| run.term() > self.term || run.last() > Index::MAX) {
            return Some("entries from a future term or out of range");
        }
        None
    }

    fn entries_contradict_committed(&self, prev: Index, prev_term: Term, entries: &[EntryBatch]) -> bool {
        // The term of the base is known, and the terms after it are not lower.
        let committed_part = |run: &EntryBatch| run.slice(self.log.base().index, self.commit_index);
        self.contradicts_committed(prev, prev_term)
            || entries.iter().filter_map(committed_part).any(|run| self.log.find_conflict(&run).is_some())
    }

    /// Appends the entries that this log lacks. It truncates the log only at a conflict, so that a delayed, shorter
    /// request deletes nothing. Returns false if a membership is invalid. The entries before it are appended.
    fn append_missing(&mut self, entries: EntryBatches) -> bool {
        let mut is_membership_changed = false;
        let mut is_whole = true;
        for run in entries {
            let Some(run) = run.into_slice(self.commit_index.next(), Index(u64::MAX)) else { continue };
            let Some(from) = self.first_conflict(&run) else { continue };
            let membership = self.log.membership().0;
            if from <= self.log.last_index() {
                self.truncate(from);
                is_membership_changed |= membership >= from;
            }
            is_whole = run.into_slice(from, Index(u64::MAX)).is_none_or(|missing| self.log.append(missing).is_ok());
            is_membership_changed |= self.log.membership().0 != membership;
            if !is_whole {
                break;
            }
        }
        if is_membership_changed {
            self.on_membership_changed();
        }
        is_whole
    }

    /// Deletes uncommitted entries.
    fn truncate(&mut self, from: Index) {
        assert!(from > self.commit_index, "only uncommitted entries are truncated");
        self.outputs.events.push(Event::Truncated { from, last: self.log.last_index() });
        self.log.truncate(from);
        self.forget_written(from);
        self.repair.on_truncated(from);
        self.following.verified = self.following.verified.min(from.prev());
    }

    /// Sends the leader an index at which the logs may match, skipping whole terms (Raft §5.3, last paragraphs).
    fn reject_entries(&mut self, from: NodeId, prev_log_index: Index, prev_log_term: Term) {
        let hint_index = self.log.find_conflict_by_term(prev_log_index.prev(), prev_log_term).max(self.commit_index);
        let hint_term = self.log.term_at(hint_index).unwrap_or_default();
        let result = AppendResult::Rejected { prev_log_index, hint_index, hint_term };
        let needs_snapshot = self.needs_snapshot();
        self.send(from, Body::AppendEntriesResponse { result, needs_snapshot });
    }

    #[inline(always)]
    pub(super) fn on_heartbeat(&mut self, from: NodeId, round: u64, leader_commit: Index) {
        if leader_commit > self.log.last_index() {
            // The leader sends only what this node acknowledged in this term, so this log has lost entries (C20).
            let last_index = self.log.last_index();
            return self.stop(Fatal::LostLog { acknowledged: leader_commit, last_index });
        }
        // This node acknowledged these entries to the leader in this term, perhaps before a restart. The logs match up
        // to there.
        self.following.verified = self.following.verified.max(leader_commit);
        self.update_commit(leader_commit);
        if round > 0 {
            let promise = self.hold_vote(from);
            self.send(from, Body::HeartbeatResponse { round, promise });
            self.report_standing(from);
            if self.needs_snapshot() {
                self.request_ack();
            }
        }
    }

    /// Commits what the leader has committed, as far as this log provably matches the leader's (C4).
    pub(super) fn update_commit(&mut self, leader_commit: Index) {
        self.commit_index = self.commit_index.max(self.matching_commit(leader_commit));
        self.following.verified = self.following.verified.max(self.commit_index);
    }

    /// Makes the next outputs contain an acknowledgement to the leader, as soon as there is something to acknowledge.
    pub(super) fn request_ack(&mut self) {
        self.following.is_ack_requested = true;
    }

    /// Sends a requested acknowledgement if it has something new for the leader (C4).
    #[inline]
    pub(super) fn acknowledge(&mut self) {
        if self.following.is_ack_requested {
            self.send_ack();
        }
    }

    fn send_ack(&mut self) {
        let Some(leader) = self.following.leader else { return };
        let verified = self.following.verified;
        let index = self.acknowledged_index();
        if index < verified && index <= self.following.acknowledged {
            return;
        }
        self.following.acknowledged = index;
        self.following.is_ack_requested = index < verified;
        let needs_snapshot = self.needs_snapshot();
        let result = AppendResult::Matched { index };
        self.send(leader, Body::AppendEntriesResponse { result, needs_snapshot });
    }
}
