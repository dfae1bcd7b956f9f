//! Nodes that load a state from another place instead of the leader's snapshot (C8).

use coracle_core::{Body, InstallSnapshot, Message, NodeId, Term};
use coracle_replica::{Completion, Input, snapshot_of};
use coracle_storage::{LoadedState, StatePosition};

use super::{Checked, World, effects::SnapshotWork};
use crate::{Invariant, Phase, Violation, disk::GROUP};

/// Counts the states that a leader has confirmed.
const CONFIRMED: &str = "an externally loaded state was confirmed";

impl World {
    /// Stores a piece of the leader's snapshot, or lets the node load the newest snapshot of any node, as if it were a
    /// backup.
    pub(super) fn store_snapshot(
        &mut self,
        node: usize,
        from: NodeId,
        term: Term,
        piece: Box<InstallSnapshot>,
    ) -> Checked {
        // Runs without refreshes must draw no random number here.
        if self.shape.has_refreshes && self.phase == Phase::Faults && self.rng.chance(0.5) {
            let any = self.rng.below(self.nodes.len() as u64) as usize;
            if let Some(loaded) = self.load_state(any, from)? {
                let index = loaded.meta.last_included_index;
                self.trace.line(self.now, || format!("n{node} loads the state at {index} of n{any}"));
                self.report.milestones.count(CONFIRMED);
                let to = self.nodes[node].id;
                let offer = Box::new(Message { from, to, term, body: Body::InstallSnapshot(piece) });
                self.input(node, Input::Done(Completion::SnapshotNotStored { what: String::new() }));
                self.snapshot_work(node, SnapshotWork::Load { loaded: Box::new(loaded), offer });
                return Ok(());
            }
        }
        self.snapshot_work(node, SnapshotWork::Store { from, term, piece });
        Ok(())
    }

    /// Returns the newest snapshot of a node, if `leader` confirms its position. Checks that it does not confirm
    /// another term.
    fn load_state(&self, node: usize, leader: NodeId) -> Result<Option<InstallSnapshot>, Violation> {
        let running = self.slot_of(leader).and_then(|slot| self.nodes[slot].running.as_ref());
        let (Some(running), Some(loaded)) = (running, self.backup(node)) else { return Ok(None) };
        let position = loaded.position;
        let forged = StatePosition { term: position.term.next(), ..position };
        if running.replica.confirm_state(&forged).is_ok() {
            let what = format!("{leader:?} confirms {forged:?}, which has the term of another entry");
            return Err(Violation::new(Invariant::StateMachineSafety, what));
        }
        let Ok((membership_index, membership)) = running.replica.confirm_state(&position) else { return Ok(None) };
        Ok(Some(snapshot_of(loaded, membership_index, membership.clone())))
    }

    fn backup(&self, node: usize) -> Option<LoadedState> {
        let disk = &self.nodes[node].disk;
        let snapshots = disk.snapshot_store(GROUP);
        let read = || {
            let meta = snapshots.latest().ok()??;
            let state = snapshots.read(meta.content, 0, usize::MAX).ok()??;
            Some((meta, state))
        };
        let (meta, state) = disk.injector.without_faults(read)?;
        let cluster = meta.membership.cluster;
        let term = meta.last_included_term;
        let index = meta.last_included_index;
        Some(LoadedState { position: StatePosition { cluster, term, index }, state })
    }
}
