//! The current leader, for programs that follow it.

use coracle_core::{NodeId, Term};
use tokio::sync::watch;

use crate::Node;

/// A node's view of the current term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The node's current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

impl Node {
    /// Returns a channel with the current term and leader. It changes at once with the node's knowledge, and closes when the node stops.
    ///
    /// A node that is cut off may take a former leader for the current one until its election timeout.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }
}
