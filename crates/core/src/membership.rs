//! Group membership: the record that every replica keeps in its log.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use bytes::{Buf, BufMut, Bytes};

use crate::{ClusterFormat, ClusterId, DecodeError, Incarnation, NodeId, quorum::Quorum};

/// A node's role in a membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[repr(u8)]
pub enum Role {
    /// Votes and counts toward the quorum.
    Voter = 0,
    /// Receives the log, but neither votes nor counts toward the quorum (thesis §4.2.1).
    Learner = 1,
    /// A learner that is promoted to voter once it has caught up. The role is recorded in the log so that a new leader
    /// can continue the promotion.
    Promotable = 2,
    /// A voter that leaves the group once its replacements are promoted. It keeps voting until then, and in the old
    /// half of the joint configuration.
    Retiring = 3,
    /// A voter that becomes a learner once its replacements are promoted. It keeps voting for as long as a `Retiring`
    /// node would.
    Demoting = 4,
}

impl Role {
    /// Returns whether the role is part of a change that is not finished.
    pub(crate) fn is_pending(self) -> bool {
        matches!(self, Role::Promotable | Role::Retiring | Role::Demoting)
    }
}

/// A node's entry in the membership.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeRecord {
    /// ID of the node.
    pub id: NodeId,
    /// Incarnation of the node.
    pub incarnation: Incarnation,
    /// Peer addresses, in the order that peers try them.
    pub addresses: Vec<String>,
    /// Client address, as reported in leader hints.
    pub client_address: String,
    /// Role of the node. In a joint configuration, this is its role in the new half.
    pub role: Role,
    /// Application-defined metadata.
    pub metadata: Bytes,
}

/// A membership change. It applies on top of any pending changes, so it can extend or revert them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MembershipChange {
    /// Voter or learner records to add or replace. A record for an existing ID must have the same incarnation.
    pub set: Vec<NodeRecord>,
    /// Members to remove.
    pub remove: Vec<NodeId>,
}

/// The members of a group. A membership takes effect as soon as its entry is appended (thesis §4.1).
///
/// While `outgoing` is non-empty, the group is in joint consensus (Raft §6): elections and commits require a majority
/// of both the voters and `outgoing`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "StoredMembership", into = "StoredMembership"))]
pub struct Membership {
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// All node records, sorted by ID.
    pub nodes: Vec<NodeRecord>,
    /// The old voters during joint consensus, sorted; empty otherwise.
    pub outgoing: Vec<NodeId>,
    /// Pending changes that succeed or fail independently, as one sorted list of nodes per request. Empty unless
    /// several requests are pending.
    pub changes: Vec<Vec<NodeId>>,
    /// The cluster format that applies from this membership onward. It is 1 until the cluster switches to a newer one.
    pub format: u32,
    /// The settings and the position of the group's continuous backup, which are opaque to the core. They are kept here
    /// because every snapshot includes the membership, whatever the state machine. Empty before
    /// [`ClusterFormat::V0_2_0`].
    pub archive_record: Bytes,
}

/// A membership as it is stored and sent.
///
/// If the cluster format is above 1, `changes` ends with a trailer: `FORMAT_MARK`, the format and, if there is an
/// archive record, its length in bytes and its little-endian words.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename = "Membership"))]
pub struct StoredMembership {
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// All node records.
    pub nodes: Vec<NodeRecord>,
    /// The old voters during joint consensus.
    pub outgoing: Vec<NodeId>,
    /// The pending changes, followed by the trailer.
    #[cfg_attr(feature = "serde", serde(default))]
    pub changes: Vec<Vec<NodeId>>,
}

impl From<Membership> for StoredMembership {
    fn from(membership: Membership) -> StoredMembership {
        let trailer = membership.trailer();
        let Membership { cluster, nodes, outgoing, mut changes, .. } = membership;
        changes.extend(trailer);
        StoredMembership { cluster, nodes, outgoing, changes }
    }
}

impl From<StoredMembership> for Membership {
    /// Leaves a malformed trailer in `changes`, which makes the membership invalid.
    fn from(stored: StoredMembership) -> Membership {
        let StoredMembership { cluster, nodes, outgoing, mut changes } = stored;
        let trailer = changes.last().and_then(|last| parse_trailer(last));
        if trailer.is_some() {
            changes.pop();
        }
        let (format, archive_record) = trailer.unwrap_or((1, Bytes::new()));
        Membership { cluster, nodes, outgoing, changes, format, archive_record }
    }
}

/// Version of the encoding, which is its first byte.
const VERSION: u8 = 1;

/// Starts the trailer of a [`StoredMembership`]. Lists of nodes are sorted, so none of them continues after this ID.
const FORMAT_MARK: NodeId = NodeId(u64::MAX);

/// First cluster format with an archive record.
pub(crate) const ARCHIVE_FORMAT: u32 = ClusterFormat::V0_2_0.number();

impl Membership {
    /// Creates a membership of `voters` without addresses, for tests and in-process groups.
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

    /// Creates a non-joint membership.
    pub fn new(cluster: ClusterId, mut nodes: Vec<NodeRecord>) -> Membership {
        nodes.sort_by_key(|node| node.id);
        nodes.dedup_by_key(|node| node.id);
        Membership {
            cluster,
            nodes,
            outgoing: Vec::new(),
            changes: Vec::new(),
            format: 1,
            archive_record: Bytes::new(),
        }
    }

    /// Returns the voters, sorted by ID. During joint consensus, these are the new voters.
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

    /// Returns the record for node `id`.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok().map(|at| &self.nodes[at])
    }

    /// Returns whether node `id` is a voter in either the old or the new configuration.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters().any(|voter| voter == id) || self.outgoing.contains(&id)
    }

    /// Returns whether the voters other than `id` form a majority.
    pub fn has_majority_without(&self, id: NodeId) -> bool {
        2 * self.voters().filter(|voter| *voter != id).count() > self.voters().count()
    }

    /// Returns whether `nodes` include a majority of the voters, and during joint consensus of the old voters too.
    pub fn is_quorum(&self, nodes: &[NodeId]) -> bool {
        Quorum::new(self).reached(|id| nodes.contains(&id))
    }

    /// Returns whether the group is in joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the same membership in cluster format `format`.
    ///
    /// Leaders switch formats with [`Raft::switch_format`](crate::Raft::switch_format). Use this method only to build a
    /// log without a leader.
    #[must_use]
    pub fn with_format(self, format: u32) -> Membership {
        let archive_record = if format >= ARCHIVE_FORMAT { self.archive_record } else { Bytes::new() };
        Membership { format: format.max(1), archive_record, ..self }
    }

    /// Returns the same membership with another archive record, unless its cluster format has none.
    ///
    /// Leaders call [`Raft::set_archive_record`](crate::Raft::set_archive_record) instead.
    #[must_use]
    pub fn with_archive_record(mut self, record: &[u8]) -> Membership {
        if self.format >= ARCHIVE_FORMAT {
            self.archive_record = Bytes::copy_from_slice(record);
        }
        self
    }

    /// Returns the trailer of the [`StoredMembership`], if it has one.
    fn trailer(&self) -> Option<Vec<NodeId>> {
        let mut trailer = Vec::from([FORMAT_MARK, NodeId(u64::from(self.format))]);
        if !self.archive_record.is_empty() {
            let word = |bytes: &[u8]| NodeId(bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)));
            trailer.push(NodeId(self.archive_record.len() as u64));
            trailer.extend(self.archive_record.chunks(size_of::<u64>()).map(word));
        }
        (self.format > 1).then_some(trailer)
    }

    /// Encodes the membership for log entries and snapshots.
    ///
    /// The layout is `version u8, cluster u64, nodes u32`, then for each node `id u64, incarnation u64, role u8,
    /// addresses u32, (length u32, text)…, client address (length u32, text), metadata (length u32,
    /// bytes)`, then `outgoing u32` and a `u64` for each. If several changes are pending or the format is above 1,
    /// `lists u32` follows, each with a `u32` count and as many `u64`s: the changes, and then a list that holds the
    /// format and the archive record. Integers are little-endian.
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
        let trailer = self.trailer();
        let lists = self.changes.len() + usize::from(trailer.is_some());
        if lists > 0 {
            out.put_u32_le(lists as u32);
            self.changes.iter().chain(&trailer).for_each(|list| put_ids(&mut out, list));
        }
        out.into()
    }

    /// Decodes the output of [`Membership::encode`].
    ///
    /// # Errors
    /// Returns an error if the encoding is invalid or the membership has no voters.
    pub fn decode(mut bytes: Bytes) -> Result<Membership, DecodeError> {
        let membership = decode(&mut bytes).ok_or(DecodeError::Membership)?;
        if bytes.is_empty() && membership.is_valid() { Ok(membership) } else { Err(DecodeError::Membership) }
    }

    /// Returns whether the lists are sorted, each old voter has a record, there is a voter, and the format allows the
    /// archive record. A membership from a peer may be invalid.
    pub(crate) fn is_valid(&self) -> bool {
        self.nodes.windows(2).all(|pair| pair[0].id < pair[1].id)
            && self.outgoing.windows(2).all(|pair| pair[0] < pair[1])
            && self.outgoing.iter().all(|id| self.node(*id).is_some())
            && self.voters().next().is_some()
            && self.are_changes_valid()
            && self.format >= if self.archive_record.is_empty() { 1 } else { ARCHIVE_FORMAT }
    }

    /// Returns whether `changes` is empty or has at least two sorted lists of nodes with pending changes, without a
    /// node in two lists.
    fn are_changes_valid(&self) -> bool {
        let is_sorted = |change: &Vec<NodeId>| !change.is_empty() && change.windows(2).all(|pair| pair[0] < pair[1]);
        let requests = &self.changes;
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
    Some(StoredMembership { cluster, nodes, outgoing, changes }.into())
}

/// Returns the cluster format and the archive record, or `None` if the list is not a valid trailer.
fn parse_trailer(list: &[NodeId]) -> Option<(u32, Bytes)> {
    let [FORMAT_MARK, NodeId(format), ref record @ ..] = *list else { return None };
    let format = u32::try_from(format).ok().filter(|format| *format > 1)?;
    let Some((NodeId(len), words)) = record.split_first() else { return Some((format, Bytes::new())) };
    let is_valid = format >= ARCHIVE_FORMAT && len.div_ceil(size_of::<u64>() as u64) == words.len() as u64;
    is_valid.then(|| (format, words.iter().flat_map(|word| word.0.to_le_bytes()).take(*len as usize).collect()))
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
