//! Three members, operated only through the ledger's own commands. The first one's disk can lose power.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use coracle::{
    client::{Client, ClientOptions},
    typed::{Protocol, RemoteHandle},
};
use coracle_test_kit::{ports, process::Process};
use coracle_tests::power::Rig;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

pub(crate) const FIRST: &str = env!("CARGO_BIN_EXE_bank");
pub(crate) const SECOND: &str = env!("CARGO_BIN_EXE_bank-2");
pub(crate) const PATIENCE: Duration = Duration::from_secs(600);

pub(crate) struct Cluster {
    processes: BTreeMap<usize, Process>,
    /// `None` on a machine that cannot simulate power cuts.
    rig: Option<Rig>,
    folder: TempDir,
    pub(crate) peers: Vec<String>,
    endpoints: Vec<String>,
    starts: usize,
}

impl Cluster {
    pub(crate) fn new(rig: Option<Rig>) -> Cluster {
        let ports = ports::several(6).unwrap();
        let peers = ports[..3].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}")).collect();
        let endpoints = ports[3..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let folder = TempDir::new().unwrap();
        fs::create_dir(folder.path().join("archive")).unwrap();
        let cluster = Cluster { processes: BTreeMap::new(), rig, folder, peers, endpoints, starts: 0 };
        cluster.run(FIRST, "archive keygen key").unwrap();
        cluster
    }

    /// Returns a command whose arguments are separated by spaces.
    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).current_dir(&self.folder).env_clear();
        command
    }

    /// Returns a command's output or its error message.
    pub(crate) fn run(&self, program: &str, line: &str) -> Result<String, String> {
        let mut command = self.command(program, line);
        command.env("CORACLE_ENDPOINTS", self.endpoints.join(",")).env("TMPDIR", self.folder.path());
        let output = tokio::task::block_in_place(|| command.stdin(Stdio::null()).output().unwrap());
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(out.trim_end().to_owned()) } else { Err(out + &error) }
    }

    /// Repeats a command until it succeeds with this part in its output.
    pub(crate) async fn until(&self, program: &str, line: &str, part: &str) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.processes.values().for_each(|process| process.check().unwrap());
            match self.run(program, line) {
                Ok(output) if output.contains(part) => return,
                other => assert!(Instant::now() < deadline, "timed out waiting for {line}: {other:?}"),
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until three members vote and keep up.
    pub(crate) async fn settle(&self) {
        self.until(FIRST, "health --json", r#""failures_tolerated":1"#).await;
    }

    pub(crate) fn directory(&self, at: usize, name: &str) -> PathBuf {
        let disk = self.rig.as_ref().filter(|_| at == 0).map_or(self.folder.path(), Rig::folder);
        disk.join(format!("{name}{at}"))
    }

    /// Kills the member if it runs, and starts it on its directory with this name.
    pub(crate) fn start(&mut self, at: usize, program: &str, name: &str, options: &str) {
        self.kill(at);
        let storage = self.directory(at, name);
        let place = format!("{} --api {} --name n{at}", self.peers[at], self.endpoints[at]);
        let line =
            format!("serve {place} --storage file:{} --exit-with-stdin --disk-reserve 0 {options}", storage.display());
        self.starts += 1;
        let log = self.folder.path().join(format!("{at}.{}.log", self.starts));
        self.processes.insert(at, Process::start(&mut self.command(program, &line), &log).unwrap());
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.processes.remove(&at).iter().for_each(Process::kill_and_wait);
    }

    /// Ends the first member, which loses what it has not synced.
    pub(crate) fn cut_power(&mut self) {
        let process = self.processes.remove(&0).unwrap();
        match &mut self.rig {
            Some(rig) => rig.cut(|| process.kill_and_wait()),
            None => process.kill_and_wait(),
        }
    }

    pub(crate) fn connect<M: Protocol>(&self) -> RemoteHandle<M> {
        let client = Client::connect_lazy(&self.endpoints, ClientOptions::default().with_deadline(PATIENCE));
        RemoteHandle::new(client.unwrap(), M::NAME).with_timeout(PATIENCE)
    }
}
