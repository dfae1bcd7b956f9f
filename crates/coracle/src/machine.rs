//! A node's state machine and its feeds.

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use coracle_core::{ClusterFormat, ConfigError, FORMAT_MAX, GroupId, Index, NodeId};
use coracle_level::{
    machine::{
        Feeds, LevelMachine, LevelOptions,
        internal::{ComparisonFeed, SizeFeed},
    },
    store::Limits,
};
use coracle_node::{
    BootstrapMode, Configuration, StartError, StartOptions,
    internal::{UserSource, Users},
};
use coracle_storage::{KvStore, MachineId, MachineKind, StateMachine, StorageError, Store, TableMachine};
use coracle_typed::internal::{Link, StoreRecord};

use crate::{BuildError, stored_machine};

/// The parts that a running state machine shares with its node.
pub(crate) enum MachineChanges {
    KeyValue(Arc<Feeds>),
    Typed(Arc<Link>),
    Custom,
}

impl MachineChanges {
    pub(crate) fn comparisons(&self) -> Option<&ComparisonFeed> {
        match self {
            MachineChanges::KeyValue(feeds) => Some(&feeds.comparisons),
            MachineChanges::Typed(link) => Some(link.comparisons()),
            MachineChanges::Custom => None,
        }
    }

    /// Returns where the node reads whether its cluster has users.
    fn users(&self) -> Option<UserSource> {
        Some(UserSource(match self {
            MachineChanges::KeyValue(feeds) => {
                let users = feeds.users.clone();
                Arc::new(move || if users.table().is_empty() { Users::Absent } else { Users::Present })
            }
            MachineChanges::Typed(link) => {
                let status = link.status();
                Arc::new(move || match status.borrow().store {
                    StoreRecord::Created(_) => Users::InCompanion,
                    StoreRecord::Offered(_) => Users::Absent,
                })
            }
            MachineChanges::Custom => return None,
        }))
    }
}

/// State machine that is not running yet.
pub(crate) struct Machine {
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) changes: MachineChanges,
    pub(crate) size: Option<SizeFeed>,
    /// The feed on which the tables' engine reports a snapshot that does not fit, and learns that it may make room.
    pub(crate) table_engine: Option<ComparisonFeed>,
}

impl Machine {
    pub(crate) fn new<M: StateMachine + 'static>(machine: M) -> Machine {
        let mut machine: Box<dyn StateMachine> = Box::new(machine);
        let feeds = machine.link::<Feeds>();
        let size = feeds.as_ref().map(|feeds| feeds.size.clone());
        let other = || Link::of(&mut *machine).map_or(MachineChanges::Custom, MachineChanges::Typed);
        Machine { changes: feeds.map_or_else(other, MachineChanges::KeyValue), size, table_engine: None, machine }
    }

    /// Makes the state machine take part in replica comparisons as the node `id`.
    pub(crate) fn on_node(self, id: NodeId) -> Machine {
        for feed in self.changes.comparisons().into_iter().chain(&self.table_engine) {
            feed.attach(id, RandomState::new().hash_one(id));
        }
        self
    }

    /// Returns the application's state machine, or else opens the key-value store on the group's storage. Refuses data
    /// that belongs to a different state machine, and records the owner in `start`. May block on disk I/O.
    pub(crate) fn open(
        mut custom: Option<Machine>,
        store: &dyn Store,
        group: GroupId,
        limits: Limits,
        mode: &BootstrapMode,
        start: &mut StartOptions,
    ) -> Result<Machine, BuildError> {
        if let Some(Machine { changes: MachineChanges::Typed(link), .. }) = &custom {
            start.machine_name = start.machine_name.take().or_else(|| link.name().map(str::to_owned));
        }
        let kind = custom.as_mut().map_or(MachineKind::KeyValue, |custom| custom.machine.kind());
        let given = custom.as_mut().filter(|_| kind == MachineKind::Custom).map(|custom| &mut custom.machine);
        // The node checks the owner, too, but opening the key-value store already writes to the store.
        if let Some(found) = stored_machine::find(store, group, given.map(Box::as_mut))? {
            let expected = MachineId::new(kind, start.machine_name.clone());
            if !expected.may_open(&found) {
                return Err(Configuration::StateMachine { group, found, expected }.into());
            }
            start.inferred_machine = Some(found.kind);
        }
        if let Some(Machine { changes: MachineChanges::Typed(link), .. }) = &custom {
            start.command_check = Some(link.command_check());
            start.run_length = Some(coracle_typed::wire::run_length);
            check_skips(link, store, group, mode)?;
        }
        let options = LevelOptions { limits, ..LevelOptions::default() };
        let machine = match custom {
            Some(mut custom) => {
                if let Some(tables) = custom.machine.tables() {
                    custom.table_engine =
                        Some(open_tables(tables, &store.kv(group)?).map_err(|it| explain(it, store))?);
                }
                custom
            }
            None => Machine::new(open_key_value_store(&store.kv(group)?, options).map_err(|it| explain(it, store))?),
        };
        start.users = machine.changes.users();
        Ok(machine)
    }
}

/// Blames a failure to open the key-value store on the data's cluster format, if this version does not support it.
fn explain(error: StorageError, store: &dyn Store) -> BuildError {
    match store.identity().ok().flatten().map(|identity| identity.format) {
        Some(format) if ClusterFormat::is_unsupported(format) => {
            Configuration::from(ConfigError::Format { format, supported: FORMAT_MAX }).into()
        }
        _ => StartError::Storage(error).into(),
    }
}

fn open_key_value_store(kv: &Arc<dyn KvStore>, options: LevelOptions) -> Result<LevelMachine, StorageError> {
    open_or_start_empty(kv, || LevelMachine::open(kv.clone(), options.clone()))
}

fn open_tables(tables: &mut dyn TableMachine, kv: &Arc<dyn KvStore>) -> Result<ComparisonFeed, StorageError> {
    open_or_start_empty(kv, || {
        let engine = LevelMachine::open(kv.clone(), LevelOptions::default())?;
        let feed = engine.comparisons();
        tables.attach(Box::new(engine)).map(|()| feed)
    })
}

/// Opens a state in `kv`. If that runs into a damaged page, it starts empty, and the node restores it from a snapshot
/// or its peers, as after damage that was found earlier.
fn open_or_start_empty<T>(
    kv: &Arc<dyn KvStore>,
    mut open: impl FnMut() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    match open() {
        // Rows that are intact but cannot be decoded may be the same on every replica, and are left in place.
        Err(error) if kv.check_health().is_err_and(|health| health.is_damage()) => {
            if kv.set_aside(&error.to_string())? { open() } else { Err(error) }
        }
        opened => opened,
    }
}

/// Refuses to skip an entry that may not exist yet, since that would skip whichever command later receives that index.
fn check_skips(link: &Link, store: &dyn Store, group: GroupId, mode: &BootstrapMode) -> Result<(), BuildError> {
    let Some(index) = link.options().skips.pop_last() else { return Ok(()) };
    let last = store.log().recover(group, 0)?.last_index;
    let will_join = last == Index::ZERO && !matches!(mode, BootstrapMode::Alone | BootstrapMode::Peers(_));
    if index <= last || will_join {
        return Ok(());
    }
    let what = format!(
        "cannot skip entry {index}: this node's log ends at index {last}; start it without skip_entry, and add the option if it stops at that entry"
    );
    Err(Configuration::Invalid { what }.into())
}
