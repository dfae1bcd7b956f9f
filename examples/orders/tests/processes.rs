//! Remote workers place orders through leader kills, a member replacement and a restore, and through an upgrade of
//! Coracle.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::Command as Program,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle::{
    client::{Client, ClientOptions},
    level::Level,
    typed::{RemoteHandle, TypedError, TypedMachine},
};
use coracle_test_kit::{ports, process::Process};
use coracle_test_scope::{require, runs_long_tests, skip};
use orders::{Command, Orders, Query};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

const PATIENCE: Duration = Duration::from_secs(180);
/// Starts the IDs of the orders that a separate program places.
const PROGRAM_PREFIX: &str = "program";

struct Cluster {
    /// Version 0.1.4's program, which runs instead of this one if it is set.
    released: Option<PathBuf>,
    folder: PathBuf,
    peers: Vec<String>,
    endpoints: Vec<String>,
    relay: String,
    processes: BTreeMap<usize, Process>,
    starts: usize,
}

impl Cluster {
    fn new(folder: PathBuf, relay: &str) -> Cluster {
        fs::create_dir(&folder).unwrap();
        let ports = ports::several(6).unwrap();
        let peers = ports[..3].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}")).collect();
        let endpoints = ports[3..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Cluster {
            released: None,
            folder,
            peers,
            endpoints,
            relay: relay.to_owned(),
            processes: BTreeMap::new(),
            starts: 0,
        }
    }

    fn directory(&self, at: usize) -> PathBuf {
        self.folder.join(at.to_string())
    }

    /// Kills the member if it runs, and starts it.
    fn start(&mut self, at: usize, option: &[&str]) {
        self.kill(at);
        let directory = self.directory(at).display().to_string();
        let mut program = Program::new(self.released.as_deref().unwrap_or(Path::new(env!("CARGO_BIN_EXE_orders"))));
        program.arg("serve");
        if self.released.is_some() {
            program.args([&directory, &self.peers[at], &self.endpoints[at], &self.relay]);
        } else {
            program.args([&self.peers[at], "--api", &self.endpoints[at], "--relay", &self.relay, "--exit-with-stdin"]);
            program.args(["--storage", &format!("file:{directory}")]).args(option.first().map(|_| "--replace-wiped"));
        }
        program.args(option);
        self.starts += 1;
        let log = self.folder.join(format!("{at}.{}.log", self.starts));
        self.processes.insert(at, Process::start(&mut program, &log).unwrap());
    }

    fn kill(&mut self, at: usize) {
        self.processes.remove(&at).iter().for_each(Process::kill_and_wait);
    }

    fn client(&self) -> Client {
        Client::connect_lazy(&self.endpoints, ClientOptions::default().with_deadline(PATIENCE)).unwrap()
    }

    /// Waits until all three members vote in both groups, and returns the leader.
    async fn settle(&self) -> usize {
        let client = self.client();
        let settled = async || {
            let mut leader = None;
            for (at, endpoint) in self.endpoints.iter().enumerate() {
                self.processes[&at].check().unwrap();
                client.problems(endpoint).await.ok().filter(|list| list.failures_tolerated == 1 && list.voters == 3)?;
                let status = client.status(endpoint).await.ok()?;
                leader = leader.or((status.leader_id == Some(status.node_id)).then_some(at));
            }
            leader
        };
        wait_for("three healthy members", settled).await
    }
}

async fn wait_for<T>(what: &str, find: impl AsyncFn() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = find().await {
            return found;
        }
        assert!(Instant::now() < deadline, "deadline missed: {what}");
        sleep(Duration::from_millis(100)).await;
    }
}

type Ids = Arc<Mutex<BTreeSet<String>>>;

/// Starts a relay that collects the keys of signed mails, and returns its address.
async fn relay(mails: Ids) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mails = mails.clone();
            tokio::spawn(async move {
                let mut lines = BufReader::new(stream).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    mails
                        .lock()
                        .extend(line.split('"').nth(1).filter(|_| line.contains("The boatyard")).map(str::to_owned));
                    let _ = lines.get_mut().write_all(b"ok\n").await;
                }
            });
        }
    });
    address
}

/// Workers with a client each.
struct Workers {
    acknowledged: Ids,
    is_done: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Workers {
    fn start(cluster: &Cluster, prefix: &'static str) -> Workers {
        let mut workers = Workers { acknowledged: Ids::default(), is_done: Arc::default(), tasks: JoinSet::new() };
        for worker in 0..4 {
            let orders = RemoteHandle::<Orders>::new(cluster.client(), Orders::NAME);
            let acknowledged = workers.acknowledged.clone();
            let is_done = workers.is_done.clone();
            workers.tasks.spawn(async move {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let id = format!("{prefix}-{worker}-{number}");
                    let is_new = orders.propose(Command::Place { id: id.clone(), item: "an oar".to_owned() }).await;
                    assert_eq!(is_new, Ok(true), "{id} was applied twice, or has failed");
                    acknowledged.lock().insert(id);
                    sleep(Duration::from_millis(50)).await;
                }
            });
        }
        workers
    }

    /// Adds a worker that runs `program` for each order, through any member. Only acknowledged orders are recorded.
    fn add_program(&mut self, program: &Path, cluster: &Cluster) {
        let program = program.to_owned();
        let endpoints = cluster.endpoints.clone();
        let acknowledged = self.acknowledged.clone();
        let is_done = self.is_done.clone();
        self.tasks.spawn_blocking(move || {
            let turns = endpoints.iter().cycle().enumerate();
            for (number, endpoint) in turns.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let id = format!("{PROGRAM_PREFIX}-{number}");
                let output = Program::new(&program).args(["place", endpoint, &id, "a paddle"]).output().unwrap();
                if output.status.success() {
                    assert_eq!(output.stdout, b"placed\n", "{id} was applied twice");
                    acknowledged.lock().insert(id);
                }
            }
        });
    }

    async fn progress_of_program(&self) {
        let count = || self.acknowledged.lock().iter().filter(|id| id.starts_with(PROGRAM_PREFIX)).count();
        let goal = count() + 5;
        wait_for("more orders from the program", async || (count() >= goal).then_some(())).await;
    }

    async fn progress(&self) {
        let goal = self.acknowledged.lock().len() + 20;
        wait_for("more orders", async || (self.acknowledged.lock().len() >= goal).then_some(())).await;
    }

    async fn finish(mut self) -> BTreeSet<String> {
        self.is_done.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.tasks).join_all().await;
        self.acknowledged.lock().clone()
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

/// Returns the cluster's order IDs, once all their mails have arrived.
async fn confirmed_orders(cluster: &Cluster, mails: &Ids) -> BTreeSet<String> {
    let orders = RemoteHandle::<Orders>::new(cluster.client(), Orders::NAME);
    let ids: BTreeSet<String> = orders.query(Query::Items).await.unwrap().into_iter().map(|(id, _)| id).collect();
    wait_for("all mails", async || ids.is_subset(&mails.lock()).then_some(())).await;
    wait_for("an empty outbox", async || orders.query(Query::Outbox).await.unwrap().is_empty().then_some(())).await;
    ids
}

async fn download_backup(cluster: &Cluster) -> PathBuf {
    let mut backup = cluster.client().backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(piece) = backup.next().await.unwrap() {
        bytes.extend_from_slice(&piece);
    }
    let path = cluster.folder.join("backup");
    fs::write(&path, bytes).unwrap();
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn no_order_or_mail_is_lost_through_kills_a_replacement_and_a_restore() {
    require!(runs_long_tests());
    let folder = tempfile::tempdir().unwrap();
    let mails = Ids::default();
    let relay = relay(mails.clone()).await;
    let mut cluster = Cluster::new(folder.path().join("first"), &relay);
    let peers = cluster.peers.join(",");
    let peers = ["--peers", &peers];
    (0..3).for_each(|at| cluster.start(at, &peers));
    cluster.settle().await;
    Level::new(Arc::new(cluster.client())).put("mail/signature", "The boatyard").await.unwrap();
    let workers = Workers::start(&cluster, "before");

    for loses_its_disk in [false, false, true] {
        let leader = cluster.settle().await;
        workers.progress().await;
        cluster.kill(leader);
        if loses_its_disk {
            fs::remove_dir_all(cluster.directory(leader)).unwrap();
        }
        workers.progress().await;
        cluster.start(leader, &peers);
    }
    cluster.settle().await;
    let before_backup = workers.acknowledged.lock().clone();
    let backup = download_backup(&cluster).await;
    workers.progress().await;
    let acknowledged = workers.finish().await;
    assert_eq!(confirmed_orders(&cluster, &mails).await, acknowledged);

    let old_client = Client::connect(&cluster.endpoints, ClientOptions::default()).await.unwrap();
    for at in 0..3 {
        cluster.kill(at);
        fs::remove_dir_all(cluster.directory(at)).unwrap();
    }
    let storage = format!("file:{}", cluster.directory(0).display());
    let mut restore = Program::new(env!("CARGO_BIN_EXE_orders"));
    assert!(restore.arg("restore").arg(backup).args(["--storage", &storage]).status().unwrap().success());
    let first = cluster.peers[0].clone();
    cluster.start(0, &[]);
    (1..3).for_each(|at| cluster.start(at, &["--join", &first]));
    cluster.settle().await;
    let old_worker = RemoteHandle::<Orders>::new(old_client, Orders::NAME).with_timeout(Duration::from_secs(1));
    let rejected = old_worker.propose(Command::Place { id: "old".to_owned(), item: String::new() }).await;
    assert!(matches!(rejected, Err(TypedError::ClusterChanged(_))), "{rejected:?}");
    let workers = Workers::start(&cluster, "after");
    workers.progress().await;
    let after_restore = workers.finish().await;
    let restored = confirmed_orders(&cluster, &mails).await;
    assert!(before_backup.is_subset(&restored) && after_restore.is_subset(&restored));
    assert!(restored.is_subset(&(&acknowledged | &after_restore)));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_order_counts_once_through_an_upgrade_from_0_1_4() {
    require!(runs_long_tests());
    let Some(server) = env::var_os("CORACLE_BIN_0_1_4") else {
        return skip("0.1.4", "CORACLE_BIN_0_1_4 is not set; `cargo xtask released 0.1.4` builds the binary");
    };
    let released = Path::new(&server).with_file_name(format!("orders{}", env::consts::EXE_SUFFIX));
    let folder = tempfile::tempdir().unwrap();
    let mails = Ids::default();
    let mut cluster = Cluster::new(folder.path().join("cluster"), &relay(mails.clone()).await);
    cluster.released = Some(released.clone());
    let peers = cluster.peers.join(",");
    let peers = ["--peers", &peers];
    (0..3).for_each(|at| cluster.start(at, &peers));
    cluster.settle().await;
    Level::new(Arc::new(cluster.client())).put("mail/signature", "The boatyard").await.unwrap();
    let mut workers = Workers::start(&cluster, "current");
    workers.add_program(&released, &cluster);

    cluster.released = None;
    // The second round starts each member from the state that it has adopted.
    for at in [0, 1, 2, 0, 1, 2] {
        workers.progress().await;
        workers.progress_of_program().await;
        cluster.start(at, &peers);
        cluster.settle().await;
    }
    workers.progress_of_program().await;
    let acknowledged = workers.finish().await;
    let found = confirmed_orders(&cluster, &mails).await;
    assert!(acknowledged.is_subset(&found), "lost: {:?}", &acknowledged - &found);
    // The program gives up if its member is killed, and its order may still take effect.
    assert!(found.difference(&acknowledged).all(|id| id.starts_with(PROGRAM_PREFIX)));
    for endpoint in &cluster.endpoints {
        assert_eq!(cluster.client().measure(endpoint).await.unwrap().format, coracle::core::FORMAT_MAX);
    }
    assert_eq!(cluster.client().verify(false).await.unwrap().verdict, "agreed");
}
