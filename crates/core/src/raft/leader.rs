//! Start and end of leadership, heartbeats, and quorum check (Raft §5.2, §8; thesis §6.2).

use alloc::{collections::VecDeque, vec::Vec};
use core::time::Duration;

use super::{
    Progress, Raft, RoleState,
    hibernation::Phase,
    lease::Lease,
    promotion::Promotion,
    proposals::ProposalBatch,
    reads::LeaderReads,
    replication::{MemberStatus, Peer},
    transfer::Transfer,
};
use crate::{CalledOff, Index, NodeId, Output, RejectReason, Time};

/// State of a leader during its term.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// Peers in the membership in force, sorted by ID. After them, removed peers that still get entries.
    pub(super) peers: Vec<Peer>,
    /// Index of the leader's no-op, the first entry of its term (Raft §8).
    pub(super) term_start: Index,
    /// Uncommitted proposals, in the order of their entries.
    pub(super) proposals: VecDeque<ProposalBatch>,
    /// Size of `proposals`, in bytes.
    pub(super) uncommitted_bytes: usize,
    /// Committed proposals that are not applied here: the last index and the size of each part.
    pub(super) unapplied: VecDeque<(Index, usize)>,
    /// Size of `unapplied`, in bytes.
    pub(super) unapplied_bytes: usize,
    pub(super) reads: LeaderReads,
    pub(super) lease: Lease,
    /// Progress of the pending membership change.
    pub(super) promotion: Option<Promotion>,
    /// Last aborted membership changes, in order.
    pub(super) aborted_changes: Vec<CalledOff>,
    /// Number of the last heartbeat round.
    pub(super) round: u64,
    /// Time of the next heartbeats: a multiple of the interval, so that all groups of a process send theirs together,
    /// in one write.
    pub(super) heartbeat_deadline: Time,
    /// Time until which a new commit index waits for entries to be sent with.
    pub(super) commit_notice_at: Time,
    /// Commit index at the last heartbeat. Peers that hold it are up to date.
    pub(super) commit_at_heartbeat: Index,
    /// Leadership transfer in progress.
    pub(super) transfer: Option<Transfer>,
    /// Time of the next quorum check.
    pub(super) quorum_deadline: Time,
    /// This node's write time when it was elected.
    pub(super) elected_write_time: Duration,
}

impl Leader {
    pub(super) fn peer(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    pub(super) fn peer_ref(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub(super) fn progress(&self, now: Time, active_for: Duration) -> Vec<Progress> {
        let view = |peer: &Peer| Progress {
            id: peer.id,
            match_index: peer.match_index,
            next_index: peer.next_index,
            is_active: peer.is_asleep || now.since(peer.last_contact) < active_for,
            is_installing: peer.is_installing(),
        };
        self.peers.iter().map(view).collect()
    }
}

impl Raft {
    pub(super) fn become_leader(&mut self) {
        let term_start = self.log.last_index().next();
        self.role = RoleState::Leader(Leader {
            peers: Vec::new(),
            term_start,
            proposals: VecDeque::new(),
            uncommitted_bytes: 0,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
            reads: LeaderReads::default(),
            lease: Lease::default(),
            promotion: None,
            aborted_changes: Vec::new(),
            round: 0,
            heartbeat_deadline: self.now.next_multiple_of(self.config.heartbeat_interval),
            commit_notice_at: self.now,
            commit_at_heartbeat: self.commit_index,
            transfer: None,
            quorum_deadline: self.now.plus(self.config.election_timeout_max),
            elected_write_time: self.write_time(),
        });
        self.leaderless_terms = 0;
        self.following.leader = None;
        self.begin_caretaking();
        self.update_peers();
        self.add_removed_peers();
        self.append_noop();
    }

    /// Replaces the leader's peers by those of the membership in force.
    pub(super) fn update_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let next_index = self.log.last_index().next();
        let membership = self.log.membership().1;
        let mut known = core::mem::take(&mut leader.peers);
        for node in membership.nodes.iter().filter(|node| node.id != self.config.id) {
            let at = known.iter().position(|peer| peer.id == node.id && peer.incarnation == node.incarnation);
            let mut peer = at
                .map_or_else(|| Peer::new(node.id, node.incarnation, next_index, self.now), |at| known.swap_remove(at));
            peer.member_status = MemberStatus::Member;
            leader.peers.push(peer);
        }
        // A removed peer still gets entries, without counting for majorities, until it knows of its removal (C16).
        for mut peer in known {
            if membership.node(peer.id).is_none() {
                if peer.member_status == MemberStatus::Member {
                    peer.member_status = MemberStatus::Removed { committed_at: None };
                }
                leader.peers.push(peer);
            } else if peer.is_installing() {
                // This is an earlier incarnation of a member.
                self.outputs.results.push(Output::StopSnapshot { peer: peer.id });
            }
        }
        // Another majority may decide now.
        self.include_all_peers();
    }

    /// Adds the nodes that an uncommitted membership removes. The previous leader still sent entries to them, and so
    /// does this one (C16).
    fn add_removed_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let next_index = self.log.last_index().next();
        for node in self.log.nodes_since(self.commit_index).filter(|node| node.id != self.config.id) {
            if leader.peers.iter().all(|peer| peer.id != node.id) {
                let mut peer = Peer::new(node.id, node.incarnation, next_index, self.now);
                peer.member_status = MemberStatus::Removed { committed_at: None };
                leader.peers.push(peer);
            }
        }
    }

    /// Drops removed peers some time after their removal was committed. Until then, each of them has learned of it or
    /// is unreachable.
    fn drop_removed_peers(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let is_committed = self.log.membership().0 <= self.commit_index;
        let now = self.now;
        let grace = self.config.election_timeout_max.saturating_mul(2);
        let is_over = |peer: &mut Peer| match &mut peer.member_status {
            MemberStatus::Removed { committed_at: Some(at) } => now.since(*at) >= grace,
            MemberStatus::Removed { committed_at } => {
                *committed_at = is_committed.then_some(now);
                false
            }
            MemberStatus::Member => false,
        };
        for peer in leader.peers.extract_if(.., is_over).filter(Peer::is_installing) {
            self.outputs.results.push(Output::StopSnapshot { peer: peer.id });
        }
    }

    /// Ends this node's leadership or campaign. Pending requests get an outcome (C21).
    pub(super) fn step_down(&mut self, reason: RejectReason) {
        if self.is_leader() {
            if self.is_standing_in() {
                // Lets a node that now has the log campaign before this one.
                self.following.last_contact = self.now;
            }
            self.fail_leadership(reason);
            self.hibernation.phase = Phase::Awake;
            self.reset_election_timer();
        }
        self.role = RoleState::Follower;
    }

    /// Ends all pending requests of this leader. Proposals are in the log and may still be committed; reads have no
    /// effect.
    pub(super) fn fail_leadership(&mut self, reason: RejectReason) {
        let outcome = self.outcome_after_step_down(reason);
        let RoleState::Leader(leader) = &mut self.role else { return };
        for ProposalBatch { first, count, .. } in leader.proposals.drain(..) {
            self.outputs.results.push(Output::Done { first, count, outcome });
        }
        for (first, count) in leader.reads.take_local() {
            self.outputs.results.push(Output::ReadFailed { first, count, reason });
        }
        for peer in leader.peers.iter().filter(|peer| peer.is_installing()) {
            self.outputs.results.push(Output::StopSnapshot { peer: peer.id });
        }
    }

    pub(super) fn on_leader_time(&mut self) {
        self.check_quorum();
        self.check_transfer();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if self.now < leader.heartbeat_deadline {
            if leader.reads.resend_at().is_some_and(|at| at <= self.now) {
                self.include_all_peers();
            }
            return;
        }
        leader.heartbeat_deadline = self.now.next_multiple_of(self.config.heartbeat_interval);
        leader.commit_at_heartbeat = self.commit_index;
        leader.reads.forget_receivers();
        self.check_stalled_peers();
        self.drop_removed_peers();
        self.expire_reports();
        self.check_replication();
        if self.may_leader_sleep() { self.doze() } else { self.send_round(&[]) }
    }

    /// Steps down if no majority has responded for the maximum election timeout (thesis §6.2).
    fn check_quorum(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if self.now < leader.quorum_deadline {
            return;
        }
        let last_quorum = self.quorum.reached(|id| match leader.peer_ref(id) {
            Some(peer) => peer.last_contact,
            None if id == self.config.id => self.now,
            None => Time::ZERO,
        });
        leader.quorum_deadline = last_quorum.plus(self.config.election_timeout_max);
        if leader.quorum_deadline <= self.now {
            self.step_down(RejectReason::NoQuorum);
        }
    }

    /// Starts a heartbeat round. Each peer that responds was in this term after the round began.
    /// Without `receivers`, it goes to all peers.
    pub(super) fn send_round(&mut self, receivers: &[NodeId]) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        leader.round += 1;
        let round = leader.round;
        if !self.config.lease_duration.is_zero() {
            leader.lease.record(round, self.now, self.config.heartbeat_interval, self.config.lease_duration);
        }
        let commit_for = |peer: &mut Peer| (peer.id, peer.commit_for_heartbeat(self.commit_index));
        let is_receiver = |peer: &&mut Peer| receivers.is_empty() || receivers.contains(&peer.id);
        let commits: Vec<_> = leader.peers.iter_mut().filter(is_receiver).map(commit_for).collect();
        for (to, leader_commit) in commits {
            self.send(to, self.heartbeat(round, leader_commit));
        }
    }
}
