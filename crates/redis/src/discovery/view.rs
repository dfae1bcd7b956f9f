//! The members, and the cluster that Sentinel and Cluster clients are shown.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

/// A node in a [`Topology`](super::Topology).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The node ID.
    pub id: u64,
    /// Whether this is the serving node.
    pub is_self: bool,
    /// Whether the member counts toward a majority.
    pub is_voter: bool,
    /// Whether the member has responded.
    pub is_reachable: bool,
    /// Whether the member knows a leader.
    pub has_leader: bool,
    /// The last log index that the member has applied.
    pub applied_index: u64,
    /// The host and port at which clients reach the member's Redis port, if it has one. An unspecified IP address, such
    /// as `0.0.0.0`, stands for the address at which a client has reached the serving node.
    pub address: Option<(String, u16)>,
    /// Likewise for the member's [Sentinel port](crate::Server::sentinel).
    pub sentinel_address: Option<(String, u16)>,
    /// Whether the member cannot execute commands although it responds, for example because its disk is full.
    pub is_impaired: bool,
    /// Whether the member serves etcd clients, whose keys `FLUSHDB` must not delete. If that is unknown, it is assumed
    /// while the store keeps history, which etcd's API requires.
    pub serves_etcd: Option<bool>,
}

/// A member with a Redis port.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) id: u64,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The Sentinel port's host and port.
    pub(crate) sentinel: Option<(String, u16)>,
    pub(crate) is_self: bool,
    pub(crate) is_up: bool,
    pub(crate) applied_index: u64,
    /// Time since the member last responded.
    pub(crate) silence: Duration,
}

/// The cluster as clients see it.
pub(crate) struct View {
    pub(crate) own_id: u64,
    pub(crate) endpoints: Vec<Endpoint>,
    /// `None` if this node is cut off from the majority, no Redis port is up, or the master is stopping.
    pub(crate) master: Option<Endpoint>,
    /// Whether this node is the master, even if it is stopping.
    pub(crate) is_own_master: bool,
    /// Number of appointments so far.
    pub(crate) epoch: u64,
    /// Time since this node first named the master.
    pub(crate) master_age: Duration,
    /// The last log index that this node has applied.
    pub(crate) applied_index: u64,
    /// Number of voters that form a majority.
    pub(crate) quorum: usize,
}

impl View {
    pub(crate) fn is_master(&self, endpoint: &Endpoint) -> bool {
        self.master.as_ref().is_some_and(|master| master.id == endpoint.id)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| !self.is_master(endpoint))
    }

    /// Returns the replicas that a Sentinel port lists. Those without a Sentinel port of their own may report the
    /// master role, and clients would reject them.
    pub(crate) fn monitored_replicas(&self) -> impl Iterator<Item = &Endpoint> {
        self.replicas().filter(|replica| replica.sentinel.is_some())
    }

    /// Returns the other nodes that have a Sentinel port, with its address.
    pub(crate) fn other_sentinels(&self) -> impl Iterator<Item = Endpoint> {
        self.endpoints.iter().filter(|endpoint| !endpoint.is_self).filter_map(|endpoint| {
            let (host, port) = endpoint.sentinel.clone()?;
            Some(Endpoint { host, port, ..endpoint.clone() })
        })
    }
}

/// The cluster state derived from a survey.
pub(super) struct Assessment {
    pub(super) members: Vec<Member>,
    /// The leader, if it has responded.
    pub(super) leader: Option<u64>,
    /// The master in this view is the node that a new appointment would name.
    pub(super) view: View,
    /// Whether the master is appointed, rather than changing with the leader.
    pub(super) supports_appointments: bool,
}

impl Assessment {
    pub(super) fn is_up(&self, id: u64) -> bool {
        self.view.endpoints.iter().any(|endpoint| endpoint.id == id && endpoint.is_up)
    }

    /// Returns the node to appoint. That takes a majority, because the others may know a later appointment.
    pub(super) fn successor(&self) -> Option<u64> {
        let can_appoint = self.supports_appointments && self.leader.is_some() && has_majority(&self.members);
        self.view.master.as_ref().filter(|_| can_appoint).map(|master| master.id)
    }
}

/// Formats a node ID as Redis does, in 40 hexadecimal digits.
pub(crate) fn node_id(id: u64) -> String {
    format!("{id:040x}")
}

pub(super) fn quorum(members: &[Member]) -> usize {
    members.iter().filter(|member| member.is_voter).count() / 2 + 1
}

pub(super) fn has_majority(members: &[Member]) -> bool {
    members.iter().filter(|member| member.is_voter && member.is_reachable).count() >= quorum(members)
}

/// Chooses a new master, given the leader if it has responded. Nodes that see the same members agree.
///
/// A node that `has_leader` is connected, even if its peers are too slow to answer the survey.
pub(super) fn choose(members: &[Member], leader: Option<u64>, has_leader: bool, local: Option<SocketAddr>) -> View {
    let local_ip = local.map_or(Ipv4Addr::LOCALHOST.into(), |local| local.ip().to_canonical());
    // A member that has lost a leader which others still follow cannot serve clients.
    let is_led = members.iter().any(|member| member.has_leader);
    // An impaired member is better than none.
    let has_choice = members.iter().any(|it| it.is_reachable && it.address.is_some() && !it.is_impaired);
    let resolve = |(host, port): (String, u16)| {
        (if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) { local_ip.to_string() } else { host }, port)
    };
    let endpoint = |member: &Member| {
        let ((host, port), sentinel) = (resolve(member.address.clone()?), member.sentinel_address.clone().map(resolve));
        let Member { id, is_self, is_reachable, has_leader, is_impaired, applied_index, .. } = *member;
        let is_up = is_reachable && (has_leader || !is_led || leader == Some(id)) && !(is_impaired && has_choice);
        Some(Endpoint { id, host, port, sentinel, is_self, is_up, applied_index, silence: Duration::ZERO })
    };
    let endpoints: Vec<Endpoint> = members.iter().filter_map(endpoint).collect();
    let is_connected = has_leader || has_majority(members);
    let candidates = endpoints.iter().filter(|endpoint| is_connected && endpoint.is_up);
    let master = candidates.min_by_key(|endpoint| (leader != Some(endpoint.id), endpoint.id)).cloned();
    let own = members.iter().find(|member| member.is_self);
    let (own_id, applied_index) = own.map_or((0, 0), |own| (own.id, own.applied_index));
    let is_own_master = master.as_ref().is_some_and(|master| master.is_self);
    let quorum = quorum(members);
    View { own_id, endpoints, master, is_own_master, epoch: 0, master_age: Duration::ZERO, applied_index, quorum }
}
