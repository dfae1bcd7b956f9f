//! The servers for one application: three Coracle nodes, or real Redis servers as a control.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use coracle_test_kit::{ports, process::Process};

use super::{POLL_INTERVAL, Protocol};
use crate::process::{stdout_of, tail};

/// The default name under which the nodes answer as Sentinels.
const MASTER_NAME: &str = "mymaster";
/// Maximum time for a start, an election or a shutdown.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    command: Command,
    /// The Redis port.
    port: u16,
    log: PathBuf,
    /// `None` while the server is down.
    process: Option<Process>,
}

impl Server {
    fn start(&mut self) -> Result<()> {
        self.process = Some(Process::start_guarded(&mut self.command, &self.log)?);
        Ok(())
    }

    /// Sends an inline command. Returns the reply's first line, or its contents if it is a string.
    fn ask(&self, command: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.write_all(format!("{command}\r\n").as_bytes()).ok()?;
        let mut reader = BufReader::new(stream);
        let mut reply = String::new();
        reader.read_line(&mut reply).ok()?;
        if let Some(Ok(len)) = reply.strip_prefix('$').map(|len| len.trim_end().parse()) {
            reader.take(len).read_to_string(&mut reply).ok()?;
        }
        Some(reply)
    }

    fn info(&self, field: &str) -> Option<String> {
        self.ask("INFO")?.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.to_owned()))
    }

    fn is_leader(&self) -> bool {
        self.info("raft_role").is_some_and(|role| role == "leader")
    }
}

/// The kind of Redis server that the nodes present.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mode {
    /// Standalone, with a Sentinel port.
    Sentinel,
    Cluster,
    Combined,
}

pub(super) struct Servers {
    servers: Vec<Server>,
    /// The ports for plain, Sentinel and Cluster clients, and for etcd clients.
    ports: Vec<[u16; 3]>,
}

impl Servers {
    /// Starts three nodes, and waits until each accepts writes.
    pub(super) fn coracle(binary: &Path, folder: &Path, protocol: Protocol, mode: Mode) -> Result<Servers> {
        let ports = ports::several(12)?;
        let [redis, api, sentinel] = [0, 6, 9].map(|first| [ports[first], ports[first + 1], ports[first + 2]]);
        let sentinel = if mode == Mode::Sentinel { sentinel } else { redis };
        let peers: Vec<String> = ports[3..6].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}")).collect();
        let mut servers = Servers { servers: Vec::new(), ports: vec![redis, sentinel, redis, api] };
        for (node, peer) in peers.iter().enumerate() {
            let mut command = Command::new(binary);
            command.args(["serve", peer, "--peers", &peers.join(","), "--exit-with-stdin"]);
            command.args([format!("--api=127.0.0.1:{}", api[node]), format!("--redis=127.0.0.1:{}", redis[node])]);
            command
                .arg(format!("--storage=file:data/node-{node}"))
                .args((protocol == Protocol::Etcd).then_some("--etcd"));
            command.args(match mode {
                Mode::Sentinel => Some(format!("--redis-sentinel=127.0.0.1:{}", sentinel[node])),
                Mode::Cluster => Some("--redis-mode=cluster".to_owned()),
                Mode::Combined => None,
            });
            servers.add(command, redis[node], folder)?;
        }
        for node in 0..3 {
            servers.wait_for(node, "DEL ready", ":0")?;
        }
        // A node needs the others' addresses before it can tell clients about them.
        for node in 0..3 {
            match mode {
                Mode::Sentinel => servers.wait_for(node, "ROLE", "*")?,
                Mode::Cluster | Mode::Combined => servers.wait_for(node, "CLUSTER INFO", "cluster_known_nodes:3")?,
            }
        }
        Ok(servers)
    }

    /// Starts a Redis server, a Sentinel that monitors it, and a Redis Cluster with one node.
    pub(super) fn redis(binary: &Path, folder: &Path) -> Result<Servers> {
        let ports = ports::several(4)?;
        let settings = [
            String::new(),
            format!("sentinel monitor {MASTER_NAME} 127.0.0.1 {} 1", ports[0]),
            format!("cluster-enabled yes\ncluster-announce-ip 127.0.0.1\ncluster-port {}", ports[3]),
        ];
        let mut servers = Servers { servers: Vec::new(), ports: [0, 1, 2].map(|kind| [ports[kind]; 3]).into() };
        for (port, settings) in ports.into_iter().zip(settings) {
            let file = folder.join(format!("{port}.conf"));
            fs::write(&file, format!("bind 127.0.0.1\nport {port}\nsave \"\"\n{settings}\n"))?;
            let mut command = Command::new(binary);
            command.arg(file).args(settings.starts_with("sentinel").then_some("--sentinel"));
            servers.add(command, port, folder)?;
        }
        servers.wait_for(0, "PING", "+PONG")?;
        servers.wait_for(1, "PING", "+PONG")?;
        servers.wait_for(2, "CLUSTER ADDSLOTSRANGE 0 16383", "+OK")?;
        servers.wait_for(2, "CLUSTER INFO", "cluster_state:ok")?;
        Ok(servers)
    }

    fn add(&mut self, mut command: Command, port: u16, folder: &Path) -> Result<()> {
        command.current_dir(folder);
        let log = folder.join(format!("server-{}.log", self.servers.len()));
        self.servers.push(Server { command, port, log, process: None });
        self.restart()
    }

    /// Repeats a command until its reply contains `expected`.
    fn wait_for(&self, server: usize, command: &str, expected: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let reply = self.servers[server].ask(command).unwrap_or_default();
            if reply.contains(expected) {
                return Ok(());
            }
            self.check()?;
            ensure!(Instant::now() < deadline, "server {server} is not ready: {command} returns {:?}", reply.trim());
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the environment variables with which an application finds the servers.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let lists = self.ports.iter().map(|ports| ports.map(|port| port.to_string()).join(","));
        let lists = ["REDIS_PORTS", "SENTINEL_PORTS", "CLUSTER_PORTS", "ETCD_PORTS"].into_iter().zip(lists);
        lists.chain([("MASTER_NAME", MASTER_NAME.to_owned())])
    }

    /// Kills a node with SIGKILL. Depending on the round, this is the node with the most clients, the leader, or the
    /// next one in turn.
    pub(super) fn kill(&mut self, round: usize) {
        let chosen = match round % 3 {
            0 => self.busiest(),
            1 => self.servers.iter().position(Server::is_leader),
            _ => None,
        };
        self.servers[chosen.unwrap_or(round / 3 % 3)].process = None;
    }

    pub(super) fn kill_leader(&mut self) -> Result<()> {
        let leader = self.wait_for_leader()?;
        self.servers[leader].process = None;
        Ok(())
    }

    /// Depending on the round, transfers leadership, or cleanly restarts the node with the most clients or the leader.
    pub(super) fn change(&mut self, round: usize) -> Result<()> {
        let leader = self.wait_for_leader()?;
        let node = match round % 4 {
            1 => self.busiest().unwrap_or(leader),
            3 => leader,
            _ => {
                let mut transfer = Command::new(self.servers[leader].command.get_program());
                let endpoint = format!("--endpoints=127.0.0.1:{}", self.ports[3][leader]);
                return stdout_of(transfer.args([&endpoint, "transfer"])).map(drop);
            }
        };
        if let Some(process) = self.servers[node].process.take() {
            process.close_stdin();
            let status = process.wait_for_exit(TIMEOUT).context("a server does not shut down")?;
            ensure!(status.success(), "a server exited with {status}\n{}", tail(&self.servers[node].log, 20));
        }
        self.restart()?;
        self.wait_for(node, "DEL ready", ":0")
    }

    fn busiest(&self) -> Option<usize> {
        (0..3).max_by_key(|node| self.servers[*node].info("connected_clients")?.parse::<u64>().ok())
    }

    fn wait_for_leader(&self) -> Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(leader) = self.servers.iter().position(Server::is_leader) {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "the nodes elect no leader");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts the servers that are down.
    pub(super) fn restart(&mut self) -> Result<()> {
        self.servers.iter_mut().filter(|server| server.process.is_none()).try_for_each(Server::start)
    }

    /// Fails if a server has exited by itself.
    pub(super) fn check(&self) -> Result<()> {
        Ok(self.servers.iter().filter_map(|server| server.process.as_ref()).try_for_each(Process::check)?)
    }
}
