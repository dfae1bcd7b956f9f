//! Replaces a member that has lost its data with the empty node at its address (C1).
//!
//! ```text
//! the successor                  the leader
//!   is refused as a new node
//!   asks to replace ───────────▶ waits until the former member has been silent for long enough
//!   (every second)               dials its addresses: the successor must answer, and the former member must not
//!                                proposes one change that adds the successor and removes the former member
//!   catches up ◀──────────────── swaps them by joint consensus, or aborts the change (C16)
//!   finishes its start
//! ```

mod leader;
mod successor;

use coracle_core::{GroupId, Membership, NodeRecord};
use coracle_replica::Wire;
use coracle_storage::MachineId;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    leader::is_current,
    successor::{is_wiped, request_replacement, send_request},
};

/// A node's request to replace the members at its addresses. The response is a `JoinAnswer`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplaceRequest {
    pub(crate) group: GroupId,
    record: NodeRecord,
    cluster_name: String,
    machine: MachineId,
}

impl Wire for ReplaceRequest {}

/// Returns the other members at a node's addresses: the former member, and any successor whose change was aborted.
fn predecessors<'a>(membership: &'a Membership, successor: &'a NodeRecord) -> impl Iterator<Item = &'a NodeRecord> {
    let shares_address = |node: &NodeRecord| node.addresses.iter().any(|it| successor.addresses.contains(it));
    membership.nodes.iter().filter(move |node| node.id != successor.id && shares_address(node))
}
