//! Runs one node. Its process ends with this one.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context, Error, Result, anyhow, bail};
use coracle_test_kit::{ports, process::Process, proxy::Proxy};

use super::{faults::Faults, links::Links, peer_transport::PeerTransport};

/// Maximum time until a node is ready, which includes replacing a member.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for a node to shut down; an orderly shutdown takes less.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Ports of a node on loopback.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    peers: u16,
    clients: u16,
    /// Port of the node's dashboard.
    http: u16,
    /// Port on which the node listens for peers if `peers` belongs to a proxy.
    behind_proxy: u16,
    /// Port for peers on another transport.
    second: u16,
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
    /// Further address, while the cluster changes its transport.
    pub(super) second_address: Option<String>,
    /// URL of the node's data.
    pub(super) storage: String,
    binary: PathBuf,
    arguments: Vec<String>,
    variables: Vec<(&'static str, PathBuf)>,
    links: Option<Links>,
    /// Further arguments, with which an empty node bootstraps or joins the cluster.
    pub(super) bootstrap: Vec<String>,
    log: PathBuf,
    running: Option<Running>,
    /// Proxy for the node's peers. It is dropped after the process, which needs it for an orderly shutdown.
    proxy: Option<Proxy>,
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

/// Process of a node. Dropping it shuts the node down, and waits for its end.
struct Running {
    process: Process,
    is_ready: bool,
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
        let of_node = |_| {
            Ok(Ports {
                peers: ports::try_free()?,
                clients: ports::try_free()?,
                http: ports::try_free()?,
                behind_proxy: ports::try_free()?,
                second: ports::try_free()?,
            })
        };
        (0..nodes).map(of_node).collect()
    }

    /// Returns the address at which peers reach the node.
    pub(super) fn peer_address(&self, transport: &PeerTransport) -> String {
        transport.address(self.peers)
    }

    pub(super) fn second_address(&self, transport: &PeerTransport) -> String {
        transport.address(self.second)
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
        let arguments = ["--api", &endpoint, "--exit-with-stdin"];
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
            second_address: None,
            storage: storage.to_owned(),
            binary: binary.to_path_buf(),
            arguments,
            variables,
            links: faults.and_then(|faults| faults.links.clone()),
            bootstrap,
            log: folder.join(format!("n{number}.log")),
            running: None,
            proxy: None,
            id: None,
        }
    }

    /// Opens the proxy for the node's peers, if the dashboard can cut its links.
    pub(super) fn open_proxy(&mut self) -> Result<(), StartError> {
        let Some(links) = &self.links else { return Ok(()) };
        let Ports { peers, behind_proxy, .. } = self.ports;
        let proxy = links.open(self.number, peers, behind_proxy);
        let proxy =
            proxy.map_err(|error| StartError::PortTaken(anyhow!("could not listen on port {peers}: {error}")))?;
        self.proxy = Some(proxy);
        Ok(())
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
        if let Some(folder) = self.log.parent() {
            fs::create_dir_all(folder)?;
        }
        let mut command = Command::new(&self.binary);
        command.args(["serve", &self.address]).args(&self.second_address).args(["--storage", &self.storage]);
        command.args(&self.arguments).args(&self.bootstrap).envs(self.variables.iter().cloned());
        let process = Process::start(&mut command, &self.log)?;
        if let Some(links) = &self.links {
            links.set_process(self.number, process.pid());
        }
        self.running = Some(Running { process, is_ready: false, is_paused: false });
        Ok(())
    }

    /// Waits until the node prints that it is ready.
    pub(super) fn wait_until_ready(&mut self) -> Result<(), StartError> {
        let number = self.number;
        let Running { process, is_ready, .. } =
            self.running.as_mut().with_context(|| format!("node {number} was not started"))?;
        match process.wait_for(&format!("node {number} to become ready"), READY_TIMEOUT, || id_if_ready(process)) {
            Ok(id) => {
                *is_ready = true;
                self.id = Some(id);
                Ok(())
            }
            Err(error) if process.is_port_taken() => Err(StartError::PortTaken(error.into())),
            Err(error) => Err(StartError::Other(error.into())),
        }
    }

    /// Kills the process (SIGKILL), so that it can neither flush data nor transfer leadership.
    pub(super) fn kill(&mut self) -> Result<()> {
        let Some(running) = self.running.take() else { bail!("node {} is not running", self.number) };
        running.process.kill_and_wait();
        Ok(())
    }

    /// Shuts the process down, and waits for its end.
    pub(super) fn stop(&mut self) {
        self.running = None;
    }

    /// Pauses the process (SIGSTOP), or resumes it.
    pub(super) fn set_paused(&mut self, is_paused: bool) -> Result<()> {
        let Some(running) = &mut self.running else { bail!("node {} is not running", self.number) };
        running.process.signal(if is_paused { "STOP" } else { "CONT" })?;
        running.is_paused = is_paused;
        Ok(())
    }

    /// Asks the process to shut down. Dropping the node waits for its end.
    pub(super) fn shut_down(&mut self) {
        if self.is_paused() {
            // An error means that the process has just ended.
            let _ = self.set_paused(false);
        }
        if let Some(running) = &self.running {
            running.process.close_stdin();
        }
    }

    /// Returns the exit status once, after the process has ended.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.running.as_ref()?.process.exit_status()?;
        self.running = None;
        Some(status)
    }

    /// Returns the node's ID, once it was ready.
    pub(super) fn id(&mut self) -> Option<&str> {
        // After a restart, nobody may have waited for the node.
        if let Some(running) = self.running.as_mut().filter(|running| !running.is_ready)
            && let Some(id) = id_if_ready(&running.process)
        {
            running.is_ready = true;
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
        self.running.is_some()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.is_paused)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.process.close_stdin();
        // After the timeout, dropping the process kills it.
        self.process.wait_for_exit(SHUTDOWN_TIMEOUT);
    }
}

/// Returns the node's ID, once it has printed that it is ready.
fn id_if_ready(process: &Process) -> Option<String> {
    let output = process.output();
    let (id, _) = output.split_once("ready node=")?.1.split_once(' ')?;
    Some(id.to_owned())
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
        let ports = Ports { peers: 1, clients: 2, http: 3, behind_proxy: 4, second: 5 };
        // `cargo serve …` is not a valid command, so that the process fails at once.
        let transport = PeerTransport::plain(Transport::Tcp);
        let binary = Path::new(env!("CARGO"));
        let settings = ClusterSettings { transport: &transport, folder: &folder, binary, faults: None };
        let mut node = Node::new(1, ports, Vec::new(), "memory:", &settings);
        node.start().unwrap();
        let Err(StartError::Other(error)) = node.wait_until_ready() else { panic!("expected the process to fail") };
        let text = error.to_string();
        assert!(text.contains("waiting for node 1 to become ready") && text.contains("serve"), "{text}");
        fs::remove_dir_all(folder).unwrap();
    }
}
