//! The key-value store beside a typed state machine: a second group behind the same [`Node`] (C38).
//!
//! The typed state machine's group is the main group. Its log decides when the store is created (`creation`), and the
//! store's members follow its members (`follow`). The store may start long after the node, so `kv` stands in for it.

mod creation;
mod follow;
mod kv;
mod members;
mod reports;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle_core::{ClusterFormat, GroupId};
use coracle_level::{machine::Feeds, store::Limits};
use coracle_node::{BootstrapMode, Configuration, RequestError, StartError};
use coracle_storage::Store;
use coracle_typed::{
    internal::{Link, StoreRecord},
    wire::Command,
};
use tokio::time::{sleep, timeout};

pub(crate) use self::{kv::CombinedKv, reports::merge_comparisons};
use crate::{
    BuildError, Node,
    machine::MachineChanges,
    prepared_group::{Place, PreparedGroup},
    settings::GroupSettings,
    space::SharedVolume,
    typed,
};

/// First cluster format with the store's record.
pub(crate) const FORMAT: u32 = ClusterFormat::V0_1_4.number();
/// Interval at which the tasks and calls in this module check the two groups.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of maximum election timeouts for which a new node's start waits for its store.
const START_TIMEOUTS: u32 = 10;

/// Returns the number of the group that holds the key-value store beside `main`.
pub(crate) fn store_group(main: GroupId) -> GroupId {
    GroupId(main.0.saturating_add(1))
}

/// Returns whether a typed replica has applied the creation of the store.
pub(crate) fn is_created(link: &Link) -> bool {
    matches!(link.status().borrow().store, StoreRecord::Created(_))
}

/// Returns whether a typed group's command creates the store.
pub(crate) fn is_creation(command: &[u8]) -> bool {
    matches!(Command::decode(command), Some(Command::CreateStore(_)))
}

/// The state of a node's key-value store.
#[derive(Clone, Copy, Debug)]
pub enum StoreState<'a> {
    /// This node runs it, as this group. For a node with a single group, that is the node itself.
    Running(&'a Node),
    /// The cluster has not created it, as far as this node has applied.
    NotCreated,
    /// It exists, but this node has no replica yet, or lacks the option.
    Joining,
}

impl<'a> StoreState<'a> {
    /// Returns the state that the node knows now.
    pub fn of(node: &'a Node) -> StoreState<'a> {
        match &node.parts.combined {
            Some(combined) => combined.state(),
            None if node.knows_store() => StoreState::Joining,
            None => StoreState::Running(node),
        }
    }

    /// Returns whether the node's cluster can have a store beside this group, whatever this node's options.
    pub fn can_be_beside(node: &Node) -> bool {
        node.typed_link().is_some()
    }

    /// Returns whether a typed node's log may hold the store's creation among its unapplied entries.
    pub async fn is_about_to_exist(node: &Node) -> bool {
        let Some(link) = node.typed_link() else { return false };
        let status = node.group().raft_status();
        let is_unused = matches!(&link.status().borrow().store, StoreRecord::Offered(offers) if offers.is_empty());
        // Damage alone must not take a cluster out of service that has never had the option.
        let is_possible = status.format() >= FORMAT && !(is_unused && status.damaged_entries > 0);
        is_possible && node.group().has_unapplied(is_creation).await
    }

    /// Returns a state that reflects all earlier entries in the main group. That needs a quorum.
    ///
    /// # Errors
    /// Fails like a linearizable read.
    pub async fn confirmed(node: &'a Node) -> Result<StoreState<'a>, RequestError> {
        if StoreState::can_be_beside(node) {
            typed::catch_up(node.group()).await?;
        }
        Ok(StoreState::of(node))
    }
}

/// A node's key-value group, whether it has started or not.
pub(crate) struct CombinedStore {
    link: Arc<Link>,
    feeds: Arc<Feeds>,
    limits: Limits,
    node: OnceLock<Node>,
}

impl CombinedStore {
    pub(crate) fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    fn state(&self) -> StoreState<'_> {
        match self.node() {
            Some(node) => StoreState::Running(node),
            None if self.link.knows_store() => StoreState::Joining,
            None => StoreState::NotCreated,
        }
    }

    /// Waits until the group runs on this node. Returns `None` if `main` stops first.
    async fn started(&self, main: &coracle_node::Group) -> Option<&Node> {
        while self.node().is_none() && main.is_running() {
            sleep(POLL_INTERVAL).await;
        }
        self.node()
    }
}

/// A key-value group that is open, but has not started.
pub(crate) struct PreparedStore {
    pub(crate) combined: Arc<CombinedStore>,
    group: PreparedGroup,
    has_data: bool,
    /// Whether the main group had no data either.
    is_new_node: bool,
    /// The time that a successor has to become a voter, or `None` if this node replaces no member.
    replacement_timeout: Option<Duration>,
}

impl PreparedStore {
    /// Opens the key-value store beside `main`. Returns `None` if `main` is the key-value store. May block on disk I/O.
    pub(crate) fn open(
        main: &PreparedGroup,
        store: &Arc<dyn Store>,
        volume: Arc<SharedVolume>,
    ) -> Result<Option<PreparedStore>, BuildError> {
        let link = match &main.machine.changes {
            MachineChanges::KeyValue(_) => return Ok(None),
            MachineChanges::Typed(link) => link.clone(),
            MachineChanges::Custom => {
                let what = "key_value_store requires a typed state machine; use Groups for an untyped one".to_owned();
                return Err(Configuration::Invalid { what }.into());
            }
        };
        let mut settings =
            GroupSettings { kv: main.kv.clone(), archiver: main.archiver.clone(), ..GroupSettings::default() };
        settings.start.command_timeout = main.start.command_timeout;
        let group = PreparedGroup::open(store, volume, store_group(main.id), &BootstrapMode::Standby, settings)?;
        let MachineChanges::KeyValue(feeds) = &group.machine.changes else {
            unreachable!("the default state machine is the key-value store")
        };
        let identity = store.identity()?;
        let has_data = |group| identity.as_ref().is_some_and(|identity| identity.clusters.contains_key(&group));
        let limits = group.kv.limits.clone();
        Ok(Some(PreparedStore {
            combined: Arc::new(CombinedStore { link, feeds: feeds.clone(), limits, node: OnceLock::new() }),
            has_data: has_data(group.id),
            is_new_node: !has_data(main.id),
            replacement_timeout: main
                .start
                .replace_wiped
                .then(|| main.start.bootstrap_timeout.unwrap_or(Duration::MAX)),
            group,
        }))
    }

    /// Starts the group. Without data, that continues in the background until the cluster has a store for this node.
    pub(crate) async fn start(self, main: &Node) -> Result<(), BuildError> {
        let PreparedStore { combined, group, has_data, is_new_node, replacement_timeout } = self;
        let first_entry = Box::pin(creation::first_entry(main.group().downgrade(), combined.link.clone()));
        let starting = group.start(Place::Beside { main, first_entry });
        let started = main.group().runtime().spawn({
            let main = main.group().downgrade();
            let combined = combined.clone();
            async move {
                let store = starting.await?;
                tokio::spawn(follow::run(main, store.clone()));
                combined.node.get_or_init(|| store);
                Ok::<_, BuildError>(())
            }
        });
        if has_data {
            main.group().runtime().spawn(creation::record_existing(main.group().downgrade(), combined.link.clone()));
            if let Err(error) = started.await.unwrap_or_else(|_| Err(StartError::Closed.into())) {
                main.shutdown().await;
                return Err(error);
            }
        } else if is_new_node && main.upgrade_status().format_hold.is_none_or(|hold| hold >= FORMAT) {
            // The other members may not have enabled the store yet.
            let patience = main.group().election_timeout_max().saturating_mul(START_TIMEOUTS);
            let _ = timeout(patience, combined.started(main.group())).await;
        }
        match replacement_timeout {
            Some(limit) => finish_replacement(main, limit).await,
            None => Ok(()),
        }
    }
}

/// Waits until a successor votes in the store too, so that a rolling restart cannot cost the store its quorum.
async fn finish_replacement(main: &Node, limit: Duration) -> Result<(), BuildError> {
    let votes = |node: &Node| node.group().raft_status().membership.is_voter(main.id());
    if !votes(main) || main.running_store().is_some_and(votes) || !main.has_store().await {
        return Ok(());
    }
    if main.wait_until_voter(main.id(), limit).await.is_ok() {
        return Ok(());
    }
    main.shutdown().await;
    let reason = "this node has not become a voter in the key-value store".to_owned();
    Err(StartError::BootstrapTimeout { timeout: limit, missing: Vec::new(), reason }.into())
}

impl Node {
    /// Returns the key-value store's own group, if this node has one and it has started.
    pub(crate) fn running_store(&self) -> Option<&Node> {
        self.parts.combined.as_ref()?.node()
    }

    /// Returns the group that holds the keys, or else this one.
    pub(crate) fn key_value_node(&self) -> &Node {
        self.running_store().unwrap_or(self)
    }

    /// Returns whether the cluster has a store beside this group, as far as this node has applied.
    fn knows_store(&self) -> bool {
        self.running_store().is_some() || self.typed_link().is_some_and(|link| link.knows_store())
    }

    /// Like [`Node::knows_store`], but first catches up with the leader, if there is one.
    async fn has_store(&self) -> bool {
        if self.parts.combined.is_some() && !self.knows_store() && self.group().catch_up().await.is_ok() {
            let _ = typed::catch_up(self.group()).await;
        }
        self.knows_store()
    }
}
