//! Upgrade of the group to a later cluster format (C26).

use std::collections::BTreeMap;

use coracle_core::{ClusterFormat, Index, NodeId};

use super::Replica;
use crate::ReplicaOptions;

/// Cluster formats that the members are ready to switch to.
#[derive(Debug)]
pub(super) struct Formats {
    /// Highest format that this node supports and does not hold back.
    own: u32,
    /// Lowest format at which this node accepts requests and admits peers.
    floor: u32,
    /// Highest format of each peer that has completed a handshake since this node started.
    peers: BTreeMap<NodeId, u32>,
}

impl Formats {
    pub(super) fn new(options: &ReplicaOptions) -> Formats {
        let floor = ClusterFormat::floor(options.format_max);
        Formats { own: options.format_target(), floor, peers: BTreeMap::new() }
    }
}

impl Replica {
    /// Records the highest cluster format that a peer reported in its latest handshake. For a peer that
    /// [holds](crate::ReplicaOptions::format_hold) the format, pass the held format.
    ///
    /// The leader switches the group to a newer format once every member has reported support. It does not wait for
    /// that below [`FORMAT_MIN`](coracle_core::FORMAT_MIN), so the driver must refuse peers that lack that format.
    pub fn set_peer_format(&mut self, peer: NodeId, format: u32) {
        self.formats.peers.insert(peer, format);
        self.is_drained = false;
    }

    /// Switches the group to the latest format that all members support, if this node leads.
    pub(super) fn consider_format(&mut self) {
        if let Some(format) = self.due_format()
            && self.raft.switch_format(self.now, format)
        {
            self.core_idle = None;
            self.agree_on_wall_time();
        }
    }

    /// Returns whether the switch to the floor is not known to be committed. Commands wait for that on every replica,
    /// because a leader that runs an earlier release would append them, and they would be applied under older rules. An
    /// uncommitted switch does not suffice, since the next leader may lack it.
    pub(super) fn is_below_floor(&self) -> bool {
        self.raft.format_at(self.raft.commit_index()) < self.formats.floor
    }

    /// Like [`Replica::is_below_floor`], but false on a joining replica, whose empty log does not show the format.
    /// Reads wait for this, so that the state after a read barrier has the floor's tables.
    pub(super) fn is_known_below_floor(&self) -> bool {
        self.is_below_floor() && !self.raft.membership_at(Index::MAX).1.nodes.is_empty()
    }

    /// Returns whether the leader switches the format as soon as it has committed the first entry of its term.
    /// Commands wait for that: in a new cluster, the first one can already use the new format.
    pub(super) fn is_format_switch_near(&self) -> bool {
        self.raft.commit_index() < self.term_start && self.due_format().is_some()
    }

    /// Returns the latest format that all members support, if this node leads and the group has an earlier one.
    fn due_format(&self) -> Option<u32> {
        let membership = self.raft.membership_at(Index::MAX).1;
        let current = membership.format;
        if current >= self.formats.own || !self.raft.is_leader() {
            return None;
        }
        let peers = membership.nodes.iter().filter(|node| node.id != self.options.raft.id);
        // A member that is absent, or below the floor, can take part only once it runs a version with the floor.
        let floor = self.formats.floor;
        let supported = peers.map(|node| self.formats.peers.get(&node.id).map_or(floor, |format| floor.max(*format)));
        let format = supported.min().map_or(self.formats.own, |least| least.min(self.formats.own));
        (format > current && ClusterFormat::of(format).is_some()).then_some(format)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_core::{
        Body, EntryBatch, FORMAT_MAX, FORMAT_MIN, Index, Membership, MembershipChange, NodeId, RejectReason,
    };

    use crate::{
        Consistency, Input, ReplicaOptions, RequestError, RequestId,
        testing::{Cluster, Faults},
    };

    const LIMIT: Duration = Duration::from_secs(30);

    fn later(options: &mut ReplicaOptions) {
        options.format_max = 3;
    }

    /// Node 3 runs an earlier build.
    fn mixed(options: &mut ReplicaOptions) {
        options.format_max = if options.raft.id == NodeId(3) { 1 } else { 3 };
    }

    /// Completes handshakes between all nodes, except those with `silent`.
    fn greet(cluster: &mut Cluster, silent: Option<NodeId>) {
        for (id, peer) in (1..=3).flat_map(|id| (1..=3).map(move |peer| (NodeId(id), NodeId(peer)))) {
            if id != peer && Some(peer) != silent {
                cluster.set_peer_format(id, peer, 3);
            }
        }
    }

    fn formats(cluster: &Cluster) -> Vec<u32> {
        (1..=3).map(|id| cluster.replica(NodeId(id)).status().format()).collect()
    }

    #[test]
    fn c26_group_upgrades_its_format_once_every_member_has_reported_support() {
        let mut cluster = Cluster::with_format(3, 1, 1, later);
        cluster.faults = Faults { dropped: 5, ..Faults::default() };
        cluster.elect();
        greet(&mut cluster, Some(NodeId(3)));
        cluster.run_for(LIMIT);
        assert_eq!(formats(&cluster), [1; 3], "node 3 has not reported its format");
        greet(&mut cluster, None);
        assert!(cluster.run_until(LIMIT, |cluster| formats(cluster) == [3; 3]));
        let index = cluster.replica(NodeId(1)).status().membership_index;
        for id in (1..=3).map(NodeId) {
            let raft = cluster.replica(id).raft();
            assert_eq!((raft.format_at(index.prev()), raft.format_at(index)), (1, 3), "{id}");
        }
    }

    #[test]
    fn c26_group_never_switches_to_a_format_that_no_release_has() {
        let mut cluster = Cluster::with_format(3, 1, 1, later);
        let leader = cluster.elect();
        (1..=3).map(NodeId).for_each(|peer| cluster.set_peer_format(leader, peer, 2));
        cluster.run_for(LIMIT);
        assert_eq!(formats(&cluster), [1; 3]);
    }

    /// Otherwise a client could not use the new format right after the bootstrap.
    #[test]
    fn c26_first_command_of_a_new_cluster_comes_after_the_switch() {
        let mut cluster = Cluster::with_format(3, 1, 4, later);
        greet(&mut cluster, None);
        let requests = [1, 2, 3].map(|id| cluster.propose(NodeId(id)));
        assert!(cluster.run_until(LIMIT, |cluster| requests.iter().all(|request| cluster.reply(*request).is_some())));
        for request in requests {
            let index = cluster.reply(request).unwrap().as_ref().unwrap().index;
            assert_eq!(cluster.replica(NodeId(1)).raft().format_at(index), 3, "{index}");
        }
    }

    #[test]
    fn c26_format_survives_restarts_and_membership_changes() {
        let mut cluster = Cluster::with_format(3, 1, 2, later);
        cluster.elect();
        greet(&mut cluster, None);
        assert!(cluster.run_until(LIMIT, |cluster| formats(cluster) == [3; 3]));
        cluster.run_for(Duration::from_secs(2));
        (1..=3).map(NodeId).for_each(|id| cluster.stop(id));
        (1..=3).map(NodeId).for_each(|id| cluster.start(id));
        assert_eq!(formats(&cluster), [3; 3]);
        let leader = cluster.elect();
        cluster.run_for(Duration::from_secs(2));
        let request = RequestId(1 << 40);
        let removed = if leader == NodeId(3) { NodeId(2) } else { NodeId(3) };
        let change = MembershipChange { set: Vec::new(), remove: vec![removed] };
        cluster.input(leader, Input::ChangeMembership { request, change });
        assert!(cluster.run_until(LIMIT, |cluster| {
            let status = cluster.replica(leader).status();
            status.membership.nodes.len() == 2 && status.commit_index >= status.membership_index
        }));
        assert_eq!(cluster.replica(leader).status().format(), 3);
    }

    fn current(_: &mut ReplicaOptions) {}

    /// Restarts nodes on their data with this version.
    fn upgrade(cluster: &mut Cluster, ids: &[u64]) {
        cluster.build.configure = current;
        for id in ids.iter().copied().map(NodeId) {
            cluster.stop(id);
            cluster.start(id);
        }
    }

    fn reply_to(cluster: &mut Cluster, request: RequestId) -> Result<Index, RequestError> {
        assert!(cluster.run_until(LIMIT, |cluster| cluster.reply(request).is_some()));
        cluster.reply(request).unwrap().clone().map(|reply| reply.index)
    }

    #[test]
    fn c26_absent_and_refused_members_do_not_keep_a_group_below_the_floor() {
        for reported in [None, Some(9)] {
            let mut cluster = Cluster::with_format(3, 1, 5, later);
            cluster.stop(NodeId(3));
            let leader = cluster.elect();
            let request = cluster.propose(leader);
            let before = reply_to(&mut cluster, request).unwrap();
            upgrade(&mut cluster, &[1, 2]);
            for (id, peer) in [(1, 2), (2, 1)] {
                cluster.set_peer_format(NodeId(id), NodeId(peer), FORMAT_MAX);
                reported.into_iter().for_each(|format| cluster.set_peer_format(NodeId(id), NodeId(3), format));
            }
            let leader = cluster.elect();
            let request = cluster.propose(leader);
            let after = reply_to(&mut cluster, request).unwrap();
            let raft = cluster.replica(leader).raft();
            assert_eq!((raft.format_at(before), raft.format_at(after)), (1, FORMAT_MIN), "earlier entries keep theirs");
        }
    }

    #[test]
    fn c26_follower_sends_no_request_to_a_leader_below_the_floor() {
        let mut cluster = Cluster::with_format(3, 9, 6, |options| options.format_max = 9);
        let leader = cluster.elect();
        let follower = NodeId(leader.0 % 3 + 1);
        upgrade(&mut cluster, &[follower.0]);
        assert!(cluster.run_until(LIMIT, |cluster| cluster.replica(follower).raft().leader() == Some(leader)));
        let last_index = cluster.replica(leader).raft().last_index();
        let command = cluster.propose(follower);
        let read = RequestId(1 << 40);
        let consistency = Consistency::Linearizable;
        cluster.input(follower, Input::Query { request: read, query: Default::default(), consistency });
        for request in [command, read] {
            assert_eq!(reply_to(&mut cluster, request), Err(RequestError::Rejected(RejectReason::FormatTooOld)));
        }
        assert_eq!(cluster.replica(leader).raft().last_index(), last_index);
    }

    #[test]
    fn c26_leader_ends_a_joint_configuration_below_the_floor() {
        let mut cluster = Cluster::with_format(3, 9, 7, |options| options.format_max = 9);
        let leader = cluster.elect();
        cluster.run_for(Duration::from_secs(2));
        let others: Vec<_> = [1, 2, 3].map(NodeId).into_iter().filter(|id| *id != leader).collect();
        cluster.lost = |message| {
            let Body::AppendEntries { entries, .. } = &message.body else { return false };
            let mut entries = entries.iter().flat_map(EntryBatch::entries);
            entries.any(|entry| Membership::decode(entry.data.clone()).is_ok_and(|it| it.is_joint()))
        };
        let change = MembershipChange { set: Vec::new(), remove: others.clone() };
        cluster.input(leader, Input::ChangeMembership { request: RequestId(1 << 40), change });
        let is_joint = |cluster: &Cluster, id| cluster.replica(id).status().membership.is_joint();
        assert!(cluster.run_until(LIMIT, |cluster| is_joint(cluster, leader)));
        // Only the node with the joint configuration can win the next election.
        cluster.stop(others[1]);
        upgrade(&mut cluster, &[leader.0, others[0].0]);
        cluster.lost = |_| false;
        assert!(is_joint(&cluster, leader));
        assert!(cluster.run_until(LIMIT, |cluster| cluster.replica(leader).status().format() >= FORMAT_MIN));
        assert!(!is_joint(&cluster, leader));
        let request = cluster.propose(leader);
        reply_to(&mut cluster, request).unwrap();
    }

    /// The reported format may be outdated, because an earlier version was started since.
    #[test]
    fn c26_node_without_support_never_accepts_the_new_format() {
        let mut cluster = Cluster::with_format(3, 1, 3, mixed);
        while cluster.elect() == NodeId(3) {
            cluster.input(NodeId(3), Input::Transfer { to: Some(NodeId(1)) });
            cluster.run_for(Duration::from_secs(2));
        }
        greet(&mut cluster, None);
        assert!(cluster.run_until(LIMIT, |cluster| formats(cluster)[..2] == [3; 2]));
        cluster.propose(NodeId(1));
        cluster.run_for(LIMIT);
        let old = cluster.replica(NodeId(3)).status();
        let switch = cluster.replica(NodeId(1)).status().membership_index;
        assert!(old.format() == 1 && old.last_index < switch, "{old:?}");
    }
}
