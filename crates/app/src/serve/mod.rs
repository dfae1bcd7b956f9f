//! `coracle serve`: runs a node and its client ports until shutdown.

pub(crate) mod args;
pub(crate) mod check;
mod failure;
pub(crate) mod log;
mod mistyped;
pub(crate) mod next_steps;
mod notify;
pub(crate) mod open_files;
#[cfg(feature = "tls")]
mod tls;
pub(crate) mod written;

use std::{
    future::pending,
    io::{self, IsTerminal},
    net::SocketAddr,
    thread,
};

use coracle::{
    BootstrapControl, Builder, JoinRole, Node, NodeStatus, StorageUrl,
    level::store::{Limits, SessionLimits},
    storage::Durability,
    transport::Route,
};
use coracle_discovery::Discovery;
use coracle_service::{Port, Server, internal::name};
use futures_util::future::LocalBoxFuture;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use self::notify::explain_service;
use self::{args::ServeArgs, notify::ServiceManager};
use crate::common::{
    archive::ArchiveAccess,
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    out, program,
    shutdown::ShutdownRequest,
    stderr,
};

/// The library's default cluster name.
const DEFAULT_CLUSTER: &str = "coracle";

/// Reads the options again and applies the log level, or returns why that failed.
type Reload = fn() -> Result<(), String>;

/// A program's additions to its node.
pub struct Extension {
    /// The further client ports, each with its option.
    pub ports: Vec<(&'static str, SocketAddr)>,
    /// Configures those ports, and further services on the others.
    pub configure: Box<dyn FnOnce(coracle_service::Builder) -> coracle_service::Builder>,
    /// The program's own work. Its failure shuts the node down.
    pub task: Option<NodeTask>,
}

type NodeTask = Box<dyn FnOnce(Node) -> LocalBoxFuture<'static, Outcome>>;

pub(crate) async fn run(cluster: &ClusterArgs, args: ServeArgs, extension: Extension, reload: Reload) -> Outcome {
    check::plaintext(&args, &extension.ports)?;
    let log_entries_kept = check::log_entries_kept(&args)?;
    let name = args.name.clone().unwrap_or_else(name::of_host);
    stderr::start_queue().map_err(|error| Failure::io("cannot start the log's thread", &error))?;
    log::start(&args.log_level, args.log_format, &name).map_err(|reason| {
        let default = next_steps::with_option(&args, "log-level", "info");
        Failure::new(Code::Usage, format!("--log-level: {reason}")).steps("Use the default:", [default])
    })?;
    if let Some(warning) = mistyped::repeated_peer(&args.peers) {
        tracing::warn!("{warning}");
    }
    watch_log_level(&args, reload)?;
    let manager = ServiceManager::connect();
    let server = (extension.configure)(server(&args, extension.ports.len())?.name(&name));
    let mut shutdown = ShutdownRequest::watch(args.exit_with_stdin)?;
    let builder = Node::builder();
    #[cfg(feature = "tls")]
    let (builder, server) = tls::load(&args, builder, server)?;
    let listeners = server.bind().await.map_err(|error| failed(error, &args))?;
    let builder = listeners.configure(builder);
    let control = listeners.bootstrap_control();
    let api = listeners.address(Port::Grpc).unwrap_or(args.api);
    let discovery = start_discovery(&args)?;
    let node = tokio::select! {
        node = start(builder, &args, api, log_entries_kept, control, discovery.as_ref()) => node?,
        source = shutdown.wait() => {
            tracing::info!(source, "shutting down before joining a cluster");
            return Ok(());
        }
    };
    let mut server = listeners.serve(&node).await.map_err(|error| failed(error, &args))?;
    // A parent process that waits for the ready line can then read the startup log.
    stderr::flush();
    report_ready(cluster, &node, api, &server)?;
    warn_of_durability(&args, &node.status());
    let readiness = tokio::spawn(manager.clone().report_ready(node.clone()));
    let ended = wait_for_end(&node, &args, &mut shutdown, &mut server, extension.task).await;
    readiness.abort();
    manager.report("STOPPING=1");
    server.drain().await;
    if let Some(discovery) = discovery {
        discovery.stop().await;
    }
    let reason = node.shutdown().await;
    server.shutdown().await;
    failure::from_stopped_node(&reason, &args, &node)?;
    ended
}

/// Returns the number of threads for clients and peers.
///
/// By default, half the cores are left to the disk, the network and the state machine. An extra thread would have to be
/// woken for each piece of work, which costs more than it saves.
pub(crate) fn threads(args: &ServeArgs) -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    args.threads.map_or((cores / 2).max(1), usize::from)
}

/// Reads the options again after each SIGHUP, and applies the log level.
///
/// A node that runs in a terminal without a config file still exits when that terminal closes.
fn watch_log_level(args: &ServeArgs, reload: Reload) -> Outcome {
    if args.config.is_none() && io::stderr().is_terminal() {
        return Ok(());
    }
    let mut requests =
        signal(SignalKind::hangup()).map_err(|error| Failure::io("cannot install a signal handler", &error))?;
    tokio::spawn(async move {
        while requests.recv().await.is_some() {
            if let Err(reason) = reload() {
                tracing::warn!(reason, "failed to reload the log level");
            }
        }
    });
    Ok(())
}

/// Configures the client ports.
fn server(args: &ServeArgs, further_ports: usize) -> Outcome<coracle_service::Builder> {
    let ports = 1 + usize::from(args.http.is_some()) + further_ports;
    let mut server = Server::builder()
        .grpc(args.api)
        .insecure(args.insecure)
        .connections_max(open_files::clients_max(args.addresses.len(), ports)?)
        .not_ready_message(not_ready_reason(args))
        .on_log_level(log::set_level);
    if let Some(bytes) = args.client_memory {
        server = server.client_memory(bytes);
    }
    if let Some(address) = args.http {
        server = server.http(address);
    }
    if let Some(address) = &args.advertise_api {
        server = server.advertise(address);
    }
    Ok(server)
}

fn failed(error: coracle_service::Error, args: &ServeArgs) -> Failure {
    let (port, address, source) = match error {
        coracle_service::Error::Bind { port, address, source } => (port, address, source),
        coracle_service::Error::Io(_) => return Failure::new(Code::Io, error.to_string()),
        _ => return Failure::new(Code::Internal, error.to_string()),
    };
    let (option, clients) = match port {
        Port::Redis => ("redis", "Redis clients"),
        Port::Sentinel => ("redis-sentinel", "Sentinel clients"),
        Port::Http => ("http", "HTTP"),
        _ => ("api", "clients"),
    };
    failure::from_listen_error(&source, args, option, clients, address)
}

/// Announces the node and discovers its peers over mDNS, if the options ask for it.
fn start_discovery(args: &ServeArgs) -> Outcome<Option<Discovery>> {
    if !args.discover {
        return Ok(None);
    }
    Discovery::start(args.cluster.as_deref().unwrap_or(DEFAULT_CLUSTER), &args.addresses).map(Some).map_err(|error| {
        let is_io = matches!(error, coracle_discovery::Error::Service { .. });
        Failure::new(if is_io { Code::Io } else { Code::Configuration }, error.to_string())
    })
}

async fn start(
    builder: Builder,
    args: &ServeArgs,
    api: SocketAddr,
    log_entries_kept: u64,
    control: &BootstrapControl,
    discovery: Option<&Discovery>,
) -> Outcome<Node> {
    let value_bytes_max = usize::try_from(args.max_value_size).unwrap_or(usize::MAX);
    // A transaction needs room for the key too.
    let batch_bytes_max = Limits::default().batch_bytes_max.max(value_bytes_max + (64 << 10));
    let mut builder = builder
        .limits(Limits { value_bytes_max, batch_bytes_max, ..Limits::default() }, SessionLimits::default())
        .runtime(tokio::runtime::Handle::current())
        .insecure_plaintext_peers(args.insecure)
        .store_options(args.store_options())
        .client_address(client_address(args, api))
        .verify_interval(args.verify_interval.0)
        .leader_priority(args.leader_priority)
        .replace_wiped(args.replace_wiped)
        .heartbeat_interval(args.heartbeat)
        .election_timeout(args.election_timeout.min..=args.election_timeout.max)
        .options(|options| {
            options.replica.log_entries_max = args.log_entries_max;
            options.replica.log_bytes_max = args.log_bytes_max;
            options.replica.log_entries_kept = log_entries_kept;
            options.replica.raft.promotion_timeout = args.promotion_timeout;
            if args.lease {
                options.replica.raft.lease_duration = args.election_timeout.min;
            }
        });
    if let Some(name) = &args.cluster {
        builder = builder.cluster(name);
    }
    if let Some(format) = args.hold_format {
        builder = builder.hold_format(format);
    }
    if let Some(bytes) = args.disk_reserve {
        builder = builder.disk_reserve(bytes);
    }
    if let Some(place) = &args.archive {
        let access = ArchiveAccess {
            archive_key: args.archive_key.clone(),
            archive_discover_credentials: args.archive_discover_credentials,
        };
        builder =
            builder.archive(args.archive_keep.into_iter().fold(access.open(place)?, coracle_archive::Archive::keep));
    } else if args.archive_key.is_some() {
        tracing::warn!("--archive-key has no effect without --archive, so nothing is backed up");
    }
    if let Some(metadata) = &args.metadata {
        builder = builder.metadata(metadata.clone());
    }
    builder = args.addresses.iter().fold(builder, Builder::address);
    builder = check::binds(args)?.into_iter().fold(builder, Builder::bind);
    builder = with_data(builder, args).await?;
    builder = with_bootstrap_mode(builder, args, discovery);
    if has_network_address(args) {
        control.require_consent();
    }
    let building = async { builder.build().await.map_err(|error| failure::from_start_error(error, args)) };
    tokio::pin!(building);
    tokio::select! {
        node = &mut building => return node,
        () = mistyped::warn(args, control) => {}
    }
    building.await
}

/// Adds the storage, and an application's state machine.
async fn with_data(builder: Builder, args: &ServeArgs) -> Outcome<Builder> {
    let failed = |error| failure::from_start_error(coracle::BuildError::Storage(error), args);
    let storage = args.storage.clone().map_or_else(|| StorageUrl::of_directory(program::default_directory()), Ok);
    let storage = storage.map_err(failed)?;
    let builder = builder.storage_url(storage.clone());
    let Some(machine) = program::machine() else { return Ok(builder) };
    let opened = machine.open(program::machine_directory(&storage).map_err(failed)?).await;
    let opened = opened.map_err(|text| Failure::new(Code::Io, text))?;
    Ok(opened.add_to(builder).state_machine_name(machine.name).key_value_store(true))
}

fn with_bootstrap_mode(builder: Builder, args: &ServeArgs, discovery: Option<&Discovery>) -> Builder {
    if !args.peers.is_empty() {
        builder.peers(&args.peers)
    } else if !args.join.is_empty() {
        builder.join(&args.join).join_role(if args.learner { JoinRole::Learner } else { JoinRole::Voter })
    } else if args.standby {
        builder.standby()
    } else if let Some(discovery) = discovery {
        builder.discover(discovery.addresses(), args.bootstrap_expect.map_or(0, usize::from))
    } else {
        builder
    }
}

/// Returns whether other machines may know this node. Without data, it may then have lost its volume, whereas a node on
/// loopback is usually a trial.
fn has_network_address(args: &ServeArgs) -> bool {
    args.addresses.iter().any(|address| !address.is_loopback())
}

/// Returns the address at which clients reach this node. A node that listens on all interfaces uses the host from its
/// peer address.
fn client_address(args: &ServeArgs, api: SocketAddr) -> String {
    if let Some(advertised) = &args.advertise_api {
        return advertised.clone();
    }
    if !api.ip().is_unspecified() {
        return api.to_string();
    }
    let host = args.addresses.iter().find_map(|address| match address.route() {
        Route::Tcp { host, .. } | Route::Grpc { host, .. } => Some(host.clone()),
        _ => None,
    });
    match host {
        Some(host) if host.contains(':') => format!("[{host}]:{}", api.port()),
        Some(host) => format!("{host}:{}", api.port()),
        None => api.to_string(),
    }
}

/// Returns what clients are told until the node has joined a cluster.
fn not_ready_reason(args: &ServeArgs) -> &'static str {
    let is_alone = if args.discover {
        args.bootstrap_expect.is_some_and(|nodes| usize::from(nodes) == 1)
    } else {
        args.join.is_empty() && !args.standby && args.peers.iter().all(|peer| args.addresses.contains(peer))
    };
    if is_alone && has_network_address(args) {
        "this node is starting; if it has no data, mount its volume, or create a cluster with `coracle bootstrap --alone`"
    } else if args.replace_wiped {
        "this node is bootstrapping, or is waiting to replace the member at its address; its log says what it waits for"
    } else if !args.peers.is_empty() {
        "this node is bootstrapping, and is waiting for all --peers to respond; `coracle bootstrap` lists the missing ones"
    } else if !args.join.is_empty() {
        "this node is waiting for a --join node to add it to the cluster"
    } else if args.standby {
        // The Helm chart's `admin.sh` recognizes an empty node by this text.
        "this node is waiting for `coracle join` to add it to a cluster"
    } else if args.discover {
        "this node is discovering its cluster; `coracle bootstrap` lists the nodes it is waiting for"
    } else {
        "this node is starting"
    }
}

/// Prints the line that tells the parent process that the node is ready, and its addresses.
fn report_ready(cluster: &ClusterArgs, node: &Node, api: SocketAddr, server: &Server) -> Outcome {
    let NodeStatus { id, cluster_name, engine, durability, .. } = node.status();
    let peers: Vec<String> = node.addresses().iter().map(ToString::to_string).collect();
    let [redis, http, sentinel] =
        [Port::Redis, Port::Http, Port::Sentinel].map(|port| server.address(port).map(|address| address.to_string()));
    let json = json!({
        "event": "ready",
        "node": id.to_string(),
        "cluster": cluster_name,
        "peers": peers,
        "api": api.to_string(),
        "redis": redis,
        "http": http,
        "sentinel": sentinel,
        "storage": engine,
        "durability": durability.to_string(),
    });
    let optional = [("redis", redis), ("http", http), ("sentinel", sentinel)].into_iter();
    let optional: String = optional.filter_map(|(name, address)| Some(format!(" {name}={}", address?))).collect();
    let addresses = format!("peers={} api={api}", peers.join(","));
    let storage = format!("storage={engine} durability={durability}");
    out::result(cluster, json, format_args!("ready node={id} cluster={cluster_name} {addresses} {storage}{optional}"))
}

/// Warns if --allow-weaker-durability has accepted a store whose acknowledged writes do not survive a power loss.
fn warn_of_durability(args: &ServeArgs, status: &NodeStatus) {
    let durability = status.durability;
    if args.allow_weaker_durability && durability < Durability::PowerLoss {
        let warning = match durability {
            Durability::Volatile => "acknowledged writes can be lost if the storage server crashes",
            _ => "acknowledged writes survive a process crash, but can be lost if the machine crashes",
        };
        tracing::warn!(storage = status.engine, %durability, "{warning}");
    }
}

/// Waits for a shutdown request, or until the node, its API or the task stops on its own. Drops the task.
async fn wait_for_end(
    node: &Node,
    args: &ServeArgs,
    shutdown: &mut ShutdownRequest,
    server: &mut Server,
    task: Option<NodeTask>,
) -> Outcome {
    let task = async {
        if let Some(task) = task {
            task(node.clone()).await?;
        }
        pending().await
    };
    tokio::select! {
        source = shutdown.wait() => {
            tracing::info!(source, "shutting down");
            Ok(())
        }
        reason = node.stopped() => failure::from_stopped_node(&reason, args, node),
        error = server.failed() => Err(failed(error, args)),
        outcome = task => outcome,
    }
}
