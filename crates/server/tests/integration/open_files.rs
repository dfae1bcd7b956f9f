//! Tests of nodes with a low limit of open files: they reject surplus connections, and nothing else fails.
//! The test's own process needs a file for each client, so that there are only a few hundred.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    process::{Command, Output, Stdio},
    time::Duration,
};

use coracle_test_kit::process::Process;
use coracle_wait::wait_until;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Beginning of an HTTP/2 connection: the preface, and the header of empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns a command that sets limits of open files and then runs the binary.
fn limited(ulimit: &str, args: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{ulimit} && exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_coracle")]);
    command.args(args).env_remove("CORACLE_ENDPOINTS").stdin(Stdio::null());
    command
}

struct Node {
    process: Process,
    _log: tempfile::NamedTempFile,
    api: String,
    peers: String,
}

impl Node {
    fn start(ulimit: &str, args: &[&str]) -> Node {
        let log = tempfile::NamedTempFile::new().unwrap();
        let base = ["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--exit-with-stdin"];
        let process = Process::start(&mut limited(ulimit, &[&base[..], args].concat()), log.path()).unwrap();
        let find_ready = || process.output().lines().find(|line| line.starts_with("ready ")).map(str::to_owned);
        let ready =
            process.wait_for("the node to become ready", TIMEOUT, find_ready).unwrap_or_else(|error| panic!("{error}"));
        let part = |name| ready.split_whitespace().find_map(|part| part.strip_prefix(name)).expect(&ready).to_owned();
        Node { api: part("api="), peers: part("peers="), process, _log: log }
    }

    fn run(&self, args: &[&str]) -> Output {
        limited("true", &[&["--endpoints", &self.api], args].concat()).output().unwrap()
    }

    #[track_caller]
    fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}\n{}", self.log());
        String::from_utf8(output.stdout).unwrap()
    }

    fn log(&self) -> String {
        self.process.output()
    }

    fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.process.pid())).unwrap().count()
    }

    fn limits(&self) -> (String, String) {
        let limits = fs::read_to_string(format!("/proc/{}/limits", self.process.pid())).unwrap();
        let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
        let mut parts = line.split_whitespace().map(str::to_owned);
        (parts.next().unwrap(), parts.next().unwrap())
    }

    /// Changes the soft limit while the node runs.
    fn limit(&self, files: u64) {
        let pid = Pid::from_raw(self.process.pid().cast_signed()).unwrap();
        let maximum = getrlimit(Resource::Nofile).maximum;
        prlimit(Some(pid), Resource::Nofile, Rlimit { current: Some(files), maximum }).unwrap();
    }
}

fn idle_clients(address: &str, count: usize) -> Vec<TcpStream> {
    let connect = |_| {
        let mut stream = TcpStream::connect(address).unwrap();
        // The node may have closed the connection already.
        let _ = stream.write_all(PREFACE);
        stream
    };
    (0..count).map(connect).collect()
}

#[test]
fn idle_connections_do_not_exhaust_the_open_files_of_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let storage = format!("file:{}", directory.path().join("n1").display());
    let node = Node::start("ulimit -n 256", &["--storage", &storage, "--log-bytes-max", "4000000"]);
    assert!(node.log().contains("few client connections"), "{}", node.log());
    let port = node.peers.rsplit_once('/').unwrap().1;
    let peers: Vec<_> = (0..300).map(|_| TcpStream::connect(format!("127.0.0.1:{port}")).unwrap()).collect();
    let clients = idle_clients(&node.api, 300);
    wait_until("surplus clients are rejected", || node.log().contains("rejected a client: too many connections"));
    // These writes create and delete log files, and make the node write a snapshot.
    let value = vec![b'v'; 1 << 20];
    for round in 0..12 {
        let mut put = limited("true", &["--endpoints", &node.api, "put", &format!("k{round}"), "-"]);
        let mut put = put.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        put.stdin.take().unwrap().write_all(&value).unwrap();
        let output = put.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}\n{}", node.log());
        assert!(node.open_files() < 250, "{}", node.open_files());
    }
    assert!(node.ok(&["snapshot"]).contains("snapshot taken at index"));
    // Another node joins through the port that has all these open connections.
    let second = Node::start("ulimit -n 256", &["--storage", "memory:", "--join", &node.peers]);
    wait_until("the node is a member", || node.ok(&["members"]).matches("voter").count() == 2);
    drop((peers, clients, second));
    assert!(!node.log().contains("Too many open files"), "{}", node.log());
}

#[test]
fn soft_limit_is_raised_and_a_too_low_hard_limit_is_rejected() {
    let node = Node::start("ulimit -Sn 200", &["--storage", "memory:"]);
    let (soft, hard) = node.limits();
    assert_eq!(soft, hard);
    let args = ["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", "memory:"];
    let output = limited("ulimit -n 100", &args).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(78), "{text}");
    assert!(text.contains("open file limit too low: 100, need at least") && text.contains("ulimit"), "{text}");
}

#[test]
fn node_without_free_file_descriptors_accepts_connections_later() {
    let node = Node::start("true", &["--storage", "memory:"]);
    node.ok(&["put", "k", "v"]);
    let files = node.limits().0.parse().unwrap();
    // No file descriptor is free from here on, since the system assigns the lowest free number.
    node.limit(1);
    let port = node.peers.rsplit_once('/').unwrap().1;
    let mut peer = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
    let mut client = TcpStream::connect(&node.api).unwrap();
    client.write_all(PREFACE).unwrap();
    for part in ["failed to accept a client connection", "failed to accept a peer connection"] {
        wait_until(part, || node.log().contains(part));
    }
    node.limit(files);
    // The waiting connections are served now: each gets a response, or is closed.
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(client.read(&mut [0; 64]).unwrap() > 0, "{}", node.log());
    peer.write_all(b"nonsense that is longer than a handshake's header").unwrap();
    peer.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(!matches!(peer.read(&mut [0; 64]), Err(error) if error.kind() == ErrorKind::WouldBlock));
    assert_eq!(node.ok(&["get", "k"]), "v");
    let lines = node.log().matches("Too many open files").count();
    assert!(lines < 30, "the log has {lines} such lines");
}
