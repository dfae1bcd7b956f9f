//! Three members with TLS, operated only through the queue's own commands.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, Stdio},
    time::Duration,
};

use coracle::{
    client::{Client, ClientOptions, ClientTls, Credentials},
    typed::RemoteHandle,
};
use coracle_test_kit::{ports, process::Process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::queue::{Queue, QueueClient};

pub(crate) const FIRST: &str = env!("CARGO_BIN_EXE_jobs");
pub(crate) const SECOND: &str = env!("CARGO_BIN_EXE_jobs-2");
pub(crate) const PATIENCE: Duration = Duration::from_secs(180);

pub(crate) type Jobs = QueueClient<RemoteHandle<Queue>>;

pub(crate) struct Cluster {
    processes: BTreeMap<usize, Process>,
    folder: TempDir,
    pub(crate) peers: Vec<String>,
    endpoints: Vec<String>,
    starts: usize,
}

impl Cluster {
    /// Creates the certificates and the archive's key.
    pub(crate) fn new() -> Cluster {
        let ports = ports::several(6).unwrap();
        let peers = ports[..3].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}/tls")).collect();
        let endpoints = ports[3..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let cluster =
            Cluster { processes: BTreeMap::new(), folder: TempDir::new().unwrap(), peers, endpoints, starts: 0 };
        fs::create_dir(cluster.folder.path().join("archive")).unwrap();
        for line in ["certs --dir . --host 127.0.0.1 --user ada", "archive keygen key"] {
            assert!(cluster.command(FIRST, line).output().unwrap().status.success(), "{line}");
        }
        cluster
    }

    /// Returns a command whose arguments are separated by spaces.
    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).current_dir(&self.folder).env_clear();
        command
    }

    /// Runs a command as the admin, and returns its output or its error message.
    pub(crate) fn run(&self, program: &str, line: &str) -> Result<String, String> {
        let mut command = self.command(program, line);
        command.env("CORACLE_ENDPOINTS", self.endpoints.join(",")).env("CORACLE_CLIENT_TLS_CA", "ca.pem");
        command.env("CORACLE_CLIENT_TLS_CERT", "ada.pem").env("CORACLE_CLIENT_TLS_KEY", "ada.key");
        let output = tokio::task::block_in_place(|| command.stdin(Stdio::null()).output().unwrap());
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(out.trim_end().to_owned()) } else { Err(out + &error) }
    }

    /// Repeats a command until it succeeds.
    pub(crate) async fn until(&self, program: &str, line: &str) -> String {
        wait_for(line, || self.run(program, line)).await
    }

    /// Kills the member if it runs, and starts it on the directory `storage`.
    pub(crate) fn start(&mut self, at: usize, program: &str, storage: &str, options: &str) {
        self.kill(at);
        let tls = "--api-tls --tls-ca ca.pem --tls-cert 127.0.0.1.pem --tls-key 127.0.0.1.key";
        let place =
            format!("{} --api {} --name n{at} --storage file:{storage}{at}", self.peers[at], self.endpoints[at]);
        let line = format!("serve {place} {tls} --exit-with-stdin --disk-reserve 0 {options}");
        self.starts += 1;
        let log = self.folder.path().join(format!("{at}.{}.log", self.starts));
        self.processes.insert(at, Process::start(&mut self.command(program, &line), &log).unwrap());
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.processes.remove(&at).iter().for_each(Process::kill_and_wait);
    }

    /// Waits until three members vote and keep up, and returns the leader.
    pub(crate) async fn settle(&self) -> usize {
        wait_for("three healthy members", || {
            self.processes.values().for_each(|process| process.check().unwrap());
            let health: Value = serde_json::from_str(&self.run(FIRST, "health --json")?).unwrap();
            (health["failures_tolerated"] == 1).ok_or_else(|| health.to_string())?;
            let status = self.run(FIRST, "status")?;
            let leader = status.lines().find(|line| line.split_whitespace().any(|word| word == "leader"));
            self.endpoints
                .iter()
                .position(|endpoint| leader.is_some_and(|line| line.contains(endpoint)))
                .ok_or(status.clone())
        })
        .await
    }

    /// Connects as a user whose token is in `NAME.token`.
    pub(crate) fn connect(&self, user: &str) -> Jobs {
        let read = |name: &str| fs::read_to_string(self.folder.path().join(name)).unwrap();
        let token = Credentials::Token(read(&format!("{user}.token")).trim().to_owned());
        let options = ClientOptions::default().with_tls(ClientTls::new(read("ca.pem"))).with_credentials(token);
        let client = Client::connect_lazy(&self.endpoints, options.with_deadline(PATIENCE)).unwrap();
        QueueClient::new(RemoteHandle::new(client, Queue::NAME))
    }
}

pub(crate) async fn wait_for<T>(what: &str, find: impl Fn() -> Result<T, String>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match find() {
            Ok(found) => return found,
            Err(why) => assert!(Instant::now() < deadline, "timed out waiting for {what}: {why}"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}
