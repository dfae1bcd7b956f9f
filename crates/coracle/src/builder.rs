//! The node builder.

use std::sync::Arc;

use coracle_core::GroupId;
use coracle_node::{BootstrapControl, BootstrapMode, DiscoveredNodes, NodeOptions, identify};
use coracle_storage::Store;
use coracle_transport::Address;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::{
    BuildError, Node, PreparedNode, StorageUrl,
    combined::PreparedStore,
    error::Problems,
    incomplete_restore::open_for_start,
    open::{check_reach, open_transport_with},
    plaintext::{check_peer_addresses, listed},
    prepared_group::{OwnProcess, PreparedGroup},
    runtime,
    settings::{GroupSettings, ProcessSettings, blocking, group_setters, parse, process_setters},
    space::SharedVolume,
};

/// Configures and starts a [`Node`]. Created by [`Node::builder`].
#[must_use = "a builder does nothing until it is built"]
pub struct Builder {
    process: ProcessSettings,
    group: GroupSettings,
    options: NodeOptions,
    has_store: bool,
}

impl Builder {
    pub(crate) fn new() -> Builder {
        let options = NodeOptions::new("coracle", Vec::new());
        Builder { process: ProcessSettings::default(), group: GroupSettings::default(), options, has_store: false }
    }

    process_setters!();
    group_setters!();

    /// Runs the key-value store beside a [typed state machine](crate::typed), so that [`Node::typed`] and [`Node::db`]
    /// both work, and a server can have users. Default: off.
    ///
    /// The store is a second Raft group with the same members. Membership calls, [`Node::backup`], [`Node::verify`] and
    /// [`Node::diagnose`] cover both groups, but transactions and backups are **not atomic** across the two.
    ///
    /// An existing cluster can enable this in a rolling deploy. The store is created once all voters have the option;
    /// until then, its operations fail as unavailable. Keep the option on from then on.
    ///
    /// ```
    /// # use coracle::{Node, typed::*};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl TypedMachine for Counter {
    /// #     type Command = u64;
    /// #     type Reply = ();
    /// #     type Query = ();
    /// #     type Answer = u64;
    /// #     fn apply(&mut self, amount: u64, _: &mut ApplyContext) { self.0 += amount }
    /// #     fn query(&self, _: ()) -> u64 { self.0 }
    /// # }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = Node::builder().address("/memory/4716").storage("memory:");
    /// let node = builder.state_machine(Typed::new(Counter::default())).key_value_store(true).build().await?;
    /// node.typed::<Counter>()?.propose(1).await?;
    /// node.db().put("boat", "coracle").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn key_value_store(mut self, is_on: bool) -> Builder {
        self.has_store = is_on;
        self
    }

    /// Looks for other nodes at `addresses`, which usually come from `coracle_discovery`. A new node joins their
    /// cluster. If there is none yet, exactly `bootstrap_expect` nodes bootstrap one.
    ///
    /// Use the same `bootstrap_expect` on all initial nodes. With 0, the node only joins an existing cluster, which is
    /// the right value for every later start. A node without data also requires a [cluster name](Self::cluster).
    pub fn discover(mut self, addresses: watch::Receiver<Vec<Address>>, bootstrap_expect: usize) -> Builder {
        self.group.bootstrap = Ok(BootstrapMode::Discover(DiscoveredNodes { addresses, founders: bootstrap_expect }));
        self
    }

    /// Attaches a handle for operators. While [`Builder::build`] waits for `peers`, `control` lists the missing ones
    /// and can bootstrap without them.
    pub fn bootstrap_control(mut self, control: BootstrapControl) -> Builder {
        self.group.start.control = control;
        self
    }

    /// Changes options that have no setter. The builder overwrites the addresses and the bootstrap mode.
    pub fn options(mut self, change: impl FnOnce(&mut NodeOptions)) -> Builder {
        change(&mut self.options);
        self
    }

    /// Starts the node. A new node waits until all `peers` are up, or until a cluster accepts it.
    ///
    /// # Errors
    /// Fails if an option is invalid, the store cannot be opened, or the node cannot start. All invalid options are
    /// reported together, before anything is opened.
    pub async fn build(self) -> Result<Node, BuildError> {
        self.prepare().await?.listen().await
    }

    /// Validates the options and opens the store, without listening yet. Call [`PreparedNode::listen`] to start the
    /// node.
    ///
    /// # Errors
    /// Fails if an option is invalid, the store cannot be opened, has lost acknowledged writes, or holds an
    /// [incomplete restore](crate::incomplete_restore()).
    pub async fn prepare(self) -> Result<PreparedNode, BuildError> {
        self.open_boxed().await
    }

    /// Compiles the future in this crate. An `async fn` is compiled again in every crate that awaits it.
    fn open_boxed(self) -> BoxFuture<'static, Result<PreparedNode, BuildError>> {
        Box::pin(self.open())
    }

    async fn open(self) -> Result<PreparedNode, BuildError> {
        let Builder { mut process, group: settings, mut options, has_store } = self;
        settings.apply_lease_reads(&mut options.replica.raft);
        options.replica.format_hold = process.format_hold.or(options.replica.format_hold);
        let mut problems = Problems::default();
        options.addresses = problems.check(parse(&process.addresses)).unwrap_or_default();
        options.bind = problems.check(parse(&process.bind)).unwrap_or_default();
        options.founding = problems.check(settings.bootstrap.clone()).unwrap_or(BootstrapMode::Alone);
        let url = problems.check(process.storage.take().transpose()).flatten();
        if process.addresses.is_empty() {
            problems.add(BuildError::NoAddress);
        }
        let others = options.problems().into_iter().chain(settings.start.problems()).chain(settings.kv.check().err());
        others.for_each(|problem| problems.add(problem));
        problems
            .check(settings.start.check_replacement(&options.founding, &options.addresses).map_err(BuildError::from));
        let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
        check_network(&process, &options, binds, &mut problems);
        problems.finish()?;
        crate::ephemeral::check(process.store.as_ref(), url.as_ref(), &options.addresses, &process.store_options)?;
        let runtime = options.runtime.take().map_or_else(|| runtime::start(1), Ok)?;
        let transport = match process.transport {
            Some(transport) => transport,
            None => {
                runtime
                    .enter(async { open_transport_with(binds, &process.transport_options, process.custom_transport) })
                    .await?
            }
        };
        options.runtime = Some(runtime);
        let group = options.group;
        let mode = options.founding.clone();
        let (store, new_store, main, beside) = blocking(move || {
            let (store, new_store) = match process.store {
                Some(store) => (store.open(&process.store_options)?, None),
                None => {
                    let url = url.map_or_else(StorageUrl::found_or_default, Ok)?;
                    let store = open_for_start(&url, &process.store_options)?;
                    let is_new = is_empty(&*store, group)?;
                    (store, Some(url).filter(|url| is_new && *url != StorageUrl::Memory))
                }
            };
            if matches!(mode, BootstrapMode::Discover(_)) && !process.is_named && is_empty(&*store, group)? {
                return Err(BuildError::NoClusterName);
            }
            let volume = Arc::new(SharedVolume::default());
            let main = PreparedGroup::open(&store, volume.clone(), group, &mode, settings)?;
            let beside = if has_store { PreparedStore::open(&main, &store, volume)? } else { None };
            Ok((store, new_store, main, beside))
        })
        .await?;
        let id = identify(&store, &options.cluster_name, Some(group), process.new_id).await?;
        let transport_options = process.transport_options;
        let process = Box::new(OwnProcess { id, options, store, transport, transport_options, new_store, beside });
        Ok(PreparedNode { process, group: main })
    }
}

/// Checks that the node can reach its peers, and does so securely.
fn check_network(process: &ProcessSettings, options: &NodeOptions, binds: &[Address], problems: &mut Problems) {
    if process.transport.is_none() {
        problems.check(check_reach(binds, &options.founding, &process.transport_options));
        problems.check(process.transport_options.check_certificate(&options.addresses));
    }
    if !process.allows_plaintext {
        problems.check(check_peer_addresses(options.addresses.iter().chain(binds).chain(listed(&options.founding))));
    }
}

/// Returns whether the store has no cluster for the group yet.
fn is_empty(store: &dyn Store, group: GroupId) -> Result<bool, BuildError> {
    Ok(store.identity()?.is_none_or(|identity| !identity.clusters.contains_key(&group)))
}
