//! Campaigns and votes (Raft §5.2, §5.4.1; thesis §9.6).

use alloc::vec::Vec;
use core::time::Duration;

use super::{Raft, RoleState, outputs::Dirty};
use crate::{Body, Config, ConfigError, Index, NodeId, Rng, Term, Time, quorum::Tally};

/// Campaign of this node, with the responses so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Campaign {
    /// Votes in the order of their arrival.
    pub(super) votes: Vec<(NodeId, bool)>,
    /// Whether the leader requested the campaign (C14).
    pub(super) is_transfer: bool,
    /// Whether the vote requests were sent. Those of a candidate wait for a durable write (C5).
    pub(super) is_requested: bool,
}

impl Campaign {
    /// Creates a campaign that the leader requested.
    pub(super) fn by_transfer() -> Campaign {
        Campaign { is_transfer: true, ..Campaign::default() }
    }

    /// Records the first response of a voter, and ignores later ones.
    pub(super) fn record(&mut self, voter: NodeId, granted: bool) {
        if self.vote_of(voter).is_none() {
            self.votes.push((voter, granted));
        }
    }

    fn vote_of(&self, voter: NodeId) -> Option<bool> {
        self.votes.iter().find(|(id, _)| *id == voter).map(|(_, granted)| *granted)
    }
}

/// Range of election timeouts in nanoseconds. It saves the conversion from `Duration` for each message of a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    min: u64,
    span: u64,
}

impl Timeouts {
    pub(super) fn new(config: &Config) -> Timeouts {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let min = nanos(config.election_timeout_min);
        let max = nanos(config.election_timeout_max);
        Timeouts { min, span: max - min }
    }

    pub(super) fn random_deadline(self, rng: &mut Rng, now: Time) -> Time {
        Time(now.0.saturating_add(self.min).saturating_add(rng.below(self.span)))
    }

    /// Returns a deadline with only the random part of a timeout.
    pub(super) fn random_delay(self, rng: &mut Rng, from: Time) -> Time {
        Time(from.0.saturating_add(rng.below(self.span)))
    }
}

impl Raft {
    /// Changes the heartbeat interval and the election timeout range. Running timers are shortened to fit the new
    /// values.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the values conflict with each other or with another option.
    pub fn set_timeouts(
        &mut self,
        heartbeat_interval: Duration,
        election_timeout_min: Duration,
        election_timeout_max: Duration,
    ) -> Result<(), ConfigError> {
        let config = Config { heartbeat_interval, election_timeout_min, election_timeout_max, ..self.config.clone() };
        config.validate()?;
        self.timeouts = Timeouts::new(&config);
        self.config = config;
        // Running timers are not restarted: frequent calls would otherwise keep this node from campaigning.
        let election_deadline = self.timeouts.random_deadline(&mut self.rng, self.now);
        self.election_deadline = self.election_deadline.min(election_deadline);
        if let RoleState::Leader(leader) = &mut self.role {
            let heartbeat_deadline = self.now.next_multiple_of(heartbeat_interval);
            leader.heartbeat_deadline = leader.heartbeat_deadline.min(heartbeat_deadline);
            leader.quorum_deadline = leader.quorum_deadline.min(self.now.plus(election_timeout_max));
        }
        self.outputs.dirty = Dirty::Everything;
        Ok(())
    }

    #[inline]
    pub(super) fn reset_election_timer(&mut self) {
        self.election_deadline = self.timeouts.random_deadline(&mut self.rng, self.now);
        if self.is_weakened() {
            // A weakened node lets the others campaign first. It still campaigns if none of them is elected.
            let delay = self.weakened_until.since(self.now).min(self.config.election_timeout_max.saturating_mul(3));
            self.election_deadline = self.election_deadline.plus(delay);
        }
    }

    pub(super) fn on_election_timeout(&mut self) {
        self.reset_election_timer();
        self.following.leader = None;
        if !self.may_campaign() && !self.should_be_caretaker() {
            self.role = RoleState::Follower;
            return self.seek_leader();
        }
        let next_term = self.pre_vote_term();
        let mut campaign = Campaign::default();
        campaign.record(self.config.id, true);
        self.role = RoleState::PreCandidate(campaign);
        let last_log_index = self.log.last_index();
        let last_log_term = self.log.last_term();
        let peers: Vec<NodeId> = self.quorum.voters().filter(|id| *id != self.config.id).collect();
        for to in peers {
            let body = Body::PreVote { next_term, last_log_index, last_log_term };
            // A pre-vote claims nothing that has to be durable.
            self.send_at_once(to, body);
        }
        self.count_pre_votes();
    }

    /// Returns whether the log still holds what this node has acknowledged. Otherwise it must not vote (C19, C32).
    pub(super) fn has_whole_log(&self) -> bool {
        !self.is_repairing() && !self.is_rejoining
    }

    /// Answers a pre-vote without any change of the term or the vote.
    ///
    /// Two nodes whose pre-votes cross would both campaign and split the vote, which is likely across long distances.
    /// The one with the older log, or else the higher ID, therefore gives way.
    pub(super) fn on_pre_vote(&mut self, from: NodeId, next_term: Term, last_log_index: Index, last_log_term: Term) {
        let granted = next_term > self.term
            && !self.has_other_leader(from)
            && !self.has_vote_hold_against(from)
            && self.has_whole_log()
            && self.is_up_to_date(last_log_index, last_log_term);
        let body = Body::PreVoteResponse { next_term, granted };
        if granted {
            let has_same_log = (last_log_term, last_log_index) == (self.log.last_term(), self.log.last_index());
            if matches!(self.role, RoleState::PreCandidate(_)) && (!has_same_log || from < self.config.id) {
                self.role = RoleState::Follower;
            }
            self.send_at_once(from, body);
        } else {
            // A rejection contains this node's term, which the sender may adopt. The term therefore has to be durable.
            self.send(from, body);
        }
    }

    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, next_term: Term, granted: bool) {
        let RoleState::PreCandidate(campaign) = &mut self.role else { return };
        if next_term == self.term.next() {
            campaign.record(from, granted);
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        let RoleState::PreCandidate(campaign) = &self.role else { return };
        match self.quorum.tally(|id| campaign.vote_of(id)) {
            Tally::Won => self.become_candidate(Campaign::default()),
            Tally::Lost => self.role = RoleState::Follower,
            Tally::Undecided => {}
        }
    }

    pub(super) fn become_candidate(&mut self, campaign: Campaign) {
        self.enter_term(self.term.next());
        self.voted_for = Some(self.config.id);
        self.persistence.on_voted();
        self.following.leader = None;
        self.role = RoleState::Candidate(campaign);
        self.reset_election_timer();
    }

    pub(super) fn on_request_vote(
        &mut self,
        from: NodeId,
        last_log_index: Index,
        last_log_term: Term,
        is_transfer: bool,
    ) {
        let is_free = match self.voted_for {
            Some(voted_for) => voted_for == from,
            // A leader that requests a campaign has given up its lease.
            None => self.leader().is_none() && (is_transfer || !self.has_vote_hold_against(from)),
        };
        let granted = is_free && self.has_whole_log() && self.is_up_to_date(last_log_index, last_log_term);
        if granted {
            if self.voted_for.is_none() {
                self.voted_for = Some(from);
                self.persistence.on_voted();
            }
            self.reset_election_timer();
        }
        self.send(from, Body::RequestVoteResponse { granted });
    }

    pub(super) fn on_request_vote_response(&mut self, from: NodeId, granted: bool) {
        let RoleState::Candidate(campaign) = &self.role else { return };
        if campaign.is_requested {
            self.record_vote(from, granted);
            self.count_votes();
        }
    }

    pub(super) fn count_votes(&mut self) {
        let RoleState::Candidate(campaign) = &self.role else { return };
        match self.quorum.tally(|id| campaign.vote_of(id)) {
            Tally::Won => self.become_leader(),
            Tally::Lost => self.role = RoleState::Follower,
            Tally::Undecided => {}
        }
    }

    /// Enters a later term, in which this node has not voted yet.
    pub(super) fn enter_term(&mut self, term: Term) {
        assert!(term > self.term, "terms only grow");
        self.term = term;
        self.leaderless_terms = self.leaderless_terms.saturating_add(1);
        self.voted_for = None;
        self.persistence.on_term_changed();
        self.following.on_term_changed(self.commit_index);
    }

    /// Becomes a follower in a later term.
    pub(super) fn become_follower(&mut self, term: Term) {
        self.step_down(crate::RejectReason::NotLeader { leader: None });
        self.enter_term(term);
    }
}
