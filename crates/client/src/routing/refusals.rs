//! Gives every node a turn at a request that some nodes refuse, as they may during an upgrade.

use std::{collections::BTreeSet, sync::Arc};

use crate::connection::{Endpoint, failure::Failure};

/// Average number of refusals per node after which a request fails, if the other nodes are down.
const REFUSALS_PER_NODE_MAX: usize = 3;

/// The refusals in one call.
#[derive(Default)]
pub(super) struct Refusals {
    /// The latest refusal's node and reason.
    latest: Option<(Arc<Endpoint>, String)>,
    count: usize,
    /// Addresses of the nodes whose last attempt was refused.
    refusing: BTreeSet<String>,
    /// Addresses of the nodes whose last attempt got another error, and which may accept the next one.
    hindered: BTreeSet<String>,
    /// The last attempt's address, from the first refusal on.
    previous: Option<String>,
}

impl Refusals {
    pub(super) fn latest(&self) -> Option<&(Arc<Endpoint>, String)> {
        self.latest.as_ref()
    }

    pub(super) fn record(&mut self, endpoint: &Arc<Endpoint>, failure: &Failure) {
        let address = &endpoint.address;
        self.refusing.remove(address);
        self.hindered.remove(address);
        match failure {
            Failure::Refused(why) => {
                self.latest = Some((Arc::clone(endpoint), why.clone()));
                self.count += 1;
                self.refusing.insert(address.clone());
            }
            Failure::Error(_) => _ = self.hindered.insert(address.clone()),
            Failure::NotSent(_) | Failure::NoResponse(_) => {}
        }
        self.previous = self.latest.is_some().then(|| address.clone());
    }

    /// Returns the node whose turn it is after a refusal. The usual choice would keep returning to the leader.
    pub(super) fn next_node(&self, known: impl FnOnce() -> Vec<Arc<Endpoint>>) -> Option<Arc<Endpoint>> {
        let previous = self.previous.as_ref()?;
        known().into_iter().min_by_key(|node| (node.address <= *previous, node.address.clone()))
    }

    /// Returns the latest refusal if all nodes refuse, or if the others have stayed down for several turns.
    pub(super) fn verdict(&self, known: impl FnOnce() -> Vec<Arc<Endpoint>>) -> Option<(Arc<Endpoint>, String)> {
        let latest = self.latest.as_ref()?;
        let known = known();
        let all_refuse = known.iter().all(|node| self.refusing.contains(&node.address));
        let may_accept = known.iter().any(|node| self.hindered.contains(&node.address));
        (all_refuse || (!may_accept && self.count >= REFUSALS_PER_NODE_MAX * known.len())).then(|| latest.clone())
    }
}
