//! A node without the compacted entries catches up with a snapshot, even if its connections are cut repeatedly.
#![allow(clippy::print_stderr, reason = "the measurements are useful in addition to the result")]

use std::{
    fs, mem,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coracle::level::Level;
use coracle_tests::{
    cluster::Cluster,
    node::Node,
    proxy::Proxy,
    scope::{require, runs_long_tests},
    wait::{eventually, eventually_correct},
};

const WRITERS: usize = 8;
/// Number of values of each writer.
const VALUES: usize = 16;
const VALUE_BYTES: usize = 512 << 10;
const CUTS: u64 = 10;
/// Node that is down while the others write.
const LAGGING: usize = 2;

/// Returns the size of a node's largest snapshot file.
fn snapshot_bytes(folder: &Path) -> u64 {
    fn largest(folder: &Path) -> u64 {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        let size = |entry: fs::DirEntry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => largest(&entry.path()),
            Ok(metadata) if entry.path().to_string_lossy().contains("snapshot") => metadata.len(),
            _ => 0,
        };
        entries.map(size).max().unwrap_or(0)
    }
    largest(folder)
}

/// Writes values of which each part is different, so that a misplaced chunk of the snapshot would be noticed.
async fn write(level: Level, writer: usize) {
    for number in writer * VALUES..(writer + 1) * VALUES {
        let value: Vec<u8> = (0..VALUE_BYTES).map(|at| (at * 31 + number * 7) as u8).collect();
        level.put(format!("value{number:03}"), value).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_catches_up_under_load_despite_ten_cut_connections() {
    require!(runs_long_tests());
    let proxy = Proxy::listen(0).unwrap();
    let arguments = ["--log-entries-max", "1000000", "--log-entries-kept", "10"];
    let mut cluster = Cluster::configured(3, &arguments, |nodes| {
        // All connections of peers go through the proxy, including those for the bootstrap.
        let real = mem::replace(&mut nodes[LAGGING].peer_port, proxy.port());
        proxy.open(real);
        nodes[LAGGING].extra.extend(["--bind".to_owned(), format!("127.0.0.1:{real}")]);
        let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
        nodes.iter_mut().for_each(|node| node.peers.clone_from(&addresses));
    });
    cluster.leader();
    cluster.nodes[LAGGING].kill();
    cluster.nodes[LAGGING].wait();

    let level = cluster.level();
    let writers: Vec<_> = (0..WRITERS).map(|writer| tokio::spawn(write(level.clone(), writer))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    // Compacts the logs of the other nodes, so that the entries that this node lacks are no longer there.
    for node in cluster.others(LAGGING) {
        cluster.cli(&["--timeout", "60s", "snapshot", &cluster.id(node)]).expect(0);
    }
    let is_over = Arc::new(AtomicBool::new(false));
    let stop = is_over.clone();
    let load = tokio::spawn(async move {
        let mut count = 0;
        while !stop.load(Ordering::SeqCst) {
            count = level.increment("count", 1).await.unwrap();
        }
        count
    });

    let data = (WRITERS * VALUES * VALUE_BYTES) as u64;
    // A transfer that began anew after the cuts would send nearly twice the data.
    proxy.cut_after((0..CUTS).map(|cut| data / 10 * 7 + cut * (data / 40)));
    cluster.nodes[LAGGING].start();
    cluster.nodes[LAGGING].expect_ready();
    eventually("the node catches up", || {
        let statuses = cluster.statuses();
        let goal = statuses.iter().filter_map(|status| status["commit"].as_u64()).max().unwrap_or(u64::MAX);
        let applied = statuses[LAGGING]["applied"].as_u64().unwrap_or(0);
        // While there are writes, the node always lags by a few entries.
        if applied > (WRITERS * VALUES) as u64 && applied + 500 > goal {
            Ok(())
        } else {
            Err(format!("{applied} of {goal}"))
        }
    });
    is_over.store(true, Ordering::SeqCst);
    let count = load.await.unwrap();

    let leader = cluster.leader();
    let snapshot = snapshot_bytes(&cluster.nodes[leader].data).max(data);
    let (sent, cuts_left) = proxy.bytes_and_cuts_left();
    eprintln!("{sent} bytes sent for a snapshot of {snapshot}, {count} increments in the same time");
    assert_eq!(cuts_left, 0);
    assert!(sent < snapshot / 10 * 16, "{sent} bytes were sent for a snapshot of {snapshot}");
    eventually_correct("the node has applied all increments", || {
        let read = cluster.cli_at(LAGGING, &["get", "count", "--stale"]);
        if read.stdout == count.to_string() { Ok(()) } else { Err(format!("{read:?}")) }
    });
}
