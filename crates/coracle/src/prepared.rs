//! A node that is not listening yet.

use std::fmt;

use coracle_core::NodeId;

use crate::{
    BuildError, Node,
    prepared_group::{OwnProcess, Place, PreparedGroup},
};

/// A node that has opened its store but is not listening yet. Returned by
/// [`Builder::prepare`](crate::Builder::prepare).
///
/// Its ID is final, so you can register it elsewhere before starting it. Dropping it releases the store.
#[must_use = "a prepared node does nothing until it listens"]
pub struct PreparedNode {
    pub(crate) process: Box<OwnProcess>,
    pub(crate) group: PreparedGroup,
}

impl PreparedNode {
    /// Returns the node ID.
    pub fn id(&self) -> NodeId {
        self.process.id
    }

    /// Listens for peers and starts the node. A new node waits until all `peers` are up, or until a cluster accepts it.
    ///
    /// # Errors
    /// Fails if an address cannot be bound or the node cannot start.
    pub async fn listen(self) -> Result<Node, BuildError> {
        self.group.start(Place::Alone(self.process)).await
    }
}

impl fmt::Debug for PreparedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedNode").field("id", &self.id()).finish_non_exhaustive()
    }
}
