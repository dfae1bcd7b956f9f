//! Positions of states that are outside of the node's store.

use std::{any::Any, sync::Arc};

use bytes::Bytes;
use coracle_core::{ClusterId, Index, Term};
use serde::{Deserialize, Serialize};

use crate::Result;

/// A state's position in its cluster's log. State kept outside the node's store is saved together with its position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StatePosition {
    /// ID of the cluster.
    pub cluster: ClusterId,
    /// Term of the last applied entry.
    pub term: Term,
    /// Index of the last applied entry; 0 for a new state.
    pub index: Index,
}

/// State loaded from somewhere other than the cluster, such as a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedState {
    /// Position of the state.
    pub position: StatePosition,
    /// The encoded state, as in a snapshot.
    pub state: Bytes,
}

/// Additional methods for a state machine that keeps its state outside the node's store. Implemented by `External` in
/// `coracle-node`.
pub trait ExternalMachine {
    /// Returns the position that is stored with the state.
    fn position(&self) -> StatePosition;

    /// Loads a newer state from elsewhere, if one exists, without changing the current state.
    ///
    /// # Errors
    /// Fails if that state cannot be read. The replica keeps running.
    fn refresh(&mut self) -> Result<Option<LoadedState>>;

    /// Returns the part that the state machine shares with its node.
    fn link(&self) -> Arc<dyn Any + Send + Sync>;
}
