//! Linearizable reads in rounds (C12; thesis §6.4).

use alloc::{collections::VecDeque, vec::Vec};
use core::time::Duration;

use super::{Raft, RoleState, outputs::Dirty, rules};
use crate::{Body, Bug, Index, NodeId, Output, ReadId, RejectReason, Time};

/// A round is quick if a majority answers it within the heartbeat interval divided by this number.
const QUICK_DIVISOR: u32 = 8;

/// Pending reads of a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct LeaderReads {
    /// Reads that wait for the next round.
    pub(super) arrived: Vec<ReadOrigin>,
    /// Reads in the current round: the round's number, and the commit index at its start.
    pub(super) in_round: VecDeque<(u64, Index, ReadOrigin)>,
    /// Number of this node's reads and of the peers' requests.
    pub(super) count: usize,
    /// Peers that get the next rounds: those that were the first to confirm a quick round. Empty for all peers.
    /// `None` if there was no quick round since the last heartbeat, so that all peers get the next one.
    pub(super) receivers: Option<Vec<NodeId>>,
    /// Time until which the current round is quick.
    pub(super) quick_until: Time,
    /// No round starts before this index is committed. See [`Raft::delay_reads`].
    pub(super) delayed_until: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ReadOrigin {
    Local { first: ReadId, count: u32 },
    Peer { id: NodeId, nonce: u64, sequence: u64 },
}

impl ReadOrigin {
    /// Returns the peer that has requested the read.
    fn peer(&self) -> Option<NodeId> {
        if let ReadOrigin::Peer { id, .. } = self { Some(*id) } else { None }
    }

    fn count(self) -> usize {
        match self {
            ReadOrigin::Local { count, .. } => count as usize,
            ReadOrigin::Peer { .. } => 1,
        }
    }
}

impl LeaderReads {
    fn push(&mut self, origin: ReadOrigin) {
        self.count += origin.count();
        self.arrived.push(origin);
    }

    /// Returns the number of the current round.
    pub(super) fn open_round(&self) -> Option<u64> {
        self.in_round.front().map(|(round, ..)| *round)
    }

    /// Returns whether rounds go only to some peers.
    #[inline]
    fn is_limited(&self) -> bool {
        self.receivers.as_ref().is_some_and(|receivers| !receivers.is_empty())
    }

    /// Returns whether rounds go to this peer, but not to all.
    pub(super) fn needs(&self, peer: NodeId) -> bool {
        self.receivers.as_ref().is_some_and(|receivers| receivers.contains(&peer))
    }

    /// Returns the time at which the current round goes to all peers, unless it did so at first.
    #[inline]
    pub(super) fn resend_at(&self) -> Option<Time> {
        (self.is_limited() && !self.in_round.is_empty()).then_some(self.quick_until)
    }

    /// Lets the next round show again which peers are the fastest.
    pub(super) fn forget_receivers(&mut self) {
        self.receivers = None;
        // A response to the current round shows nothing, because the round may not have gone to all peers.
        self.quick_until = Time::ZERO;
    }

    /// Removes all reads and returns those of this node. The peers repeat their requests.
    pub(super) fn take_local(&mut self) -> impl Iterator<Item = (ReadId, u32)> {
        self.count = 0;
        let in_round = core::mem::take(&mut self.in_round).into_iter().map(|(_, _, origin)| origin);
        let arrived = core::mem::take(&mut self.arrived);
        in_round.chain(arrived).filter_map(|origin| match origin {
            ReadOrigin::Local { first, count } => Some((first, count)),
            ReadOrigin::Peer { .. } => None,
        })
    }
}

/// Pending reads of a follower.
#[derive(Clone, Debug, Default)]
pub(super) struct FollowerReads {
    /// Reads that wait for the next request.
    pub(super) arrived: Vec<(ReadId, u32)>,
    pub(super) request: Option<ReadRequest>,
    /// Number of the last request.
    pub(super) last_sequence: u64,
    /// Time that the last answered request took.
    pub(super) answer_time: Duration,
    pub(super) count: usize,
}

/// Request to the leader for a read index.
#[derive(Clone, Debug)]
pub(super) struct ReadRequest {
    pub(super) sequence: u64,
    pub(super) leader: NodeId,
    pub(super) reads: Vec<(ReadId, u32)>,
    pub(super) sent_at: Time,
    /// Time of the first request for these reads.
    pub(super) first_sent_at: Time,
}

impl Raft {
    /// Returns whether this leader has a read round in progress and no reads queued for the next one. A driver can hold
    /// back new reads until the round finishes, since their round could not start any earlier.
    pub fn is_in_last_read_round(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        leader.reads.open_round().is_some() && leader.reads.arrived.is_empty()
    }

    /// Makes this leader's next reads, and its followers', wait until `index` is committed, so that they see that
    /// entry. A later call replaces the index, and the delay ends with the term.
    pub fn delay_reads(&mut self, index: Index) {
        if let RoleState::Leader(leader) = &mut self.role {
            leader.reads.delayed_until = index;
            self.outputs.dirty = Dirty::Everything;
        }
    }

    fn are_reads_delayed(&self) -> bool {
        matches!(&self.role, RoleState::Leader(leader) if self.commit_index < leader.reads.delayed_until)
    }

    pub(super) fn on_read(&mut self, first: ReadId, count: u32, is_lease: bool) {
        if count == 0 {
            return;
        }
        self.note_request();
        if self.is_standing_in() {
            let reason = RejectReason::NotLeader { leader: None };
            return self.outputs.results.push(Output::ReadFailed { first, count, reason });
        }
        if is_lease && self.has_lease() && !self.are_reads_delayed() {
            let index = self.commit_index;
            return self.outputs.results.push(Output::ReadReady { first, count, index });
        }
        let reads_max = self.config.reads_max;
        let hint = self.leader();
        let reason = match &mut self.role {
            RoleState::Leader(leader) if leader.reads.count + count as usize <= reads_max => {
                return leader.reads.push(ReadOrigin::Local { first, count });
            }
            _ if hint.is_none() => RejectReason::NotLeader { leader: None },
            RoleState::Follower if self.reads.count + count as usize <= reads_max => {
                self.reads.count += count as usize;
                return self.reads.arrived.push((first, count));
            }
            _ => RejectReason::Busy,
        };
        self.outputs.results.push(Output::ReadFailed { first, count, reason });
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, nonce: u64, sequence: u64) {
        self.note_request();
        let reads_max = self.config.reads_max;
        let is_standing_in = self.is_standing_in();
        match &mut self.role {
            RoleState::Leader(leader) if leader.reads.count < reads_max && !is_standing_in => {
                leader.reads.push(ReadOrigin::Peer { id: from, nonce, sequence });
            }
            _ => self.send(from, Body::ReadIndexResponse { nonce, sequence, index: None }),
        }
    }

    /// Starts a round for the reads that have arrived.
    /// There is one round at a time. Reads that arrive during a round share the next one.
    pub(super) fn advance_leader_reads(&mut self) {
        if !self.may_answer_reads() || self.are_reads_delayed() {
            return;
        }
        let RoleState::Leader(leader) = &mut self.role else { return };
        if !leader.reads.in_round.is_empty() || leader.reads.arrived.is_empty() {
            return;
        }
        let round = leader.round + 1;
        let commit_index = self.commit_index;
        let arrived = core::mem::take(&mut leader.reads.arrived);
        let mut receivers = leader.reads.receivers.clone().unwrap_or_default();
        if !receivers.is_empty() {
            // A peer that reads also needs the commit index, which comes with the round.
            receivers.extend(arrived.iter().filter_map(ReadOrigin::peer));
        }
        leader.reads.in_round.extend(arrived.into_iter().map(|origin| (round, commit_index, origin)));
        leader.reads.quick_until = self.now.plus(self.config.heartbeat_interval / QUICK_DIVISOR);
        self.send_round(&receivers);
        // The only voter needs no responses.
        self.answer_round();
    }

    /// Limits the next rounds to the fastest peers, if a response has just confirmed a quick round.
    pub(super) fn limit_receivers(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(round) = leader.reads.open_round()
            && leader.reads.receivers.is_none()
            && self.now < leader.reads.quick_until
            && rules::confirmed_round(&self.config, &self.quorum, leader) >= round
        {
            let has_confirmed = |id: &NodeId| leader.peer_ref(*id).is_some_and(|peer| peer.echoed_round >= round);
            leader.reads.receivers = Some(self.quorum.voters().filter(has_confirmed).collect());
        }
    }

    /// If rounds go only to some peers, lets them go to all until the next heartbeat, including the current one if it
    /// is not confirmed yet.
    pub(super) fn include_all_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if !leader.reads.is_limited() {
            return;
        }
        leader.reads.receivers = Some(Vec::new());
        if leader.reads.open_round() > Some(rules::confirmed_round(&self.config, &self.quorum, leader)) {
            self.send_round(&[]);
        }
    }

    /// Answers the reads of the current round if a majority has responded.
    pub(super) fn answer_round(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if leader.reads.in_round.is_empty() {
            return;
        }
        let confirmed = rules::confirmed_round(&self.config, &self.quorum, leader);
        let mut answers = Vec::new();
        while let Some((round, index, origin)) = leader.reads.in_round.front().copied()
            && round <= confirmed
        {
            leader.reads.in_round.pop_front();
            leader.reads.count -= origin.count();
            match origin {
                ReadOrigin::Local { first, count } => {
                    self.outputs.results.push(Output::ReadReady { first, count, index });
                }
                ReadOrigin::Peer { id, nonce, sequence } => answers.push((id, nonce, sequence, index)),
            }
        }
        for (to, nonce, sequence, index) in answers {
            if let RoleState::Leader(leader) = &mut self.role
                && let Some(peer) = leader.peer(to)
            {
                peer.read_index = index;
            }
            self.send(to, Body::ReadIndexResponse { nonce, sequence, index: Some(index) });
        }
    }

    /// Sends a request for new reads to the leader. Reads fail if their leader is gone.
    pub(super) fn advance_follower_reads(&mut self) {
        let leader = if self.is_leader() { None } else { self.following.leader };
        let is_other = |request: &ReadRequest| Some(request.leader) != leader;
        if leader.is_none() || self.reads.request.as_ref().is_some_and(is_other) {
            self.fail_follower_reads(RejectReason::NotLeader { leader: self.leader() });
        }
        if let Some(leader) = leader
            && self.reads.request.is_none()
            && !self.reads.arrived.is_empty()
        {
            let reads = core::mem::take(&mut self.reads.arrived);
            self.reads.last_sequence += 1;
            self.request_index(leader, reads, self.now);
        }
    }

    fn request_index(&mut self, leader: NodeId, reads: Vec<(ReadId, u32)>, first_sent_at: Time) {
        let sequence = self.reads.last_sequence;
        self.reads.request = Some(ReadRequest { sequence, leader, reads, sent_at: self.now, first_sent_at });
        self.send(leader, Body::ReadIndex { nonce: self.config.seed, sequence });
    }

    pub(super) fn on_read_index_response(&mut self, from: NodeId, nonce: u64, sequence: u64, index: Option<Index>) {
        if !self.is_read_response(from, nonce, sequence) {
            return;
        }
        if index.is_some_and(|index| self.contradicts_read_index(index)) {
            return self.on_contradiction(from, "a read index that conflicts with committed entries");
        }
        let Some(request) = self.reads.request.take() else { return };
        self.reads.answer_time = self.now.since(request.first_sent_at);
        for (first, count) in request.reads {
            self.reads.count -= count as usize;
            self.outputs.results.push(match index {
                Some(index) => Output::ReadReady { first, count, index },
                None => {
                    let reason = RejectReason::NotLeader { leader: self.following.leader };
                    Output::ReadFailed { first, count, reason }
                }
            });
        }
    }

    /// Returns the time at which an unanswered request is repeated. A needless repetition starts a round at the
    /// leader, which the next read would have to wait for.
    #[inline]
    pub(super) fn read_deadline(&self) -> Option<Time> {
        let request = self.reads.request.as_ref()?;
        let expected = self.reads.answer_time.saturating_mul(2).min(self.config.election_timeout_max);
        Some(request.sent_at.plus(expected.max(self.config.heartbeat_interval * 2)))
    }

    /// Repeats an unanswered request under the same number, so that a late answer still counts. The reads fail after
    /// two maximum election timeouts, or later on a slow disk.
    pub(super) fn check_follower_reads(&mut self) {
        if self.read_deadline().is_none_or(|deadline| self.now < deadline) {
            return;
        }
        let Some(request) = self.reads.request.take() else { return };
        // A new leader answers only after it has committed an entry.
        let timeout = self.stretch(self.config.election_timeout_max.saturating_mul(2));
        if self.now.since(request.first_sent_at) < timeout {
            self.reads.last_sequence += u64::from(self.has_bug(Bug::LateReadAnswerIgnored));
            return self.request_index(request.leader, request.reads, request.first_sent_at);
        }
        for (first, count) in request.reads {
            self.reads.count -= count as usize;
            self.outputs.results.push(Output::ReadFailed { first, count, reason: RejectReason::NoQuorum });
        }
    }

    pub(super) fn fail_follower_reads(&mut self, reason: RejectReason) {
        let requested = self.reads.request.take().map(|request| request.reads).unwrap_or_default();
        for (first, count) in requested.into_iter().chain(core::mem::take(&mut self.reads.arrived)) {
            self.outputs.results.push(Output::ReadFailed { first, count, reason });
        }
        self.reads.count = 0;
    }
}
