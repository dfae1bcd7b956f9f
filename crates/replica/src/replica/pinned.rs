//! The states that a leader keeps pinned for snapshot transfers, and the snapshot files that they make unnecessary.

use coracle_core::{SnapshotMeta, Time};

use super::Replica;
use crate::{Effect, SnapshotStreams, internal::probes};

/// Time for which a state stays pinned without progress, as a multiple of the snapshot timeout. An interrupted transfer
/// can resume until then, but deleted values stay on disk.
const HOLD_FACTOR: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Pinned {
    /// `None` if the driver only supports snapshot files.
    pub(super) streams: Option<SnapshotStreams>,
    /// The snapshots, oldest first, each with the time of its release.
    snapshots: Vec<(SnapshotMeta, Time)>,
}

impl Pinned {
    pub(super) fn newest(&self) -> Option<&SnapshotMeta> {
        self.snapshots.last().map(|(meta, _)| meta)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.snapshots.iter().map(|(_, until)| *until).min()
    }

    pub(super) fn release(&mut self, is_released: impl Fn(u64) -> bool) {
        self.snapshots.retain(|(meta, _)| !is_released(meta.content));
        self.streams.iter().for_each(|streams| streams.retain(|content| !is_released(content)));
    }
}

impl Replica {
    /// Lets the replica send and receive snapshots without files, if its state machine supports that. `streams` comes
    /// from [`StateWorker::streams`](crate::StateWorker::streams), and the snapshot worker must have it too.
    pub fn set_streams(&mut self, streams: SnapshotStreams) {
        self.pinned.streams = Some(streams);
    }

    /// Records a snapshot that was taken for peers. Returns `false` if it went to a file instead.
    pub(super) fn pin_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let Some(streams) = self.pinned.streams.as_ref().filter(|streams| streams.take_measured(meta.content)) else {
            return false;
        };
        // A leader that has stepped down in the meantime has released it already.
        if streams.contains(meta.content) {
            self.pinned.snapshots.push((meta.clone(), Time::ZERO));
            self.renew_pin(meta.content);
        }
        if !self.raft.is_leader() {
            self.pinned.release(|_| true);
        }
        true
    }

    pub(super) fn renew_pin(&mut self, content: u64) {
        let renewed = self.now.plus(self.options.snapshot_timeout.saturating_mul(HOLD_FACTOR));
        let snapshots = self.pinned.snapshots.iter_mut().filter(|(meta, _)| meta.content == content);
        snapshots.for_each(|(_, until)| *until = renewed);
    }

    /// Releases the snapshots that no peer has made progress with. A peer that waits for space then gets a newer one.
    pub(super) fn expire_pins(&mut self) {
        while let Some((meta, _)) = self.pinned.snapshots.iter().find(|(_, until)| *until <= self.now) {
            let content = meta.content;
            self.sending.receivers(content).into_iter().for_each(|peer| self.fail_transfer(peer));
            self.pinned.release(|other| other == content);
        }
    }

    /// Deletes snapshot files that the log no longer continues, if a peer can replace this replica's state.
    pub(super) fn prune_snapshots(&mut self) {
        let Some(newest) = &self.compaction.newest else { return };
        if newest.last_included_index < self.compaction.base_index
            && self.compaction.is_durable
            && self.pinned.streams.as_ref().is_some_and(SnapshotStreams::can_receive)
            && !self.receiving.is_storing()
            && self.has_other_voters()
        {
            let content = newest.content;
            probes::SNAPSHOTS_PRUNED.reach();
            self.compaction.remove(content);
            self.effects.late.push_back(Effect::PruneSnapshots { content });
        }
    }
}
