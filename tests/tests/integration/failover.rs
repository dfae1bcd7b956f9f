//! Nodes shut down, freeze or are killed. The others continue, and the nodes return.

use std::time::{Duration, Instant};

use coracle::level::Level;
use coracle_tests::{
    cluster::Cluster,
    load::Load,
    state,
    wait::{eventually, eventually_correct},
};

/// Maximum duration of a shutdown.
const SHUTDOWN_MAX: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_shuts_down_on_sigterm_and_the_others_continue() {
    let mut cluster = Cluster::start(&[]);
    let load = Load::start(cluster.level(), "sum");
    load.wait_for_progress();
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    for node in [follower, leader] {
        let start = Instant::now();
        cluster.nodes[node].signal("TERM");
        let status = cluster.nodes[node].wait();
        assert!(status.success(), "node {node} ended with {status}");
        assert!(start.elapsed() < SHUTDOWN_MAX, "deadline missed: the shutdown took {:?}", start.elapsed());
        cluster.nodes[node].wait_for_log("shut down");
        let log = cluster.nodes[node].log_since_start();
        assert!(!log.contains("; abandoning it"), "the storage was not closed properly: {log}");
        load.wait_for_progress();
        cluster.nodes[node].start();
        cluster.nodes[node].expect_ready();
        cluster.leader();
    }
    let count = load.stop().await;
    assert_eq!(cluster.cli(&["get", "sum"]).expect(0).stdout, count.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_leader_is_replaced_and_becomes_a_follower() {
    let cluster = Cluster::start(&[]);
    let load = Load::start(cluster.level(), "sum");
    load.wait_for_progress();
    let old = cluster.leader();
    let term = cluster.status(old)["term"].as_u64().unwrap();
    cluster.nodes[old].signal("STOP");
    let new = cluster.leader_among(&cluster.others(old));
    assert!(cluster.status(new)["term"].as_u64().unwrap() > term);
    load.wait_for_progress();
    cluster.nodes[old].signal("CONT");
    assert_ne!(cluster.leader(), old, "the frozen node must not lead again at once");
    load.wait_for_progress();
    let count = load.stop().await;
    eventually_correct("the frozen node has caught up", || {
        let found = cluster.cli_at(old, &["get", "--stale", "sum"]);
        if found.stdout == count.to_string() { Ok(()) } else { Err(format!("{count}: {found:?}")) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_compacted_entries_catches_up_with_a_snapshot() {
    const WRITERS: usize = 16;
    const WRITES: usize = 40;
    let mut cluster = Cluster::start(&["--log-entries-max", "200", "--log-entries-kept", "20"]);
    let level = cluster.level();
    level.put("before", "1").await.unwrap();
    let down = cluster.others(cluster.leader())[0];
    let last = cluster.status(down)["last"].as_u64().unwrap();
    cluster.nodes[down].kill();
    cluster.nodes[down].wait();
    let write = |writer: usize, level: Level| async move {
        for number in 0..WRITES {
            level.put(format!("key/{writer:02}/{number:03}"), vec![b'v'; 1000]).await.unwrap();
        }
    };
    let writers: Vec<_> = (0..WRITERS).map(|writer| tokio::spawn(write(writer, level.clone()))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    let base = eventually("the other nodes have compacted entries that the node lacks", || {
        let bases = cluster.others(down).into_iter().map(|node| cluster.status(node)["base"].as_u64().unwrap());
        bases.min().filter(|base| *base > last + 100).ok_or_else(|| format!("{:?}", cluster.statuses()))
    });
    cluster.nodes[down].start();
    cluster.nodes[down].expect_ready();
    cluster.nodes[down].wait_for_log("installed a snapshot");
    level.put("after", "2").await.unwrap();
    let expected: state::State = level.prefix("").collect_all().await.unwrap().into_iter().collect();
    assert_eq!(expected.len(), WRITERS * WRITES + 2);
    let clients: Vec<_> = (0..3).map(|node| cluster.client_at(node)).collect();
    state::wait_for_all(&clients, &expected).await;
    let reached = cluster.status(down)["base"].as_u64().unwrap();
    assert!(reached >= base, "the node's log starts at {reached}, the others' at {base} or later");
    // The installed snapshot is durable.
    cluster.kill_all();
    cluster.restart_all();
    cluster.leader();
    state::wait_for_all(&clients, &expected).await;
}
