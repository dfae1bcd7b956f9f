//! Leader priorities, which take effect through transfers and never through votes (C15).
//!
//! A follower with a priority reports it to the leader. The leader hands over once a higher priority has been reported
//! without interruption for a while. Both sides back off: the leader if the target does not take over, and the target
//! if it takes over but does not stay in office.

use core::time::Duration;

use super::{Raft, RoleState, leader::Leader, outputs::Dirty, replication::Peer};
use crate::{
    Bug, MemberRole, NodeId, Time,
    side_message::{Signal, Standing},
};

/// Number of maximum election timeouts for which a preferred leader must have been responsive. It is also the first
/// backoff.
const SETTLE_TIMEOUTS: u32 = 2;
/// Number of maximum election timeouts after which a report is forgotten, for example because its sender was restarted
/// without a priority.
const REPORT_TIMEOUTS: u32 = 3;
/// Maximum number of times that a backoff doubles.
const DOUBLINGS_MAX: u32 = 5;

/// This replica's own priority.
#[derive(Clone, Debug, Default)]
pub(super) struct Preference {
    pub(super) priority: u8,
    /// Time of the next report; `None` if the leader's default of 0 is right.
    pub(super) report_at: Option<Time>,
    /// Extended by each takeover, and cleared by an orderly handover.
    pub(super) backoff: Backoff,
}

/// The leader's view of a peer as its successor.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidacy {
    pub(super) report: Option<Report>,
    /// Extended by each transfer to the peer that times out.
    pub(super) backoff: Backoff,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Report {
    pub(super) priority: u8,
    /// Time at which the peer has been responsive for long enough.
    pub(super) settled_at: Time,
    /// Time at which the peer is willing to lead.
    pub(super) ready_at: Time,
    pub(super) received_at: Time,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    pub(super) until: Time,
    pub(super) doublings: u32,
}

impl Backoff {
    /// Starts the next wait, which is twice as long as the previous one unless that was long ago.
    pub(super) fn extend(&mut self, now: Time, election_timeout: Duration) {
        let wait = |doublings: u32| election_timeout.saturating_mul(SETTLE_TIMEOUTS << doublings);
        let doublings = if now.since(self.until) > wait(DOUBLINGS_MAX) { 0 } else { self.doublings };
        *self = Backoff { until: now.plus(wait(doublings)), doublings: DOUBLINGS_MAX.min(doublings + 1) };
    }
}

impl Candidacy {
    /// Keeps the report valid across hibernation.
    pub(super) fn renew(&mut self, now: Time) {
        if let Some(report) = &mut self.report {
            report.received_at = now;
        }
    }

    fn priority(&self) -> u8 {
        self.report.map_or(0, |report| report.priority)
    }

    fn ready_at(&self) -> Time {
        self.report.map_or(Time::ZERO, |report| report.ready_at).max(self.backoff.until)
    }
}

impl Raft {
    /// Sets this replica's leader priority, which is 0 by default and is not persisted. Elections ignore it, but the
    /// leader's [`preferred_leader`](Raft::preferred_leader) names a voter with a higher priority than its own.
    ///
    /// Priorities require [`HIBERNATION_FORMAT`](crate::HIBERNATION_FORMAT).
    pub fn set_leader_priority(&mut self, now: Time, priority: u8) {
        self.now = self.now.max(now);
        if core::mem::replace(&mut self.preference.priority, priority) != priority {
            self.preference.report_at = Some(self.now);
            self.outputs.dirty = Dirty::Everything;
            self.rouse();
        }
    }

    /// Returns this replica's leader priority.
    pub fn leader_priority(&self) -> u8 {
        self.preference.priority
    }

    /// Returns the voters that could take over from this leader now: they respond, are up to date, have no lower
    /// priority, and have not recently failed to take over. There are none during a transfer or a membership change.
    pub fn transfer_candidates(&self) -> impl Iterator<Item = NodeId> {
        let is_ready = |peer: &&Peer| {
            peer.candidacy.priority() >= self.preference.priority
                && peer.candidacy.ready_at() <= self.now
                && self.can_take_over(peer)
        };
        self.led_peers().iter().filter(is_ready).map(|peer| peer.id)
    }

    /// Returns the voter that this leader should transfer leadership to because of its higher priority. Check it after
    /// each [`Input::Time`](crate::Input::Time).
    pub fn preferred_leader(&self) -> Option<NodeId> {
        let due = self.preferred_peers().filter(|(_, due_at)| *due_at <= self.now);
        due.max_by_key(|(peer, _)| peer.candidacy.priority()).map(|(peer, _)| peer.id)
    }

    /// Returns the time at which there will be a preferred leader if nothing changes.
    pub(super) fn preference_deadline(&self) -> Option<Time> {
        self.preferred_peers().map(|(_, due_at)| due_at).min()
    }

    /// Returns the next time at which a voter becomes a [candidate](Raft::transfer_candidates) again.
    pub(super) fn candidacy_deadline(&self) -> Option<Time> {
        self.led_peers().iter().map(|peer| peer.candidacy.ready_at()).filter(|at| *at > self.now).min()
    }

    /// Returns the possible successors with a higher priority, and the time from which each may take over.
    fn preferred_peers(&self) -> impl Iterator<Item = (&Peer, Time)> {
        self.led_peers().iter().filter_map(|peer| {
            let report = peer.candidacy.report?;
            let is_higher = report.priority > self.preference.priority
                || report.priority == self.preference.priority && self.config.has_bug(Bug::TransferToEqualPriority);
            (is_higher && self.can_take_over(peer)).then(|| (peer, peer.candidacy.ready_at().max(report.settled_at)))
        })
    }

    pub(super) fn led_peers(&self) -> &[Peer] {
        match &self.role {
            RoleState::Leader(Leader { peers, .. }) => peers,
            _ => &[],
        }
    }

    fn can_take_over(&self, peer: &Peer) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let membership = self.log.membership().1;
        let is_active = peer.is_asleep || self.now.since(peer.last_contact) < self.config.election_timeout_min;
        is_active
            && peer.match_index >= leader.commit_at_heartbeat.max(leader.term_start)
            && !peer.is_installing()
            && membership.node(peer.id).is_some_and(|node| node.role == MemberRole::Voter)
            && !membership.has_pending_change()
            && !self.is_change_blocked(leader)
    }

    pub(super) fn standing(&self) -> Standing {
        let mut wait = self.weakened_until.max(self.preference.backoff.until).since(self.now);
        if !self.may_campaign() {
            // The end is unknown, so each report renews the wait.
            wait = wait.max(self.config.election_timeout_max.saturating_mul(SETTLE_TIMEOUTS));
        }
        Standing { priority: self.preference.priority, wait }
    }

    /// Reports this follower's priority along with a heartbeat response, if that is due.
    #[inline]
    pub(super) fn report_standing(&mut self, leader: NodeId) {
        if self.preference.report_at.is_some_and(|at| at <= self.now) && self.may_signal() {
            let next = self.now.plus(self.config.election_timeout_min);
            self.preference.report_at = (self.preference.priority > 0).then_some(next);
            self.send(leader, Signal::Standing(self.standing()).to_body());
        }
    }

    pub(super) fn on_standing(&mut self, from: NodeId, Standing { priority, wait }: Standing) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peer(from) else { return };
        let settle = self.config.election_timeout_max.saturating_mul(SETTLE_TIMEOUTS);
        let settled_at = peer.candidacy.report.map_or(self.now.plus(settle), |known| known.settled_at);
        let report = Report { priority, settled_at, ready_at: self.now.plus(wait), received_at: self.now };
        peer.candidacy.report = Some(report);
    }

    /// Forgets the reports of peers that have fallen silent, so that they have to settle again.
    pub(super) fn expire_reports(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let age_max = self.config.election_timeout_max.saturating_mul(REPORT_TIMEOUTS);
        for peer in leader.peers.iter_mut().filter(|peer| !peer.is_asleep) {
            let is_silent = self.now.since(peer.last_contact) >= self.config.election_timeout_min;
            peer.candidacy.report.take_if(|report| is_silent || self.now.since(report.received_at) >= age_max);
        }
    }
}
