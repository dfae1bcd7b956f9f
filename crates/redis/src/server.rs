//! Connects the Redis protocol to the listener.

use std::{fmt, sync::Arc, time::Duration};

use coracle_level::store::Kv;
use coracle_listener::{Activity, Budget, cpu::Scheduler};
use futures_util::FutureExt;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinSet,
    time::timeout,
};

use crate::{
    access::{Login, Stream},
    connection::Connection,
    discovery::Topology,
    monitor::Details,
    node::Node,
    options::{Mode, Options, Resources, Setup},
    sweeper,
};

/// Time allowed for sending an error to a rejected client, including the TLS handshake.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Configures a Redis port.
///
/// ```no_run
/// # async fn example(listener: tokio::net::TcpListener) {
/// let kv = std::sync::Arc::new(coracle_level::MemoryKv::new());
/// coracle_redis::Server::new(kv).scripting(false).serve(listener, std::future::pending()).await;
/// # }
/// ```
#[must_use = "call serve() to accept clients"]
pub struct Server {
    kv: Arc<dyn Kv>,
    setup: Setup,
    sentinel: Option<TcpListener>,
}

impl Server {
    /// Creates a server for a store, with the default settings.
    pub fn new(kv: Arc<dyn Kv>) -> Server {
        Server { kv, setup: Options::default().into(), sentinel: None }
    }

    /// Sets the connection limit, the node's status, and the hooks for TLS and authentication.
    pub fn options(mut self, options: Options) -> Server {
        self.setup.options = options;
        self
    }

    /// Enables or disables Lua scripts and functions. They are enabled by default.
    ///
    /// Use the same setting on all nodes, because scripts that write run on the leader.
    pub fn scripting(mut self, is_enabled: bool) -> Server {
        self.setup.has_scripting = is_enabled;
        self
    }

    /// Sets the kind of server that the Redis port presents. Defaults to [`Mode::Standalone`] with a
    /// [Sentinel port](Self::sentinel), and to [`Mode::Combined`] without one.
    pub fn mode(mut self, mode: Mode) -> Server {
        self.setup.mode = Some(mode);
        self
    }

    /// Serves Sentinel clients on `listener`, with the Redis port's [options](Self::options).
    ///
    /// The Redis port then reports the replica role unless this node is the master, but still accepts writes.
    pub fn sentinel(self, listener: TcpListener) -> Server {
        Server { sentinel: Some(listener), ..self }
    }

    /// Sets the master name that Sentinel clients ask for, which must not contain spaces. Defaults to `mymaster`.
    pub fn master_name(mut self, name: impl Into<String>) -> Server {
        self.setup.master_name = name.into();
        self
    }

    /// Describes the cluster to Sentinel and Cluster clients. By default, the server names only itself.
    ///
    /// With a topology, the server also closes its connections a few seconds after it has lost the majority, so that
    /// clients fail over to another node. Connections that have asked for stale or bounded reads stay open.
    pub fn topology(mut self, topology: Arc<dyn Topology>) -> Server {
        self.setup.topology = Some(topology);
        self
    }

    /// Provides the memory and CPU figures in `INFO`, which are 0 by default. `measure` must not block.
    pub fn resources(mut self, measure: impl Fn() -> Resources + Send + Sync + 'static) -> Server {
        self.setup.resources = Arc::new(measure);
        self
    }

    /// Shares a memory budget with other ports. By default, the server has 2 GiB of its own.
    pub fn budget(mut self, budget: Budget) -> Server {
        self.setup.budget = budget;
        self
    }

    /// Serves Redis clients on `listener` until `stop` completes, then waits for the commands in flight.
    ///
    /// That wait has no timeout, except for clients that do not read: drop the future to close all connections at once.
    /// It must run within a tokio runtime.
    ///
    /// A connection pipelines its writes only if the store [supports
    /// ordering](coracle_level::store::Pipeline::supports_order), as a node's store does.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        let address = |listener: &TcpListener| listener.local_addr().unwrap_or(self.setup.address);
        let (address, sentinel_address) = (address(&listener), self.sentinel.as_ref().map(address));
        let setup = Setup { address, sentinel_address, ..self.setup };
        let node = Arc::new(Node::new(self.kv, setup.clone()));
        let mut background = JoinSet::new();
        background.spawn(node.procedures.run());
        background.spawn(node.services.hub.clone().run());
        background.spawn(node.discovery.clone().run());
        background.spawn(sweeper::run(Arc::downgrade(&node)));
        let (running, stopped) = oneshot::channel::<()>();
        let redis = async {
            serve_port(listener, &node, stop.map(|()| drop(running))).await;
            node.discovery.hand_over().await;
        };
        let sentinel = async {
            if let Some(listener) = self.sentinel {
                serve_port(listener, &node.for_sentinel(&setup), stopped.map(drop)).await;
            }
        };
        tokio::join!(redis, sentinel);
    }

    /// Executes commands for other nodes' Redis clients whenever this node is the leader, without opening a port.
    ///
    /// If the leader does neither this nor [`Server::serve`], each node runs its own clients' commands. That is safe,
    /// but they conflict on hot keys. This runs until it is dropped, and must run within a tokio runtime.
    pub async fn serve_peers(self) {
        let node = Arc::new(Node::new(self.kv, self.setup));
        let mut background = JoinSet::new();
        background.spawn(node.procedures.run());
        // A cluster without Redis clients needs neither of these.
        node.procedures.wait_for_probe().await;
        background.spawn(node.services.hub.clone().run());
        background.spawn(sweeper::run(Arc::downgrade(&node)));
        std::future::pending().await
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("options", &self.setup.options).finish_non_exhaustive()
    }
}

/// Serves one port's clients until `stop` completes and they have received their last replies.
async fn serve_port(listener: TcpListener, node: &Node, stop: impl Future<Output = ()>) {
    let secure = |stream| -> (Box<dyn Stream>, Option<Box<dyn Login>>) {
        let Some(gate) = &node.options.gate else { return (Box::new(stream), None) };
        let (stream, login) = gate.accept(stream);
        (stream, Some(login))
    };
    let admit = |stream: TcpStream| -> (Arc<dyn Activity>, _) {
        let address = stream.peer_addr().ok();
        let local_address = stream.local_addr().ok();
        let (stream, login) = secure(stream);
        let connection = Connection::new(stream, login, node);
        *connection.client.details.lock() = Details { address, local_address, ..Details::default() };
        let usage = connection.client.usage.clone();
        let task = Box::pin(async move {
            if let Err(error) = connection.run().await {
                tracing::debug!(%error, "Redis connection failed");
            }
        });
        (usage.clone(), Scheduler::run_for(usage.account.clone(), task))
    };
    let reject = |stream| {
        node.stats.rejected_connections.add(1);
        send_error(secure(stream).0, "ERR max number of clients reached".to_owned())
    };
    coracle_listener::serve(listener, &node.slots, admit, reject, stop).await;
}

/// Serves Redis clients on `listener` until `stop` completes. Shorthand for [`Server::options`] and [`Server::serve`].
pub async fn serve(listener: TcpListener, kv: Arc<dyn Kv>, options: Options, stop: impl Future<Output = ()>) {
    Server::new(kv).options(options).serve(listener, stop).await;
}

/// Rejects every client on `listener` with a `LOADING` error and `reason` until the future is dropped. Clients retry
/// later.
///
/// `secure` wraps each accepted connection, as [`Gate::accept`](crate::Gate::accept) does.
pub async fn reject(listener: &TcpListener, secure: impl Fn(TcpStream) -> Box<dyn Stream>, reason: &str) {
    coracle_listener::reject_all(listener, move |stream| send_error(secure(stream), format!("LOADING {reason}"))).await;
}

/// Sends an error and closes the connection.
async fn send_error(mut stream: Box<dyn Stream>, error: String) {
    let send = async {
        stream.write_all(format!("-{error}\r\n").as_bytes()).await?;
        stream.shutdown().await
    };
    // The client may already have disconnected.
    let _ = timeout(REJECTION_TIMEOUT, send).await;
}
