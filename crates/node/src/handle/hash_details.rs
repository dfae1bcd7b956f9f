//! The details with which members explain a replica comparison (C29). They are not in the log, and decide nothing.

use bytes::Bytes;
use coracle_core::NodeId;

use crate::{
    cluster::{applied::MemberQuestion, request_header::Tag},
    handle::Group,
};

/// Sets the details that this node gives to other members.
pub fn set_hash_details(node: &Group, details: Bytes) {
    *node.shared.state.hash_details.lock() = details;
}

/// Returns a member's details, unless it is unreachable. They are empty if it has none, or runs version 0.1.4 or older.
pub async fn hash_details(node: &Group, member: NodeId) -> Option<Bytes> {
    let state = &node.shared.state;
    if member == node.id() {
        return Some(state.hash_details.lock().clone());
    }
    let question = MemberQuestion { group: state.group(), cluster: state.bootstrap.cluster()?, member };
    for address in state.possible_addresses(member) {
        if let Ok(answer) = node.shared.transport.ask(&address, question.encode(Tag::HashDetails)).await {
            return Some(answer);
        }
    }
    None
}
