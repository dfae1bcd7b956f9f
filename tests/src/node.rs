//! Process of `coracle serve`.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

use crate::{
    binary::binary,
    ports,
    process::{Process, tail},
    wait::eventually,
};

/// Heartbeat interval of nodes under test.
pub const HEARTBEAT: Duration = Duration::from_millis(50);
/// Maximum election timeout of nodes under test.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(600);
/// Short timeouts, so that elections take little time.
const TIMEOUTS: [&str; 4] = ["--heartbeat", "50ms", "--election-timeout", "300ms..600ms"];
const SIGKILL: i32 = 9;
const LOG_LINES_SHOWN: usize = 40;

/// Node with its addresses, directory, log and, while it runs, process.
#[derive(Debug)]
pub struct Node {
    /// Name of the node's directory and log file.
    pub name: String,
    /// Port for peers.
    pub peer_port: u16,
    /// Port for clients.
    pub api_port: u16,
    /// Directory of the node's data.
    pub data: PathBuf,
    /// Program to run; `None` for the binary under test.
    pub program: Option<PathBuf>,
    /// Storage URL; `None` for `file:` with the node's directory.
    pub storage: Option<String>,
    /// Name of the cluster; `None` for the default.
    pub cluster: Option<String>,
    /// Addresses for `--peers`; empty for a node that bootstraps a cluster of its own.
    pub peers: Vec<String>,
    /// Arguments for the heartbeat interval and the election timeout; empty for the server's defaults.
    pub timeouts: &'static [&'static str],
    /// Further arguments of `serve`.
    pub extra: Vec<String>,
    /// Environment variables of the process.
    pub variables: Vec<(String, String)>,
    /// Host in the node's address, as the beginning of a multiaddr.
    host: String,
    /// Unix socket for peers, if the node uses one instead of a port.
    unix_socket: Option<PathBuf>,
    /// End of the node's address, which selects TLS and gRPC.
    address_suffix: &'static str,
    log: PathBuf,
    /// Current process, or the last one if none runs.
    process: Option<Process>,
    /// Whether the process was started, and its exit has not been reported.
    is_running: bool,
}

/// Reason for which a node did not become ready.
#[derive(Debug)]
pub enum NotReady {
    /// Another process uses one of its ports.
    PortTaken,
    /// The node has exited with this status.
    Exited(ExitStatus),
}

impl Node {
    /// Creates a node with free ports. It is not started.
    pub fn new(name: &str, folder: &Path) -> Node {
        let data = folder.join(name);
        Node {
            name: name.to_owned(),
            peer_port: ports::free(),
            api_port: ports::free(),
            program: None,
            storage: None,
            data,
            cluster: None,
            peers: Vec::new(),
            timeouts: &TIMEOUTS,
            extra: Vec::new(),
            variables: Vec::new(),
            unix_socket: None,
            host: "/ip4/127.0.0.1".to_owned(),
            address_suffix: "",
            log: folder.join(format!("{name}.log")),
            process: None,
            is_running: false,
        }
    }

    /// Returns the address at which peers reach the node.
    pub fn address(&self) -> String {
        if let Some(socket) = &self.unix_socket {
            return format!("/unix/{}", socket.display().to_string().replace('/', "%2F"));
        }
        format!("{}/tcp/{}{}", self.host, self.peer_port, self.address_suffix)
    }

    /// Makes peers use TLS.
    pub fn use_tls(&mut self) {
        self.set_address_suffix("/tls");
    }

    /// Sets the end of the node's address: `/tls`, `/http` for gRPC, or `/tls/http`.
    pub fn set_address_suffix(&mut self, suffix: &'static str) {
        self.address_suffix = suffix;
    }

    /// Makes peers use a Unix socket next to the node's directory.
    pub fn use_unix_socket(&mut self) {
        self.unix_socket = Some(self.data.with_extension("sock"));
    }

    /// Sets the host in the node's address: a name, or an IPv4 address.
    pub fn set_host(&mut self, host: &str) {
        let protocol = if host.parse::<std::net::Ipv4Addr>().is_ok() { "ip4" } else { "dns4" };
        self.host = format!("/{protocol}/{host}");
    }

    /// Uses `file:` storage in this directory. `query` is the end of the URL, and begins with a question mark.
    pub fn store_in_files(&mut self, data: PathBuf, query: &str) {
        self.storage = Some(format!("file:{}{query}", data.display()));
        self.data = data;
    }

    /// Uses sled in the node's directory.
    pub fn store_in_sled(&mut self) {
        self.storage = Some(format!("sled:{}", self.data.display()));
    }

    /// Returns the address at which clients reach the node.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.api_port)
    }

    /// Returns the arguments of the node's process.
    pub fn arguments(&self) -> Vec<String> {
        let storage = self.storage.clone().unwrap_or_else(|| format!("file:{}", self.data.display()));
        let mut arguments = vec![
            "serve".to_owned(),
            self.address(),
            "--api".to_owned(),
            self.endpoint(),
            "--storage".to_owned(),
            storage,
        ];
        arguments.extend(self.timeouts.iter().map(|&word| word.to_owned()));
        if !self.peers.is_empty() {
            arguments.extend(["--peers".to_owned(), self.peers.join(",")]);
        }
        if let Some(cluster) = &self.cluster {
            arguments.extend(["--cluster".to_owned(), cluster.clone()]);
        }
        arguments.extend(self.extra.iter().cloned());
        arguments
    }

    /// Starts the process.
    ///
    /// # Panics
    /// Panics if the node already runs.
    pub fn start(&mut self) {
        let program = self.program.clone().unwrap_or_else(|| binary().to_owned());
        let mut command = Command::new(program);
        command.args(self.arguments());
        self.spawn(command);
    }

    /// Starts the process with a command line that a user would type in `folder`. It begins with `coracle serve`.
    ///
    /// # Panics
    /// Panics if the node already runs.
    #[track_caller]
    pub fn start_as_typed(&mut self, line: &str, folder: &Path) {
        let arguments =
            line.strip_prefix("coracle serve ").unwrap_or_else(|| panic!("not a command for a node: {line}"));
        // A process of this test has printed the line with this option.
        let arguments = arguments.replace(" --exit-with-stdin", "");
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("exec \"$0\" serve {arguments} \"$@\"")).arg(binary()).current_dir(folder);
        self.spawn(command);
    }

    fn spawn(&mut self, mut command: Command) {
        assert!(!self.is_running, "{} already runs", self.name);
        command.envs(self.variables.iter().cloned()).arg("--exit-with-stdin");
        self.process = Some(Process::start(&mut command, &self.log).unwrap());
        self.is_running = true;
    }

    #[track_caller]
    fn running(&self) -> &Process {
        self.process.as_ref().filter(|_| self.is_running).expect("the node does not run")
    }

    /// Waits until the node prints that it is ready.
    ///
    /// # Errors
    /// Returns an error if the process ends before that.
    pub fn wait_until_ready(&mut self) -> Result<(), NotReady> {
        let name = self.name.clone();
        eventually(&format!("{name} is ready"), || {
            self.start_result().ok_or_else(|| format!("the process runs; end of its log:\n{}", self.log_tail()))
        })
    }

    /// Returns whether the node has become ready or has exited, or `None` while it is still starting.
    pub(crate) fn start_result(&mut self) -> Option<Result<(), NotReady>> {
        if self.log_since_start().lines().any(|line| line.starts_with("ready ")) {
            return Some(Ok(()));
        }
        let status = self.exit_status()?;
        let is_port_taken = self.process.as_ref().is_some_and(Process::is_port_taken);
        Some(Err(if is_port_taken { NotReady::PortTaken } else { NotReady::Exited(status) }))
    }

    /// Waits until the node is ready.
    ///
    /// # Panics
    /// Panics if the process ends before that.
    #[track_caller]
    pub fn expect_ready(&mut self) {
        if let Err(error) = self.wait_until_ready() {
            panic!("{} is not ready: {error:?}:\n{}", self.name, self.log_tail());
        }
    }

    /// Returns whether the process runs.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns the exit status, if the process has ended since the last call.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_ref().filter(|_| self.is_running)?.exit_status()?;
        self.is_running = false;
        Some(status)
    }

    /// Waits until the process ends.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    pub fn wait(&mut self) -> ExitStatus {
        let name = self.name.clone();
        eventually(&format!("{name} ends"), || self.exit_status().ok_or_else(|| "it still runs".to_owned()))
    }

    /// Sends SIGKILL and does not wait. The process can flush nothing from here on.
    ///
    /// # Panics
    /// Panics if the node does not run.
    pub fn kill(&mut self) {
        self.running().kill();
    }

    /// Sends a signal by its name, such as `TERM`, `STOP` or `CONT`.
    ///
    /// # Panics
    /// Panics if the node does not run.
    pub fn signal(&self, name: &str) {
        self.running().signal(name).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Returns the resident memory in bytes, or `None` on systems without `/proc`.
    pub fn resident_bytes(&self) -> Option<u64> {
        let text = self.running().status_field("VmRSS")?;
        Some(text.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    }

    /// Returns the highest resident memory so far in bytes, or `None` on systems without `/proc`.
    pub fn peak_bytes(&self) -> Option<u64> {
        let text = self.running().status_field("VmHWM")?;
        Some(text.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    }

    /// Returns the process ID.
    ///
    /// # Panics
    /// Panics if the node does not run.
    pub fn pid(&self) -> u32 {
        self.running().pid()
    }

    /// Returns the output of all processes of this node.
    pub fn log(&self) -> String {
        fs::read(&self.log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Returns the output of the current process, or of the last one if none runs.
    pub fn log_since_start(&self) -> String {
        self.process.as_ref().map(Process::output).unwrap_or_default()
    }

    /// Waits until the output of the current process contains `part`.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    pub fn wait_for_log(&self, part: &str) {
        eventually(&format!("{} logs \"{part}\"", self.name), || {
            if self.log_since_start().contains(part) { Ok(()) } else { Err(self.log_tail()) }
        });
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        tail(&self.log, LOG_LINES_SHOWN)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // `cargo xtask test` does not rerun a test that timed out because a node had crashed. SIGKILL comes from the
        // test.
        if let Some(status) = self.exit_status()
            && !status.success()
            && status.signal() != Some(SIGKILL)
        {
            eprintln!("== crashed: {} ended with {status}", self.name);
        }
        self.process = None;
        if std::thread::panicking() {
            eprintln!("== end of the log of {}\n{}", self.name, self.log_tail());
        }
    }
}
