//! Runs one node. Its process ends with this one.

use std::{
    fs::{self, File, OpenOptions},
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Error, Result, anyhow, bail};

use super::{faults::Faults, links::Links, peer_transport::PeerTransport};
use crate::process::{stdout_of, tail};

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for a node to shut down; an orderly shutdown takes less.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
const LOG_LINES_SHOWN: usize = 15;

/// Ports of a node on loopback.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    peers: u16,
    clients: u16,
    /// Port of the node's dashboard.
    http: u16,
    /// Port on which the node listens for peers if `peers` belongs to a proxy.
    behind_proxy: u16,
}

/// Reason for which a node does not run.
pub(super) enum StartError {
    /// Another process uses one of its ports.
    PortTaken(Error),
    /// Anything else.
    Other(Error),
}

impl From<Error> for StartError {
    fn from(error: Error) -> StartError {
        StartError::Other(error)
    }
}

/// Node with its process, while that runs.
pub(super) struct Node {
    pub(super) number: usize,
    pub(super) ports: Ports,
    /// Address at which peers reach the node.
    pub(super) address: String,
    binary: PathBuf,
    arguments: Vec<String>,
    variables: Vec<(&'static str, PathBuf)>,
    links: Option<Links>,
    /// Further arguments, with which an empty node bootstraps or joins the cluster.
    pub(super) bootstrap: Vec<String>,
    log: PathBuf,
    process: Option<Process>,
    /// ID in the cluster, once the node was ready.
    id: Option<String>,
}

/// Settings that all nodes have in common.
pub(super) struct ClusterSettings<'a> {
    pub(super) transport: &'a PeerTransport,
    /// Folder for the logs.
    pub(super) folder: &'a Path,
    pub(super) binary: &'a Path,
    /// Faults that the dashboard can cause. Without them, the nodes have no dashboard.
    pub(super) faults: Option<&'a Faults>,
}

struct Process {
    child: Child,
    /// Keeps the node running: it shuts down when this closes, and so also when this process is killed.
    stdin: Option<ChildStdin>,
    /// Receives the node's ID when it is ready.
    ready: Receiver<String>,
    started: Instant,
    is_paused: bool,
}

impl Ports {
    /// Returns the default ports: 9490, 9491, … for peers, 9590, 9591, … for clients and 9790, 9791, … for the
    /// dashboard.
    pub(super) fn default(nodes: u16) -> Result<Vec<Ports>> {
        let mut all = Ports::free(nodes)?;
        for (node, ports) in (0..).zip(&mut all) {
            (ports.peers, ports.clients, ports.http) = (9490 + node, 9590 + node, 9790 + node);
        }
        for port in all.iter().flat_map(|ports| [ports.peers, ports.clients, ports.http]) {
            if let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
                bail!("port {port} is in use ({error}); stop the process that uses it, or run with --free-ports");
            }
        }
        Ok(all)
    }

    /// Returns ports that are free at this moment.
    pub(super) fn free(nodes: u16) -> Result<Vec<Ports>> {
        let listen = || TcpListener::bind(("127.0.0.1", 0)).context("could not find a free port on 127.0.0.1");
        // No listener is closed before all ports are chosen, so that they are different.
        let held: Vec<[TcpListener; 4]> =
            (0..nodes).map(|_| Ok([listen()?, listen()?, listen()?, listen()?])).collect::<Result<_>>()?;
        let port = |listener: &TcpListener| listener.local_addr().map(|address| address.port());
        let each = held.iter().map(|[peers, clients, http, behind_proxy]| {
            Ok(Ports {
                peers: port(peers)?,
                clients: port(clients)?,
                http: port(http)?,
                behind_proxy: port(behind_proxy)?,
            })
        });
        each.collect()
    }

    /// Returns the address at which peers reach the node.
    pub(super) fn peer_address(&self, transport: &PeerTransport) -> String {
        transport.address(self.peers)
    }

    /// Returns the address at which clients reach the node.
    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.clients)
    }

    /// Returns the address of the node's dashboard.
    pub(super) fn http(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.http).into()
    }
}

impl Node {
    /// Creates a node of a cluster. `bootstrap` has the arguments with which an empty node bootstraps or joins it, and
    /// `storage` is the URL of its data.
    pub(super) fn new(
        number: usize,
        ports: Ports,
        bootstrap: Vec<String>,
        storage: &str,
        settings: &ClusterSettings<'_>,
    ) -> Node {
        let ClusterSettings { transport, folder, binary, faults } = settings;
        let address = ports.peer_address(transport);
        let endpoint = ports.endpoint();
        let arguments = ["serve", &address, "--storage", storage, "--api", &endpoint, "--exit-with-stdin"];
        let mut arguments = arguments.map(str::to_owned).to_vec();
        arguments.extend(["--name".to_owned(), format!("node-{number}")]);
        arguments.extend(transport.arguments());
        let mut variables = Vec::new();
        if let Some(Faults { links, disks }) = faults {
            arguments.extend(["--http".to_owned(), ports.http().to_string()]);
            if links.is_some() {
                arguments.extend(["--bind".to_owned(), format!("127.0.0.1:{}", ports.behind_proxy)]);
            }
            variables.extend(disks.iter().flat_map(|disks| disks.variables(number)));
        }
        Node {
            number,
            ports,
            address,
            binary: binary.to_path_buf(),
            arguments,
            variables,
            links: faults.and_then(|faults| faults.links.clone()),
            bootstrap,
            log: folder.join(format!("n{number}.log")),
            process: None,
            id: None,
        }
    }

    /// Opens the proxy for the node's peers, if the dashboard can cut its links.
    pub(super) fn open_proxy(&self) -> Result<(), StartError> {
        let (Ports { peers, behind_proxy, .. }, Some(links)) = (self.ports, &self.links) else { return Ok(()) };
        let opened = links.open(self.number, peers, behind_proxy);
        opened.map_err(|error| StartError::PortTaken(anyhow!("could not listen on port {peers}: {error}")))
    }

    /// Starts the process on an empty directory, so that it joins the cluster of these members.
    /// [`Node::wait_until_ready`] then waits for it.
    pub(super) fn start_to_join(&mut self, members: &str) -> Result<()> {
        // With discovery, the node finds the members by itself.
        if self.bootstrap.iter().all(|argument| argument != "--discover") {
            self.bootstrap = vec!["--join".to_owned(), members.to_owned()];
        }
        self.id = None;
        self.start()
    }

    /// Starts the process. [`Node::wait_until_ready`] then waits for it.
    pub(super) fn start(&mut self) -> Result<()> {
        let log = open_log(&self.log)?;
        let mut child = Command::new(&self.binary)
            .args(&self.arguments)
            .args(&self.bootstrap)
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?)
            .spawn()
            .with_context(|| format!("could not start {}", self.binary.display()))?;
        if let Some(links) = &self.links {
            links.set_process(self.number, child.id());
        }
        let ready = watch(&mut child, log);
        let stdin = child.stdin.take();
        self.process = Some(Process { child, stdin, ready, started: Instant::now(), is_paused: false });
        Ok(())
    }

    /// Waits until the node prints that it is ready.
    pub(super) fn wait_until_ready(&mut self) -> Result<(), StartError> {
        let number = self.number;
        let Some(process) = &mut self.process else { return Err(anyhow!("node {number} was not started").into()) };
        let left = READY_TIMEOUT.saturating_sub(process.started.elapsed());
        let problem = match process.ready.recv_timeout(left) {
            Ok(id) => {
                self.id = Some(id);
                return Ok(());
            }
            Err(RecvTimeoutError::Timeout) => format!("was not ready within {} s", READY_TIMEOUT.as_secs()),
            Err(RecvTimeoutError::Disconnected) => match process.child.wait() {
                Ok(status) => format!("exited before it was ready ({status})"),
                Err(error) => format!("closed its output before it was ready, and its exit status is unknown: {error}"),
            },
        };
        let log = tail(&self.log, LOG_LINES_SHOWN);
        let is_port_taken = log.to_lowercase().contains("in use");
        let error = anyhow!("node {number} {problem}; end of {}:\n{log}", self.log.display());
        Err(if is_port_taken { StartError::PortTaken(error) } else { StartError::Other(error) })
    }

    /// Kills the process (SIGKILL), so that it can neither flush data nor transfer leadership.
    pub(super) fn kill(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else { bail!("node {} is not running", self.number) };
        process.child.kill().with_context(|| format!("could not kill node {}", self.number))?;
        process.child.wait()?;
        Ok(())
    }

    /// Pauses the process (SIGSTOP), or resumes it.
    pub(super) fn set_paused(&mut self, is_paused: bool) -> Result<()> {
        let Some(process) = &mut self.process else { bail!("node {} is not running", self.number) };
        let signal = if is_paused { "STOP" } else { "CONT" };
        let mut kill = Command::new("/bin/sh");
        stdout_of(kill.args(["-c", r#"kill -"$0" "$1""#, signal, &process.child.id().to_string()]))?;
        process.is_paused = is_paused;
        Ok(())
    }

    /// Asks the process to shut down. Dropping the node waits for its end.
    pub(super) fn shut_down(&mut self) {
        if self.is_paused() {
            // An error means that the process has just ended.
            let _ = self.set_paused(false);
        }
        if let Some(process) = &mut self.process {
            process.stdin = None;
        }
    }

    /// Returns the exit status once, after the process has ended.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.child.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Returns the node's ID, once it was ready.
    pub(super) fn id(&mut self) -> Option<&str> {
        // After a restart, nobody may have waited for the node.
        if let Some(id) = self.process.as_ref().and_then(|process| process.ready.try_recv().ok()) {
            self.id = Some(id);
        }
        self.id.as_deref()
    }

    /// Returns the path of the log.
    pub(super) fn log(&self) -> &Path {
        &self.log
    }

    /// Returns whether the process runs, as far as is known.
    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_paused)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.stdin.take());
        let start = Instant::now();
        while start.elapsed() < SHUTDOWN_TIMEOUT {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
        // An error means that the process has just ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn open_log(path: &Path) -> Result<File> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.with_context(|| format!("could not write {}", path.display()))
}

/// Copies the node's output to its log. The returned channel receives the node's ID when it is ready.
fn watch(child: &mut Child, mut log: File) -> Receiver<String> {
    let (sender, ready) = channel();
    if let Some(stdout) = child.stdout.take() {
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                // The pipe has to be drained even if the log cannot be written, and if nobody waits for the node.
                let _ = writeln!(log, "{line}");
                if let Some(ready) = line.strip_prefix("ready node=") {
                    let _ = sender.send(ready.split(' ').next().unwrap_or_default().to_owned());
                }
            }
        });
    }
    ready
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::peer_transport::Transport;

    #[test]
    fn free_ports_differ() {
        let ports = Ports::free(9).unwrap();
        let each = |ports: &Ports| [ports.peers, ports.clients, ports.http, ports.behind_proxy];
        assert_eq!(ports.iter().flat_map(each).collect::<BTreeSet<u16>>().len(), 36);
    }

    #[test]
    fn error_of_a_failed_start_includes_the_log() {
        let folder = std::env::temp_dir().join(format!("coracle-xtask-{}", std::process::id()));
        let ports = Ports { peers: 1, clients: 2, http: 3, behind_proxy: 4 };
        // `cargo serve …` is not a valid command, so that the process fails at once.
        let transport = PeerTransport::plain(Transport::Tcp);
        let binary = Path::new(env!("CARGO"));
        let settings = ClusterSettings { transport: &transport, folder: &folder, binary, faults: None };
        let mut node = Node::new(1, ports, Vec::new(), "memory:", &settings);
        node.start().unwrap();
        let Err(StartError::Other(error)) = node.wait_until_ready() else { panic!("expected the process to fail") };
        let text = error.to_string();
        assert!(text.contains("node 1 exited before it was ready") && text.contains("serve"), "{text}");
        fs::remove_dir_all(folder).unwrap();
    }
}
