//! Injection of faults.

use std::time::Duration;

use coracle_core::Rng;
use coracle_replica::Input;

use super::{Checked, Event, World};
use crate::{
    Phase,
    clock::Rate,
    coverage::Milestone,
    disk::DiskOp,
    faults::{Faults, exponential},
    network::Partition,
    schedule::{Fault, FaultKind},
};

/// Maximum jump of a clock.
const STEP_MAX: Duration = Duration::from_secs(3600);
/// Probability that a full disk is only detected in the middle of a write, instead of before it.
const EXHAUSTED: f64 = 0.125;

impl World {
    pub(super) fn inject(&mut self, fault: Fault) -> Checked {
        if self.phase != Phase::Faults {
            return Ok(());
        }
        let rng = &mut Rng::new(fault.seed);
        let mut members = self.members();
        if members.is_empty() || rng.chance(0.1) {
            members = (0..self.nodes.len()).collect();
        }
        let any = members[rng.below(members.len() as u64) as usize];
        // Faults of the leader are more useful than those of other nodes.
        let node = if rng.chance(0.3) { self.leader().unwrap_or(any) } else { any };
        self.trace.line(self.now, || format!("fault {fault}"));
        let is_injected = match fault.kind {
            FaultKind::Crash => self.inject_crash(rng, node)?,
            FaultKind::PowerCut => self.cut_power()?,
            FaultKind::CrashAfterReply => self.crash_after_reply(),
            FaultKind::CrashInInstall => {
                self.is_crash_due_in_install = true;
                true
            }
            FaultKind::Partition => self.partition(rng, &members),
            FaultKind::Pause => self.pause(rng, node),
            FaultKind::Stall => self.stall(rng, node, &members),
            FaultKind::Unreachable => self.lose_peer(rng, node, &members),
            FaultKind::Transfer => self.transfer(rng, any),
            FaultKind::ClockRate => self.change_rate(rng, node),
            FaultKind::ClockStep => self.step_clock(rng, node),
            FaultKind::DiskError => self.break_disk(rng, node),
            FaultKind::DiskFull => self.fill_disk(rng, node),
            FaultKind::DiskSlow => self.slow_disk(rng, node),
            FaultKind::Membership => {
                self.delete_replica()?;
                self.change_members(rng)
            }
            FaultKind::Wipe => self.wipe(rng, node)?,
            FaultKind::Rot => self.damage_log(rng, node),
            FaultKind::Weaken => self.weaken(rng, node),
        };
        if is_injected {
            self.trace.line(self.now, || format!("injected at n{node}"));
            self.report.faults.count(fault.kind.name());
        }
        self.damage_state(rng, node);
        Ok(())
    }

    /// Crashes a node now, or between two of its next effects.
    fn inject_crash(&mut self, rng: &mut Rng, node: usize) -> Result<bool, crate::Violation> {
        if self.nodes[node].running.is_none() {
            return Ok(false);
        }
        if rng.chance(0.5) {
            self.trace.line(self.now, || format!("n{node} will crash between two effects"));
            self.nodes[node].is_crash_due = true;
        } else {
            self.crash(node)?;
        }
        Ok(true)
    }

    fn cut_power(&mut self) -> Result<bool, crate::Violation> {
        for node in 0..self.nodes.len() {
            self.crash(node)?;
        }
        Ok(true)
    }

    fn crash_after_reply(&mut self) -> bool {
        let Some(leader) = self.leader() else { return false };
        self.nodes[leader].is_crash_due_after_reply = true;
        true
    }

    /// Schedules a crash during the installation of a snapshot, which takes the given time.
    pub(super) fn schedule_crash_in_install(&mut self, node: usize, takes: Duration) {
        if std::mem::take(&mut self.is_crash_due_in_install) && self.phase == Phase::Faults {
            let after = self.rng.duration(Duration::ZERO, takes);
            let restarts = self.nodes[node].restarts;
            self.schedule(after, Event::Crash { node, restarts });
        }
    }

    pub(super) fn crash_in_install(&mut self, node: usize, restarts: u32) -> Checked {
        if self.phase != Phase::Faults || self.nodes[node].restarts != restarts {
            return Ok(());
        }
        self.reach(Milestone::CrashInInstall);
        self.crash(node)
    }

    fn partition(&mut self, rng: &mut Rng, members: &[usize]) -> bool {
        if members.len() < 2 {
            return false;
        }
        let leader = self.leader().and_then(|leader| members.iter().position(|member| *member == leader));
        let partition = Partition::draw(rng, members.len(), leader);
        let lasts = exponential(rng, self.faults.partition);
        self.trace.line(self.now, || format!("partition of {members:?} for {lasts:?}: {partition:?}"));
        self.network.cut(partition, members);
        self.schedule(lasts, Event::EndPartitions);
        true
    }

    /// Ends all partitions.
    pub(super) fn end_partitions(&mut self) {
        if self.phase == Phase::Faults {
            self.trace.line(self.now, || "partitions end".into());
            self.network.end_partitions();
        }
    }

    fn pause(&mut self, rng: &mut Rng, node: usize) -> bool {
        let lasts = rng.duration(Duration::ZERO, self.faults.pause_max);
        self.trace.line(self.now, || format!("n{node} pauses for {lasts:?}"));
        self.nodes[node].paused_until = self.now.plus(lasts);
        true
    }

    /// Holds back the messages of one link in one direction, or of all links of a node.
    fn stall(&mut self, rng: &mut Rng, node: usize, members: &[usize]) -> bool {
        let until = self.now.plus(rng.duration(Duration::ZERO, self.faults.stall_max));
        let other = members[rng.below(members.len() as u64) as usize];
        if rng.chance(0.5) {
            self.network.hold(node, other, until);
            return other != node;
        }
        for other in 0..self.nodes.len() {
            self.network.hold(node, other, until);
            self.network.hold(other, node, until);
        }
        true
    }

    fn lose_peer(&mut self, rng: &mut Rng, node: usize, members: &[usize]) -> bool {
        let other = members[rng.below(members.len() as u64) as usize];
        if other == node {
            return false;
        }
        let peer = self.nodes[other].id;
        self.input(node, Input::Unreachable { peer });
        true
    }

    /// Asks the leader to transfer leadership to a node, which may be down or far behind, or to the best one.
    fn transfer(&mut self, rng: &mut Rng, node: usize) -> bool {
        let gone = self.operator.lost.last().map(|lost| lost.id).filter(|_| rng.chance(0.1));
        let anywhere = self.nodes[rng.below(self.nodes.len() as u64) as usize].id;
        let to = match rng.below(4) {
            0 => Some(gone.unwrap_or(anywhere)),
            1 => Some(self.nodes[node].id),
            _ => None,
        };
        let Some(leader) = self.leader() else { return false };
        self.trace.line(self.now, || {
            let to = to.map_or_else(|| "any voter".to_owned(), |to| to.to_string());
            format!("n{leader} is asked to transfer leadership to {to}")
        });
        self.input(leader, Input::Transfer { to });
        true
    }

    fn change_rate(&mut self, rng: &mut Rng, node: usize) -> bool {
        let rate = match self.shape.lease_drift_percent {
            _ if rng.chance(0.25) => Rate::EVEN,
            Some(percent) => Rate::draw_within(rng, percent),
            None => Rate::draw(rng),
        };
        self.set_rate(node, rate);
        true
    }

    /// Changes the rate of a clock, also for later restarts.
    pub(super) fn set_rate(&mut self, node: usize, rate: Rate) {
        let now = self.now;
        self.nodes[node].rate = rate;
        self.note_rates();
        if let Some(running) = &mut self.nodes[node].running {
            running.clock.set_rate(now, rate);
        }
        self.wake(node, now);
    }

    fn step_clock(&mut self, rng: &mut Rng, node: usize) -> bool {
        if self.shape.lease_drift_percent.is_some() {
            // Leases do not hold across clock jumps, and their documentation says so.
            return false;
        }
        // Short jumps are worse than long ones for code that measures durations.
        let max = if rng.chance(0.5) { STEP_MAX } else { self.shape.election_timeout_max * 2 };
        let by = rng.duration(Duration::ZERO, max);
        let now = self.now;
        let Some(running) = &mut self.nodes[node].running else { return false };
        self.trace.line(now, || format!("the clock of n{node} jumps by {by:?}"));
        running.clock.step(now, by);
        self.pace.step(now, by);
        self.wake(node, now);
        true
    }

    fn break_disk(&mut self, rng: &mut Rng, node: usize) -> bool {
        let op = DiskOp::draw(rng);
        self.trace.line(self.now, || format!("n{node}: the next {op:?} fails"));
        self.nodes[node].disk.injector.fail_next(op);
        true
    }

    fn fill_disk(&mut self, rng: &mut Rng, node: usize) -> bool {
        if rng.chance(EXHAUSTED) {
            let op = DiskOp::draw_write(rng);
            self.trace.line(self.now, || format!("n{node}: the next {op:?} runs out of space"));
            self.nodes[node].disk.injector.exhaust_next(op);
            return true;
        }
        let lasts = Faults::full_duration(rng);
        self.trace.line(self.now, || format!("the disk of n{node} is full for {lasts:?}"));
        if self.leader() == Some(node) {
            self.reach(Milestone::FullOnLeader);
        }
        self.nodes[node].disk.injector.set_full(true);
        self.schedule(lasts, Event::DiskFreed { node });
        true
    }

    fn slow_disk(&mut self, rng: &mut Rng, node: usize) -> bool {
        let lasts = rng.duration(Duration::ZERO, self.faults.disk.slow_max);
        self.nodes[node].slow_until = self.now.plus(lasts);
        true
    }

    fn weaken(&mut self, rng: &mut Rng, node: usize) -> bool {
        let duration = rng.duration(Duration::ZERO, self.shape.election_timeout_max * 10);
        self.input(node, Input::Weaken { duration });
        self.draw_priority(node);
        true
    }

    /// Returns the leader of the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leading = |node: usize| {
            let raft = self.nodes[node].running.as_ref()?.replica.raft();
            raft.is_leader().then(|| (raft.term(), node))
        };
        (0..self.nodes.len()).filter_map(leading).max().map(|(_, node)| node)
    }
}
