//! The record that remains of a deleted replica (C32).

use coracle_core::{ClusterId, Index, Membership, NodeId, Recovered, Term};
use coracle_storage::RecoveredLog;
use serde::{Deserialize, Serialize};

use crate::Wire;

/// The durable record of a deleted replica.
///
/// A node keeps its ID when it deletes one of its replicas, so peers would mistake a new, empty replica for the old
/// one. Store the tombstone before deleting any data, and start the group again only from [`Tombstone::rejoin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tombstone {
    /// ID of the group's cluster.
    pub cluster: ClusterId,
    /// The replica's last term.
    pub term: Term,
    /// The replica's vote in that term.
    pub voted_for: Option<NodeId>,
    /// Index of the committed membership that permitted the deletion, or 0 if the replica was abandoned.
    pub index: Index,
}

impl Wire for Tombstone {}

/// Reason why a replica must not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TombstoneError {
    /// The node is a member of the group, or has been added again.
    #[error("node {node} is still a member of the group; remove it first")]
    Member {
        /// ID of the node.
        node: NodeId,
    },
    /// The membership belongs to another cluster than the replica.
    #[error("cluster mismatch: the replica belongs to cluster {own}, but the membership to cluster {other}")]
    Cluster {
        /// The replica's cluster.
        own: ClusterId,
        /// The membership's cluster.
        other: ClusterId,
    },
    /// A damaged entry after the removal may have added the node again.
    #[error("entry {at} is damaged, and may have added the node again; start the replica so that it is repaired")]
    Damaged {
        /// Index of the entry.
        at: Index,
    },
}

impl Tombstone {
    /// Returns the tombstone for the replica of `node`, if it may be deleted.
    ///
    /// `log` must have been recovered after the replica stopped. `committed` is the result of
    /// [`Raft::committed_membership`](coracle_core::Raft::committed_membership) on any replica of the group, including
    /// this one. It must either exclude the node, or contain no other node, in which case the whole group is deleted.
    ///
    /// # Errors
    /// Returns an error if the group may still depend on the replica.
    pub fn new(node: NodeId, log: &RecoveredLog, committed: (Index, &Membership)) -> Result<Tombstone, TombstoneError> {
        let (index, membership) = committed;
        let base = log.base.membership.iter().map(|membership| (log.base.membership_index, membership));
        let known: Vec<_> = base.chain(log.memberships.iter().map(|(at, membership)| (*at, membership))).collect();
        if let Some((_, own)) = known.last().filter(|(_, own)| own.cluster != membership.cluster) {
            return Err(TombstoneError::Cluster { own: own.cluster, other: membership.cluster });
        }
        // Evidence of a removal never permits deleting the group, whose only copy this replica may have become.
        let deletes_group = membership.node(node).is_some();
        let is_needed = |it: &Membership| it.node(node).is_some() && (it.nodes.len() > 1 || !deletes_group);
        // A later membership in this log supersedes the evidence, unless it is on a branch that can never commit.
        let is_continued = index <= log.base.index || known.contains(&committed) || log.is_membership_damaged;
        let mut later = known.iter().filter(|(at, _)| is_continued && *at > index);
        if is_needed(membership) || later.any(|(_, membership)| is_needed(membership)) {
            return Err(TombstoneError::Member { node });
        }
        if let Some(&at) = log.damaged.last().filter(|at| log.is_membership_damaged && **at > index) {
            return Err(TombstoneError::Damaged { at });
        }
        Ok(Tombstone { index, ..Tombstone::abandon(membership.cluster, log) })
    }

    /// Returns the tombstone for a stopped replica without checking that it was removed.
    ///
    /// Use this only if `cluster` no longer exists, because it was deleted or recovered as a new cluster. A cluster
    /// that still counts on the replica may lose its quorum, or committed entries.
    pub fn abandon(cluster: ClusterId, log: &RecoveredLog) -> Tombstone {
        let voted_for = log.hard_state.voted_for.filter(|_| !log.hard_state.is_rejoining());
        Tombstone { cluster, term: log.hard_state.term, voted_for, index: Index::ZERO }
    }

    /// Returns the initial state for a replica that joins `cluster` in place of the deleted one. Write its hard state
    /// and base to the log in one batch before starting the replica. After that, the log supersedes the tombstone.
    pub fn rejoin(&self, cluster: ClusterId) -> Recovered {
        Recovered::rejoining(cluster, self.term)
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Base, HardState};
    use proptest::prelude::*;

    use super::*;

    const NODE: NodeId = NodeId(3);

    fn voters(count: u64) -> Membership {
        Membership::of_voters((1..=count).map(NodeId))
    }

    /// Returns a log whose memberships have the given indexes and numbers of voters.
    fn log(memberships: &[(u64, u64)]) -> RecoveredLog {
        RecoveredLog {
            hard_state: HardState { term: Term(4), voted_for: Some(NodeId(1)), ..HardState::default() },
            memberships: memberships.iter().map(|(at, count)| (Index(*at), voters(*count))).collect(),
            ..RecoveredLog::default()
        }
    }

    #[test]
    fn c32_replica_is_deleted_only_after_a_removal_that_its_log_does_not_supersede() {
        let may_delete =
            |memberships, count| Tombstone::new(NODE, &log(memberships), (Index(5), &voters(count))).is_ok();
        assert!(may_delete(&[(1, 3), (5, 2)], 2));
        assert!(may_delete(&[(1, 3)], 2), "it missed its removal");
        assert!(may_delete(&[(1, 3), (7, 4)], 2), "entry 7 is from a deposed leader");
        assert!(!may_delete(&[(1, 3), (5, 3)], 3));
        assert!(!may_delete(&[(1, 3), (5, 2), (7, 3)], 2), "it was added again");
    }

    #[test]
    fn c32_last_member_may_delete_the_group() {
        assert!(Tombstone::new(NodeId(1), &log(&[(1, 3), (5, 1)]), (Index(5), &voters(1))).is_ok());
        assert!(Tombstone::new(NodeId(1), &log(&[(5, 1), (6, 2)]), (Index(5), &voters(1))).is_err());
    }

    #[test]
    fn c32_old_removal_does_not_delete_the_only_copy() {
        let alone = Membership::of_voters([NODE]);
        let mut whole = log(&[(1, 3), (5, 2), (7, 3)]);
        whole.memberships.push((Index(9), alone.clone()));
        let base =
            Base { index: Index(20), term: Term(4), membership_index: Index(9), membership: Some(alone.clone()) };
        for log in [whole, RecoveredLog { base, ..log(&[]) }] {
            assert_eq!(Tombstone::new(NODE, &log, (Index(5), &voters(2))), Err(TombstoneError::Member { node: NODE }));
            assert!(Tombstone::new(NODE, &log, (Index(9), &alone)).is_ok());
        }
    }

    #[test]
    fn c32_damaged_entry_after_the_removal_prevents_the_deletion() {
        for (at, error) in [(4, None), (7, Some(TombstoneError::Damaged { at: Index(7) }))] {
            let log = RecoveredLog { damaged: vec![Index(at)], is_membership_damaged: true, ..log(&[(1, 3), (5, 2)]) };
            assert_eq!(Tombstone::new(NODE, &log, (Index(5), &voters(2))).err(), error);
        }
    }

    #[test]
    fn c32_membership_of_another_cluster_is_no_evidence() {
        let other = Membership { cluster: ClusterId(9), ..voters(2) };
        let error = TombstoneError::Cluster { own: ClusterId(0), other: ClusterId(9) };
        assert_eq!(Tombstone::new(NODE, &log(&[(1, 3)]), (Index(5), &other)), Err(error));
    }

    #[test]
    fn tombstone_keeps_its_encoding() {
        let tombstone = Tombstone::new(NODE, &log(&[(1, 3)]), (Index(5), &voters(2))).unwrap();
        let number = |number: u64| number.to_le_bytes();
        let bytes = [&[2][..], &number(0), &number(4), &[1], &number(1), &number(5)].concat();
        assert_eq!((tombstone.encode(), Tombstone::decode(&bytes)), (bytes.into(), Ok(tombstone)));
    }

    proptest! {
        #[test]
        fn any_decoded_tombstone_can_rejoin(mut bytes in prop::collection::vec(any::<u8>(), 18..40), tag in 0..3u8) {
            (bytes[0], bytes[17]) = (2, tag);
            if let Ok(tombstone) = Tombstone::decode(&bytes) {
                prop_assert!(tombstone.rejoin(tombstone.cluster).hard_state.is_rejoining());
            }
        }
    }
}
