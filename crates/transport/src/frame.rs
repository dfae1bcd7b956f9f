//! Frames, and the peers that receive them.

use coracle_core::{GroupId, Incarnation, Message, NodeId};

use crate::Address;

/// A Raft message and its group. The message names its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The group that the sender and receiver belong to.
    pub group: GroupId,
    /// The message.
    pub message: Message,
}

/// A node that can receive frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's group.
    pub group: GroupId,
    /// The node's ID.
    pub id: NodeId,
    /// The expected incarnation. A process that hosts a different incarnation at one of the addresses receives nothing.
    pub incarnation: Incarnation,
    /// The node's addresses, in the order to try.
    pub addresses: Vec<Address>,
}
