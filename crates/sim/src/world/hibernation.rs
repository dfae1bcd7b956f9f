//! Hibernation (C17): the process heartbeats that a driver exchanges, and the checkers for sleeping replicas.
//!
//! After faults have stopped, the group has to fall asleep, replace a killed leader without any request, and fall
//! asleep again while that member is down. The last write of the run then has to wake it.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{NodeId, Rng, Time};

use super::{Checked, Event, World};
use crate::{Invariant, Phase, Violation, coverage::Milestone};

/// Time between two process heartbeats.
const PULSE_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a process heartbeat after which a peer is reported down.
const PULSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time for each step of the final outage. A weakened node may delay the election.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// State of the process heartbeats, and of the final outage.
pub(super) struct Pulses {
    rng: Rng,
    /// Last time at which each node was running.
    running_at: BTreeMap<NodeId, Time>,
    outage: Outage,
}

#[derive(Clone, Copy)]
enum Outage {
    Ahead,
    /// The leader on this machine was killed.
    Of(usize),
    Over,
}

/// A process's knowledge of a peer's process.
#[derive(Clone, Copy)]
pub(super) struct Monitor {
    heard_at: Time,
    boot: Option<u32>,
    is_down: bool,
}

impl Pulses {
    pub(super) fn new(rng: Rng) -> Pulses {
        Pulses { rng, running_at: BTreeMap::new(), outage: Outage::Ahead }
    }

    /// Draws the idle timeout for a start of a replica.
    pub(super) fn idle_timeout(&mut self) -> Duration {
        self.rng.duration(Duration::ZERO, Duration::from_secs(1))
    }
}

impl World {
    /// Exchanges process heartbeats between all nodes.
    pub(super) fn pulse(&mut self) -> Checked {
        self.schedule(PULSE_INTERVAL, Event::Pulse);
        for node in self.nodes.iter().filter(|node| node.running.is_some()) {
            self.pulses.running_at.insert(node.id, self.now);
        }
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let ids = [ids, self.operator.lost.iter().map(|lost| lost.id).collect()].concat();
        for node in 0..self.nodes.len() {
            if self.is_executing(node) {
                ids.iter().for_each(|peer| self.monitor(node, *peer));
                self.check_sleeper(node)?;
            }
        }
        Ok(())
    }

    fn is_executing(&self, node: usize) -> bool {
        self.nodes[node].running.is_some() && self.nodes[node].paused_until <= self.now
    }

    /// Delivers a peer's heartbeat if it gets through, and reports any change to the replica.
    fn monitor(&mut self, node: usize, peer: NodeId) {
        let now = self.now;
        let is_lost = self.pulses.rng.chance(self.faults.network.drop);
        let sender = self.slot_of(peer).filter(|from| {
            !is_lost
                && self.is_executing(*from)
                && self.network.is_open(now, *from, node)
                && !self.nodes[*from].reuses_id
        });
        // Every other restart keeps the boot nonce, like that of a single group in a process that keeps running.
        let boot = sender.map(|from| self.nodes[from].restarts / 2);
        let this = &mut self.nodes[node];
        let Some(running) = this.running.as_mut().filter(|_| this.id != peer) else { return };
        let monitor = running.monitors.entry(peer).or_insert(Monitor { heard_at: now, boot, is_down: false });
        let before = *monitor;
        if boot.is_some() {
            (monitor.heard_at, monitor.boot) = (now, boot);
        }
        monitor.is_down = now.since(monitor.heard_at) >= PULSE_TIMEOUT;
        let is_down = monitor.is_down;
        let has_restarted = before.boot.is_some() && before.boot != monitor.boot;
        if is_down != before.is_down || has_restarted {
            let clock = running.clock.read(now);
            running.replica.set_peer_down(clock, peer, true);
            running.replica.set_peer_down(clock, peer, is_down);
            self.trace.line(now, || format!("n{node} finds {peer:?} {}", if is_down { "down" } else { "up" }));
            self.wake(node, now);
        }
    }

    /// Checks that a hibernating node has a living leader, no lease and no deadline.
    fn check_sleeper(&mut self, node: usize) -> Checked {
        let Some(running) = self.nodes[node].running.as_mut().filter(|it| it.replica.is_hibernating()) else {
            return Ok(());
        };
        let raft = running.replica.raft();
        // A node that started after the leader's death has only waited for its heartbeats since then.
        let last_sign =
            |leader| self.pulses.running_at.get(&leader).max(running.monitors.get(&leader).map(|it| &it.heard_at));
        let dead_for = raft.leader().and_then(last_sign).map(|at| self.now.since(*at));
        if let Some(dead_for) = dead_for.filter(|dead_for| *dead_for > 2 * PULSE_TIMEOUT) {
            let what = format!("n{node} hibernates under a leader that has been dead for {dead_for:?}");
            return Err(Violation::new(Invariant::Liveness, what));
        }
        let is_alone = raft.membership_at(raft.last_index()).1.voters().count() == 1;
        if !is_alone && raft.has_lease_at(running.clock.read(self.now)) {
            return Err(Violation::new(Invariant::Lease, format!("n{node} hibernates with a lease")));
        }
        if raft.is_leader()
            && !running.is_state_damaged()
            && running.state.machine().timed().and_then(|timed| timed.next_deadline()).is_some()
        {
            return Err(Violation::new(
                Invariant::LogTime,
                format!("n{node} hibernates as the leader with a deadline"),
            ));
        }
        Ok(())
    }

    /// Records the milestones of a node's turn.
    pub(super) fn note_hibernation(&mut self, node: usize, was_asleep: bool, has_request: bool) {
        let Some(running) = &self.nodes[node].running else { return };
        let raft = running.replica.raft();
        let is_asleep = running.replica.is_hibernating();
        if is_asleep != was_asleep {
            self.trace.line(self.now, || format!("n{node} {}", if is_asleep { "hibernates" } else { "wakes" }));
        }
        if was_asleep && !is_asleep && has_request {
            self.reach(Milestone::WokenByRequest);
        } else if is_asleep && !was_asleep && raft.is_leader() {
            let lags = raft.status().peers.iter().any(|peer| peer.match_index < raft.last_index());
            self.reach(if lags { Milestone::HibernatedWithoutMember } else { Milestone::Hibernated });
        }
    }

    /// Returns a message while a running member is awake although the group has nothing to do.
    fn missing_sleep(&mut self) -> Option<String> {
        let Some(leader) = self.leader() else { return Some("there is no leader".into()) };
        if self.nodes[leader]
            .running
            .as_mut()?
            .state
            .machine()
            .timed()
            .and_then(|timed| timed.next_deadline())
            .is_some()
        {
            return None;
        }
        let is_awake = |node: &usize| self.nodes[*node].running.as_ref().is_some_and(|it| !it.replica.is_hibernating());
        self.members().into_iter().find(is_awake).map(|node| format!("n{node} does not hibernate"))
    }

    /// Returns a message while the final outage lasts, and restarts the killed leader at its end.
    pub(super) fn advance_outage(&mut self) -> Result<Option<String>, Violation> {
        let Outage::Of(killed) = self.pulses.outage else { return Ok(None) };
        if let Some(missing) = self.missing_sleep() {
            return Ok(Some(format!("{missing} after n{killed} was killed")));
        }
        self.reach(Milestone::SleepingLeaderReplaced);
        self.pulses.outage = Outage::Over;
        self.deadline = self.now.plus(OUTAGE_TIMEOUT + self.preference_timeout());
        self.start(killed).map(|()| None)
    }

    /// Returns a message until a group that has converged hibernates. Kills its leader the first time that it does.
    pub(super) fn await_hibernation(&mut self) -> Result<Option<String>, Violation> {
        // Periodic comparisons are requests.
        if !self.shape.has_hibernation || self.shape.has_comparisons || self.phase != Phase::Drain {
            return Ok(None);
        }
        if let Some(missing) = self.missing_sleep() {
            return Ok(Some(missing));
        }
        let is_asleep = |node: &usize| self.nodes[*node].running.as_ref().is_some_and(|it| it.replica.is_hibernating());
        let can_fail_over = self.ghost.membership().voters().count() >= 3;
        let leader = self.leader().filter(|leader| can_fail_over && is_asleep(leader));
        let (Outage::Ahead, Some(leader)) = (self.pulses.outage, leader) else { return Ok(None) };
        self.crash(leader)?;
        // Cancels the scheduled restart.
        self.nodes[leader].restarts += 1;
        self.pulses.outage = Outage::Of(leader);
        self.deadline = self.now.plus(OUTAGE_TIMEOUT);
        Ok(Some(format!("n{leader} was killed")))
    }
}
