//! A node with its key-value store.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use coracle_level::{
    HandleOptions, Level,
    handle::Sessions,
    machine::internal::{ComparerOptions, ComparisonFeed},
    store::{Kv, Limits, SessionLimits},
};
use coracle_node::Configuration;
use coracle_typed::internal::Link;

use crate::{
    Builder, LocalKv, TransportOptions,
    archive::ArchiveHealth,
    combined::{CombinedKv, CombinedStore},
    compare,
    machine::MachineChanges,
    no_kv::NoKv,
    space::Space,
    typed::{Protocol, TypedClient, TypedError, TypedHandle},
};

/// A running node, with a replicated key-value store or a custom state machine.
///
/// Cloning is cheap. The node shuts down when its last clone and its last [`db`](Node::db) handle are dropped.
#[derive(Clone)]
pub struct Node {
    pub(crate) parts: Arc<NodeParts>,
}

/// State that all clones of a [`Node`] share.
pub(crate) struct NodeParts {
    node: coracle_node::Group,
    kv: Arc<dyn Kv>,
    /// The same store as `kv`, unless the node has a custom state machine.
    pub(crate) local: Option<Arc<LocalKv>>,
    pub(crate) space: Arc<Space>,
    /// Sessions shared by all handles, because the cluster keeps only a limited number.
    sessions: Sessions,
    handle: HandleOptions,
    pub(crate) comparisons: Option<ComparisonFeed>,
    /// `None` unless the node has a typed state machine.
    pub(crate) typed: Option<Arc<TypedClient>>,
    /// The key-value store, if it runs beside a typed state machine.
    pub(crate) combined: Option<Arc<CombinedStore>>,
    pub(crate) archive: Arc<ArchiveHealth>,
    transport: TransportOptions,
}

/// Options for a node's key-value store.
#[derive(Clone, Default)]
pub(crate) struct KvOptions {
    pub(crate) limits: Limits,
    pub(crate) session_limits: SessionLimits,
    /// Options for the handles that [`Node::db`] returns.
    pub(crate) handle: HandleOptions,
    /// Disk reserve in bytes, or `None` for the default.
    pub(crate) disk_reserve: Option<u64>,
    pub(crate) comparer: ComparerOptions,
}

impl KvOptions {
    /// Validates the options in isolation.
    pub(crate) fn check(&self) -> Result<(), Configuration> {
        let HandleOptions { deadline, backoff_min, backoff_max, page_len, .. } = &self.handle;
        let what = if deadline.is_zero() {
            "the deadline in HandleOptions must be greater than zero"
        } else if backoff_min > backoff_max {
            "backoff_min in HandleOptions must not exceed backoff_max"
        } else if *page_len == 0 {
            "page_len in HandleOptions must be at least 1"
        } else if self.comparer.interval == Some(Duration::ZERO) {
            "verify_interval must be greater than zero; use None to disable periodic comparisons"
        } else {
            return Ok(());
        };
        Err(Configuration::Invalid { what: what.to_owned() })
    }

    /// Returns the effective options. A command timeout also limits each operation on a handle.
    pub(crate) fn resolve(self, command_timeout: Option<Duration>) -> KvOptions {
        let deadline = command_timeout.unwrap_or(self.handle.deadline);
        KvOptions { limits: self.limits.clamped(), handle: HandleOptions { deadline, ..self.handle }, ..self }
    }
}

impl Node {
    /// Returns a builder for a node.
    pub fn builder() -> Builder {
        Builder::new()
    }

    pub(crate) fn new(
        node: coracle_node::Group,
        changes: MachineChanges,
        options: KvOptions,
        space: Arc<Space>,
        transport: TransportOptions,
        combined: Option<Arc<CombinedStore>>,
    ) -> Node {
        let KvOptions { limits, session_limits, handle, comparer, .. } = options;
        let mut local = None;
        let mut typed = None;
        let comparisons = changes.comparisons().cloned();
        if let Some(feed) = &comparisons {
            node.runtime().spawn(compare::run(node.downgrade(), feed.clone(), comparer));
        }
        if !matches!(changes, MachineChanges::Custom) {
            node.runtime().spawn(crate::reply_expiry::run(node.downgrade()));
        }
        match changes {
            MachineChanges::KeyValue(feeds) => {
                crate::space::relief::spawn(&node, &feeds);
                let kv = LocalKv::new(node.clone(), limits, session_limits).with_procedures(feeds.procedures.clone());
                let kv = kv.with_changes(feeds.changes.clone()).with_users(feeds.users.clone());
                local = Some(Arc::new(kv.with_backups(feeds.backups.clone())));
            }
            MachineChanges::Typed(link) => {
                if let Some(feed) = &space.table_engine {
                    node.runtime().spawn(crate::space::relief::ask_to_discard(node.downgrade(), feed.clone()));
                }
                typed = Some(TypedClient::start(node.clone(), link, session_limits));
            }
            MachineChanges::Custom => {}
        }
        let kv: Arc<dyn Kv> = match (&local, &combined) {
            (Some(local), _) => local.clone(),
            (None, Some(combined)) => Arc::new(CombinedKv::new(combined.clone(), node.clone())),
            (None, None) => Arc::new(NoKv),
        };
        let parts = NodeParts {
            node,
            sessions: Sessions::new(kv.clone()),
            kv,
            local,
            space,
            handle,
            comparisons,
            typed,
            combined,
            archive: Arc::default(),
            transport,
        };
        Node { parts: Arc::new(parts) }
    }

    /// Returns the node's own Raft group, for low-level calls. Its methods ignore a
    /// [key-value store](Builder::key_value_store) beside a typed state machine.
    pub fn group(&self) -> &coracle_node::Group {
        &self.parts.node
    }

    /// Returns when the node's TLS certificate or its CA expires, whichever is first. Reflects certificate renewals.
    /// Returns `None` if the builder was given no certificates.
    pub fn certificate_expiry(&self) -> Option<SystemTime> {
        self.parts.transport.certificate_expiry()
    }

    /// Returns a handle to the replicated key-value store, configured by [`Builder::handle_options`]. All handles on a
    /// node share a small pool of write sessions.
    ///
    /// With a custom state machine, every operation fails with
    /// [`Error::Unsupported`](coracle_level::Error::Unsupported), unless [`Builder::key_value_store`] is enabled.
    pub fn db(&self) -> Level {
        Level::with_sessions(&self.parts.sessions, self.parts.handle.clone())
    }

    /// Returns a handle to the node's [typed state machine](crate::typed). Its timeout and retry backoff come from
    /// [`Builder::handle_options`]. All handles on a node share a small pool of sessions.
    ///
    /// `M` is your [`TypedMachine`](crate::typed::TypedMachine), or
    /// [`TypedExternal<S>`](crate::typed::TypedExternal) for a state in a file or database.
    ///
    /// # Errors
    /// Fails with [`TypedError::WrongMachine`] if the node runs a different state machine.
    pub fn typed<M: Protocol>(&self) -> Result<TypedHandle<M>, TypedError> {
        let found = match (&self.parts.typed, &self.parts.local) {
            (Some(client), _) if client.link.is::<M>() => {
                return Ok(TypedHandle::new(client.clone(), self.parts.handle.clone()));
            }
            (Some(client), _) => client.link.type_name(),
            (None, Some(_)) => "the key-value store",
            (None, None) => "an untyped state machine",
        };
        Err(TypedError::WrongMachine { expected: std::any::type_name::<M>(), found })
    }

    pub(crate) fn typed_link(&self) -> Option<Arc<Link>> {
        self.parts.typed.as_ref().map(|client| client.link.clone())
    }

    /// Returns whether the node started with a stored user table, rather than replaying it from a snapshot or the log.
    pub fn has_stored_users(&self) -> bool {
        self.parts.local.as_ref().and_then(|local| local.users.as_ref()).is_some_and(|users| users.is_stored())
    }

    /// Returns the store as the object-safe trait underlying [`Level`], for building your own servers and wrappers.
    pub fn kv(&self) -> Arc<dyn Kv> {
        self.parts.kv.clone()
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(self.group()).finish()
    }
}
