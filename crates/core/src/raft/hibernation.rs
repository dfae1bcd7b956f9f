//! Hibernation: an idle group stops its heartbeats and election timers (C17).
//!
//! An idle leader sends `Sleep` instead of heartbeats, until each follower has confirmed it. From then on, the driver's
//! process heartbeats stand in for the group's own. No safety rule depends on any of this: a replica that is wrongly
//! asleep is only slow, and one that is wrongly awake times out and finds its leader again.

use alloc::vec::Vec;
use core::time::Duration;

use super::{
    Raft, RoleState,
    leader::Leader,
    outputs::Dirty,
    replication::{MemberStatus, Peer, PeerState},
};
use crate::{Body, Bug, HIBERNATION_FORMAT, Index, Message, NodeId, Term, Time, side_message::Signal};

/// Number of maximum election timeouts between the heartbeats to a silent peer whose process is up. A new member cannot
/// ask for one, because its empty log names no leader.
const PROBE_TIMEOUTS: u32 = 5;

/// Hibernation state of a replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Hibernation {
    /// Time without requests after which the group hibernates; `None` if it never does.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) phase: Phase,
    /// Time of the last request. Elections and transfers do not count, so the group sleeps again right after them.
    pub(super) active_at: Option<Time>,
    /// Peers whose processes are down, sorted.
    pub(super) down: Vec<NodeId>,
    /// Time until which a follower that has just woken assumes that its leader is alive (C15).
    pub(super) trusted_until: Time,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Awake,
    /// The leader has sent `Sleep`, and a responsive peer has not confirmed it yet.
    Dozing,
    Asleep,
}

impl Peer {
    /// Records that the peer no longer sleeps. Its silence until `now` was agreed, and does not count against it.
    fn rouse(&mut self, now: Time) {
        self.is_asleep = false;
        self.last_contact = now;
        self.candidacy.renew(now);
    }
}

impl Raft {
    /// Lets the group hibernate after `idle_timeout` without requests. `None`, the default, disables hibernation.
    ///
    /// A hibernating replica sends no heartbeats and runs no election timer, so the driver must monitor the peers'
    /// processes and call [`set_peer_down`](Raft::set_peer_down). A group hibernates only from [format
    /// 6](crate::HIBERNATION_FORMAT) on, and only if all of its reachable members have enabled it.
    pub fn set_hibernation(&mut self, idle_timeout: Option<Duration>) {
        self.hibernation.idle_timeout = idle_timeout;
        self.outputs.dirty = Dirty::Everything;
    }

    /// Returns whether this replica is hibernating.
    pub fn is_hibernating(&self) -> bool {
        self.hibernation.phase == Phase::Asleep
    }

    /// Wakes this replica as a request would, and keeps it awake for the idle timeout. A leader wakes its followers.
    pub fn wake(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.note_request();
        self.rouse();
    }

    /// Records that a peer's process has stopped or resumed its heartbeats. Report a restart as down, then up.
    pub fn set_peer_down(&mut self, now: Time, id: NodeId, is_down: bool) {
        self.now = self.now.max(now);
        if self.config.has_bug(Bug::SleepUnderDeadLeader) && is_down && self.following.leader == Some(id) {
            return;
        }
        match (self.hibernation.down.binary_search(&id), is_down) {
            (Err(at), true) => self.hibernation.down.insert(at, id),
            (Ok(at), false) => drop(self.hibernation.down.remove(at)),
            _ => return,
        }
        self.outputs.dirty = Dirty::Everything;
        if let RoleState::Leader(leader) = &mut self.role {
            let Some(peer) = leader.peer(id) else { return };
            peer.is_asleep = false;
            peer.candidacy.report = None;
            if !is_down && self.hibernation.phase != Phase::Awake {
                leader.heartbeat_deadline = self.now;
            }
        } else if is_down && self.following.leader == Some(id) {
            self.on_leader_down();
        }
    }

    /// Frees the entries and buffers that only a busy replica needs. Entries are read from the log again on demand.
    pub fn shrink_to_fit(&mut self) {
        self.log.release(self.applying.applied.min(self.durable_index()));
        self.applying.outstanding.shrink_to_fit();
        self.persistence.withheld.shrink_to_fit();
        self.outputs.ready.shrink_to_fit();
        self.outputs.results.shrink_to_fit();
        self.outputs.events.shrink_to_fit();
        if let RoleState::Leader(leader) = &mut self.role {
            leader.proposals.shrink_to_fit();
            leader.unapplied.shrink_to_fit();
            leader.reads.in_round.shrink_to_fit();
            leader.peers.iter_mut().for_each(|peer| peer.inflight.shrink_to_fit());
        }
    }

    #[inline(always)]
    pub(super) fn note_request(&mut self) {
        self.hibernation.active_at = Some(self.now);
    }

    pub(super) fn is_down(&self, id: NodeId) -> bool {
        self.hibernation.down.contains(&id)
    }

    /// Returns whether all members understand signals.
    pub(super) fn may_signal(&self) -> bool {
        self.log.membership().1.format >= HIBERNATION_FORMAT
    }

    /// Campaigns without another full election timeout, since the driver has already waited for the leader's process.
    fn on_leader_down(&mut self) {
        let quiet_at = self.following.last_contact.plus(self.config.election_timeout_min);
        let has_just_woken = quiet_at < self.hibernation.trusted_until;
        if !self.is_hibernating() && !has_just_woken {
            // The group's own heartbeats are the better evidence.
            return;
        }
        self.hibernation.phase = Phase::Awake;
        self.following.leader = None;
        if self.is_weakened() {
            return self.reset_election_timer();
        }
        // A vote hold has ended by `quiet_at` (C13).
        self.election_deadline = self.timeouts.random_delay(&mut self.rng, self.now.max(quiet_at));
    }

    /// Restarts the timers, if they were stopped.
    pub(super) fn rouse(&mut self) {
        if core::mem::take(&mut self.hibernation.phase) == Phase::Awake {
            return;
        }
        self.outputs.dirty = Dirty::Everything;
        if let RoleState::Leader(leader) = &mut self.role {
            leader.peers.iter_mut().filter(|peer| peer.is_asleep).for_each(|peer| peer.rouse(self.now));
            leader.quorum_deadline = self.now.plus(self.config.election_timeout_max);
            leader.heartbeat_deadline = self.now.next_multiple_of(self.config.heartbeat_interval);
            return self.send_round(&[]);
        }
        self.reset_election_timer();
        if let Some(leader) = self.following.leader {
            self.hibernation.trusted_until = self.now.plus(self.config.election_timeout_min);
            self.send(leader, Signal::Seek.to_body());
        }
    }

    /// Wakes a replica that is not awake if inputs have given it work, and completes a leader's way into hibernation.
    #[cold]
    pub(super) fn review_hibernation(&mut self) {
        let RoleState::Leader(leader) = &self.role else {
            if !self.may_follower_sleep() {
                self.rouse();
            }
            return;
        };
        if !self.may_leader_sleep() {
            return self.rouse();
        }
        let is_awaited = self.awaits_confirmation(leader);
        self.hibernation.phase = if is_awaited { Phase::Dozing } else { Phase::Asleep };
        if is_awaited && let RoleState::Leader(leader) = &mut self.role {
            let next = self.now.next_multiple_of(self.config.heartbeat_interval);
            leader.heartbeat_deadline = leader.heartbeat_deadline.min(next);
        }
    }

    /// Returns whether nothing but timers could change this replica, whatever its role.
    fn is_idle(&self) -> bool {
        let Some(timeout) = self.hibernation.idle_timeout else { return false };
        let timeout = timeout.max(self.config.heartbeat_interval);
        self.hibernation.active_at.is_none_or(|at| self.now.since(at) >= timeout)
            && self.commit_index == self.log.last_index()
            && self.may_signal()
            && !self.is_state_behind()
            && self.installing.is_none()
            && !self.is_repairing()
            && !self.is_rejoining
            && !self.persistence.is_slow
            && !self.persistence.is_full
    }

    fn may_follower_sleep(&self) -> bool {
        self.is_idle() && self.reads.count == 0 && self.following.leader.is_some_and(|leader| !self.is_down(leader))
    }

    /// Returns whether the leader is idle, has a quorum, and has nothing to send to any peer that responds.
    pub(super) fn may_leader_sleep(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        if !self.is_idle() {
            return false;
        }
        let membership = self.log.membership().1;
        let is_settled = |peer: &Peer| {
            let has_everything = peer.match_index == self.commit_index && peer.state == PeerState::Replicate;
            // A peer that responds although it is reported down cannot be monitored, and so needs heartbeats.
            let is_served = has_everything && !self.is_down(peer.id) || !self.is_responsive(peer);
            is_served && peer.member_status == MemberStatus::Member && !peer.is_installing()
        };
        let is_present = |id| leader.peer_ref(id).map_or(id == self.config.id, |peer| self.is_responsive(peer));
        self.applying.applied == self.commit_index
            && leader.reads.count == 0
            && leader.transfer.is_none()
            && !membership.is_joint()
            && !membership.has_pending_change()
            && membership.is_voter(self.config.id)
            && leader.peers.iter().all(is_settled)
            && self.quorum.reached(is_present)
            && self.preferred_leader().is_none()
    }

    fn is_responsive(&self, peer: &Peer) -> bool {
        // A new leader assumes contact with every peer at first.
        let is_absent = peer.match_index == Index::ZERO && self.is_down(peer.id);
        peer.is_asleep || !is_absent && self.now.since(peer.last_contact) < self.config.election_timeout_max
    }

    fn awaits_confirmation(&self, leader: &Leader) -> bool {
        leader.peers.iter().any(|peer| !peer.is_asleep && self.is_responsive(peer))
    }

    /// Starts the round in which the leader asks its followers to sleep, and gives up its lease.
    pub(super) fn doze(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        self.hibernation.phase = Phase::Dozing;
        leader.round += 1;
        leader.lease.rounds = Default::default();
        leader.peers.iter_mut().for_each(|peer| peer.vote_held_until = Time::ZERO);
        self.send_sleep();
    }

    /// Fires the timer of a leader that is not awake.
    pub(super) fn on_dozing_time(&mut self) {
        self.expire_reports();
        let is_due = matches!(&self.role, RoleState::Leader(leader) if self.now >= leader.heartbeat_deadline);
        if !self.may_leader_sleep() {
            self.rouse();
        } else if is_due {
            self.send_sleep();
        }
    }

    /// Sends `Sleep` to the peers that are up and have not confirmed it. A peer that lags gets a plain heartbeat, and
    /// its response wakes the leader.
    fn send_sleep(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let pause = self.config.election_timeout_max.saturating_mul(PROBE_TIMEOUTS);
        // `review_hibernation` brings this forward while a responsive peer is awake.
        leader.heartbeat_deadline = self.now.plus(pause);
        let round = leader.round;
        let commit = self.commit_index;
        let awake = leader.peers.iter_mut().filter(|peer| !peer.is_asleep && !self.hibernation.down.contains(&peer.id));
        let commits: Vec<_> = awake.map(|peer| (peer.id, peer.commit_for_heartbeat(commit))).collect();
        for (to, known) in commits {
            let is_current = known == commit;
            self.send(
                to,
                if is_current { Signal::Sleep { round, commit }.to_body() } else { self.heartbeat(round, known) },
            );
        }
    }

    /// Returns the time of the next role timer of a replica that is not awake.
    #[cold]
    pub(super) fn hibernation_deadline(&self) -> Option<Time> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let has_awake_peer = leader.peers.iter().any(|peer| !peer.is_asleep && !self.is_down(peer.id));
        let heartbeat = has_awake_peer.then_some(leader.heartbeat_deadline);
        let transfers = [self.preference_deadline(), self.candidacy_deadline()];
        [heartbeat, self.commit_notice_deadline()].into_iter().chain(transfers).flatten().min()
    }

    /// Asks all members for the leader, because this node cannot campaign and they may all be hibernating.
    pub(super) fn seek_leader(&mut self) {
        let own = self.config.id;
        let membership = self.log.membership().1;
        let is_member = membership.node(own).is_some() && self.withdrawal.is_none();
        if self.hibernation.idle_timeout.is_none() || !self.may_signal() || !is_member {
            return;
        }
        let peers: Vec<NodeId> = membership.nodes.iter().map(|node| node.id).filter(|id| *id != own).collect();
        for to in peers {
            self.send(to, Signal::Seek.to_body());
        }
    }

    /// Treats a campaign as a sign that its candidate lacks a leader.
    pub(super) fn note_campaign(&mut self, message: &Message) {
        if let Body::PreVote { last_log_index, last_log_term, .. }
        | Body::RequestVote { last_log_index, last_log_term, .. } = message.body
        {
            if (last_log_term, last_log_index) > self.log_end() {
                self.rouse();
            } else {
                self.on_seek(message.from);
            }
        }
    }

    /// Handles a node that lacks a leader. A leader responds without waking the others, and a follower checks whether
    /// its own leader still leads. A node that was removed without learning of it wakes nobody.
    fn on_seek(&mut self, from: NodeId) {
        if self.hibernation.phase == Phase::Awake {
            return;
        }
        if let RoleState::Leader(leader) = &mut self.role {
            let Some(peer) = leader.peer(from) else { return };
            peer.rouse(self.now);
            leader.heartbeat_deadline = self.now;
            if self.is_down(from) {
                self.rouse();
            }
        } else if self.log.membership().1.node(from).is_some() {
            self.rouse();
        }
    }

    pub(super) fn on_signal(&mut self, from: NodeId, term: Term, signal: Signal) {
        if signal != Signal::Seek && term > self.term {
            self.become_follower(term);
        }
        match signal {
            Signal::Seek => self.on_seek(from),
            Signal::Sleep { .. } if term < self.term => {
                self.send(from, Body::HeartbeatResponse { round: 0, promise: 0 })
            }
            _ if term < self.term => {}
            Signal::Sleep { round, commit } => self.on_sleep(from, round, commit),
            Signal::Asleep { round, standing } => {
                self.record_contact(from);
                self.on_standing(from, standing);
                self.on_asleep(from, round);
            }
            Signal::Standing(standing) => self.on_standing(from, standing),
            Signal::Stalled => self.on_stalled(from),
            Signal::AwaitingEntries { acknowledged } => self.on_awaiting_entries(from, acknowledged),
        }
    }

    fn on_sleep(&mut self, from: NodeId, round: u64, commit: Index) {
        if !self.accept_leader(from) {
            return;
        }
        self.on_heartbeat(from, 0, commit);
        if self.fatal.is_some() {
            return;
        }
        if commit == self.commit_index && self.may_follower_sleep() {
            self.hibernation.phase = Phase::Asleep;
            self.send(from, Signal::Asleep { round, standing: self.standing() }.to_body());
        } else {
            self.on_heartbeat(from, round, commit);
        }
    }

    fn on_asleep(&mut self, from: NodeId, round: u64) {
        let is_expected = self.hibernation.phase != Phase::Awake && !self.is_down(from);
        if let RoleState::Leader(leader) = &mut self.role
            && is_expected
            && round == leader.round
            && let Some(peer) = leader.peer(from)
        {
            peer.is_asleep = true;
        }
    }
}
