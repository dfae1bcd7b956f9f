//! Damage to the key-value data of a running node, which then rebuilds its state (C31), and suspended replicas (C20).

use coracle_core::Rng;
use coracle_replica::StateHealth;

use super::{Checked, World, node::Running};
use crate::disk::{GROUP, KvDamage};

/// Probability that another fault comes with damage to a state.
const ACCOMPANIES: f64 = 0.4;

impl World {
    /// Sometimes damages the state of a running node, unless the group could then lose its last copy.
    pub(super) fn damage_state(&mut self, rng: &mut Rng, node: usize) {
        if !self.shape.has_damage || !rng.chance(ACCOMPANIES) || !self.can_lose_disk(node) {
            return;
        }
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return };
        let damage = if rng.chance(0.5) { KvDamage::Storage } else { KvDamage::Row };
        self.trace.line(self.now, || format!("the state of n{node} is damaged: {damage:?}"));
        this.disk.damage_kv(GROUP, damage);
        this.has_lost_state = true;
        if rng.chance(0.5) {
            running.replica.check_state();
        }
        self.wake(node, self.now);
    }

    /// Restarts the suspended nodes with the current release, as an operator would.
    pub(super) fn deploy_to_suspended(&mut self) -> Checked {
        for node in 0..self.nodes.len() {
            if self.nodes[node].running.as_ref().is_some_and(|running| running.replica.suspension().is_some()) {
                self.crash(node)?;
                if self.nodes[node].running.is_none() {
                    self.start(node)?;
                }
            }
        }
        Ok(())
    }

    /// Notes that a node whose state was damaged has a usable state again.
    pub(super) fn note_rebuild(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        if let Some(running) = this.running.as_ref().filter(|_| this.has_lost_state) {
            let is_damaged = this.disk.is_kv_damaged(GROUP) || running.is_state_damaged();
            this.has_lost_state = is_damaged || running.replica.status().is_state_behind;
        }
    }
}

impl Running {
    /// Returns whether the state machine has suspended its replica, or has reported damage and was not reset yet. Its
    /// contents mean nothing then.
    pub(super) fn is_state_damaged(&self) -> bool {
        self.state.health().is_some_and(StateHealth::is_fenced) || self.state.suspension().is_some()
    }
}
