//! A system to measure: its processes, and clients for it.

use std::{
    cell::Cell,
    ffi::OsString,
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use coracle_test_kit::{ports, process::Process};
use tempfile::TempDir;
use tokio::{
    sync::OnceCell,
    time::{self, Instant},
};
use tonic::transport::{Channel, Endpoint};

use super::{
    Failure, coracle, etcd, redis,
    usage::{self, Usage},
};

/// Maximum time until a system is ready.
const READY_WAIT: Duration = Duration::from_secs(60);
/// Pause between two attempts to connect.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of attempts to start a system. Another process may take a port before the system uses it.
const PORT_ATTEMPTS: usize = 4;

/// A kind of system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Coracle with a value of `--storage`, in which `DIR` stands for the directory of a node.
    Coracle { storage: String },
    /// Another Coracle binary to compare with.
    Baseline { storage: String, binary: PathBuf },
    /// Three processes with fsync.
    Etcd,
    /// One process with `appendfsync always`.
    Redis,
}

impl Kind {
    /// Returns the name for tables.
    pub(crate) fn name(&self) -> String {
        match self {
            Kind::Coracle { storage } => format!("coracle {storage}"),
            Kind::Baseline { storage, .. } => format!("baseline {storage}"),
            Kind::Etcd => "etcd".to_owned(),
            Kind::Redis => "redis-server (1 node)".to_owned(),
        }
    }

    pub(crate) fn is_coracle(&self) -> bool {
        matches!(self, Kind::Coracle { .. } | Kind::Baseline { .. })
    }

    /// Returns the first line of the program's `--version`.
    pub(crate) fn version(&self) -> Result<String, Failure> {
        let output = Command::new(self.program()?).arg("--version").output()?;
        Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
    }

    /// Returns the path of the program, which `cargo xtask bench` passes in an environment variable.
    fn program(&self) -> Result<PathBuf, Failure> {
        let variable = match self {
            Kind::Coracle { .. } => "CORACLE_BENCH_CORACLE",
            Kind::Baseline { binary, .. } => return Ok(binary.clone()),
            Kind::Etcd => "CORACLE_BENCH_ETCD",
            Kind::Redis => "CORACLE_BENCH_REDIS",
        };
        let path: Option<OsString> = std::env::var_os(variable);
        let missing = || format!("{variable} is not set; set it to the server binary, or run `cargo xtask bench`");
        Ok(path.map(PathBuf::from).ok_or_else(missing)?)
    }
}

/// A running system.
#[derive(Debug)]
pub(crate) struct System {
    pub(crate) kind: Kind,
    servers: Vec<Process>,
    /// Address of each node for clients.
    endpoints: Vec<String>,
    /// Port on which each node listens for its peers.
    peer_ports: Vec<u16>,
    /// Arguments of each node, for restarts.
    arguments: Vec<Vec<String>>,
    /// Leases that clients keep alive, once they are granted.
    pub(super) leases: OnceCell<Vec<u64>>,
    /// Number of the next operation. It continues across runs, so that they do not repeat keys that are still in a
    /// cache or a write buffer.
    pub(super) next_operation: Rc<Cell<u64>>,
    /// Directory with all data. Dropped last, which deletes it.
    dir: TempDir,
}

impl System {
    /// Starts `nodes` processes with empty directories in `dir`, and waits for a leader.
    pub(crate) async fn start(kind: &Kind, nodes: usize, dir: &Path) -> Result<System, Failure> {
        System::start_with(kind, nodes, &[], dir).await
    }

    /// Starts the system like [`System::start`], with additional options for each node.
    pub(crate) async fn start_with(
        kind: &Kind,
        nodes: usize,
        options: &[String],
        dir: &Path,
    ) -> Result<System, Failure> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir)?;
            let system = System::spawn(kind, nodes, options, None, dir)?;
            match system.wait_until_ready().await {
                Ok(_) => return Ok(system),
                // A server exits if another process took its port in the meantime.
                Err(_) if attempts < PORT_ATTEMPTS && system.check().is_err() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts nodes that reach each other through relays at these ports, without waiting for them.
    pub(crate) fn spawn_behind(kind: &Kind, relays: &[u16], dir: &Path) -> Result<System, Failure> {
        let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir)?;
        System::spawn(kind, relays.len(), &[], Some(relays), dir)
    }

    fn spawn(
        kind: &Kind,
        nodes: usize,
        options: &[String],
        relays: Option<&[u16]>,
        dir: TempDir,
    ) -> Result<System, Failure> {
        let ports = ports::several(nodes * 2)?;
        let (peer_ports, clients) = ports.split_at(nodes);
        let peers = relays.unwrap_or(peer_ports);
        let mut arguments = match kind {
            Kind::Coracle { storage } | Kind::Baseline { storage, .. } => {
                coracle::arguments(dir.path(), storage, peers, clients)
            }
            Kind::Etcd => etcd::arguments(dir.path(), peers, clients),
            Kind::Redis => vec![redis::arguments(dir.path(), clients[0])],
        };
        arguments.iter_mut().for_each(|arguments| arguments.extend_from_slice(options));
        for (arguments, port) in arguments.iter_mut().zip(peer_ports).filter(|_| relays.is_some()) {
            // etcd takes the last of two values.
            let (option, scheme) = if kind.is_coracle() { ("--bind", "") } else { ("--listen-peer-urls", "http://") };
            arguments.extend([option.to_owned(), format!("{scheme}127.0.0.1:{port}")]);
        }
        let endpoints = clients.iter().take(arguments.len()).map(|port| format!("127.0.0.1:{port}")).collect();
        let (kind, servers, leases) = (kind.clone(), Vec::new(), OnceCell::new());
        let peer_ports = peer_ports.to_vec();
        let mut system =
            System { kind, servers, endpoints, peer_ports, arguments, leases, next_operation: Rc::default(), dir };
        for node in 0..system.arguments.len() {
            let server = system.spawn_node(node)?;
            system.servers.push(server);
        }
        Ok(system)
    }

    fn spawn_node(&self, node: usize) -> Result<Process, Failure> {
        let mut command = Command::new(self.kind.program()?);
        // In its own process group, the server does not get Ctrl-C. This process does, and then stops the server.
        command.args(&self.arguments[node]).process_group(0);
        Ok(Process::start_guarded(&mut command, &self.log_path(node))?)
    }

    /// Returns each node's process ID, and the port on which it listens for its peers.
    pub(crate) fn peer_listeners(&self) -> Vec<(u32, u16)> {
        self.servers.iter().map(Process::pid).zip(self.peer_ports.iter().copied()).collect()
    }

    /// Kills a node.
    pub(crate) fn stop(&mut self, node: usize) {
        self.servers[node].kill_and_wait();
    }

    /// Kills a node, and starts it again with the same directory.
    pub(crate) fn restart(&mut self, node: usize) -> Result<(), Failure> {
        self.stop(node);
        self.servers[node] = self.spawn_node(node)?;
        Ok(())
    }

    /// Returns the directory with the data of all nodes.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the address of a node for clients.
    pub(crate) fn endpoint(&self, node: usize) -> &str {
        &self.endpoints[node]
    }

    /// Returns the output of a node.
    pub(crate) fn log(&self, node: usize) -> io::Result<String> {
        std::fs::read_to_string(self.log_path(node))
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{}.log", node + 1))
    }

    /// Waits for a leader, and returns its index.
    pub(crate) async fn wait_until_ready(&self) -> Result<usize, Failure> {
        let deadline = Instant::now() + READY_WAIT;
        loop {
            self.check()?;
            let asked = time::timeout(READY_WAIT, self.leader()).await?;
            match asked {
                Ok(leader) => return Ok(leader),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => time::sleep(PAUSE).await,
            }
        }
    }

    /// Returns an error if a server has ended.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.servers.iter().try_for_each(Process::check)
    }

    /// Returns the index of the leader.
    pub(crate) async fn leader(&self) -> Result<usize, Failure> {
        let mut last: Failure = "no leader".into();
        for node in 0..self.endpoints.len() {
            match self.leads(node).await {
                Ok(true) => return Ok(node),
                Ok(false) => {}
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn leads(&self, node: usize) -> Result<bool, Failure> {
        match &self.kind {
            Kind::Coracle { .. } | Kind::Baseline { .. } => self.coracle(node).await?.leads().await,
            Kind::Etcd => etcd::Client::new(self.connect(node).await?).leads().await,
            Kind::Redis => redis::Client::connect(&self.endpoints[node]).await.map(|_| true),
        }
    }

    /// Creates a client for a node of Coracle.
    pub(crate) async fn coracle(&self, node: usize) -> Result<coracle::Client, Failure> {
        Ok(coracle::Client::new(self.connect(node).await?))
    }

    pub(crate) async fn connect(&self, node: usize) -> Result<Channel, Failure> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.endpoints[node]))?;
        Ok(endpoint.tcp_nodelay(true).connect().await?)
    }

    /// Creates clients for a node that share `connections` connections. Each Redis client needs its own connection.
    pub(crate) async fn clients(&self, node: usize, number: usize, connections: usize) -> Result<Vec<Client>, Failure> {
        let mut clients = Vec::with_capacity(number);
        if self.kind == Kind::Redis {
            for _ in 0..number {
                clients.push(Client::Redis(redis::Client::connect(&self.endpoints[node]).await?));
            }
            return Ok(clients);
        }
        let mut channels = Vec::new();
        for _ in 0..connections {
            channels.push(self.connect(node).await?);
        }
        clients.extend(channels.iter().cycle().take(number).map(|channel| match &self.kind {
            Kind::Coracle { .. } | Kind::Baseline { .. } => {
                Client::Coracle(Box::new(coracle::Client::new(channel.clone())))
            }
            _ => Client::Etcd(etcd::Client::new(channel.clone())),
        }));
        Ok(clients)
    }

    /// Creates clients that share `streams` streams. If the system has no streams, they share connections.
    pub(crate) async fn stream_clients(
        &self,
        node: usize,
        number: usize,
        streams: usize,
    ) -> Result<Vec<Client>, Failure> {
        if !self.kind.is_coracle() {
            return self.clients(node, number, streams).await;
        }
        let mut shared = Vec::new();
        for _ in 0..streams {
            shared.push(coracle::StreamClient::connect(&self.endpoints).await?);
        }
        Ok(shared.into_iter().cycle().take(number).map(Client::Stream).collect())
    }

    /// Returns the resources that all processes have used.
    pub(crate) fn usage(&self) -> io::Result<Usage> {
        let pids: Vec<u32> = self.servers.iter().map(Process::pid).collect();
        Usage::read(&pids)
    }

    /// Returns how often the disk with the data was flushed, by any process, or `None` if this is unknown.
    pub(crate) fn flushes(&self) -> Option<u64> {
        usage::flushes(self.dir.path())
    }

    /// Returns the memory of each process in bytes. The leader is the first.
    pub(crate) fn memory(&self, leader: usize) -> io::Result<Vec<u64>> {
        self.pids_from(leader).map(usage::memory).collect()
    }

    /// Returns the memory of each process without mapped files.
    pub(crate) fn own_memory(&self, leader: usize) -> io::Result<Vec<u64>> {
        self.pids_from(leader).map(usage::own_memory).collect()
    }

    fn pids_from(&self, leader: usize) -> impl Iterator<Item = u32> {
        let (before, from) = self.servers.split_at(leader);
        from.iter().chain(before).map(Process::pid)
    }
}

/// A client for any system.
#[derive(Debug)]
pub(crate) enum Client {
    Coracle(Box<coracle::Client>),
    Stream(coracle::StreamClient),
    Etcd(etcd::Client),
    Redis(redis::Client),
}

impl Client {
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        match self {
            Client::Coracle(client) => client.put(key, value).await,
            Client::Stream(client) => client.put(key, value).await,
            Client::Etcd(client) => client.put(key, value).await,
            Client::Redis(client) => client.put(key, value).await,
        }
    }

    /// Returns the length of the value.
    pub(crate) async fn get(&mut self, key: Bytes, is_stale: bool) -> Result<Option<usize>, Failure> {
        match self {
            Client::Coracle(client) => client.get(key, is_stale).await,
            Client::Stream(_) => Err("gets on a stream are not measured".into()),
            Client::Etcd(client) => client.get(key, is_stale).await,
            Client::Redis(client) => client.get(key).await,
        }
    }
    /// Puts a key if it exists. Returns an error if it does not.
    pub(crate) async fn put_existing(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        match self {
            Client::Coracle(client) => client.put_existing(key, value).await,
            Client::Etcd(client) => client.put_existing(key, value).await,
            Client::Stream(_) | Client::Redis(_) => Err("conditional puts are not measured on this system".into()),
        }
    }

    /// Opens a stream with a watch for each upper bound. `None` stands for all keys. Returns when they have begun.
    pub(crate) async fn watch(&mut self, ends: &[Option<Bytes>]) -> Result<Events, Failure> {
        match self {
            Client::Coracle(client) => Ok(Events::Coracle(client.watch(ends).await?)),
            Client::Etcd(client) => Ok(Events::Etcd(client.watch(ends).await?)),
            _ => Err("watches are not measured on this system".into()),
        }
    }

    /// Grants a lease, and returns its ID.
    pub(crate) async fn grant(&mut self, ttl: Duration) -> Result<u64, Failure> {
        match self {
            Client::Coracle(client) => client.grant(ttl).await,
            Client::Etcd(client) => client.grant(ttl).await,
            Client::Stream(_) | Client::Redis(_) => Err("leases are not measured on this system".into()),
        }
    }

    /// Returns a client that renews leases, of which `first` is one.
    pub(crate) async fn into_renewer(self, first: u64) -> Result<Renewer, Failure> {
        match self {
            Client::Coracle(client) => Ok(Renewer::Coracle(client)),
            Client::Etcd(mut client) => Ok(Renewer::Etcd(Box::new(client.keep_alive(first).await?))),
            Client::Stream(_) | Client::Redis(_) => Err("leases are not measured on this system".into()),
        }
    }
}

/// Stream of the events of watches.
#[derive(Debug)]
pub(crate) enum Events {
    Coracle(coracle::Events),
    Etcd(etcd::Events),
}

impl Events {
    /// Returns the changed keys in the next message.
    pub(crate) async fn next(&mut self) -> Result<Vec<Bytes>, Failure> {
        match self {
            Events::Coracle(events) => events.next().await,
            Events::Etcd(events) => events.next().await,
        }
    }
}

/// A client that renews leases.
#[derive(Debug)]
pub(crate) enum Renewer {
    Coracle(Box<coracle::Client>),
    Etcd(Box<etcd::KeepAlive>),
}

impl Renewer {
    /// Renews leases. Returns an error if one does not exist.
    pub(crate) async fn renew(&mut self, leases: &[u64]) -> Result<(), Failure> {
        match self {
            Renewer::Coracle(client) => client.renew(leases).await,
            Renewer::Etcd(stream) => stream.renew(leases).await,
        }
    }
}
