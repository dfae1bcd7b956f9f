//! Group membership: the record that every replica keeps in its log.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use bytes::{Buf, BufMut, Bytes};

use crate::{ClusterId, DecodeError, Incarnation, NodeId};

/// Role of a node in a membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[repr(u8)]
pub enum Role {
    /// Votes, and counts for majorities.
    Voter = 0,
    /// Receives the log, but does not vote or count (thesis §4.2.1).
    Learner = 1,
    /// Learner that becomes a voter as soon as it has caught up. The role is in the log, so that a new leader continues the promotion.
    Promotable = 2,
    /// Voter that leaves the group when its replacements are promoted. It votes until then, and in the old half of the joint configuration.
    Retiring = 3,
    /// Voter that becomes a learner when its replacements are promoted. It votes as long as a `Retiring` node.
    Demoting = 4,
}

impl Role {
    /// Returns whether the role is part of a change that is not finished.
    pub(crate) fn is_pending(self) -> bool {
        matches!(self, Role::Promotable | Role::Retiring | Role::Demoting)
    }
}

/// Record of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeRecord {
    /// ID of the node.
    pub id: NodeId,
    /// Incarnation of the node.
    pub incarnation: Incarnation,
    /// Addresses for peers, in the order in which peers try them.
    pub addresses: Vec<String>,
    /// Address for clients. Leader hints contain it.
    pub client_address: String,
    /// Role of the node. In a joint configuration, this is its role in the new half.
    pub role: Role,
    /// Data of the application.
    pub metadata: Bytes,
}

/// Change of a membership. It is relative to the target of the pending changes: it can extend or revert them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MembershipChange {
    /// Records to add or replace, each of a voter or a learner. A record with a known ID must have the same incarnation.
    pub set: Vec<NodeRecord>,
    /// Members to remove.
    pub remove: Vec<NodeId>,
}

/// Members of a group, in force as soon as the entry is appended (thesis §4.1).
///
/// While `outgoing` is not empty, the group is in joint consensus (Raft §6): elections and commits need a majority of the voters and a majority of `outgoing`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Membership {
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// Records of all nodes, sorted by ID.
    pub nodes: Vec<NodeRecord>,
    /// Voters of the old half of a joint configuration, sorted; empty otherwise.
    pub outgoing: Vec<NodeId>,
    /// Pending changes that succeed or fail independently: the sorted nodes of each request. Empty unless several requests are pending.
    /// The last list holds the cluster format if that is above 1: read it with [`Membership::format`].
    #[cfg_attr(feature = "serde", serde(default))]
    pub changes: Vec<Vec<NodeId>>,
}

/// Version of the encoding, which is its first byte.
const VERSION: u8 = 1;

/// Highest cluster format that this build supports.
///
/// The cluster format numbers the versions of the log's, the snapshots' and the state's contents. Format 1 is that of version 0.1.0.
/// A feature that writes anything else raises this number, and uses the new format only at log positions where [`Membership::format`] allows it.
///
/// Format 2 adds time entries ([`Entry::log_time`](crate::Entry::log_time)), and the commands, rows and snapshot contents of the key-value store for conditional updates, expiring keys, leases and pins.
///
/// Format 3 adds the commands, rows and snapshot contents of the key-value store for users, and the steps of its transactions for collections, lists and rankings.
///
/// Format 4 adds ordered writes within a session to the key-value store, and gives sessions, leases and pins an owner with a quota.
///
/// Format 5 adds replica comparison and a size quota to the key-value store, lifts its limit on expiring keys, and lets stores add page checksums.
pub const FORMAT_MAX: u32 = 5;

/// Marks the list in [`Membership::changes`] that holds the cluster format. Lists of nodes are sorted, so none of them continues after this ID.
const FORMAT_MARK: NodeId = NodeId(u64::MAX);

impl Membership {
    /// Creates a membership of `voters` without addresses, for tests and for groups within one process.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Membership {
        let nodes = voters
            .into_iter()
            .map(|id| NodeRecord {
                id,
                incarnation: Incarnation(0),
                addresses: Vec::new(),
                client_address: String::new(),
                role: Role::Voter,
                metadata: Bytes::new(),
            })
            .collect();
        Membership::new(ClusterId(0), nodes)
    }

    /// Creates a membership outside of joint consensus.
    pub fn new(cluster: ClusterId, mut nodes: Vec<NodeRecord>) -> Membership {
        nodes.sort_by_key(|node| node.id);
        nodes.dedup_by_key(|node| node.id);
        Membership { cluster, nodes, outgoing: Vec::new(), changes: Vec::new() }
    }

    /// Returns the voters of the new half, sorted by ID.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        let is_joint = self.is_joint();
        let votes = move |role: Role| match role {
            Role::Voter => true,
            // Nodes that leave vote only in the old half.
            Role::Retiring | Role::Demoting => !is_joint,
            Role::Learner | Role::Promotable => false,
        };
        self.nodes.iter().filter(move |node| votes(node.role)).map(|node| node.id)
    }

    /// Returns the record of the node `id`.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok().map(|at| &self.nodes[at])
    }

    /// Returns whether the node `id` votes in either half.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters().any(|voter| voter == id) || self.outgoing.contains(&id)
    }

    /// Returns whether the group is in joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the cluster format in force from this membership on: 1 unless the cluster has switched to a later one.
    pub fn format(&self) -> u32 {
        self.split_changes().1
    }

    /// Returns the same membership in cluster format `format`.
    ///
    /// A leader switches its cluster with [`Raft::switch_format`](crate::Raft::switch_format). This method is for callers that build a log without a leader.
    #[must_use]
    pub fn with_format(mut self, format: u32) -> Membership {
        self.changes.truncate(self.requests().len());
        if format > 1 {
            self.changes.push([FORMAT_MARK, NodeId(u64::from(format))].into());
        }
        self
    }

    /// Returns `changes` without the cluster format.
    pub(crate) fn requests(&self) -> &[Vec<NodeId>] {
        self.split_changes().0
    }

    /// Returns the requests in `changes`, and the cluster format.
    fn split_changes(&self) -> (&[Vec<NodeId>], u32) {
        if let Some((last, requests)) = self.changes.split_last()
            && let [FORMAT_MARK, NodeId(format)] = last[..]
            && let Ok(format) = u32::try_from(format)
            && format > 1
        {
            return (requests, format);
        }
        (&self.changes, 1)
    }

    /// Returns the encoding for log entries and snapshots.
    ///
    /// `version u8, cluster u64, nodes u32`, each `id u64, incarnation u64, role u8, addresses u32, (length u32, text)…, client address (length u32, text), metadata (length u32, bytes)`, then `outgoing u32`, each `u64`, and where several changes wait `changes u32`, each `u32` nodes, each `u64`; integers little-endian.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u8(VERSION);
        out.put_u64_le(self.cluster.0);
        out.put_u32_le(self.nodes.len() as u32);
        for node in &self.nodes {
            out.put_u64_le(node.id.0);
            out.put_u64_le(node.incarnation.0);
            out.put_u8(node.role as u8);
            out.put_u32_le(node.addresses.len() as u32);
            for address in &node.addresses {
                put_bytes(&mut out, address.as_bytes());
            }
            put_bytes(&mut out, node.client_address.as_bytes());
            put_bytes(&mut out, &node.metadata);
        }
        put_ids(&mut out, &self.outgoing);
        if !self.changes.is_empty() {
            out.put_u32_le(self.changes.len() as u32);
            self.changes.iter().for_each(|change| put_ids(&mut out, change));
        }
        out.into()
    }

    /// Decodes the result of [`Membership::encode`].
    ///
    /// # Errors
    /// Returns an error for any other bytes, and for a membership without voters.
    pub fn decode(mut bytes: Bytes) -> Result<Membership, DecodeError> {
        let membership = decode(&mut bytes).ok_or(DecodeError::Membership)?;
        if bytes.is_empty() && membership.is_valid() { Ok(membership) } else { Err(DecodeError::Membership) }
    }

    /// Returns whether the lists are sorted, each old voter has a record, and there is a voter. A membership from a peer may be invalid.
    pub(crate) fn is_valid(&self) -> bool {
        self.nodes.windows(2).all(|pair| pair[0].id < pair[1].id)
            && self.outgoing.windows(2).all(|pair| pair[0] < pair[1])
            && self.outgoing.iter().all(|id| self.node(*id).is_some())
            && self.voters().next().is_some()
            && self.are_changes_valid()
    }

    /// Returns whether `changes` is empty or has at least two sorted lists of nodes with pending changes, without a node in two lists.
    fn are_changes_valid(&self) -> bool {
        let is_sorted = |change: &Vec<NodeId>| !change.is_empty() && change.windows(2).all(|pair| pair[0] < pair[1]);
        let requests = self.requests();
        let named: BTreeSet<NodeId> = requests.iter().flatten().copied().collect();
        requests.len() != 1
            && requests.iter().all(is_sorted)
            && named.len() == requests.iter().map(Vec::len).sum::<usize>()
            && named.iter().all(|id| self.node(*id).is_some_and(|node| node.role.is_pending()))
    }
}

fn decode(bytes: &mut Bytes) -> Option<Membership> {
    if bytes.try_get_u8().ok()? != VERSION {
        return None;
    }
    let cluster = ClusterId(bytes.try_get_u64_le().ok()?);
    let mut nodes = Vec::new();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        nodes.push(decode_node(bytes)?);
    }
    let outgoing = take_ids(bytes)?;
    let mut changes = Vec::new();
    if !bytes.is_empty() {
        for _ in 0..bytes.try_get_u32_le().ok().filter(|count| *count > 0)? {
            changes.push(take_ids(bytes)?);
        }
    }
    Some(Membership { cluster, nodes, outgoing, changes })
}

fn decode_node(bytes: &mut Bytes) -> Option<NodeRecord> {
    let id = NodeId(bytes.try_get_u64_le().ok()?);
    let incarnation = Incarnation(bytes.try_get_u64_le().ok()?);
    let role = match bytes.try_get_u8().ok()? {
        0 => Role::Voter,
        1 => Role::Learner,
        2 => Role::Promotable,
        3 => Role::Retiring,
        4 => Role::Demoting,
        _ => return None,
    };
    let mut addresses = Vec::new();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        addresses.push(take_text(bytes)?);
    }
    let client_address = take_text(bytes)?;
    let metadata = take_bytes(bytes)?;
    Some(NodeRecord { id, incarnation, addresses, client_address, role, metadata })
}

fn put_ids(out: &mut Vec<u8>, ids: &[NodeId]) {
    out.put_u32_le(ids.len() as u32);
    ids.iter().for_each(|id| out.put_u64_le(id.0));
}

fn take_ids(bytes: &mut Bytes) -> Option<Vec<NodeId>> {
    let mut ids = Vec::new();
    for _ in 0..bytes.try_get_u32_le().ok()? {
        ids.push(NodeId(bytes.try_get_u64_le().ok()?));
    }
    Some(ids)
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_bytes(bytes: &mut Bytes) -> Option<Bytes> {
    let len = bytes.try_get_u32_le().ok()? as usize;
    (len <= bytes.len()).then(|| bytes.split_to(len))
}

fn take_text(bytes: &mut Bytes) -> Option<String> {
    String::from_utf8(take_bytes(bytes)?.to_vec()).ok()
}
