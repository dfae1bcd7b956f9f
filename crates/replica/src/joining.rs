//! Nodes that join an existing cluster, without I/O (C1, C2).
//!
//! A member invites a standby node with an [`Invite`], or a node asks any member with a [`JoinRequest`]. In both cases
//! the new node learns the cluster's ID and members. It stores the ID durably before its first acknowledgement. The
//! leader then proposes the membership change.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Index, MemberRole, Membership, NodeId, NodeRecord};
use coracle_storage::MachineId;
use serde::{Deserialize, Serialize};

use crate::Founder;

/// The role that a node requests when joining.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum JoinRole {
    /// Voter. The node first catches up as a learner, and is then promoted.
    #[default]
    Voter,
    /// Learner. The node receives the log, but neither votes nor counts toward the quorum.
    Learner,
}

impl JoinRole {
    /// Returns the corresponding membership role.
    pub fn member_role(self) -> MemberRole {
        match self {
            JoinRole::Voter => MemberRole::Voter,
            JoinRole::Learner => MemberRole::Learner,
        }
    }

    /// Returns whether a member with role `held` has at least this role, or is being promoted to it. A member that is
    /// being removed has no role.
    pub fn is_held_by(self, held: MemberRole) -> bool {
        match held {
            MemberRole::Voter | MemberRole::Promotable => true,
            MemberRole::Learner | MemberRole::Demoting => self == JoinRole::Learner,
            MemberRole::Retiring => false,
        }
    }
}

/// An invitation that a member sends to a joining node, or to an unresponsive member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// Group that the invitation is for.
    pub group: GroupId,
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// Name of the cluster.
    pub cluster_name: String,
    /// The cluster's membership, encoded by [`Membership::encode`].
    pub membership: Bytes,
    /// Log index of the membership.
    pub index: Index,
    /// The node expected at the address, or `None` to accept any node.
    pub expected: Option<(NodeId, Incarnation)>,
}

/// Response to an [`Invite`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InviteAnswer {
    /// The node now belongs to this cluster, or already did.
    Accepted {
        /// The node's record. The inviting member chooses the role.
        record: NodeRecord,
    },
    /// The node refuses to join this cluster.
    Refused(JoinRefusal),
}

/// A node's request to join a cluster. It can be sent to any member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Group that the request is for.
    pub group: GroupId,
    /// The node's record.
    pub record: NodeRecord,
    /// Requested role.
    pub role: JoinRole,
    /// The node's configured cluster name.
    pub cluster_name: String,
}

/// Response to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// The node now belongs to this cluster: it is a member, or the leader is adding it.
    Accepted {
        /// ID of the cluster.
        cluster: ClusterId,
        /// Current members, encoded by [`Membership::encode`].
        membership: Bytes,
        /// Log index of the membership.
        index: Index,
    },
    /// Only the leader can admit nodes; ask it instead.
    AskLeader {
        /// The leader's peer addresses.
        addresses: Vec<String>,
    },
    /// The request cannot be decided yet. Retry later.
    NotYet {
        /// Human-readable reason.
        reason: String,
    },
    /// The node cannot join.
    Refused(JoinRefusal),
}

/// Reason why a node cannot join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The node is configured with a different cluster name.
    #[error("cluster name mismatch: the node is configured for \"{node}\", but this cluster is \"{cluster}\"")]
    ClusterName {
        /// Cluster name in the node's configuration.
        node: String,
        /// Name of this cluster.
        cluster: String,
    },
    /// The node belongs to another cluster.
    #[error(
        "the node already belongs to cluster {cluster}; to join another cluster, start it with an empty data directory"
    )]
    OtherCluster {
        /// ID of the other cluster.
        cluster: ClusterId,
    },
    /// Another member has the node's address, most likely because the node's data directory was wiped.
    #[error(
        "this address belongs to member {member}, but the data directory is new: run `coracle leave {member}`, then `join`"
    )]
    Wiped {
        /// The member registered at that address.
        member: NodeId,
    },
    /// The cluster has a different incarnation of the node.
    #[error("node {node} is already a member with a different incarnation: its data directory was wiped or copied")]
    Incarnation {
        /// ID of the node.
        node: NodeId,
    },
    /// The node at the address is not the expected one.
    #[error("found node {node} at this address, expected a different node")]
    Unexpected {
        /// ID of the node at the address.
        node: NodeId,
    },
    /// The node is bootstrapping its own cluster, or waiting for its configured peers.
    #[error("the node is bootstrapping a cluster with its configured peers: start it as a standby instead")]
    Founding,
    /// The node and a member have no transport in common.
    #[error(
        "the node at {addresses} and member {member} at {member_addresses} have no transport in common: give one of them an additional address on the other's transport"
    )]
    OutOfReach {
        /// The node's addresses.
        addresses: String,
        /// ID of the unreachable member.
        member: NodeId,
        /// The member's addresses.
        member_addresses: String,
    },
    /// The requested membership is invalid.
    #[error("invalid membership change: {why}")]
    Membership {
        /// Reason why it is invalid.
        why: String,
    },
    /// Another process is running as the same node. Older versions cannot decode this variant, so it is never sent to
    /// another node.
    #[error(
        "node {node} is already running at {address}: the other process uses a copy of its data directory; a new node needs an empty one"
    )]
    Copied {
        /// The ID that both nodes share.
        node: NodeId,
        /// Address of the process that is the member.
        address: String,
    },
    /// The node runs a different state machine than the cluster. Only sent in an [`Envelope`](crate::Envelope).
    #[error(
        "state machine mismatch: the node runs {node}, but the cluster runs {cluster}; start the node with the cluster's state machine"
    )]
    StateMachine {
        /// The node's state machine.
        node: MachineId,
        /// The cluster's state machine.
        cluster: MachineId,
    },
    /// The cluster has users, and the node has asked to join, or to replace a member, without a peer certificate. Older
    /// versions cannot decode this variant, so it is sent as [`Membership`](JoinRefusal::Membership).
    #[error(
        "the cluster has users, so a node without a peer certificate cannot join by itself; use TLS between peers, or start the node as a standby and add it with `coracle join` or Node::join"
    )]
    NoCertificate,
}

impl Founder {
    /// Returns the node's membership record.
    pub fn record(&self, role: MemberRole) -> NodeRecord {
        NodeRecord {
            id: self.id,
            incarnation: self.incarnation,
            addresses: self.addresses.clone(),
            client_address: self.client_address.clone(),
            role,
            metadata: Bytes::new(),
        }
    }
}

/// Maximum total size of a node's addresses in bytes.
const ADDRESS_BYTES_MAX: usize = 4 << 10;

/// Returns the reason why a record from outside is not acceptable: the node has no address, or its addresses take too
/// much room in the membership.
fn record_error(record: &NodeRecord) -> Option<&'static str> {
    let bytes: usize = record.addresses.iter().map(String::len).sum::<usize>() + record.client_address.len();
    match record.addresses.iter().any(|address| !address.is_empty()) {
        false => Some("the node has no address"),
        true if bytes > ADDRESS_BYTES_MAX => Some("the node's addresses exceed 4 KiB"),
        true => None,
    }
}

/// Returns why `record` cannot be added to `membership`, if it cannot: the record is invalid, the cluster has a
/// different incarnation of the node, or another member has its address. Members that are being removed are ignored.
pub fn conflict(membership: &Membership, record: &NodeRecord) -> Option<JoinRefusal> {
    if let Some(why) = record_error(record) {
        return Some(JoinRefusal::Membership { why: why.to_owned() });
    }
    if membership.node(record.id).is_some_and(|known| known.incarnation != record.incarnation) {
        return Some(JoinRefusal::Incarnation { node: record.id });
    }
    let stays = |node: &&NodeRecord| node.id != record.id && node.role != MemberRole::Retiring;
    let is_there = |node: &&NodeRecord| node.addresses.iter().any(|address| record.addresses.contains(address));
    let there = membership.nodes.iter().filter(stays).find(is_there);
    there.map(|node| JoinRefusal::Wiped { member: node.id })
}

/// Tags the record with the highest cluster format that its node supports.
///
/// The format travels in the metadata field, which the leader otherwise ignores for a joining node.
pub fn with_format_max(record: NodeRecord, format_max: u32) -> NodeRecord {
    NodeRecord { metadata: Bytes::copy_from_slice(&format_max.to_le_bytes()), ..record }
}

/// Returns a refusal if the node that sent `record` does not support the cluster's format.
pub fn unsupported(membership: &Membership, record: &NodeRecord) -> Option<JoinRefusal> {
    let supported = <[u8; 4]>::try_from(&record.metadata[..]).map_or(1, u32::from_le_bytes).max(1);
    let format = membership.format;
    (supported < format).then(|| JoinRefusal::Membership {
        why: format!(
            "the node supports cluster format {supported}, but the cluster requires {format}: use a newer version"
        ),
    })
}

/// Returns whether `membership` contains the node with this record, either with `role` or about to be promoted to it.
pub fn is_member(membership: &Membership, record: &NodeRecord, role: JoinRole) -> bool {
    let is_same = |known: &NodeRecord| {
        known.incarnation == record.incarnation
            && known.addresses == record.addresses
            && known.client_address == record.client_address
            && role.is_held_by(known.role)
    };
    membership.node(record.id).is_some_and(is_same)
}

/// An invited node's current cluster affiliation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bond {
    /// The node is a standby, or is asking to join.
    Free,
    /// The node is bootstrapping a cluster with its configured peers.
    Founding,
    /// The node belongs to this cluster, or is about to.
    Cluster(ClusterId),
}

impl Invite {
    /// Validates the invitation for node `own`, and returns the cluster's membership.
    ///
    /// # Errors
    /// Returns the reason why the node cannot accept.
    pub fn consider(&self, own: &Founder, bond: Bond) -> Result<Membership, JoinRefusal> {
        if self.cluster_name != own.cluster_name {
            let node = own.cluster_name.clone();
            let cluster = self.cluster_name.clone();
            return Err(JoinRefusal::ClusterName { node, cluster });
        }
        if self.expected.is_some_and(|expected| expected != (own.id, own.incarnation)) {
            return Err(JoinRefusal::Unexpected { node: own.id });
        }
        let membership = members(&self.membership, self.cluster)?;
        match bond {
            Bond::Founding => Err(JoinRefusal::Founding),
            Bond::Cluster(cluster) if cluster != self.cluster => Err(JoinRefusal::OtherCluster { cluster }),
            Bond::Cluster(_) => Ok(membership),
            Bond::Free => conflict(&membership, &own.record(MemberRole::Learner)).map_or(Ok(membership), Err),
        }
    }
}

/// Decodes a membership received from a cluster.
///
/// # Errors
/// Returns an error if the bytes are not a membership of this cluster.
pub fn members(bytes: &Bytes, cluster: ClusterId) -> Result<Membership, JoinRefusal> {
    let wrong = |why: &str| JoinRefusal::Membership { why: why.to_owned() };
    let membership = Membership::decode(bytes.clone()).map_err(|_| wrong("it cannot be decoded"))?;
    if membership.cluster != cluster || membership.nodes.is_empty() {
        return Err(wrong("it belongs to another cluster or has no members"));
    }
    Ok(membership)
}

/// The state of the member that receives a [`JoinRequest`].
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    /// ID of the member.
    pub id: NodeId,
    /// Name of the cluster.
    pub cluster_name: &'a str,
    /// Current membership.
    pub membership: &'a Membership,
    /// Log index of the membership.
    pub index: Index,
    /// ID of the leader, if known.
    pub leader: Option<NodeId>,
}

/// Result of [`JoinRequest::consider`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send this response.
    Answer(JoinAnswer),
    /// This node is the leader. Propose a membership change that sets this record, then respond.
    Propose(NodeRecord),
}

impl JoinRequest {
    /// Decides how to handle the request. Only the leader makes membership decisions, because other members may have a
    /// stale view.
    pub fn consider(&self, asked: Asked<'_>) -> Verdict {
        let Asked { id, cluster_name, membership, index, leader } = asked;
        if self.cluster_name != cluster_name {
            let node = self.cluster_name.clone();
            let cluster = cluster_name.to_owned();
            return Verdict::Answer(JoinAnswer::Refused(JoinRefusal::ClusterName { node, cluster }));
        }
        if leader != Some(id) {
            let leader = leader.and_then(|leader| membership.node(leader));
            return Verdict::Answer(match leader {
                Some(leader) => JoinAnswer::AskLeader { addresses: leader.addresses.clone() },
                None => JoinAnswer::NotYet { reason: "the node has no known leader".to_owned() },
            });
        }
        if let Some(refusal) = conflict(membership, &self.record).or_else(|| unsupported(membership, &self.record)) {
            return Verdict::Answer(JoinAnswer::Refused(refusal));
        }
        if is_member(membership, &self.record, self.role) {
            return Verdict::Answer(JoinAnswer::accepted(membership, index));
        }
        Verdict::Propose(proposed(membership, self.record.clone(), self.role))
    }
}

/// Returns the record to propose. A voter that joins as a learner stays a voter. The application's metadata is kept,
/// and metadata from the node is ignored.
pub fn proposed(membership: &Membership, mut record: NodeRecord, role: JoinRole) -> NodeRecord {
    record.role = role.member_role();
    record.metadata = Bytes::new();
    if let Some(known) = membership.node(record.id) {
        record.metadata = known.metadata.clone();
        if JoinRole::Voter.is_held_by(known.role) {
            record.role = MemberRole::Voter;
        }
    }
    record
}

impl JoinAnswer {
    /// Returns the response for a node that is a member or about to become one.
    pub fn accepted(membership: &Membership, index: Index) -> JoinAnswer {
        JoinAnswer::Accepted { cluster: membership.cluster, membership: membership.encode(), index }
    }
}
