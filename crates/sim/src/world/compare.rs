//! Periodic replica comparisons (C29), and a replica that diverges on purpose.
//!
//! Without that replica, any alarm is a violation. With it, a comparison has to find it, and it has to converge again.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::Rng;
use coracle_level::{
    Revision,
    machine::{
        Comparison, Standing, Verdict,
        internal::{Comparer, ComparerOptions, ComparisonFeed},
    },
};
use coracle_replica::{Input, RequestId};
use coracle_storage::KvOp;

use super::{Checked, Event, World};
use crate::{Invariant, Phase, Violation, coverage::Milestone, disk::GROUP};

/// Time between two polls of the comparers.
const TICK: Duration = Duration::from_millis(50);
/// Time between periodic comparisons.
const INTERVAL: Duration = Duration::from_secs(1);
/// Extra time for finding and rebuilding a diverged replica after faults have stopped.
pub(super) const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// ID of the first request of a comparer, between those of the clients and those of the operator.
const FIRST_REQUEST: u64 = 1 << 58;
/// Row of [`STRAY_KEY`](crate::level::STRAY_KEY).
const STRAY_ROW: &[u8] = b"dbogus";

/// The comparers of all nodes, and the progress of the deliberate divergence.
pub(super) struct Comparisons {
    rng: Rng,
    nodes: Vec<Option<(ComparisonFeed, Comparer)>>,
    requests: u64,
    /// Newest verdict that any node has applied.
    latest: Option<Comparison>,
    /// Node that was given the stray row.
    diverged: Option<usize>,
    /// Whether a snapshot has carried the row to another node. The majority may then be wrong.
    has_spread: bool,
}

impl Comparisons {
    pub(super) fn new(nodes: usize, rng: Rng) -> Comparisons {
        let nodes = (0..nodes).map(|_| None).collect();
        Comparisons { rng, nodes, requests: 0, latest: None, diverged: None, has_spread: false }
    }
}

impl World {
    /// Attaches the state machine that a node has just opened.
    pub(super) fn start_comparer(&mut self, node: usize) {
        let Some(feed) = self.clients.workload.comparisons().filter(|_| self.shape.has_comparisons) else { return };
        feed.attach(self.nodes[node].id, self.comparisons.rng.next_u64());
        let mut options = ComparerOptions::default();
        (options.interval, options.patience) = (Some(INTERVAL), INTERVAL / 4);
        self.comparisons.nodes[node] = Some((feed.clone(), Comparer::new(feed, options, self.now)));
    }

    /// Lets each running node hash a little and propose its next command.
    pub(super) fn compare(&mut self) -> Checked {
        self.schedule(TICK, Event::Compare);
        for node in 0..self.nodes.len() {
            // A node may also have installed the stray row while it started.
            self.is_diverged(node);
            let (this, Comparisons { rng, nodes, requests, .. }) = (&mut self.nodes[node], &mut self.comparisons);
            let running = this.running.as_mut().filter(|_| this.paused_until <= self.now);
            let (Some(running), Some((feed, comparer))) = (running, &mut nodes[node]) else { continue };
            if rng.chance(0.6) {
                // A replica that cannot read its state reports no hash, which the protocol has to tolerate.
                let _ = this.disk.injector.without_faults(|| feed.hash_piece());
            }
            let latest = feed.latest();
            if let Some(command) = comparer.poll(self.now, &running.replica.status()) {
                let request = RequestId(FIRST_REQUEST + *requests);
                *requests += 1;
                running.waiting.insert(request);
                self.input(node, Input::Propose { request, command });
            }
            let known = self.comparisons.latest.as_ref().map_or(Revision(0), |known| known.revision);
            if let Some(comparison) = latest.filter(|latest| latest.revision > known) {
                self.check_verdict(comparison)?;
            }
        }
        self.diverge();
        Ok(())
    }

    /// Checks that a verdict blames no healthy replica.
    fn check_verdict(&mut self, comparison: Comparison) -> Checked {
        self.trace.line(self.now, || format!("compared: {comparison:?}"));
        let Comparisons { diverged, has_spread, .. } = self.comparisons;
        let rebuilt = comparison.replicas.iter().find(|replica| replica.standing == Standing::Rebuilds);
        let is_false = match diverged {
            None => !comparison.suspects.is_empty(),
            Some(node) => {
                let id = self.nodes[node].id.0;
                // In released formats, the learners follow a replica that has since become the only voter.
                let is_only_voter = comparison.replicas.iter().all(|replica| replica.is_voter == (replica.id == id))
                    && self.ghost.format_at(coracle_core::Index(comparison.revision.0)) < coracle_core::FORMAT_MAX;
                !has_spread && !is_only_voter && rebuilt.is_some_and(|rebuilt| rebuilt.id != id)
            }
        };
        if is_false {
            let what = format!("a comparison blames a replica that the simulator has not damaged: {comparison:?}");
            return Err(Violation::new(Invariant::StateMachineSafety, what));
        }
        let had_alarm = self.comparisons.latest.as_ref().is_some_and(|latest| !latest.suspects.is_empty());
        match comparison.verdict {
            Verdict::Agreed if had_alarm => self.report.milestones.count("a diverged replica has converged again"),
            Verdict::Agreed => self.reach(Milestone::ReplicasAgreed),
            Verdict::Inconclusive => self.report.milestones.count("a comparison was inconclusive"),
            Verdict::Rebuilding => self.report.milestones.count("a comparison has found a diverged replica"),
            _ => {}
        }
        self.comparisons.latest = Some(comparison);
        Ok(())
    }

    /// Writes a stray row into one replica's store, some time after three or more voters have agreed.
    fn diverge(&mut self) {
        let Comparisons { rng, latest: Some(latest), diverged: None, .. } = &mut self.comparisons else { return };
        let voters = latest.replicas.iter().filter(|replica| replica.is_voter).count();
        let is_ready = latest.verdict == Verdict::Agreed && voters >= 3 && self.phase == Phase::Faults;
        if !self.shape.has_divergence || !is_ready || !rng.chance(0.1) {
            return;
        }
        let node = rng.below(self.nodes.len() as u64) as usize;
        let this = &mut self.nodes[node];
        let is_member = latest.replicas.iter().any(|replica| replica.id == this.id.0);
        let Some(running) = this.running.as_mut().filter(|running| is_member && !running.is_state_busy) else { return };
        let row = KvOp::Put(Bytes::from_static(STRAY_ROW), Bytes::from_static(b"\x02\x01\x01\x01stray"));
        let applied = running.state.machine().applied().applied;
        let kv = this.disk.kv_store(GROUP);
        if applied.0 > 0 && this.disk.injector.without_faults(|| kv.write(vec![row], applied)).is_ok() {
            self.trace.line(self.now, || format!("n{node} diverges at {applied}"));
            self.comparisons.diverged = Some(node);
        }
    }

    /// Returns whether a node has the stray row, and notes whether the row has spread.
    pub(super) fn is_diverged(&mut self, node: usize) -> bool {
        let Some(origin) = self.comparisons.diverged else { return false };
        let disk = &self.nodes[node].disk;
        let has_row = matches!(disk.injector.without_faults(|| disk.kv_store(GROUP).get(STRAY_ROW)), Ok(Some(_)));
        self.comparisons.has_spread |= has_row && node != origin;
        has_row
    }

    /// Returns a message while a diverged replica could still be repaired, or its alarm could still clear.
    pub(super) fn missing_repair(&mut self) -> Option<String> {
        let node = self.comparisons.diverged?;
        let is_diverged = self.members().contains(&node) && self.is_diverged(node);
        let latest = self.comparisons.latest.as_ref()?;
        let voters = latest.replicas.iter().filter(|replica| replica.is_voter).count();
        let needs_operator = self.comparisons.has_spread || voters < 3 || latest.verdict == Verdict::Unconfirmed;
        let is_pending = is_diverged || !latest.suspects.is_empty();
        (is_pending && !needs_operator).then(|| format!("n{node} has diverged, and the last comparison is {latest:?}"))
    }
}
