//! Access to a node for background tasks, which must not keep it running.

use std::sync::{Arc, Weak};

use coracle_core::Status;

use crate::{Node, node::Shared};

/// A handle that does not keep its [`Node`] running.
#[derive(Clone, Debug)]
pub struct WeakNode(Weak<Shared>);

impl WeakNode {
    /// Returns the node, unless all its clones have been dropped.
    pub fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(|shared| Node { shared })
    }
}

impl Node {
    /// Returns a handle that does not keep the node running.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.shared))
    }

    /// Returns the Raft core's last published status. Much cheaper than [`Node::status`].
    pub fn raft_status(&self) -> Arc<Status> {
        self.shared.status.borrow().clone()
    }
}
