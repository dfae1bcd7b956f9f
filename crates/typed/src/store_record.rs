//! The record that keeps a cluster from creating its key-value store twice (C38).

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{Membership, NodeId};

/// The state of the key-value store that may run beside a typed state machine, in a second group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreRecord {
    /// The store does not exist. These members can run it.
    Offered(BTreeSet<NodeId>),
    /// The store exists, and its log starts with this encoded membership. It is empty if the store is older than this
    /// record, in which case no node can found it.
    Created(Bytes),
}

impl Default for StoreRecord {
    fn default() -> StoreRecord {
        StoreRecord::Offered(BTreeSet::new())
    }
}

impl StoreRecord {
    pub(crate) fn offer(&mut self, node: NodeId) {
        if let StoreRecord::Offered(nodes) = self {
            nodes.insert(node);
        }
    }

    pub(crate) fn clear_offers(&mut self) {
        if let StoreRecord::Offered(nodes) = self {
            nodes.clear();
        }
    }

    /// Drops the offers from nodes that have left, so that the store never starts with one of them.
    pub(crate) fn retain_members(&mut self, membership: &Membership) {
        if let StoreRecord::Offered(nodes) = self {
            nodes.retain(|node| membership.node(*node).is_some());
        }
    }

    pub(crate) fn create(&mut self, first: &[u8]) {
        let first = Bytes::copy_from_slice(first);
        if let StoreRecord::Offered(nodes) = self
            && (first.is_empty()
                || Membership::decode(first.clone())
                    .is_ok_and(|it| it.nodes.iter().all(|node| nodes.contains(&node.id))))
        {
            *self = StoreRecord::Created(first);
        }
    }

    /// Returns the row's value, or `None` without any offer.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        match self {
            StoreRecord::Offered(nodes) if nodes.is_empty() => None,
            StoreRecord::Offered(nodes) => {
                let mut value = vec![0];
                nodes.iter().for_each(|node| value.put_u64(node.0));
                Some(value.into())
            }
            StoreRecord::Created(first) => Some([&[1], &first[..]].concat().into()),
        }
    }

    pub(crate) fn decode(value: &[u8]) -> Option<StoreRecord> {
        match value.split_first()? {
            (0, nodes) if nodes.len().is_multiple_of(8) => {
                Some(StoreRecord::Offered(nodes.chunks(8).map(|mut node| NodeId(node.get_u64())).collect()))
            }
            (1, first) => Some(StoreRecord::Created(Bytes::copy_from_slice(first))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c38_store_is_created_once_and_only_with_current_members_that_have_offered_it() {
        let members = |ids: &[u64]| Membership::of_voters(ids.iter().copied().map(NodeId));
        let mut record = StoreRecord::default();
        [1, 2, 3].into_iter().for_each(|id| record.offer(NodeId(id)));
        record.retain_members(&members(&[1, 2, 4]));
        for ids in [&[1, 2, 3][..], &[1, 2, 4], &[1, 2], &[1]] {
            record = StoreRecord::decode(&record.encode().unwrap()).unwrap();
            record.create(&members(ids).encode());
        }
        assert_eq!(record, StoreRecord::Created(members(&[1, 2]).encode()));
    }
}
