//! Gives every node a turn at a request that some nodes refuse, as they may during an upgrade.

use std::sync::Arc;

use crate::connection::{Endpoint, failure::Failure};

/// Number of attempts without a response, for each node that has not refused, after which those count as down.
const SILENCES_PER_NODE_MAX: usize = 3;

/// The refusals in one call.
#[derive(Default)]
pub(super) struct Refusals {
    addresses: Vec<String>,
    /// The latest refusal's reason.
    reason: Option<String>,
    /// Number of other failures since the first refusal.
    turns: usize,
    /// Number of attempts since a node last responded.
    silences: usize,
}

impl Refusals {
    pub(super) fn is_empty(&self) -> bool {
        self.reason.is_none()
    }

    pub(super) fn record(&mut self, endpoint: &Endpoint, failure: &Failure) {
        if let Failure::Refused(why) = failure {
            self.addresses.push(endpoint.address.clone());
            self.reason = Some(why.clone());
        } else if !self.is_empty() {
            self.turns += 1;
        }
        let is_silent = matches!(failure, Failure::NotSent(_) | Failure::NoResponse(_));
        self.silences = if is_silent { self.silences + 1 } else { 0 };
    }

    /// Returns the next node that has not refused. The usual choice would keep returning to the leader.
    pub(super) fn next_node(&self, known: Vec<Arc<Endpoint>>) -> Option<Arc<Endpoint>> {
        let others = self.others(known);
        others.get(self.turns.checked_rem(others.len())?).cloned()
    }

    /// Returns the reason if all nodes have refused or are down. One that is only busy or unavailable may still accept.
    pub(super) fn verdict(&self, known: impl FnOnce() -> Vec<Arc<Endpoint>>) -> Option<String> {
        let reason = self.reason.as_ref()?;
        (self.silences >= SILENCES_PER_NODE_MAX * self.others(known()).len()).then(|| reason.clone())
    }

    fn others(&self, mut known: Vec<Arc<Endpoint>>) -> Vec<Arc<Endpoint>> {
        known.retain(|node| !self.addresses.contains(&node.address));
        known
    }
}
