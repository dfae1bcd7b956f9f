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
    proxy::Proxy,
    wait::{TIMEOUT, eventually, wait_until},
};
use tokio::time::timeout;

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
    eventually("the node reports its status", || {
        let status = cluster.status(node);
        status[field].as_u64().ok_or_else(|| status.to_string())
    })
}

/// Isolates the serving node until the others lack entries that it needs, so that it has to install a snapshot.
fn install_snapshot(cluster: &Cluster, peers: &Proxy, port: u16, progress: &Progress) {
    let others = [1, 2].map(|node| (node, cluster.id(node)));
    let isolated = Instant::now();
    peers.close();
    let last = eventually("the other nodes have compacted later entries", || {
        for (node, id) in &others {
            let output = cluster.cli_at(*node, &["snapshot", id]);
            if output.code != Some(0) {
                return Err(format!("{output:?}"));
            }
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
    let links = [(); 3].map(|()| Proxy::listen(0).unwrap());
    let peers = Proxy::listen(0).unwrap();
    let mut port = 0;
    let cluster = Cluster::configured(3, &LOG_LIMITS, |nodes| {
        port = mem::replace(&mut nodes[SERVING].peer_port, peers.port());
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
    let client = Client::connect_lazy(links.iter().map(Proxy::endpoint), options).unwrap();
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
        // On a busy machine, an election may have chosen this node already, and the watcher may be reconnecting.
        let leader = if cluster.leader() == leader { (leader + 1) % links.len() } else { leader };
        wait_until("a connection of the watcher is cut", || links.iter().map(Proxy::cut).sum::<usize>() > 0);
        let before = progress.watched.load(Ordering::SeqCst);
        make_leader(&cluster, leader);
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
