//! Hibernation (C17), and transfers to a preferred leader (C15). The core runs both protocols; the replica adds the
//! work that only it knows of.

use std::time::Duration;

use coracle_core::{NodeId, Time, internal::Bug};

use super::Replica;
use crate::Input;

/// The core's hibernation, as last seen.
#[derive(Debug, Default)]
pub(super) struct Rest {
    pub(super) is_asleep: bool,
    /// End of the last hibernation.
    pub(super) woke_at: Option<Time>,
}

impl Replica {
    /// Lets the group hibernate after `idle_timeout` without requests. `None`, the default, disables hibernation.
    ///
    /// A hibernating replica sends nothing and needs no timer except a distant one, so the driver must monitor the
    /// peers' processes and call [`set_peer_down`](Replica::set_peer_down). Any request wakes the group, except a query
    /// that the local state can answer. A group stays awake while its state machine has a deadline, while a reachable
    /// member lags or has hibernation disabled, and in cluster formats below 6.
    pub fn set_hibernation(&mut self, idle_timeout: Option<Duration>) {
        self.raft.set_hibernation(idle_timeout);
        self.poll_again();
    }

    /// Returns whether this replica is hibernating.
    pub fn is_hibernating(&self) -> bool {
        !self.is_stopped && self.raft.is_hibernating()
    }

    /// Wakes this replica as a request would, and keeps it awake for the idle timeout.
    ///
    /// Before stopping a replica whose process keeps running, call this and send the resulting messages. Its followers
    /// would otherwise notice only at their next request.
    pub fn wake(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.raft.wake(self.now);
        self.poll_again();
    }

    /// Records that a peer's process has stopped or resumed its heartbeats. Report a restart as down, then up. A new
    /// replica assumes that all peers are up.
    ///
    /// A hibernating follower campaigns if its leader is down. A hibernating leader wakes only if it has lost its
    /// quorum, or if a returning peer needs entries.
    pub fn set_peer_down(&mut self, now: Time, peer: NodeId, is_down: bool) {
        self.now = self.now.max(now);
        self.raft.set_peer_down(self.now, peer, is_down);
        if is_down {
            self.fail_transfer(peer);
        }
        self.poll_again();
    }

    /// Sets this replica's leader priority, which is 0 by default and is not persisted.
    ///
    /// A leader transfers leadership to the voter with the highest priority above its own, once that voter is healthy,
    /// up to date, and has been responsive for two maximum election timeouts.
    pub fn set_leader_priority(&mut self, now: Time, priority: u8) {
        self.now = self.now.max(now);
        self.raft.set_leader_priority(self.now, priority);
        self.poll_again();
    }

    /// Returns the voters that could take over from this leader without being overruled by its priority, for a
    /// [`Balancer`](crate::Balancer). This also works during hibernation.
    pub fn transfer_candidates(&self) -> impl Iterator<Item = NodeId> {
        self.raft.transfer_candidates()
    }

    pub(super) fn poll_again(&mut self) {
        (self.core_idle, self.is_drained) = (None, false);
    }

    /// Keeps a leader awake while it has to write time entries (C27).
    pub(super) fn stay_awake_for_deadline(&mut self) {
        if self.raft.is_leader() && self.has_deadline() && !self.options.raft.has_bug(Bug::SleepWithDeadline) {
            self.raft.wake(self.now);
        }
    }

    pub(super) fn follow_priorities(&mut self) {
        if let Some(to) = self.raft.preferred_leader() {
            self.handle(self.now, Input::Transfer { to: Some(to) });
        }
    }

    /// Wakes the core for commands, which a follower's core never sees, and notices the end of a hibernation.
    pub(super) fn track_hibernation(&mut self) {
        if self.raft.is_hibernating() && self.proposals.count() > 0 {
            self.wake(self.now);
        }
        let is_asleep = self.raft.is_hibernating();
        if std::mem::replace(&mut self.rest.is_asleep, is_asleep) && !is_asleep {
            self.rest.woke_at = Some(self.now);
            self.renew_rooms();
        }
    }

    /// Frees the buffers that have grown under load.
    #[cold]
    pub(super) fn shrink_to_fit(&mut self) {
        self.raft.shrink_to_fit();
        self.effects.early.shrink_to_fit();
        self.effects.late.shrink_to_fit();
        self.requests.shrink_to_fit();
        self.proposals.shrink_to_fit();
        self.forwarding.shrink_to_fit();
        self.reads.shrink_to_fit();
        self.applying.shrink_to_fit();
    }
}
