//! Safety rules of the protocol, each as one function.
//!
//! The simulator breaks most of them by a deliberate [`Bug`], to show that its checkers notice. Without the feature
//! `bugs`, `has_bug` is the constant `false`, and the compiler leaves only the rule.

use core::time::Duration;

use super::{Raft, RoleState, election::Campaign, leader::Leader};
use crate::{
    Body, Bug, Config, Entry, EntryBatch, HardState, Index, Membership, Message, NodeId, Outcome, RejectReason,
    SnapshotMeta, Term, Time, log::Log, quorum::Quorum,
};

/// Returns the quorum of `membership`, which comes into force after the quorum `before`.
pub(super) fn quorum_of(config: &Config, membership: &Membership, before: Option<&Quorum>) -> Quorum {
    let quorum = Quorum::new(membership);
    #[cfg(feature = "bugs")]
    let quorum = quorum.with_bug(config.bug, membership, before);
    #[cfg(not(feature = "bugs"))]
    let _ = (config, before);
    quorum
}

// Bugs that waste time or bandwidth. The server simulator injects them too, and is built without the feature `bugs`.
impl Raft {
    /// Injects such a bug. Has no effect without debug assertions.
    pub fn inject(&mut self, bug: Bug) {
        self.injected = Some(bug);
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        self.config.has_bug(bug) || cfg!(debug_assertions) && self.injected == Some(bug)
    }
}

// Elections.
impl Raft {
    /// Returns whether a log that ends with this entry is at least as up to date as this node's log (Raft §5.4.1).
    pub(super) fn is_up_to_date(&self, last_log_index: Index, last_log_term: Term) -> bool {
        (last_log_term, last_log_index) >= (self.log.last_term(), self.log.last_index())
            || self.config.has_bug(Bug::VoteForOlderLog)
    }

    /// Returns whether this node is the leader, or recently got a message from a leader other than `candidate` (C15).
    pub(super) fn has_other_leader(&self, candidate: NodeId) -> bool {
        match self.role {
            RoleState::Leader(_) => true,
            _ => {
                let is_alive = self.now.since(self.following.last_contact) < self.config.election_timeout_min
                    || self.is_hibernating()
                    || self.now < self.hibernation.trusted_until;
                self.following.leader.is_some_and(|leader| leader != candidate)
                    && is_alive
                    && !self.config.has_bug(Bug::BrokenPromise)
            }
        }
    }

    /// Returns whether a vote hold keeps this node from helping to elect `candidate` (C13). The leader that got the
    /// vote hold gives up its lease when it campaigns.
    pub(super) fn has_vote_hold_against(&self, candidate: NodeId) -> bool {
        let is_held = self.now < self.vote_hold.until && self.vote_hold.leader != Some(candidate);
        is_held && !self.config.has_bug(Bug::BrokenPromise)
    }

    /// Returns the term that a pre-vote asks for. The node enters it only as a candidate (thesis §9.6).
    pub(super) fn pre_vote_term(&mut self) -> Term {
        if self.config.has_bug(Bug::PreVoteRaisesTerm) {
            self.enter_term(self.term.next());
        }
        self.term.next()
    }

    /// Returns whether a candidate may request votes: its own vote and the log that it claims are durable (C5).
    pub(super) fn may_request_votes(&self) -> bool {
        let is_durable = self.persistence.is_vote_durable() && self.durable_index() >= self.log.last_index();
        is_durable || self.config.has_bug(Bug::CampaignBeforeDurable)
    }

    /// Records a response to this candidate. Only the first one of each voter counts.
    pub(super) fn record_vote(&mut self, from: NodeId, granted: bool) {
        let RoleState::Candidate(campaign) = &mut self.role else { return };
        if !self.config.has_bug(Bug::VoteCountedTwice) {
            return campaign.record(from, granted);
        }
        campaign.votes.push((from, granted));
        let grants = campaign.votes.iter().filter(|(_, granted)| *granted).count();
        if 2 * grants > self.quorum.voters().count() {
            self.become_leader();
        }
    }

    /// Starts the campaign that the leader requested. It still needs a majority of votes (C14).
    pub(super) fn start_requested_campaign(&mut self) {
        self.become_candidate(Campaign::by_transfer());
        if self.config.has_bug(Bug::LeadWithoutElection) {
            self.become_leader();
        }
    }

    /// Returns whether a message belongs to an earlier term.
    pub(super) fn is_stale(&self, message: &Message) -> bool {
        let is_accepted = match message.body {
            Body::RequestVoteResponse { .. } => self.config.has_bug(Bug::StaleVote),
            Body::HeartbeatResponse { .. } => self.config.has_bug(Bug::StaleEcho),
            _ => false,
        };
        message.term < self.term && !is_accepted
    }
}

// Log matching and commits.
impl Raft {
    /// Returns the first index at which this log conflicts with `run`. Only entries from there on may be truncated: a
    /// delayed request can be shorter than the log.
    #[inline]
    pub(super) fn first_conflict(&self, run: &EntryBatch) -> Option<Index> {
        let conflict = self.log.find_conflict(run);
        if self.config.has_bug(Bug::TruncateOnAppend) && run.first() <= self.log.last_index() {
            return conflict.or(Some(run.first()));
        }
        conflict
    }

    /// Records that the entries from `from` on were truncated: they are no longer durable, even if a write of them is
    /// pending (C4).
    pub(super) fn forget_written(&mut self, from: Index) {
        if self.config.has_bug(Bug::OldTicketAcknowledges) {
            return self.persistence.replace_from(from);
        }
        self.persistence.on_truncated(from);
    }

    /// Returns the part of the leader's commit index for which this log provably matches the leader's (C4).
    #[inline(always)]
    pub(super) fn matching_commit(&self, leader_commit: Index) -> Index {
        let is_unchecked = self.config.has_bug(Bug::CommitBeyondVerified);
        leader_commit.min(if is_unchecked { self.log.last_index() } else { self.following.verified })
    }

    /// Returns the index that a follower acknowledges: its log matches the leader's up to there, and is durable (C4).
    #[inline(always)]
    pub(super) fn acknowledged_index(&self) -> Index {
        self.following.verified.min(self.durable_index_unless(Bug::AcknowledgeUnwritten))
    }

    /// Returns the index up to which a leader counts its own log: only durable entries count.
    #[inline(always)]
    pub(super) fn own_match_index(&self) -> Index {
        self.durable_index_unless(Bug::CountUnwritten)
    }

    /// Returns whether a leader may commit up to `index`, which a majority holds: the entry has to be of its own term
    /// (Raft §5.4.2).
    #[inline(always)]
    pub(super) fn may_commit(&self, leader: &Leader, index: Index) -> bool {
        index >= leader.term_start || self.config.has_bug(Bug::OldTermCommitted)
    }

    /// Appends the first entry of a leader's term. Until it is committed, the leader does not know which earlier
    /// entries are (Raft §8).
    pub(super) fn append_noop(&mut self) {
        if self.config.has_bug(Bug::NoNoop) {
            return;
        }
        let run = EntryBatch::new(self.log.last_index().next(), self.term, [Entry::noop()]);
        if self.log.append(run).is_err() {
            unreachable!("a no-op contains no membership");
        }
    }

    /// Returns a heartbeat. Its commit index is at most the receiver's match index, because a heartbeat has no entries
    /// that the receiver could compare.
    pub(super) fn heartbeat(&self, round: u64, known_commit: Index) -> Body {
        let is_unchecked = self.config.has_bug(Bug::HeartbeatCommitUnchecked);
        Body::Heartbeat { round, leader_commit: if is_unchecked { self.commit_index } else { known_commit } }
    }

    /// Returns the outcome of proposals that are not committed when their leader steps down: they are in the log, and
    /// may still be committed (C21).
    pub(super) fn outcome_after_step_down(&self, reason: RejectReason) -> Outcome {
        if self.config.has_bug(Bug::UnknownIsRefused) { Outcome::Rejected(reason) } else { Outcome::Unknown }
    }

    #[inline(always)]
    fn durable_index_unless(&self, bug: Bug) -> Index {
        if self.config.has_bug(bug) { self.log.last_index() } else { self.durable_index() }
    }
}

/// Returns whether entries that were read from disk are still in the log, in which case they may be sent (C9).
pub(super) fn may_send(config: &Config, log: &Log, first: Index, entries: &[EntryBatch]) -> bool {
    log.holds(first, entries) || config.has_bug(Bug::UncheckedLogRead)
}

/// Returns the hard state that a write contains: all of it, so that no restart changes a vote (Raft §5.2).
#[inline(always)]
pub(super) fn stored_hard_state(config: &Config, last_log_term: Term, hard_state: HardState) -> HardState {
    if config.has_bug(Bug::VoteNotPersisted) {
        HardState { voted_for: None, ..hard_state }
    } else if config.has_bug(Bug::TermNotPersisted) {
        HardState { term: last_log_term, voted_for: None, ..hard_state }
    } else {
        hard_state
    }
}

// Reads and leases.
impl Raft {
    /// Returns whether a leader has committed an entry of its term. Before that, it may not know all committed entries
    /// (thesis §6.4).
    pub(super) fn may_answer_reads(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        self.commit_index >= leader.term_start || self.config.has_bug(Bug::ReadBeforeOwnCommit)
    }

    /// Returns whether a response belongs to the pending read request of this incarnation (C12, C24).
    pub(super) fn is_read_response(&self, from: NodeId, nonce: u64, sequence: u64) -> bool {
        let request = self.reads.request.as_ref();
        let is_match = request.is_some_and(|request| request.sequence == sequence && request.leader == from);
        nonce == self.config.seed && is_match || self.config.has_bug(Bug::UnmatchedReadAnswer)
    }

    /// Returns whether a leader has given up its lease: it transferred leadership, and the target may campaign at any
    /// time (C14).
    pub(super) fn is_lease_given_up(&self, leader: &Leader) -> bool {
        (leader.transfer.is_some() || leader.lease.is_void) && !self.config.has_bug(Bug::LeaseDuringTransfer)
    }
}

/// Returns the newest round that a majority of each half has answered (thesis §6.4).
pub(super) fn confirmed_round(config: &Config, quorum: &Quorum, leader: &Leader) -> u64 {
    if config.has_bug(Bug::ReadWithoutRound) {
        return u64::MAX;
    }
    quorum.reached(|id| match leader.peer_ref(id) {
        Some(peer) => peer.echoed_round,
        None if id == config.id => u64::MAX,
        None => 0,
    })
}

/// Returns the round that a heartbeat response confirms: the one that it names.
#[inline(always)]
pub(super) fn echoed_round(config: &Config, round: u64, newest: u64) -> u64 {
    if config.has_bug(Bug::StaleEcho) { newest } else { round }
}

/// Returns the end of a peer's vote hold. It counts from the start of the round, and is shortened by the clock drift
/// (C13).
pub(super) fn vote_hold_end(config: &Config, now: Time, sent_at: Time, duration: Duration) -> Time {
    let drift = if config.has_bug(Bug::LeaseWithoutDrift) { 0 } else { config.clock_drift_percent };
    let start = if config.has_bug(Bug::LeaseFromAnswer) { now } else { sent_at };
    start.plus(duration * (100 - drift) / 100)
}

/// Returns the time after its start for which a node neither votes nor campaigns: an earlier vote hold may last that
/// long (C13).
pub(super) fn vote_hold_after_start(config: &Config) -> Duration {
    if config.has_bug(Bug::ForgottenPromise) { Duration::ZERO } else { config.lease_duration }
}

// State machine and snapshots.
impl Raft {
    /// Returns the last index that may be applied: it is committed, and durable in this log (C7).
    #[inline(always)]
    pub(super) fn last_index_to_apply(&self) -> Index {
        self.commit_index.min(self.durable_index_unless(Bug::ApplyBeforeDurable))
    }

    /// Returns the last index that may be compacted as far as the state machine is concerned: it has to be flushed
    /// (C7).
    pub(super) fn last_index_to_compact(&self) -> Index {
        if self.config.has_bug(Bug::CompactUnflushed) { self.applying.applied } else { self.applying.flushed }
    }

    /// Returns whether the log continues a snapshot, and so must not be replaced by it (C8).
    pub(super) fn keeps_log(&self, meta: &SnapshotMeta) -> bool {
        self.log_covers(meta) && !self.config.has_bug(Bug::SnapshotOverNewerLog)
    }

    /// Returns the last index of a snapshot that may replace the state: the start of the log after it has to be durable
    /// (C8).
    pub(super) fn last_index_to_install(&self) -> Index {
        self.durable_index_unless(Bug::InstallBeforeBase)
    }
}

// Membership changes.
impl Raft {
    /// Returns whether a leader may begin another membership change (C16).
    pub(super) fn may_begin_change(&self, leader: &Leader) -> bool {
        !self.is_change_blocked(leader) || self.config.has_bug(Bug::TwoChangesAtOnce)
    }

    /// Returns whether a membership change has to wait for a leadership transfer: the target needs the whole log (C14).
    pub(super) fn is_change_paused(&self, leader: &Leader) -> bool {
        let is_transferring = leader.transfer.is_some() && !self.config.has_bug(Bug::ChangeDuringTransfer);
        is_transferring || self.is_standing_in()
    }

    /// Returns whether the quorum is that of the last membership in the log, which is in force even before it is
    /// committed (C16).
    pub(super) fn is_quorum_current(&self) -> bool {
        self.quorum.is_of(self.log.membership().1) || !self.config.is_correct()
    }

    /// Returns whether a bug delays each new quorum until its membership is committed.
    #[inline(always)]
    pub(super) fn is_quorum_delayed(&self) -> bool {
        self.config.has_bug(Bug::ChangeAtCommit)
    }

    /// Uses the quorum of the committed membership, if a bug delays it.
    #[inline(always)]
    pub(super) fn delay_quorum(&mut self) {
        if self.is_quorum_delayed() {
            self.quorum = Quorum::new(self.log.membership_at(self.commit_index).1);
        }
    }
}
