//! The one way in which a group starts: alone, among [`Groups`], or beside a typed state machine.

use std::sync::Arc;

use coracle_core::{GroupId, NodeId};
use coracle_node::{
    BootstrapMode, Group, GroupOptions, NodeOptions, Reservation, StartError, StartOptions,
    internal::{ArchiveHandle, FirstEntry, start_companion},
};
use coracle_storage::{StateMachine, Store};
use coracle_transport::Transport;
use futures_util::future::BoxFuture;

use crate::{
    BuildError, Groups, Node, StorageUrl, TransportOptions,
    archive::{self, Archiver},
    combined::PreparedStore,
    machine::Machine,
    node::KvOptions,
    settings::GroupSettings,
    space::{SharedVolume, Space},
    startup::LeaderWaits,
};

/// A group whose state machine is open, but which has not started.
pub(crate) struct PreparedGroup {
    pub(crate) id: GroupId,
    pub(crate) machine: Machine,
    pub(crate) start: StartOptions,
    pub(crate) kv: KvOptions,
    pub(crate) archiver: Option<Arc<dyn Archiver>>,
    space: Arc<Space>,
}

/// The process in which a group runs.
pub(crate) enum Place<'a> {
    /// In a process of its own.
    Alone(Box<OwnProcess>),
    /// In a process with other groups.
    In { groups: &'a Groups, options: Box<GroupOptions>, reservation: Reservation },
    /// In the process of a typed state machine, as its key-value store.
    Beside { main: &'a Node, first_entry: FirstEntry },
}

/// A single node's process, before it listens.
pub(crate) struct OwnProcess {
    pub(crate) id: NodeId,
    pub(crate) options: NodeOptions,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) transport_options: TransportOptions,
    /// The storage URL, if the node has no data there yet.
    pub(crate) new_store: Option<StorageUrl>,
    /// The key-value store, if it runs beside a typed state machine.
    pub(crate) beside: Option<PreparedStore>,
}

/// A group's pending start, with the settings that it inherits from its process.
struct Starting {
    group: BoxFuture<'static, Result<Group, StartError>>,
    transport_options: TransportOptions,
    leader_waits: Arc<LeaderWaits>,
    beside: Option<PreparedStore>,
    /// The main group's archive, if this group runs beside it.
    main_archive: Option<ArchiveHandle>,
}

impl PreparedGroup {
    /// Opens the state machine, and sets up the disk reserve. May block on disk I/O.
    pub(crate) fn open(
        store: &Arc<dyn Store>,
        volume: Arc<SharedVolume>,
        id: GroupId,
        mode: &BootstrapMode,
        settings: GroupSettings,
    ) -> Result<PreparedGroup, BuildError> {
        let GroupSettings { machine, kv, mut start, archiver, .. } = settings;
        let kv = kv.resolve(start.command_timeout);
        start.has_archive = archiver.is_some();
        let machine = Machine::open(machine, &**store, id, kv.limits.clone(), mode, &mut start)?;
        let space = Space::new(store, volume, id, &machine, kv.disk_reserve, &mut start);
        Ok(PreparedGroup { id, machine, start, kv, archiver, space })
    }

    /// Starts the group and its archiver, and waits until it has replayed its log. The future does not keep a main
    /// group running, so it may wait in the background.
    pub(crate) fn start(self, place: Place<'_>) -> BoxFuture<'static, Result<Node, BuildError>> {
        let PreparedGroup { id, machine, start, kv, archiver, space } = self;
        let Machine { machine, changes, .. } = machine.on_node(place.node_id());
        let Starting { group, transport_options, leader_waits, beside, main_archive } = place.start(id, start, machine);
        Box::pin(async move {
            let combined = beside.as_ref().map(|store| store.combined.clone());
            let node = Node::new(group.await?, changes, kv, space, transport_options, combined);
            archive::start(&node, archiver.as_ref(), main_archive);
            if let Some(store) = beside {
                Box::pin(store.start(&node)).await?;
            }
            Box::pin(node.finish_start(&leader_waits)).await
        })
    }
}

impl Place<'_> {
    fn node_id(&self) -> NodeId {
        match self {
            Place::Alone(process) => process.id,
            Place::In { groups, .. } => groups.id(),
            Place::Beside { main, .. } => main.id(),
        }
    }

    fn start(self, id: GroupId, start: StartOptions, machine: Box<dyn StateMachine>) -> Starting {
        match self {
            Place::Alone(process) => {
                let OwnProcess { options, store, transport, transport_options, new_store, beside, .. } = *process;
                let bootstrapped = new_store.filter(|_| options.founding == BootstrapMode::Alone);
                let group = async move {
                    let group = Group::start(options, start, store, transport, machine).await?;
                    if let Some(url) = bootstrapped {
                        tracing::warn!(
                            "bootstrapped a new single-node cluster in {url}; to join an existing cluster instead, restart with --join (Builder::join) and a different --storage"
                        );
                    }
                    Ok(group)
                };
                Starting { transport_options, beside, ..Starting::new(group) }
            }
            Place::In { groups, options, reservation } => {
                let process = groups.groups.clone();
                let group = async move {
                    let started = process.start(*options, start, machine).await;
                    // The group may be deleted while it replays its log.
                    drop(reservation);
                    started
                };
                let leader_waits = groups.leader_waits.clone();
                Starting { transport_options: groups.transport_options(), leader_waits, ..Starting::new(group) }
            }
            Place::Beside { main, first_entry } => {
                let group = start_companion(main.group(), id, start, machine, first_entry);
                Starting { main_archive: Some(ArchiveHandle::of(main.group())), ..Starting::new(group) }
            }
        }
    }
}

impl Starting {
    fn new(group: impl Future<Output = Result<Group, StartError>> + Send + 'static) -> Starting {
        Starting {
            group: Box::pin(group),
            transport_options: TransportOptions::default(),
            leader_waits: Arc::default(),
            beside: None,
            main_archive: None,
        }
    }
}
