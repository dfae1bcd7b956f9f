//! With `file:DIR?state=memory`, the state is rebuilt at each start from the newest snapshot and the log, which is only
//! compacted up to that snapshot (C7).

use std::{fs, path::Path};

use coracle_tests::{
    cluster::Cluster,
    ledger::Ledger,
    node::Node,
    wait::{eventually, wait_until},
};

fn in_memory(extra: &[&str]) -> Cluster {
    Cluster::configured(3, extra, |nodes| {
        for node in nodes {
            node.store_in_files(node.data.clone(), "?state=memory");
        }
    })
}

fn snapshots(data: &Path) -> usize {
    let folders = fs::read_dir(data.join("snapshots")).into_iter().flatten().flatten();
    let files = folders.flat_map(|folder| fs::read_dir(folder.path()).into_iter().flatten().flatten());
    files.filter(|file| file.path().extension().is_some_and(|it| it == "meta")).count()
}

/// Kills each node, and then all of them, and checks the state after each restart.
async fn survives_kills(mut cluster: Cluster, ledger: Ledger) {
    for node in 0..3 {
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
        ledger.wait_for_progress();
        cluster.nodes[node].start();
        cluster.nodes[node].expect_ready();
        ledger.acknowledged().wait_for_node(&cluster.client_at(node)).await;
    }
    cluster.kill_all();
    cluster.restart_all();
    ledger.wait_for_progress();
    let written = ledger.stop().await;
    cluster.kill_all();
    cluster.restart_all();
    written.check_cluster(&cluster).await;
    for node in 0..3 {
        written.wait_for_node(&cluster.client_at(node)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c07_state_in_memory_is_rebuilt_from_the_log() {
    let cluster = in_memory(&[]);
    let ledger = Ledger::start(&cluster);
    ledger.wait_for_progress();
    for node in &cluster.nodes {
        assert_eq!(snapshots(&node.data), 0);
        assert!(!node.data.join("state").exists(), "a state in memory needs no database");
    }
    survives_kills(cluster, ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c07_state_in_memory_is_rebuilt_from_a_snapshot_and_the_log() {
    let cluster = in_memory(&["--log-entries-max", "100", "--log-entries-kept", "10"]);
    let ledger = Ledger::start(&cluster);
    for node in 0..3 {
        eventually("the log is compacted", || {
            let base = cluster.status(node)["base"].as_u64().unwrap();
            // Compacted entries have to be covered by a stored snapshot.
            assert!(
                base == 0 || snapshots(&cluster.nodes[node].data) > 0,
                "{base} entries are compacted, but there is no snapshot"
            );
            if base > 100 { Ok(()) } else { Err(format!("the log is compacted up to {base}")) }
        });
    }
    survives_kills(cluster, ledger).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_without_a_snapshot_explains_how_to_move_its_state_to_memory() {
    let mut cluster = Cluster::with_nodes(1, &["--log-entries-max", "100", "--log-entries-kept", "10"]);
    let ledger = Ledger::start(&cluster);
    wait_until("the log is compacted", || cluster.status(0)["base"].as_u64().unwrap() > 0);
    let written = ledger.stop().await;
    let start = |node: &mut Node, query: &str| {
        node.store_in_files(node.data.clone(), query);
        node.start();
    };
    cluster.kill_all();
    start(&mut cluster.nodes[0], "?state=memory");
    assert_eq!(cluster.nodes[0].wait().code(), Some(65));
    cluster.nodes[0].wait_for_log("start with it again, stop all writes, and take a snapshot");

    start(&mut cluster.nodes[0], "");
    cluster.nodes[0].expect_ready();
    written.check_cluster(&cluster).await;
    cluster.cli(&["snapshot"]).expect(0);
    cluster.kill_all();
    start(&mut cluster.nodes[0], "?state=memory");
    cluster.nodes[0].expect_ready();
    written.check_cluster(&cluster).await;
}
