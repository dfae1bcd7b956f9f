//! Identifies the state machine that owns a group's data.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineKind {
    /// Coracle's key-value store.
    KeyValue,
    /// An application's own state machine.
    Custom,
    /// An application's typed state machine, whose commands carry sessions and versions.
    Typed,
    /// A typed state machine whose state is in tables.
    Tables,
}

impl MachineKind {
    /// Returns whether the commands are a typed state machine's, wherever it keeps its state.
    pub fn is_typed(self) -> bool {
        matches!(self, MachineKind::Typed | MachineKind::Tables)
    }
}

/// Identifies a state machine. Nodes store it with each group's data, and check it at startup, bootstrap and join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineId {
    /// Kind of the state machine.
    pub kind: MachineKind,
    /// Name set by the application, if any.
    pub name: Option<String>,
}

impl MachineId {
    /// Creates an ID.
    pub fn new(kind: MachineKind, name: Option<String>) -> MachineId {
        MachineId { kind, name }
    }

    /// Returns whether this state machine may open data that belongs to `owner`. Unnamed data accepts any name.
    pub fn may_open(&self, owner: &MachineId) -> bool {
        self.kind == owner.kind && (owner.name.is_none() || self.name == owner.name)
    }

    /// Returns whether the two may run in one cluster. A missing name matches any name, so that an application can
    /// introduce a name one node at a time.
    pub fn is_compatible(&self, peer: &MachineId) -> bool {
        self.may_open(peer) || peer.may_open(self)
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, &self.name) {
            (MachineKind::KeyValue, None) => f.write_str("the key-value store"),
            (MachineKind::KeyValue, Some(name)) => write!(f, "the key-value store {name:?}"),
            (MachineKind::Custom, None) => f.write_str("a custom state machine"),
            (MachineKind::Custom, Some(name)) => write!(f, "the custom state machine {name:?}"),
            (MachineKind::Typed, None) => f.write_str("a typed state machine"),
            (MachineKind::Typed, Some(name)) => write!(f, "the typed state machine {name:?}"),
            (MachineKind::Tables, None) => f.write_str("a state machine with tables"),
            (MachineKind::Tables, Some(name)) => write!(f, "the state machine {name:?} with tables"),
        }
    }
}
