//! The peers that a node communicates with: current members, recently removed members, and nodes listed in a membership
//! hint.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Index, Membership, NodeId, NodeRecord, Time};

/// A membership received outside the Raft log, with its log index. It tells a node its peers' addresses before the
/// node's own log does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MembershipHint {
    pub(crate) index: Index,
    pub(crate) membership: Membership,
}

impl MembershipHint {
    /// Stores the hint in `slot`, unless `slot` holds a newer one.
    pub(crate) fn store_in(self, slot: &mut Option<MembershipHint>) {
        if slot.as_ref().is_none_or(|known| self.index >= known.index) {
            *slot = Some(self);
        }
    }
}

/// A node's peers, excluding the node itself.
#[derive(Debug)]
pub(crate) struct KnownPeers {
    own: NodeId,
    peers: BTreeMap<NodeId, KnownPeer>,
    /// Used until this node's membership catches up with it, or the commit index passes the hint's index, since the
    /// hinted entry may have been rolled back.
    hint: Option<MembershipHint>,
    /// Grace period during which a removed peer stays known, so that it learns that its removal has committed (C16).
    grace: Duration,
}

#[derive(Debug)]
struct KnownPeer {
    record: NodeRecord,
    /// Time at which to forget a peer that is neither a member nor in the hint.
    forget_at: Option<Time>,
}

/// An update for the transport.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeerChange {
    /// The peer is new, or its incarnation or addresses changed.
    Set(NodeRecord),
    Remove(NodeId),
}

impl KnownPeers {
    pub(crate) fn new(own: NodeId, grace: Duration) -> KnownPeers {
        KnownPeers { own, peers: BTreeMap::new(), hint: None, grace }
    }

    /// Stores `hint` for the next [`update`](KnownPeers::update).
    pub(crate) fn add_hint(&mut self, hint: MembershipHint) {
        hint.store_in(&mut self.hint);
    }

    /// Returns whether the log has been committed up to the hint's index, so that an update drops the hint.
    pub(crate) fn is_hint_outdated(&self, commit_index: Index) -> bool {
        self.hint.as_ref().is_some_and(|hint| hint.index <= commit_index)
    }

    /// Adopts the effective `membership`, whose entry is at `index`. A removed peer stays known until the membership is
    /// committed and the grace period has expired.
    pub(crate) fn update(
        &mut self,
        membership: &Membership,
        index: Index,
        commit_index: Index,
        now: Time,
    ) -> Vec<PeerChange> {
        self.hint.take_if(|hint| hint.index <= index.max(commit_index));
        let hinted = self.hint.as_ref().map(|hint| &hint.membership.nodes);
        let mut wanted: BTreeMap<NodeId, &NodeRecord> = BTreeMap::new();
        wanted.extend(membership.nodes.iter().chain(hinted.into_iter().flatten()).map(|node| (node.id, node)));
        wanted.remove(&self.own);
        for (id, peer) in &mut self.peers {
            if !wanted.contains_key(id) && index <= commit_index {
                peer.forget_at.get_or_insert(now.plus(self.grace));
            }
        }
        let mut changes = Vec::new();
        for (id, record) in wanted {
            let previous = self.peers.insert(id, KnownPeer { record: record.clone(), forget_at: None });
            if previous.is_none_or(|old| {
                old.record.incarnation != record.incarnation || old.record.addresses != record.addresses
            }) {
                changes.push(PeerChange::Set(record.clone()));
            }
        }
        changes
    }

    /// Forgets the peers whose grace period has expired.
    pub(crate) fn expire(&mut self, now: Time) -> Vec<PeerChange> {
        let is_due = |peer: &KnownPeer| peer.forget_at.is_some_and(|at| at <= now);
        let expired: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(id, _)| *id).collect();
        expired.iter().for_each(|id| drop(self.peers.remove(id)));
        expired.into_iter().map(PeerChange::Remove).collect()
    }

    /// Returns when [`expire`](KnownPeers::expire) next has work to do.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.peers.values().filter_map(|peer| peer.forget_at).min()
    }

    pub(crate) fn records(&self) -> BTreeMap<NodeId, NodeRecord> {
        self.peers.iter().map(|(id, peer)| (*id, peer.record.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(2);

    fn of(ids: &[u64]) -> Membership {
        Membership::of_voters(ids.iter().copied().map(NodeId))
    }

    fn hint(index: u64, ids: &[u64]) -> MembershipHint {
        MembershipHint { index: Index(index), membership: of(ids) }
    }

    fn at(seconds: u64) -> Time {
        Time::ZERO.plus(Duration::from_secs(seconds))
    }

    fn ids(peers: &KnownPeers) -> Vec<u64> {
        peers.records().keys().map(|id| id.0).collect()
    }

    fn update(peers: &mut KnownPeers, members: &[u64], index: u64, commit: u64, now: u64) -> usize {
        peers.update(&of(members), Index(index), Index(commit), at(now)).len()
    }

    #[test]
    fn c16_a_removed_peer_stays_known_for_a_grace_time_after_the_commit() {
        let mut peers = KnownPeers::new(NodeId(1), GRACE);
        assert_eq!(update(&mut peers, &[1, 2, 3], 1, 1, 0), 2);
        assert_eq!(update(&mut peers, &[1, 2], 5, 4, 10), 0);
        assert_eq!((ids(&peers), peers.next_deadline()), (vec![2, 3], None), "the removal is not committed");
        update(&mut peers, &[1, 2], 5, 5, 20);
        assert_eq!((peers.expire(at(21)), peers.next_deadline()), (vec![], Some(at(22))));
        // Another change does not extend the grace period.
        update(&mut peers, &[1, 2], 6, 6, 21);
        assert_eq!(peers.expire(at(22)), [PeerChange::Remove(NodeId(3))]);
        assert_eq!((ids(&peers), peers.next_deadline()), (vec![2], None));
    }

    #[test]
    fn c16_a_peer_that_rejoins_within_the_grace_time_stays_known() {
        let mut peers = KnownPeers::new(NodeId(1), GRACE);
        update(&mut peers, &[1, 2, 3], 1, 1, 0);
        update(&mut peers, &[1, 2], 5, 5, 10);
        assert_eq!(update(&mut peers, &[1, 2, 3], 6, 5, 11), 0, "the transport still has the peer");
        assert_eq!((peers.expire(at(100)), ids(&peers)), (vec![], vec![2, 3]));
    }

    #[test]
    fn c16_a_peer_whose_membership_entry_is_rolled_back_is_forgotten() {
        let mut peers = KnownPeers::new(NodeId(1), GRACE);
        update(&mut peers, &[1, 2], 1, 1, 0);
        update(&mut peers, &[1, 2, 3], 5, 4, 1);
        update(&mut peers, &[1, 2], 1, 4, 2);
        assert_eq!(peers.expire(at(4)), [PeerChange::Remove(NodeId(3))]);
    }

    #[test]
    fn the_transport_receives_changed_addresses() {
        let mut peers = KnownPeers::new(NodeId(1), GRACE);
        let mut membership = of(&[1, 2]);
        peers.update(&membership, Index(1), Index(1), at(0));
        membership.nodes[1].addresses = vec!["/memory/9".to_owned()];
        let changes = peers.update(&membership, Index(2), Index(1), at(1));
        assert_eq!(changes, [PeerChange::Set(membership.nodes[1].clone())]);
    }

    #[test]
    fn a_hint_is_used_until_the_own_membership_is_as_new() {
        let mut peers = KnownPeers::new(NodeId(3), GRACE);
        peers.add_hint(hint(7, &[1, 2]));
        assert_eq!(update(&mut peers, &[], 0, 0, 0), 2);
        // A node that is catching up replays old memberships.
        assert_eq!(update(&mut peers, &[1, 4], 1, 1, 0), 1);
        assert_eq!(ids(&peers), [1, 2, 4]);
        peers.add_hint(hint(2, &[5]));
        update(&mut peers, &[1, 3], 7, 7, 1);
        peers.expire(at(9));
        assert_eq!(ids(&peers), [1]);
    }

    #[test]
    fn a_hint_that_was_rolled_back_is_dropped_once_the_log_is_committed_beyond_it() {
        let mut peers = KnownPeers::new(NodeId(1), GRACE);
        update(&mut peers, &[1, 2], 1, 1, 0);
        peers.add_hint(hint(7, &[1, 2, 3]));
        update(&mut peers, &[1, 2], 1, 6, 0);
        assert_eq!((ids(&peers), peers.is_hint_outdated(Index(6))), (vec![2, 3], false));
        assert!(peers.is_hint_outdated(Index(7)), "another entry was committed at the hint's index");
        update(&mut peers, &[1, 2], 1, 7, 0);
        assert_eq!((peers.expire(at(2)), ids(&peers)), (vec![PeerChange::Remove(NodeId(3))], vec![2]));
        assert!(!peers.is_hint_outdated(Index(9)));
    }
}
