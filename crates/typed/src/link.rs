//! The members' versions, and the state that a typed state machine shares with its node.

use std::{
    any::{TypeId, type_name},
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use coracle_core::{Index, NodeId};
use coracle_level::store::IdempotencyKey;
use coracle_storage::StateMachine;
use tokio::sync::watch;

use crate::Protocol;

/// The versions in a group, as its log records them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The highest version of any executed command.
    pub state: u32,
    /// The highest version that each member supports: 1 until it announces another.
    pub members: BTreeMap<NodeId, u32>,
}

impl Default for Versions {
    fn default() -> Versions {
        Versions { state: 1, members: BTreeMap::new() }
    }
}

impl Versions {
    /// Returns the highest version that the group accepts, and the member with the lowest version.
    ///
    /// The result is never below the state's version. An older member cannot apply the log anyway, so it must not
    /// block the others, and neither must a new member that has yet to announce its version.
    pub fn accepted(&self) -> (u32, NodeId) {
        let lowest = self.members.iter().map(|(node, version)| (*version, *node)).min();
        let (version, node) = lowest.unwrap_or((1, NodeId(0)));
        (version.max(self.state), node)
    }

    /// Returns whether `node` is a member whose recorded version differs from the one that it supports.
    pub fn must_announce(&self, node: NodeId, supported: u32) -> bool {
        self.members.get(&node).is_some_and(|recorded| *recorded != supported)
    }
}

type Observer = Box<dyn Fn(Index, IdempotencyKey) + Send + Sync>;

/// The connection between a typed state machine and its node.
pub struct Link {
    type_id: TypeId,
    type_name: &'static str,
    supported: u32,
    pub(crate) versions: watch::Sender<Versions>,
    pub(crate) observer: OnceLock<Observer>,
}

impl Link {
    /// Creates the link for a state machine that supports versions up to `supported`.
    pub fn new<P: Protocol>(supported: u32) -> Arc<Link> {
        let (type_id, type_name) = (TypeId::of::<P>(), type_name::<P>());
        let versions = watch::Sender::new(Versions::default());
        Arc::new(Link { type_id, type_name, supported, versions, observer: OnceLock::new() })
    }

    /// Returns the link of a typed state machine.
    pub fn of(machine: &dyn StateMachine) -> Option<Arc<Link>> {
        machine.typed_link()?.downcast().ok()
    }

    /// Returns whether the state machine has this type.
    pub fn is<P: Protocol>(&self) -> bool {
        self.type_id == TypeId::of::<P>()
    }

    /// Returns the name of the state machine's type.
    pub fn type_name(&self) -> &'static str {
        self.type_name
    }

    /// Returns the highest version that this code supports.
    pub fn supported(&self) -> u32 {
        self.supported
    }

    /// Returns a channel that changes with the versions that this replica has applied.
    pub fn versions(&self) -> watch::Receiver<Versions> {
        self.versions.subscribe()
    }

    /// Reports each executed command to the simulator's checker. Only the first observer is kept.
    pub fn observe(&self, observer: impl Fn(Index, IdempotencyKey) + Send + Sync + 'static) {
        self.observer.get_or_init(|| Box::new(observer));
    }
}
