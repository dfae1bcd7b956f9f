//! Member metadata: opaque application bytes stored in each member record.
//!
//! Each node sets its own metadata. Only the leader can change the membership, so followers announce their metadata to
//! it. They retry until the membership contains the metadata, because the leader may fail first.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Membership, NodeId, NodeRecord};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::request_header::Tag;
use crate::{
    cluster::{background::Background, moves::same_role, shared_state::SharedNodeState},
    error::Configuration,
};

/// Maximum metadata size per node, in bytes. All member records together must fit in 256 KiB.
const BYTES_MAX: usize = 1024;

/// Error from [`Group::set_metadata`](crate::Group::set_metadata).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The metadata is too large.
    #[error("metadata too large: {got} bytes, maximum {max}")]
    TooLarge {
        /// Maximum size in bytes.
        max: usize,
        /// Actual size in bytes.
        got: usize,
    },
    /// The metadata was not committed in time. The node keeps retrying.
    #[error("timed out waiting for the metadata to be committed: {reason}")]
    TimedOut {
        /// The last known cause.
        reason: String,
    },
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

pub(crate) fn check(metadata: &Bytes) -> Result<(), MetadataError> {
    match metadata.len() {
        got if got > BYTES_MAX => Err(MetadataError::TooLarge { max: BYTES_MAX, got }),
        _ => Ok(()),
    }
}

impl From<MetadataError> for Configuration {
    fn from(error: MetadataError) -> Configuration {
        Configuration::Invalid { what: error.to_string() }
    }
}

/// This node's metadata, and metadata that other members have announced to it.
#[derive(Default)]
pub(crate) struct OwnMetadata {
    state: Mutex<State>,
    /// Notified when there is new metadata to announce or record.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct State {
    /// `None` until the application sets metadata.
    own: Option<Bytes>,
    /// The reason the leader has not accepted `own`.
    problem: Option<String>,
    /// Other members' metadata, if this node is the leader.
    announced: BTreeMap<NodeId, Bytes>,
}

impl OwnMetadata {
    pub(crate) fn set(&self, metadata: Bytes) {
        let mut state = self.state.lock();
        (state.own, state.problem) = (Some(metadata), None);
        self.changed.notify_waiters();
    }

    pub(crate) fn get(&self) -> Option<Bytes> {
        self.state.lock().own.clone()
    }

    pub(crate) fn problem(&self) -> String {
        self.state
            .lock()
            .problem
            .clone()
            .unwrap_or_else(|| "there is no leader, or it has not recorded the metadata".to_owned())
    }

    /// Returns whether `membership` lacks the current metadata for this node, `id`.
    pub(crate) fn is_missing(&self, id: NodeId, membership: &Membership) -> bool {
        let state = self.state.lock();
        let record = membership.node(id);
        record.is_some_and(|node| state.own.as_ref().is_some_and(|own| *own != node.metadata))
    }

    pub(crate) fn has_announcements(&self) -> bool {
        !self.state.lock().announced.is_empty()
    }

    /// Discards other members' announcements, which may be stale by the time this node leads again.
    pub(crate) fn forget_announcements(&self) {
        self.state.lock().announced.clear();
    }

    /// Drains the announcements, and returns the records for all members with new metadata, including this node, `id`.
    pub(crate) fn take_changes(&self, id: NodeId, membership: &Membership) -> Vec<NodeRecord> {
        let mut state = self.state.lock();
        let mut wanted = mem::take(&mut state.announced);
        wanted.extend(state.own.clone().map(|own| (id, own)));
        drop(state);
        let record = |(id, metadata): (NodeId, Bytes)| {
            let member = membership.node(id).filter(|member| member.metadata != metadata)?;
            Some(NodeRecord { metadata, role: same_role(member.role)?, ..member.clone() })
        };
        wanted.into_iter().filter_map(record).collect()
    }
}

impl SharedNodeState {
    /// Stores another member's metadata if this node is the leader, and returns whether it is.
    pub(crate) fn accept_metadata(&self, announcement: Announcement) -> bool {
        let Announcement { group: _, cluster, member, incarnation, metadata } = announcement;
        let is_leader = self.status().is_some_and(|status| status.leader == Some(status.id));
        let is_member = self.peer(member).is_some_and(|record| record.incarnation == incarnation);
        let is_valid = Some(cluster) == self.bootstrap.cluster() && is_member && check(&metadata).is_ok();
        if is_leader && is_valid {
            self.metadata.state.lock().announced.insert(member, metadata);
            self.metadata.changed.notify_waiters();
        }
        is_leader && is_valid
    }
}

impl Background {
    /// Announces this node's metadata to the leader.
    pub(crate) async fn announce_metadata(self, leader: NodeId) {
        let state = &self.state;
        let own = self.state.own();
        let (Some(metadata), Some(cluster)) = (state.metadata.get(), state.bootstrap.cluster()) else { return };
        let group = own.group;
        let member = own.id;
        let incarnation = own.incarnation;
        let question = Announcement { group, cluster, member, incarnation, metadata }.encode();
        let mut problem = "the leader's address is unknown".to_owned();
        for address in state.possible_addresses(leader) {
            problem = match self.transport.ask(&address, question.clone()).await {
                Ok(answer) if answer == ACCEPTED => "the leader has not recorded the metadata yet".to_owned(),
                Ok(_) => "the leader is not ready, or its version does not support node metadata".to_owned(),
                Err(error) => {
                    problem = error.to_string();
                    continue;
                }
            };
            break;
        }
        state.metadata.state.lock().problem = Some(problem);
    }
}

/// The leader's acknowledgement for an announcement. Non-leaders and older versions send an empty answer.
pub(crate) const ACCEPTED: &[u8] = &[1];

/// A member's metadata, sent to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Announcement {
    pub(crate) group: GroupId,
    cluster: ClusterId,
    member: NodeId,
    incarnation: Incarnation,
    metadata: Bytes,
}

impl Announcement {
    fn encode(self) -> Bytes {
        Tag::Metadata.encode(&[self.group.0, self.cluster.0, self.member.0, self.incarnation.0], &self.metadata)
    }

    pub(crate) fn decode(bytes: Bytes) -> Option<Announcement> {
        let ([group, cluster, member, incarnation], metadata) = Tag::Metadata.decode(&bytes)?;
        Some(Announcement {
            group: GroupId(group),
            cluster: ClusterId(cluster),
            member: NodeId(member),
            incarnation: Incarnation(incarnation),
            metadata: bytes.slice_ref(metadata),
        })
    }
}

#[cfg(test)]
mod tests {
    use coracle_replica::{Inquiry, Wire};

    use super::*;
    use crate::{
        cluster::applied::MemberQuestion,
        tests::{node_state, record},
    };

    fn announcement(metadata: &'static [u8]) -> Announcement {
        let group = GroupId(1);
        let cluster = ClusterId(5);
        let member = NodeId(2);
        let incarnation = Incarnation(2);
        Announcement { group, cluster, member, incarnation, metadata: Bytes::from_static(metadata) }
    }

    #[test]
    fn an_announcement_is_no_other_question() {
        for metadata in [&b""[..], b"rack 7"] {
            let bytes = announcement(metadata).encode();
            assert_eq!(Announcement::decode(bytes.clone()), Some(announcement(metadata)));
            assert!(Inquiry::decode(&bytes).is_err() && MemberQuestion::decode(Tag::Applied, &bytes).is_none());
        }
        let bytes = announcement(b"").encode();
        assert!((0..bytes.len()).all(|len| Announcement::decode(bytes.slice(..len)).is_none()));
    }

    #[test]
    fn a_node_that_is_not_the_leader_accepts_no_metadata() {
        let state = node_state(1, 1, Some(5));
        state.set_peers([1, 2].map(|id| (NodeId(id), record(id))).into());
        assert!(!state.accept_metadata(announcement(b"rack 7")));
        assert!(!state.metadata.has_announcements());
    }

    #[test]
    fn a_change_keeps_the_rest_of_the_record() {
        let own = OwnMetadata::default();
        let id = NodeId(1);
        let membership = Membership::new(ClusterId(5), [1, 2, 3].map(record).into());
        assert!(!own.is_missing(id, &membership) && own.take_changes(id, &membership).is_empty());
        own.set(Bytes::from_static(b"rack 1"));
        own.state.lock().announced.insert(NodeId(2), Bytes::from_static(b"rack 2"));
        own.state.lock().announced.insert(NodeId(9), Bytes::from_static(b"not a member"));
        let with = |id, metadata: &'static str| NodeRecord { metadata: metadata.into(), ..record(id) };
        assert!(own.is_missing(id, &membership));
        assert_eq!(own.take_changes(id, &membership), [with(1, "rack 1"), with(2, "rack 2")]);
        assert_eq!(own.take_changes(id, &membership), [with(1, "rack 1")], "members repeat their announcements");
    }
}
