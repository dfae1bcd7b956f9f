//! A leader whose heartbeats arrive, but whose entries do not, as with a wrong MTU (C37).
//!
//! A missing acknowledgement may also mean a slow disk, which must not depose the leader (C5). The leader therefore
//! asks its followers, and steps down only if a quorum confirms that it has nothing to write.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Raft, RoleState, replication::Peer};
use crate::{Event, Index, NodeId, RejectReason, Term, Time, side_message::Signal};

/// Number of maximum election timeouts without progress after which the leader asks.
const ELECTION_TIMEOUTS: u32 = 5;
/// Lower limit of that time, which lets TCP retransmit a few times.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Extra time for each KiB of the awaited message, which crosses a link of 256 kbit/s in that time.
const TIME_PER_KIB: Duration = Duration::from_millis(32);
/// Maximum number of times that the timeout doubles.
const DOUBLINGS_MAX: u32 = 5;
/// Number of timeouts for which a leader that has stepped down avoids leadership.
const ABSTENTION_TIMEOUTS: u32 = 12;
/// Time after which a stall no longer lengthens the timeout.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The leader's record of a peer that responds, but does not acknowledge the entries that it lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub(super) match_index: Index,
    pub(super) since: Time,
    /// Size of the largest message that the leader has waited for.
    pub(super) bytes: usize,
    /// Time at which the peer last confirmed that it is waiting for entries.
    pub(super) confirmed_at: Option<Time>,
}

/// The recent terms in which this node has seen replication stall, in any role.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StalledTerms {
    count: u32,
    latest: Term,
    seen_at: Time,
}

impl StalledTerms {
    fn before(self, term: Term, now: Time) -> u32 {
        if now.since(self.seen_at) >= FORGET_AFTER { 0 } else { self.count - u32::from(self.latest == term) }
    }

    fn add(&mut self, term: Term, now: Time) {
        *self = StalledTerms { count: self.before(term, now).saturating_add(1), latest: term, seen_at: now };
    }
}

impl Raft {
    /// Tracks the peers' progress, and steps down if those that receive nothing can elect another leader. Called for
    /// each heartbeat.
    pub(super) fn check_replication(&mut self) {
        let timeout = self.stall_timeout();
        let may_signal = self.may_signal();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let now = self.now;
        let is_recent = |at: Time| now.since(at) < self.config.election_timeout_max;
        for peer in &mut leader.peers {
            let lacks_entries = peer.match_index < self.log.last_index() && !peer.is_installing();
            peer.stall = (may_signal && lacks_entries && is_recent(peer.last_contact)).then(|| peer.next_stall(now));
        }
        let overdue = |id| {
            let stall = leader.peer_ref(id)?.stall?;
            let transfer = TIME_PER_KIB.saturating_mul(u32::try_from(stall.bytes >> 10).unwrap_or(u32::MAX));
            (now.since(stall.since) >= timeout.saturating_add(transfer)).then_some(stall)
        };
        if !self.quorum.reached(|id| overdue(id).is_some()) {
            return;
        }
        if self.quorum.reached(|id| overdue(id).and_then(|stall| stall.confirmed_at).is_some_and(is_recent)) {
            self.stalled_terms.add(self.term, now);
            self.weakened_until = self.weakened_until.max(now.plus(timeout.saturating_mul(ABSTENTION_TIMEOUTS)));
            self.outputs.events.push(Event::ReplicationStalled);
            return self.step_down(RejectReason::NotLeader { leader: None });
        }
        let stalled: Vec<NodeId> = self.quorum.voters().filter(|id| overdue(*id).is_some()).collect();
        for to in stalled {
            self.send(to, Signal::Stalled.to_body());
        }
    }

    fn stall_timeout(&self) -> Duration {
        let doublings = self.stalled_terms.before(self.term, self.now).min(DOUBLINGS_MAX);
        let first = self.config.election_timeout_max.saturating_mul(ELECTION_TIMEOUTS).max(TIMEOUT_MIN);
        first.saturating_mul(1 << doublings)
    }

    /// Confirms the stall if this follower has acknowledged all that it has received, and could take over.
    pub(super) fn on_stalled(&mut self, from: NodeId) {
        let is_idle = !self.is_writing() && !self.following.is_ack_requested;
        if self.following.leader == Some(from) && is_idle && self.may_campaign() {
            self.stalled_terms.add(self.term, self.now);
            self.send(from, Signal::AwaitingEntries { acknowledged: self.following.acknowledged }.to_body());
        }
    }

    pub(super) fn on_awaiting_entries(&mut self, from: NodeId, acknowledged: Index) {
        // A higher index means that an acknowledgement is still on its way.
        if let RoleState::Leader(leader) = &mut self.role
            && let Some(stall) = leader.peer(from).and_then(|peer| peer.stall.as_mut())
            && acknowledged <= stall.match_index
        {
            stall.confirmed_at = Some(self.now);
        }
    }
}

impl Peer {
    /// Continues the peer's stall, or starts another one if the peer has made progress.
    fn next_stall(&self, now: Time) -> Stall {
        let new = Stall { match_index: self.match_index, since: now, bytes: 0, confirmed_at: None };
        let stall = self.stall.filter(|stall| stall.match_index == self.match_index).unwrap_or(new);
        Stall { bytes: stall.bytes.max(self.inflight.front().map_or(0, |sent| sent.bytes)), ..stall }
    }
}
