//! Unit test helpers.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{ClusterId, FORMAT_MAX, GroupId, Incarnation, MemberRole, NodeId, NodeRecord};
use coracle_replica::Founder;
use coracle_storage::{MachineId, MachineKind};

use crate::{
    cluster::{format_support::FormatSupport, shared_state::SharedNodeState},
    inbox::{Inbox, InboxLimits, Lifecycle},
};

/// Returns a running node's inbox, with room for a few items.
pub(crate) fn open_inbox() -> Inbox {
    let limits =
        InboxLimits { messages_max: 100, message_bytes_max: 10_000, requests_max: 100, request_bytes_max: 10_000 };
    let inbox = Inbox::new(limits);
    inbox.advance(Lifecycle::Running);
    inbox
}

/// Returns a record for the voter `id` at `/memory/ID`.
pub(crate) fn record(id: u64) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        incarnation: Incarnation(id),
        addresses: vec![format!("/memory/{id}")],
        client_address: String::new(),
        role: MemberRole::Voter,
        metadata: Bytes::new(),
    }
}

/// Describes the node `id` at `/memory/ID`, matching [`record`].
pub(crate) fn founder(group: u64, id: u64) -> Founder {
    Founder {
        group: GroupId(group),
        id: NodeId(id),
        incarnation: Incarnation(id),
        boot_nonce: id,
        cluster_name: "test".to_owned(),
        addresses: record(id).addresses,
        client_address: String::new(),
    }
}

pub(crate) fn machine() -> MachineId {
    MachineId::new(MachineKind::Custom, None)
}

pub(crate) fn node_state(group: u64, id: u64, cluster: Option<u64>) -> SharedNodeState {
    let formats = FormatSupport { max: FORMAT_MAX, hold: None };
    SharedNodeState::new(founder(group, id), machine(), cluster.map(ClusterId), formats, Arc::default())
}
