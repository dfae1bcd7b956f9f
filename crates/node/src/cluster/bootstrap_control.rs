//! Operator control over a bootstrap in progress.

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

use coracle_replica::LeaveOutError;
use coracle_transport::Address;

use crate::cluster::shared_state::SharedNodeState;

/// Lists the peers that a bootstrap is waiting for, and lets an operator continue without them.
///
/// It controls the node whose [`StartOptions`](crate::StartOptions) contain it. Clones control the same node.
#[derive(Clone, Debug, Default)]
pub struct BootstrapControl(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    node: OnceLock<Weak<SharedNodeState>>,
    requires_consent: AtomicBool,
}

impl BootstrapControl {
    /// Makes an empty node without peers wait for [`bootstrap_alone`](Self::bootstrap_alone), since it may only have
    /// started without its volume. Call this before the node starts.
    pub fn require_consent(&self) {
        self.0.requires_consent.store(true, Ordering::Relaxed);
    }

    /// Lets a node that [requires consent](Self::require_consent) bootstrap a single-node cluster. Returns `false` if
    /// the node is not waiting for that, because it has data or peers, or is still starting.
    #[must_use]
    pub fn bootstrap_alone(&self) -> bool {
        self.state().is_some_and(|state| state.bootstrap.give_consent())
    }

    /// Returns the address of each missing peer and why it is missing. With discovery, some entries have a description
    /// instead of an address.
    pub fn missing(&self) -> Vec<(String, String)> {
        self.state().map(|state| state.bootstrap.missing()).unwrap_or_default()
    }

    /// Returns whether the node is waiting for other nodes to bootstrap a cluster with it, or to accept it. A member
    /// that restarts never does.
    pub fn is_waiting(&self) -> bool {
        self.state().is_some_and(|state| state.bootstrap.is_waiting())
    }

    /// Bootstraps the cluster without the `absent` peers. Make the same call on every other listed node.
    /// With discovery, the expected node count does not change, so other nodes must take the absent nodes' places.
    ///
    /// Call this only at the request of an operator who knows that the absent peers do not belong to a cluster yet. If
    /// one does, and another node has lost its data for that cluster, the result is two clusters with diverging logs.
    ///
    /// # Errors
    /// Fails without excluding any peer if one of them responds or is not listed, or if the node is not waiting for
    /// peers.
    pub fn leave_out(&self, absent: &[Address]) -> Result<(), LeaveOutError> {
        let absent: Vec<String> = absent.iter().map(Address::to_string).collect();
        let state = self.state().ok_or(LeaveOutError::NotWaiting)?;
        state.bootstrap.leave_out(&absent)?;
        tracing::warn!(
            absent = absent.join(", "),
            "bootstrapping without these nodes at an operator's request; if one already belongs to a cluster, there will be two clusters"
        );
        Ok(())
    }

    /// Attaches a node. Does nothing if a node is already attached.
    pub(crate) fn attach(&self, state: &Arc<SharedNodeState>) {
        if self.0.requires_consent.load(Ordering::Relaxed) {
            state.bootstrap.require_consent();
        }
        let _ = self.0.node.set(Arc::downgrade(state));
    }

    fn state(&self) -> Option<Arc<SharedNodeState>> {
        self.0.node.get()?.upgrade()
    }
}
