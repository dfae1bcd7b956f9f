//! Nodes that join an existing cluster, without I/O (C1, C2).
//!
//! A member invites a standby node with an [`Invite`], or a node asks any member with a [`JoinRequest`].
//! In both cases the new node learns the cluster's ID and members. It stores the ID durably before its first acknowledgement. The leader then proposes the membership change.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Index, MemberRole, Membership, NodeId, NodeRecord};
use coracle_storage::MachineId;
use serde::{Deserialize, Serialize};

use crate::Founder;

/// Role that a node asks for when it joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum JoinRole {
    /// Voter. The node first catches up as a learner, and is then promoted.
    #[default]
    Voter,
    /// Learner. The node receives the log, but neither votes nor counts for commits.
    Learner,
}

impl JoinRole {
    /// Returns the role in a membership record.
    pub fn member_role(self) -> MemberRole {
        match self {
            JoinRole::Voter => MemberRole::Voter,
            JoinRole::Learner => MemberRole::Learner,
        }
    }

    /// Returns whether a member with the role `held` has at least this role, or is being promoted to it. A member that is being removed has none.
    pub fn is_held_by(self, held: MemberRole) -> bool {
        match held {
            MemberRole::Voter | MemberRole::Promotable => true,
            MemberRole::Learner | MemberRole::Demoting => self == JoinRole::Learner,
            MemberRole::Retiring => false,
        }
    }
}

/// Invitation from a member to a node that is to join, or to a member that does not respond.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// Group that the invitation is for.
    pub group: GroupId,
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Members of the cluster, encoded by [`Membership::encode`].
    pub membership: Bytes,
    /// Log index of the membership.
    pub index: Index,
    /// Node that is expected at the address; `None` if any node may be there.
    pub expected: Option<(NodeId, Incarnation)>,
}

/// Answer to an [`Invite`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InviteAnswer {
    /// The node now belongs to this cluster, or already did.
    Accepted {
        /// Record of the node. The inviting member chooses the role.
        record: NodeRecord,
    },
    /// The node does not join this cluster.
    Refused(JoinRefusal),
}

/// Request of a node to join a cluster. Any member accepts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Group that the request is for.
    pub group: GroupId,
    /// Record of the node.
    pub record: NodeRecord,
    /// Requested role.
    pub role: JoinRole,
    /// Name of the cluster that the node is configured for.
    pub cluster_name: String,
}

/// Answer to a [`JoinRequest`].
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
    /// Only the leader accepts nodes.
    AskLeader {
        /// Peer addresses of the leader.
        addresses: Vec<String>,
    },
    /// The request cannot be decided now. Send it again later.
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
    /// The node is configured for a cluster of another name.
    #[error("the node is configured for cluster \"{node}\", this is cluster \"{cluster}\"")]
    ClusterName {
        /// Cluster name in the node's configuration.
        node: String,
        /// Name of this cluster.
        cluster: String,
    },
    /// The node belongs to another cluster.
    #[error(
        "the node already belongs to cluster {cluster}, and a directory cannot change its cluster; start the node with an empty one"
    )]
    OtherCluster {
        /// ID of the other cluster.
        cluster: ClusterId,
    },
    /// Another member has the node's address. Most likely the node's directory was wiped.
    #[error(
        "the member at this address is {member}, but this directory is new: run `coracle leave {member}`, then `join`"
    )]
    Wiped {
        /// Member that the cluster has at the address.
        member: NodeId,
    },
    /// The cluster has another incarnation of the node.
    #[error("node {node} is a member in another incarnation: its directory was wiped or copied")]
    Incarnation {
        /// ID of the node.
        node: NodeId,
    },
    /// Another node than the expected one is at the address.
    #[error("expected another node at this address, found node {node}")]
    Unexpected {
        /// ID of the node at the address.
        node: NodeId,
    },
    /// The node is bootstrapping its own cluster, or waits for its configured peers.
    #[error("the node is bootstrapping a cluster with its configured peers: start it as a standby instead")]
    Founding,
    /// The node and a member have no transport in common.
    #[error(
        "the node at {addresses} and member {member} at {member_addresses} have no transport in common: give one of them an address of the other's kind as well"
    )]
    OutOfReach {
        /// Addresses of the node.
        addresses: String,
        /// ID of the unreachable member.
        member: NodeId,
        /// Addresses of the member.
        member_addresses: String,
    },
    /// The requested membership is invalid.
    #[error("the requested membership is invalid: {why}")]
    Membership {
        /// Reason why it is invalid.
        why: String,
    },
    /// Another process runs as the same node. Versions without this reason do not decode it, so it is never sent to another node.
    #[error(
        "node {node} runs at {address}: the directory of the other process is a copy of its directory; a new node needs an empty one"
    )]
    Copied {
        /// ID of both nodes.
        node: NodeId,
        /// Address of the process that is the member.
        address: String,
    },
    /// The node runs a different state machine than the cluster. Only sent in an [`Envelope`](crate::Envelope).
    #[error(
        "state machine mismatch: the node runs {node}, but the cluster runs {cluster}; start the node with the cluster's state machine"
    )]
    StateMachine {
        /// State machine of the node.
        node: MachineId,
        /// State machine of the cluster.
        cluster: MachineId,
    },
}

impl Founder {
    /// Returns the node's record for a membership.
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

/// Returns the reason why a record from outside is not acceptable: the node has no address, or its addresses take too much room in the membership.
fn record_error(record: &NodeRecord) -> Option<&'static str> {
    let bytes: usize = record.addresses.iter().map(String::len).sum::<usize>() + record.client_address.len();
    match record.addresses.iter().any(|address| !address.is_empty()) {
        false => Some("the node has no address"),
        true if bytes > ADDRESS_BYTES_MAX => Some("the node's addresses take more than 4 KiB"),
        true => None,
    }
}

/// Returns the reason why `record` cannot be added to `membership`: the record is invalid, the cluster has another incarnation of the node, or another member has its address.
/// A member that is being removed does not count.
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

/// Returns the record with the highest cluster format that its node supports.
///
/// The format is sent in the metadata field, because the leader ignores the metadata of a joining node.
pub fn with_format_max(record: NodeRecord, format_max: u32) -> NodeRecord {
    NodeRecord { metadata: Bytes::copy_from_slice(&format_max.to_le_bytes()), ..record }
}

/// Returns a refusal if the node that sent `record` does not support the cluster's format.
pub fn unsupported(membership: &Membership, record: &NodeRecord) -> Option<JoinRefusal> {
    let supported = <[u8; 4]>::try_from(&record.metadata[..]).map_or(1, u32::from_le_bytes).max(1);
    let format = membership.format();
    (supported < format).then(|| JoinRefusal::Membership {
        why: format!("the node supports cluster format {supported}, the cluster needs {format}: use a newer version"),
    })
}

/// Returns whether `membership` has the node with this record, and with `role` or about to get it.
pub fn is_member(membership: &Membership, record: &NodeRecord, role: JoinRole) -> bool {
    let is_same = |known: &NodeRecord| {
        known.incarnation == record.incarnation
            && known.addresses == record.addresses
            && known.client_address == record.client_address
            && role.is_held_by(known.role)
    };
    membership.node(record.id).is_some_and(is_same)
}

/// Binding of an invited node to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bond {
    /// The node is a standby, or asks to join.
    Free,
    /// The node is bootstrapping a cluster with its configured peers.
    Founding,
    /// The node belongs to this cluster, or is about to.
    Cluster(ClusterId),
}

impl Invite {
    /// Checks the invitation for the node `own`, and returns the members of the cluster.
    ///
    /// # Errors
    /// Returns the reason why the node cannot accept.
    pub fn consider(&self, own: &Founder, bond: Bond) -> Result<Membership, JoinRefusal> {
        if self.cluster_name != own.cluster_name {
            let (node, cluster) = (own.cluster_name.clone(), self.cluster_name.clone());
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

/// Decodes the members that a cluster has sent.
///
/// # Errors
/// Returns an error if the bytes are not a membership of this cluster.
pub fn members(bytes: &Bytes, cluster: ClusterId) -> Result<Membership, JoinRefusal> {
    let wrong = |why: &str| JoinRefusal::Membership { why: why.to_owned() };
    let membership = Membership::decode(bytes.clone()).map_err(|_| wrong("it does not decode"))?;
    if membership.cluster != cluster || membership.nodes.is_empty() {
        return Err(wrong("it belongs to another cluster, or has no members"));
    }
    Ok(membership)
}

/// State of a member that receives a [`JoinRequest`].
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
    /// Send this answer.
    Answer(JoinAnswer),
    /// This node leads. Propose a membership change that sets this record, then answer.
    Propose(NodeRecord),
}

impl JoinRequest {
    /// Decides about the request. Only the leader decides on membership, because other members may have an old one.
    pub fn consider(&self, asked: Asked<'_>) -> Verdict {
        let Asked { id, cluster_name, membership, index, leader } = asked;
        if self.cluster_name != cluster_name {
            let (node, cluster) = (self.cluster_name.clone(), cluster_name.to_owned());
            return Verdict::Answer(JoinAnswer::Refused(JoinRefusal::ClusterName { node, cluster }));
        }
        if leader != Some(id) {
            let leader = leader.and_then(|leader| membership.node(leader));
            return Verdict::Answer(match leader {
                Some(leader) => JoinAnswer::AskLeader { addresses: leader.addresses.clone() },
                None => JoinAnswer::NotYet { reason: "the node knows no leader".to_owned() },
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

/// Returns the record to propose. A voter that joins as a learner stays a voter. The application's metadata is kept, and metadata from the node is ignored.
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
    /// Returns the answer for a node that is a member or about to become one.
    pub fn accepted(membership: &Membership, index: Index) -> JoinAnswer {
        JoinAnswer::Accepted { cluster: membership.cluster, membership: membership.encode(), index }
    }
}
