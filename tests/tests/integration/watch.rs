//! A watch returns each write once and in order, while leaders change, connections break, and the node that serves it
//! installs a snapshot.

use std::{
    env, mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::{
    client::{Client, ClientOptions},
    level::{Change, Level, Prefix, Revision, Watch},
};
use coracle_tests::{
    cluster::Cluster,
    node::Node,
    wait::{TIMEOUT, eventually},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use crate::clock::make_leader;

/// Minimum number of writes, unless `CORACLE_WATCHED_WRITES` sets another one.
const WRITES: usize = 10_000;
const WRITERS: usize = 64;
/// Node that serves the watch at first.
const SERVING: usize = 0;
/// Successive leaders. With each change, all connections of the watcher break.
const LEADERS: [usize; 4] = [2, 0, 1, 2];
/// Nodes compact their logs only on request, and keep enough entries for a node that is just slow.
const LOG_LIMITS: [&str; 4] = ["--log-entries-max", "1000000000", "--log-entries-kept", "500"];
/// Key of the last write.
const END: &str = "key/end";

/// Proxy in front of a node's port. While it is closed, it accepts no connection.
struct Link {
    port: u16,
    /// The node's port, or `None` while the link is closed. Each message cuts all connections.
    target: watch::Sender<Option<u16>>,
}

impl Link {
    async fn start() -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, target) = watch::channel(None);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.clone()));
            }
        });
        Link { port, target: sender }
    }

    fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn open(&self, target: u16) {
        self.target.send_replace(Some(target));
    }

    fn close(&self) {
        self.target.send_replace(None);
    }

    /// Cuts all connections, and returns their number. The link stays open.
    fn cut(&self) -> usize {
        // The listener has a receiver, too.
        let connections = self.target.receiver_count() - 1;
        self.target.send_modify(|_| {});
        connections
    }
}

async fn forward(mut client: TcpStream, mut target: watch::Receiver<Option<u16>>) {
    let Some(port) = *target.borrow_and_update() else { return };
    let Ok(mut node) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    tokio::select! {
        _ = copy_bidirectional(&mut client, &mut node) => {}
        _ = target.changed() => {}
    }
}

/// Revision, key and value of a write.
type Write = (Revision, Bytes, Bytes);

/// Progress of the writers and of the watcher.
#[derive(Default)]
struct Progress {
    written: AtomicUsize,
    /// Whether the writers may end.
    is_over: AtomicBool,
    /// Last revision that the watch has returned.
    watched: AtomicU64,
}

/// Writes until there are enough writes and the test is over. Returns the acknowledged writes, each of which is a log
/// entry.
async fn write(level: Level, writer: usize, writes: usize, progress: Arc<Progress>) -> Vec<Write> {
    let key = format!("key/{writer}");
    let mut written = Vec::new();
    while progress.written.fetch_add(1, Ordering::SeqCst) < writes || !progress.is_over.load(Ordering::SeqCst) {
        let value = written.len().to_string();
        let revision = level.put(&key, &value).await.unwrap();
        written.push((revision, key.clone().into(), value.into()));
    }
    written
}

/// Returns all writes before the one to [`END`].
async fn collect(mut watch: Watch, progress: Arc<Progress>) -> Vec<Write> {
    let mut watched = Vec::new();
    loop {
        let next = timeout(TIMEOUT, watch.next()).await.expect("the next change comes in time");
        let changes = next.expect("the watch goes on").unwrap();
        for change in changes.changes {
            let Change::Put { key, value } = change else { panic!("no key was deleted: {change:?}") };
            if key == END {
                return watched;
            }
            watched.push((changes.revision, key, value.value));
        }
        progress.watched.store(changes.revision.0, Ordering::SeqCst);
    }
}

fn position(cluster: &Cluster, node: usize, field: &str) -> u64 {
    cluster.status(node)[field].as_u64().unwrap()
}

/// Isolates the serving node until the others lack entries that it needs, so that it has to install a snapshot.
fn install_snapshot(cluster: &Cluster, peers: &Link, port: u16, progress: &Progress) {
    let others = [1, 2].map(|node| (node, cluster.id(node)));
    let isolated = Instant::now();
    peers.close();
    let last = eventually("the other nodes have compacted later entries", || {
        for (node, id) in &others {
            cluster.cli_at(*node, &["snapshot", id]).expect(0);
        }
        let base = others.iter().map(|(node, _)| position(cluster, *node, "base")).min().unwrap();
        let last = position(cluster, SERVING, "last");
        if base > last { Ok(last) } else { Err(format!("{base} of {last}")) }
    });
    // A node that has had no leader for 3 s may end its watches, and another one continues them.
    let watched = progress.watched.load(Ordering::SeqCst);
    assert!(watched <= last || isolated.elapsed() >= Duration::from_secs(3), "another node serves the watch");
    peers.open(port);
    cluster.nodes[SERVING].wait_for_log("installed a snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h49_watch_returns_each_write_once_despite_new_leaders_cut_connections_and_snapshots() {
    let writes = env::var("CORACLE_WATCHED_WRITES")
        .map_or(WRITES, |text| text.parse().expect("CORACLE_WATCHED_WRITES is a number"));
    let links = [Link::start().await, Link::start().await, Link::start().await];
    let (peers, mut port) = (Link::start().await, 0);
    let cluster = Cluster::configured(3, &LOG_LIMITS, |nodes| {
        port = mem::replace(&mut nodes[SERVING].peer_port, peers.port);
        peers.open(port);
        nodes[SERVING].extra.extend(["--bind".to_owned(), format!("127.0.0.1:{port}")]);
        let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
        for (node, link) in nodes.iter_mut().zip(&links) {
            node.peers.clone_from(&addresses);
            node.extra.extend(["--advertise-api".to_owned(), link.endpoint()]);
        }
    });
    make_leader(&cluster, 1);
    // History starts at the new cluster's format switch. A watch from before it would search the unreachable nodes.
    eventually("the cluster supports watches", || match cluster.cli_at(SERVING, &["count"]) {
        output if output.code == Some(0) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    // The watch begins while its client can reach only one node, and stays there as long as that works.
    links[SERVING].open(cluster.nodes[SERVING].api_port);
    // The advertised addresses would bypass the links.
    let mut options = ClientOptions::default();
    options.member_refresh = None;
    let client = Client::connect_lazy(links.iter().map(Link::endpoint), options).unwrap();
    let watch = Level::new(Arc::new(client)).watch(Prefix("key/")).await.unwrap();
    for node in cluster.others(SERVING) {
        links[node].open(cluster.nodes[node].api_port);
    }
    let progress = Arc::new(Progress::default());
    let watching = tokio::spawn(collect(watch, progress.clone()));
    let level = cluster.level();
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(write(level.clone(), writer, writes, progress.clone()))).collect();

    install_snapshot(&cluster, &peers, port, &progress);
    for leader in LEADERS {
        let (term, before) = (position(&cluster, leader, "term"), progress.watched.load(Ordering::SeqCst));
        let connections: usize = links.iter().map(Link::cut).sum();
        assert!(connections > 0, "the watcher had no connection");
        make_leader(&cluster, leader);
        assert!(position(&cluster, leader, "term") > term, "the leader has not changed");
        eventually("the watch goes on", || {
            let watched = progress.watched.load(Ordering::SeqCst);
            if watched > before { Ok(()) } else { Err(format!("it is at {watched}")) }
        });
    }
    progress.is_over.store(true, Ordering::SeqCst);

    let mut written = Vec::new();
    for writer in writers {
        written.extend(writer.await.unwrap());
    }
    written.sort_unstable();
    level.put(END, "").await.unwrap();
    let watched = watching.await.unwrap();
    let difference = watched.iter().zip(&written).position(|(watched, written)| watched != written);
    assert_eq!((difference, watched.len()), (None, written.len()));
    assert!(written.len() >= writes);
}
