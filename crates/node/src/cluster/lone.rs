//! Keeps a cluster that began with one member from serving beside the cluster that its node was meant for (C2, C36).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use coracle_core::{Index, Membership, NodeId, Status, Withdrawal};
use coracle_replica::{Founder, Wire};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::options::BootstrapMode;

/// The way a node's cluster came to exist, as far as that still matters. The side log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// The cluster has had several members, or an operator has excluded the node's peers.
    Settled,
    /// The node bootstrapped alone because it had no data, which may only have been lost.
    Unasked,
    /// The node is alone after an operator's request or a restore, or an older version has left no record.
    Requested,
    /// The node is alone after a recovery. Some of the former cluster's members, encoded here, may still be running.
    Recovered { former: Bytes },
    /// A restore has begun. It is complete once the group has a log.
    Restoring,
}

impl Wire for Origin {}

impl Origin {
    /// Returns the last known membership of the cluster from which the node's data was recovered.
    pub(crate) fn former(&self) -> Option<Membership> {
        let Origin::Recovered { former } = self else { return None };
        Membership::decode(former.clone()).ok()
    }
}

/// The guards of a cluster that is not [settled](Origin::Settled).
#[derive(Default)]
pub(crate) struct LoneCluster {
    /// `None` once the cluster is settled.
    unsettled: Mutex<Option<Unsettled>>,
    /// Whether commands are rejected. The event loop reads this in every turn.
    holds_writes: AtomicBool,
    /// The reason to withdraw, once another cluster has turned up.
    pub(crate) rival: OnceLock<Withdrawal>,
}

struct Unsettled {
    origin: Origin,
    own: NodeId,
    /// The listed addresses that this node does not advertise, each with the node that last answered there.
    listed: BTreeMap<String, Option<NodeId>>,
    /// The number of nodes that discovery expects.
    discovered: usize,
    /// Whether the list names only the members that this node once joined, so that it may have replaced one of them.
    is_join_list: bool,
}

impl LoneCluster {
    /// Starts guarding a cluster that this node has just bootstrapped, for which it has consulted its list.
    pub(crate) fn bootstrapped(&self, origin: Origin, own: &Founder) {
        self.restarted(origin, own, &BootstrapMode::Alone);
    }

    /// Starts guarding a cluster that was found in the store.
    pub(crate) fn restarted(&self, origin: Origin, own: &Founder, mode: &BootstrapMode) {
        if origin == Origin::Settled {
            return;
        }
        let listed = mode.listed_besides(own).iter().map(|address| (address.to_string(), None)).collect();
        let discovered = match mode {
            // A node that may only join expects at least one other.
            BootstrapMode::Discover(nodes) if nodes.founders == 0 => 2,
            BootstrapMode::Discover(nodes) => nodes.founders,
            _ => 0,
        };
        let is_join_list = matches!(mode, BootstrapMode::Join(_));
        let unsettled = Unsettled { origin, own: own.id, listed, discovered, is_join_list };
        self.holds_writes.store(!unsettled.listed.is_empty() || discovered > 1, Ordering::Relaxed);
        *self.unsettled.lock() = Some(unsettled);
    }

    pub(crate) fn holds_writes(&self) -> bool {
        self.holds_writes.load(Ordering::Relaxed)
    }

    pub(crate) fn origin(&self) -> Origin {
        self.unsettled.lock().as_ref().map_or(Origin::Settled, |it| it.origin.clone())
    }

    /// Records which node has answered at a listed address. The list may name a node by an alias.
    pub(crate) fn identify(&self, address: &str, node: NodeId) {
        if let Some(known) = self.unsettled.lock().as_mut().and_then(|it| it.listed.get_mut(address)) {
            *known = Some(node);
        }
    }

    /// Lets writes pass if enough nodes are members. Returns true once, when the cluster becomes settled.
    pub(crate) fn update(&self, status: &Status) -> bool {
        let mut unsettled = self.unsettled.lock();
        let Some(current) = &*unsettled else { return false };
        // Several clusters can add a node that asks them all, but it replicates only one.
        let has_replicated = |id: &NodeId| {
            status.membership.is_voter(*id)
                || status.peers.iter().any(|peer| peer.id == *id && peer.match_index > Index::ZERO)
        };
        let members: BTreeSet<NodeId> =
            status.membership.nodes.iter().map(|node| node.id).filter(has_replicated).collect();
        if !current.has_majority(status, &members) {
            return false;
        }
        self.holds_writes.store(false, Ordering::Relaxed);
        unsettled.take_if(|_| members.len() > 1).is_some()
    }
}

impl Unsettled {
    /// Returns whether `members` include a majority of the listed nodes, or have replaced all of them.
    fn has_majority(&self, status: &Status, members: &BTreeSet<NodeId>) -> bool {
        let mut known = BTreeSet::from([self.own]);
        let mut unknown = 0;
        for (address, answered) in &self.listed {
            let mut records = status.membership.nodes.iter();
            match records.find(|node| node.addresses.contains(address)).map(|node| node.id).or(*answered) {
                Some(id) => drop(known.insert(id)),
                None => unknown += 1,
            }
        }
        let listed = known.len() + unknown;
        let size = if self.is_join_list && listed > 3 { listed - 1 } else { listed };
        let is_list_met = 2 * known.intersection(members).count() > listed || members.len() >= size;
        is_list_met && 2 * members.len() > self.discovered
    }
}
