//! Per-client access to the store, and the state that all connections share.

use std::{
    collections::HashMap,
    fmt,
    net::SocketAddr,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, Level, ReadAt,
    auth::{UserId, UserTable},
    handle::Sessions,
    store::Kv,
};
use coracle_listener::{Account, Budget, Slots};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    access::{Access, Rights},
    command::Services,
    cursors::Cursors,
    data::Clock,
    discovery::Discovery,
    error,
    monitor::{Clients, Config, Feed, SlowLog, Stats},
    options::{Options, PortKind, Resources, Setup},
    procedure::{Caller, Procedures},
    pubsub::Hub,
    resp::Reply,
    script::Scripts,
};

/// Idle time after which a connection can be evicted. Its client reconnects on demand.
const IDLE_TIME_MIN: Duration = Duration::from_secs(5);

/// Maximum number of users whose session pools are cached: twice as many as a store can have, because deleted users
/// stay in the cache.
const POOLS_MAX: usize = 20_000;

/// The store with one client's permissions, and the shared server state.
pub(crate) struct Node {
    pub(crate) caller: Arc<Caller>,
    /// Number of retryable or unknown errors in the current pipeline, from a failed write and the commands rejected
    /// behind it.
    failures: AtomicUsize,
    shared: Arc<Shared>,
}

/// State that all of a port's connections share.
pub(crate) struct Shared {
    pub(crate) kind: PortKind,
    /// Whether nodes other than the master report the replica role. Otherwise, every node is a master to its clients.
    pub(crate) has_replicas: bool,
    pub(crate) options: Options,
    pub(crate) config: Config,
    pub(crate) budget: Budget,
    pub(crate) services: Arc<Services>,
    pub(crate) procedures: Arc<Procedures>,
    pub(crate) started: Instant,
    /// Open connections.
    pub(crate) slots: Slots,
    pub(crate) clients: Arc<Clients>,
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) stats: Stats,
    pub(crate) slow_log: SlowLog,
    /// Lines for the connections that have sent `MONITOR`.
    pub(crate) monitors: Arc<Feed>,
    pub(crate) resources: Arc<dyn Fn() -> Resources + Send + Sync>,
    /// Resident memory when the port opened.
    pub(crate) startup_bytes: u64,
    /// The listen address.
    pub(crate) address: SocketAddr,
    /// Identifies this run of the server.
    pub(crate) run_id: String,
    /// Total buffer size across all connections.
    pub(crate) buffer_bytes: AtomicUsize,
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    /// Each user's session pool, shared by all its connections. The key is `None` for clients that have not
    /// authenticated.
    pools: Mutex<HashMap<Option<UserId>, Sessions>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("connections", &self.slots.connections()).finish_non_exhaustive()
    }
}

impl Deref for Node {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Node {
    /// Returns the node for the Redis port's unrestricted clients.
    pub(crate) fn new(kv: Arc<dyn Kv>, setup: impl Into<Setup>) -> Node {
        let setup = setup.into();
        let hub = Arc::new(Hub::new(Level::new(kv.clone()), setup.budget.scheduler().clone()));
        let discovery = Arc::new(Discovery::new(&setup, &hub));
        let clock = Clock::default();
        let cursors = Cursors::default();
        let scripts = Scripts::new(setup.has_scripting);
        let monitors = Arc::<Feed>::default();
        let feed = monitors.clone();
        let show_script_call = Box::new(move |database, request: &[Bytes]| {
            if feed.is_active() {
                feed.show(database, "lua", request.iter().map(|word| &word[..]));
            }
        });
        let surveyed = discovery.clone();
        let survey_etcd = Box::new(move || surveyed.clone().survey_etcd().boxed());
        let services = Arc::new(Services { clock, cursors, hub, scripts, show_script_call, survey_etcd });
        let procedures = Arc::new(Procedures::new(kv.clone(), services.clone(), setup.topology.clone(), &setup.budget));
        Node::of_port(kv, &setup, setup.kind(), services, procedures, discovery, monitors)
    }

    /// Returns the node for the Sentinel port, which has its own clients and statistics.
    pub(crate) fn for_sentinel(&self, setup: &Setup) -> Node {
        let services = self.services.clone();
        let procedures = self.procedures.clone();
        Node::of_port(
            self.kv.clone(),
            setup,
            PortKind::Sentinel,
            services,
            procedures,
            self.discovery.clone(),
            Arc::default(),
        )
    }

    fn of_port(
        kv: Arc<dyn Kv>,
        setup: &Setup,
        kind: PortKind,
        services: Arc<Services>,
        procedures: Arc<Procedures>,
        discovery: Arc<Discovery>,
        monitors: Arc<Feed>,
    ) -> Node {
        let (name, address, clients) = match setup.sentinel_address.filter(|_| kind == PortKind::Sentinel) {
            Some(address) => ("Sentinel", address, discovery.sentinel_clients.clone()),
            None => ("Redis", setup.address, discovery.clients.clone()),
        };
        let shared = Shared {
            kind,
            has_replicas: kind == PortKind::Cluster || setup.sentinel_address.is_some(),
            procedures,
            services,
            budget: setup.budget.clone(),
            slots: Slots::new(name, setup.options.connections_max, IDLE_TIME_MIN),
            config: Config::new(kind, address, setup.options.connections_max),
            options: setup.options.clone(),
            started: Instant::now(),
            clients,
            discovery,
            stats: Stats::new(),
            slow_log: SlowLog::default(),
            monitors,
            resources: setup.resources.clone(),
            startup_bytes: (setup.resources)().memory_bytes,
            address,
            run_id: format!("{:032x}{:08x}", fastrand::u128(..), fastrand::u32(..)),
            buffer_bytes: AtomicUsize::new(0),
            kv,
            pools: Mutex::default(),
        };
        Node::of_client(Arc::new(shared), setup.budget.account("Redis", None), None, None)
    }

    /// Returns the store's users by name.
    pub(crate) fn users(&self) -> Arc<UserTable> {
        self.kv.users().map(|users| users.table()).unwrap_or_default()
    }

    /// Returns the node for a new connection.
    pub(crate) fn for_connection(&self, account: Account) -> Node {
        Node::of_client(self.shared.clone(), account, None, None)
    }

    /// Returns the node for the same connection after authentication.
    pub(crate) async fn with_rights(&self, rights: Arc<dyn Rights>) -> Result<Node, Error> {
        // The new user's writes must not overtake the previous user's.
        self.admit(ReadAt::Linearizable).await?;
        let user = rights.user()?.id;
        Ok(Node::of_client(self.shared.clone(), self.caller.account.clone(), Some(rights), Some(user)))
    }

    fn of_client(shared: Arc<Shared>, account: Account, rights: Option<Arc<dyn Rights>>, user: Option<UserId>) -> Node {
        let sessions = {
            let mut pools = shared.pools.lock();
            if pools.len() >= POOLS_MAX {
                pools.clear();
            }
            pools.entry(user).or_insert_with(|| Sessions::new(shared.kv.clone())).clone()
        };
        let caller = Arc::new(Caller::new(shared.procedures.clone(), account, Access(rights), &sessions));
        Node { caller, failures: AtomicUsize::new(0), shared }
    }

    /// Checks that the next command may use the store: it must not run behind a failed write in the same pipeline. Also
    /// fences earlier writes with an unknown outcome, unless reads with consistency `at` may miss them anyway.
    pub(crate) async fn admit(&self, at: ReadAt) -> Result<(), Error> {
        self.check_pipeline()?;
        if matches!(at, ReadAt::Stale | ReadAt::Bounded(_)) { Ok(()) } else { self.caller.writer.fence().await }
    }

    /// Checks that no write of the current pipeline has failed.
    pub(crate) fn check_pipeline(&self) -> Result<(), Error> {
        match self.failures() {
            0 => Ok(()),
            _ => Err(Error::Unavailable("an earlier write in the pipeline failed".to_owned())),
        }
    }

    /// Returns the reply for a failed write. Unless the command itself was at fault, the commands pipelined behind it
    /// fail too.
    pub(crate) fn fail(&self, error: &Error) -> Reply {
        if error.is_retryable() || error.has_unknown_outcome() || *error == Error::Closed {
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
        error::from_store(error)
    }

    /// Returns the number of retryable or unknown errors in the current pipeline.
    pub(crate) fn failures(&self) -> usize {
        self.failures.load(Ordering::Relaxed)
    }

    /// Admits commands again.
    pub(crate) fn forget_failures(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }
}
