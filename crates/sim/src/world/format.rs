//! Upgrade of the cluster format (C26). Nodes are restarted with a later build one after the other, and some of them
//! are downgraded in between. In some runs, the later build holds the format until faults stop.

use std::sync::Arc;

use coracle_core::{ClusterFormat, FORMAT_MAX, FORMAT_MIN, Index, Rng};
use coracle_storage::SnapshotStore;

use super::{Checked, Shape, World};
use crate::{Bug, Invariant, Phase, Violation, disk::GROUP};

/// Highest cluster format of the earlier build.
const EARLIER: u32 = FORMAT_MIN;

/// Returns the cluster format in which a group begins. A group that is upgraded first has to reach the floor.
pub(super) fn first_format(shape: &Shape) -> u32 {
    if shape.is_upgraded { 1 } else { FORMAT_MAX }
}

/// Builds of the nodes.
#[derive(Debug)]
pub(super) struct Builds {
    rng: Rng,
    /// Highest format that each node supports.
    supported: Vec<u32>,
    /// Whether the later build holds the earlier format while there are faults.
    uses_hold: bool,
    /// Whether each node runs with that hold.
    held: Vec<bool>,
}

impl Builds {
    pub(super) fn new(nodes: usize, format: u32, mut rng: Rng) -> Builds {
        let format = format.max(EARLIER);
        let uses_hold = format == EARLIER && rng.chance(0.25);
        Builds { rng, supported: vec![format; nodes], uses_hold, held: vec![false; nodes] }
    }
}

impl World {
    /// Returns the highest cluster format that a node supports.
    pub(super) fn format_max(&self, node: usize) -> u32 {
        self.builds.supported[node]
    }

    /// Returns the format at which a node holds the group, if any.
    pub(super) fn format_hold(&self, node: usize) -> Option<ClusterFormat> {
        self.builds.held[node].then(|| ClusterFormat::at_most(EARLIER))
    }

    /// Returns the highest cluster format that a node lets the group switch to.
    fn format_target(&self, node: usize) -> u32 {
        self.format_hold(node).map_or(self.format_max(node), ClusterFormat::number)
    }

    fn is_upgrade_held(&self) -> bool {
        self.builds.uses_hold && self.phase == Phase::Faults
    }

    /// Chooses the build for the start of a node. The earlier build is possible only until it refuses the disk, and
    /// until faults stop.
    pub(super) fn choose_build(&mut self, node: usize) {
        if !self.shape.is_upgraded {
            return;
        }
        let disk = self.nodes[node].disk.format();
        let goes_back = self.phase == Phase::Faults && self.builds.rng.chance(0.3);
        let is_later = disk > EARLIER || self.phase != Phase::Faults || (self.nodes[node].restarts > 0 && !goes_back);
        self.builds.supported[node] = if is_later { FORMAT_MAX } else { EARLIER };
        self.builds.held[node] = is_later && self.is_upgrade_held();
        let format = self.builds.supported[node];
        self.trace.line(self.now, || {
            format!("n{node} runs a build for cluster format {format}, and its disk has format {disk}")
        });
    }

    /// Restarts a node that still has the earlier build or a hold, after faults have stopped.
    pub(super) fn finish_upgrade(&mut self, node: usize) -> Checked {
        if self.shape.is_upgraded && self.format_target(node) < FORMAT_MAX { self.crash(node) } else { Ok(()) }
    }

    /// Exchanges the supported formats before a message is delivered. Returns whether each node supports the format of
    /// the other.
    pub(super) fn handshake(&mut self, from: usize, to: usize) -> bool {
        if !self.shape.is_upgraded {
            return true;
        }
        let in_force = |node: usize| {
            self.nodes[node].running.as_ref().map_or(1, |running| running.replica.raft().format_at(Index::MAX))
        };
        let is_supported = in_force(from) <= self.format_max(to) && in_force(to) <= self.format_max(from);
        let id = self.nodes[from].id;
        let target = self.format_target(from);
        if let Some(running) = &mut self.nodes[to].running {
            running.replica.set_peer_format(id, target);
        }
        is_supported
    }

    /// Checks C26: an earlier build refuses a disk with data of a later format, and opens any disk under a hold.
    pub(super) fn check_format_raised(&self, node: usize) -> Checked {
        let disk = &self.nodes[node].disk;
        let log = disk.log.durable(|log| log.membership().map_or(1, |membership| membership.format));
        let snapshots = disk.snapshot_format(GROUP);
        let raised = disk.format();
        if self.is_upgrade_held() && raised > EARLIER {
            let what = format!("the disk of n{node} has cluster format {raised}, although the format is held");
            return Err(Violation::new(Invariant::StateMachineSafety, what));
        }
        for (what, held) in [("the log", log), ("a snapshot", snapshots)] {
            if held > raised {
                let what = format!(
                    "{what} of n{node} has cluster format {held}, but a build for {raised} would open the disk"
                );
                return Err(Violation::new(Invariant::StateMachineSafety, what));
            }
        }
        Ok(())
    }

    /// Checks C26 for the entries up to `index`: the node supports their format, its disk has been raised to it, and
    /// all replicas agree on it.
    pub(super) fn check_applied_format(&self, node: usize, index: Index) -> Checked {
        let format = self.ghost.format_at(index);
        let supported = self.format_max(node);
        let raised = self.nodes[node].disk.format();
        let raft = self.nodes[node].running.as_ref().map(|running| running.replica.raft());
        let found = raft.filter(|raft| raft.term_at(index).is_some()).map_or(format, |raft| raft.format_at(index));
        if format <= supported.min(raised) && found == format {
            return Ok(());
        }
        let what = format!("n{node} applies {index} with cluster format {found}, but the format there is {format}");
        let what = format!("{what}; the node supports {supported}, and its disk has {raised}");
        Err(Violation::new(Invariant::StateMachineSafety, what))
    }

    /// Returns a message if all nodes are upgraded, but the group is not.
    pub(super) fn missing_format_upgrade(&self) -> Option<String> {
        let leader = self.leader()?;
        let format = self.nodes[leader].membership().map_or(1, |membership| membership.format);
        let is_due = self.shape.is_upgraded && format < FORMAT_MAX;
        is_due.then(|| format!("n{leader} has not upgraded the group from cluster format {format}"))
    }

    /// Returns the snapshot store that a node uses.
    pub(super) fn snapshots(&self, node: usize) -> Arc<dyn SnapshotStore> {
        let disk = &self.nodes[node].disk;
        if self.bug == Some(Bug::SnapshotFormatNotRaised) {
            return disk.snapshot_store(GROUP);
        }
        Arc::new(disk.format_snapshots(GROUP))
    }

    /// Returns whether nodes write their logs without raising the format, which is a deliberate bug.
    pub(super) fn skips_format(&self) -> bool {
        self.bug == Some(Bug::FormatNotRaised)
    }
}
