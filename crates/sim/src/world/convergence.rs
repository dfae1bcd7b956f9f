//! End of a run: faults stop, and the group has to converge (I13).

use std::time::Duration;

use coracle_core::{Index, Time};

use super::{Checked, Event, World};
use crate::{
    Invariant, Phase, Violation,
    clock::Rate,
    faults::{DiskFaults, NetworkFaults},
    schedule::FaultKind,
};

/// Time between two checks.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Maximum time to converge, as a multiple of the longest election timeout.
const TIMEOUTS_MAX: u32 = 10;

impl World {
    /// Stops all faults: every node is up and reaches every other node.
    pub(super) fn heal(&mut self) -> Checked {
        self.trace.line(self.now, || "all faults stop".into());
        self.phase = Phase::Drain;
        self.healed = Some(self.now);
        // A slow write stays slow until it ends.
        let stall = self.nodes.iter().map(|node| node.slow_until.since(self.now)).max().unwrap_or_default();
        let stall = stall + self.faults.disk.sync_time;
        self.deadline = self.now.plus(self.shape.election_timeout_max * TIMEOUTS_MAX + stall);
        if self.has_members_to_settle() {
            // A change that cannot be carried out is aborted after a while, and another one may be needed.
            self.deadline =
                self.deadline.plus(self.shape.promotion_timeout + self.shape.election_timeout_max * TIMEOUTS_MAX);
        }
        if self.shape.has_divergence {
            self.deadline = self.deadline.plus(super::compare::REPAIR_TIMEOUT);
        }
        if self.shape.has_hibernation {
            self.deadline = self.deadline.plus(super::hibernation::OUTAGE_TIMEOUT);
        }
        self.deadline = self.deadline.plus(self.preference_timeout());
        self.faults.disk = DiskFaults::none();
        // A slow state machine is a fault as well. Clients would wait until it has caught up.
        self.shape.state_latency = self.shape.state_latency.min(Duration::from_micros(500));
        self.faults.network = NetworkFaults::none();
        self.network.heal();
        for node in 0..self.nodes.len() {
            self.clear_faults(node);
            self.replace_reused_id(node)?;
            self.finish_upgrade(node)?;
            if self.nodes[node].running.is_none() {
                self.start(node)?;
            }
            self.wake(node, self.now);
        }
        self.schedule(LOOK_EVERY, Event::CheckConvergence);
        Ok(())
    }

    fn clear_faults(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.paused_until = Time::ZERO;
        this.slow_until = Time::ZERO;
        this.is_crash_due = false;
        this.is_crash_due_after_reply = false;
        this.disk.injector.clear();
        self.set_rate(node, Rate::EVEN);
    }

    /// Checks whether the group has converged. Returns true when the run has ended without a violation.
    pub(super) fn check_convergence(&mut self) -> Result<bool, Violation> {
        self.deploy_to_suspended()?;
        let missing = self.advance_outage()?.or_else(|| self.missing()).or_else(|| self.remove_lost_members());
        let missing = missing.or_else(|| self.missing_format_upgrade()).or_else(|| self.missing_repair());
        let missing = match missing.or_else(|| self.missing_preferred_leader()) {
            None => self.await_hibernation()?,
            missing => missing,
        };
        let Some(missing) = missing else {
            return match self.phase {
                Phase::Faults | Phase::Drain => {
                    self.trace.line(self.now, || "the group has converged; the last write begins".into());
                    self.phase = Phase::Verify;
                    self.schedule(LOOK_EVERY, Event::CheckConvergence);
                    Ok(false)
                }
                Phase::Verify => self.check_result().map(|()| true),
            };
        };
        if self.now > self.deadline {
            return Err(Violation::new(Invariant::Liveness, missing));
        }
        self.schedule(LOOK_EVERY, Event::CheckConvergence);
        Ok(false)
    }

    /// Returns whether the membership may still have to change.
    fn has_members_to_settle(&self) -> bool {
        !self.operator.lost.is_empty() || self.faults.every(FaultKind::Membership).is_some()
    }

    /// Returns the reason why the group has not converged yet.
    fn missing(&self) -> Option<String> {
        if !self.clients.is_idle(self.phase) {
            return Some(format!("clients are still waiting for {} responses", self.clients.waiting()));
        }
        let Some(leader) = self.leader() else { return Some("there is no leader".into()) };
        let last = self.nodes[leader].issued.last();
        let Some(membership) = self.nodes[leader].issued.membership() else {
            return Some("the group has no members".into());
        };
        let members: Vec<usize> = membership.nodes.iter().filter_map(|node| self.slot_of(node.id)).collect();
        let behind = members.into_iter().find_map(|node| self.missing_at(node, leader, last));
        behind.or_else(|| (0..self.nodes.len()).find_map(|node| self.unanswered_at(node)))
    }

    /// Checks C21: every request has ended, even at nodes that are no longer members.
    fn unanswered_at(&self, node: usize) -> Option<String> {
        let Some(running) = &self.nodes[node].running else { return Some(format!("n{node} is down")) };
        let waiting = running.waiting.len();
        (waiting > 0).then(|| format!("n{node} has not answered {waiting} requests: {:?}", running.waiting))
    }

    fn missing_at(&self, node: usize, leader: usize, last: Index) -> Option<String> {
        let this = &self.nodes[node];
        let Some(running) = &this.running else { return Some(format!("n{node} is down")) };
        let raft = running.replica.raft();
        let status = running.replica.status();
        if raft.leader() != Some(self.nodes[leader].id) {
            return Some(format!("n{node} follows {:?}, not n{leader}", raft.leader()));
        }
        let durable = this.disk.log.durable(|log| log.last());
        let indexes = [durable, this.issued.last(), raft.commit_index(), status.applied_index];
        if indexes != [last; 4] {
            let [durable, issued, commit, applied] = indexes;
            let state = format!("durable {durable}, last {issued}, commit {commit}, applied {applied}");
            return Some(format!("n{node} has not reached {last}: {state}"));
        }
        None
    }

    /// Checks the final state: equal logs, equal states, and correct answers to clients.
    fn check_result(&mut self) -> Checked {
        let members = self.members();
        for node in &members {
            self.observe(*node)?;
            self.observe_state(*node)?;
            self.check_equal_logs(members[0], *node)?;
        }
        self.clients.workload.finish()
    }

    /// Checks I2: the logs of two nodes are equal as far as both go back.
    fn check_equal_logs(&self, first: usize, node: usize) -> Checked {
        let log = &self.nodes[first].issued;
        let other = &self.nodes[node].issued;
        let first = log.base.index.max(other.base.index).next();
        let differs = (first.0..=log.last().0).find(|index| log.entry(Index(*index)) != other.entry(Index(*index)));
        match differs {
            None => Ok(()),
            Some(index) => {
                let what = format!("n{first} and n{node} have converged, but their logs differ at {index}");
                Err(Violation::new(Invariant::LogMatching, what))
            }
        }
    }
}
