//! Multiple Raft groups in one process.

use std::{fmt, sync::Arc, thread};

use coracle_core::{GroupId, NodeId};
use coracle_node::{BootstrapMode, GroupOptions, ProcessOptions, identify};
use coracle_transport::Address;

use crate::{
    BuildError, Node, StorageUrl,
    error::Problems,
    incomplete_restore::open_for_start,
    machine::Machine,
    open::{TransportOptions, check_reach},
    open_transport, runtime,
    settings::{GroupSettings, ProcessSettings, blocking, group_setters, parse, process_setters},
    space::Space,
};

/// Multiple Raft groups in one process, sharing one store and one transport. Each group has its own leader, log and
/// data.
///
/// The groups share connections, threads and disk syncs, so a hundred mostly idle groups cost little more than one.
/// Cloning is cheap. Dropping the last clone does not stop running groups.
///
/// ```
/// use coracle::Groups;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let groups = Groups::builder().address("/memory/4712").storage("memory:").open().await?;
/// let users = groups.group(1).start().await?;
/// let orders = groups.group(2).start().await?;
/// users.db().put("name", "Ada").await?;
/// assert_eq!(orders.db().get("name").await?, None);
/// groups.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Groups {
    pub(crate) groups: coracle_node::Groups,
    /// Bound addresses, and the options of their transport. `None` with a transport of the caller.
    binds: Option<Arc<(Vec<Address>, TransportOptions)>>,
}

impl Groups {
    /// Returns a builder for the storage and network that the groups share.
    pub fn builder() -> GroupsBuilder {
        GroupsBuilder { process: ProcessSettings::default(), options: ProcessOptions::new("coracle", Vec::new()) }
    }

    /// Returns a builder for a group in this process. `number` identifies the group on all its nodes, and must be less
    /// than 2^63.
    pub fn group(&self, number: u64) -> GroupBuilder {
        GroupBuilder {
            process: self.clone(),
            group: GroupSettings::default(),
            options: GroupOptions::new(GroupId(number)),
        }
    }

    /// Returns this process's node ID, which all its groups share.
    pub fn id(&self) -> NodeId {
        self.groups.id()
    }

    /// Returns the advertised peer addresses, with port 0 replaced by the bound port.
    pub fn addresses(&self) -> &[Address] {
        self.groups.addresses()
    }

    /// Shuts down all groups, closes the transport and releases the store. No group can be started afterwards.
    pub async fn shutdown(&self) {
        self.groups.shutdown().await;
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.groups.fmt(f)
    }
}

/// Configures and opens [`Groups`]. Created by [`Groups::builder`].
#[must_use = "a builder does nothing until it is opened"]
pub struct GroupsBuilder {
    process: ProcessSettings,
    options: ProcessOptions,
}

impl GroupsBuilder {
    process_setters!();

    /// Opens the store and listens for peers, without starting any group.
    ///
    /// # Errors
    /// Fails if an option is invalid, the store cannot be opened, or an address cannot be bound. All invalid options
    /// are reported together.
    pub async fn open(self) -> Result<Groups, BuildError> {
        let GroupsBuilder { process, mut options } = self;
        let mut problems = Problems::default();
        options.addresses = problems.check(parse(&process.addresses)).unwrap_or_default();
        options.bind = problems.check(parse(&process.bind)).unwrap_or_default();
        let url = problems.check(process.storage.transpose()).flatten();
        if process.addresses.is_empty() {
            problems.add(BuildError::NoAddress);
        }
        options.problems().into_iter().for_each(|problem| problems.add(problem));
        if process.transport.is_none() {
            problems.check(process.transport_options.check_certificate(&options.addresses));
        }
        problems.finish()?;
        // Leave half of the cores to storage and to the application.
        let threads = (thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, 4);
        let runtime = process.runtime.map_or_else(|| runtime::start(threads), Ok)?;
        let (transport, binds) = match process.transport {
            Some(transport) => (transport, None),
            None => {
                let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
                let transport = runtime.enter(async { open_transport(binds, &process.transport_options) }).await?;
                (transport, Some(Arc::new((binds.clone(), process.transport_options))))
            }
        };
        let store = blocking(move || match process.store {
            Some(store) => store.open(&process.store_options),
            None => open_for_start(&url.map_or_else(StorageUrl::found_or_default, Ok)?, &process.store_options),
        })
        .await?;
        identify(&store, &options.cluster_name, None, process.new_id).await?;
        let groups = coracle_node::Groups::open_on(&runtime, options, store, transport).await?;
        Ok(Groups { groups, binds })
    }
}

/// Configures and starts one group. Created by [`Groups::group`].
///
/// A group can run on any subset of the processes.
#[must_use = "a builder does nothing until it is started"]
pub struct GroupBuilder {
    process: Groups,
    group: GroupSettings,
    options: GroupOptions,
}

impl GroupBuilder {
    group_setters!();

    /// Changes options that have no setter. The builder overwrites the bootstrap mode.
    pub fn options(mut self, change: impl FnOnce(&mut GroupOptions)) -> GroupBuilder {
        change(&mut self.options);
        self
    }

    /// Starts the group. A new group waits until all `peers` have started it too, or until a cluster accepts this node.
    ///
    /// # Errors
    /// Fails if an option is invalid, the group's data cannot be opened, or the group cannot start. All invalid options
    /// are reported together.
    pub async fn start(self) -> Result<Node, BuildError> {
        let GroupBuilder { process, group: settings, mut options } = self;
        let mut problems = Problems::default();
        options.founding = problems.check(settings.bootstrap).unwrap_or(BootstrapMode::Alone);
        let others = options.problems().into_iter().chain(settings.start.problems()).chain(settings.kv.check().err());
        others.for_each(|problem| problems.add(problem));
        if let Some((binds, transport)) = process.binds.as_deref() {
            problems.check(check_reach(binds, &options.founding, transport));
        }
        problems.finish()?;
        let kv = settings.kv.resolve(settings.start.command_timeout);
        let _reservation = process.groups.reserve(options.group)?;
        let (store, group, limits) = (process.groups.store()?, options.group, kv.limits.clone());
        let (id, custom, mut start) = (process.id(), settings.machine, settings.start);
        let (Machine { machine, changes, .. }, space, start) = blocking(move || {
            let machine = Machine::open(custom, &*store, group, limits, &mut start)?.on_node(id);
            let space = Space::new(&store, group, &machine, kv.disk_reserve, &mut start);
            Ok((machine, space, start))
        })
        .await?;
        let node = process.groups.start_with(options, start, machine).await?;
        Ok(Node::new(node, changes, kv, space))
    }
}
