//! Runtimes of nodes, timeouts of a bootstrap, and subscriptions on the builder.
#![cfg(all(feature = "memory", feature = "tcp"))]

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::common::{DEADLINE, build_all, get, leader, reserve, try_build_all};
use coracle::{
    BuildError, Builder, Detail, Groups, MemoryNetwork, Node, Observation, StartError, StopReason, level::Level,
};
use coracle_wait::until;
use tokio::{runtime, time::timeout};

fn builder(network: &MemoryNetwork, at: u64, of: u64) -> Builder {
    let peers = (1..=of).map(|peer| format!("/memory/{peer}"));
    Node::builder().address(format!("/memory/{at}")).network(network).peers(peers).storage("memory:")
}

/// Counts writes from another thread for three seconds, and blocks the caller's thread meanwhile.
fn write_for_three_seconds(db: Level) -> u64 {
    let writes = thread::spawn(move || {
        let runtime = runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (begun, mut count) = (Instant::now(), 0);
        while begun.elapsed() < Duration::from_secs(3) {
            let written = runtime.block_on(async { timeout(DEADLINE, db.increment("count", 1)).await });
            written.expect("the cluster writes while the other runtime is blocked").unwrap();
            count += 1;
        }
        count
    });
    writes.join().unwrap()
}

/// Returns whether a cluster keeps its leader and its term while the caller's runtime is blocked.
async fn keeps_its_term() -> bool {
    let network = MemoryNetwork::new();
    let longer = Duration::from_millis(1500)..=Duration::from_millis(2500);
    let nodes = build_all((1..=3).map(|at| builder(&network, at, 3).election_timeout(longer.clone())).collect()).await;
    let leading = leader(&nodes).await;
    let term = nodes[leading].status().term;
    until("all nodes follow the leader", || nodes.iter().all(|node| node.status().leader == Some(nodes[leading].id())))
        .await;
    let count = write_for_three_seconds(nodes[leading].db());
    assert_eq!(get(&nodes[leading].db(), "count").await, Some(count.to_string()));
    nodes.iter().all(|node| {
        let status = node.status();
        (status.term, status.leader) == (term, Some(nodes[leading].id()))
    })
}

/// The runtime of this test has a single worker.
#[tokio::test]
async fn a_blocked_runtime_costs_the_leader_no_term() {
    // A busy machine may delay the nodes' own threads, too. If the nodes ran on this runtime, each attempt would fail.
    for _ in 0..3 {
        if keeps_its_term().await {
            return;
        }
    }
    panic!("each blocked runtime has cost the leader its term");
}

/// The clock of this test stands still while a task is ready, and jumps to the next timeout otherwise.
#[tokio::test(start_paused = true)]
async fn a_node_works_in_a_test_with_a_paused_clock() {
    let node = builder(&MemoryNetwork::new(), 1, 1).build().await.unwrap();
    node.db().put("boat", "coracle").await.unwrap();
    assert_eq!(get(&node.db(), "boat").await, Some("coracle".to_owned()));
}

#[test]
fn a_node_ends_with_the_runtime_that_built_it() {
    let caller = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let node = caller.block_on(builder(&MemoryNetwork::new(), 1, 1).build()).unwrap();
    drop(caller);
    let waiting = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    waiting
        .block_on(async { timeout(DEADLINE, node.stopped()).await })
        .expect("the node ends with its caller's runtime");
}

#[tokio::test]
async fn a_node_runs_on_the_given_runtime_until_that_ends() {
    let given = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node = builder(&MemoryNetwork::new(), 1, 1).runtime(given.handle().clone()).build().await.unwrap();
    node.db().put("boat", "coracle").await.unwrap();
    given.shutdown_background();
    let stopped = timeout(DEADLINE, node.stopped()).await.expect("the node ends with its runtime");
    assert!(matches!(stopped, StopReason::Internal(_)), "{stopped}");
    let late = timeout(DEADLINE, node.db().put("boat", "raft")).await.expect("requests end, too");
    assert!(late.is_err());
}

#[tokio::test]
async fn a_bootstrap_timeout_names_the_silent_peer_and_leaves_the_process_usable() {
    let network = MemoryNetwork::new();
    let limit = Duration::from_millis(50);
    let silent = |error: BuildError| match error {
        BuildError::Start(StartError::BootstrapTimeout { missing, .. }) => missing,
        other => panic!("{other}"),
    };
    let error = builder(&network, 1, 2).bootstrap_timeout(limit).build().await.unwrap_err();
    assert_eq!(silent(error), ["/memory/2"]);
    let process = Groups::builder().address("/memory/1").network(&network).storage("memory:").open().await.unwrap();
    let group = process.group(1).peers(["/memory/1", "/memory/2"]).bootstrap_timeout(limit);
    assert_eq!(silent(group.start().await.unwrap_err()), ["/memory/2"]);
    let group = process.group(1);
    let mut observer = group.observe(Detail::Changes);
    let node = group.start().await.unwrap();
    assert!(matches!(observer.next().await, Some(Observation::Loaded { .. })));
    node.db().put("boat", "coracle").await.unwrap();
    process.shutdown().await;
}

#[tokio::test]
async fn peers_on_sockets_count_the_bytes_in_both_directions() {
    for _ in 0..10 {
        let addresses = reserve(2);
        let builder = |address| Node::builder().address(address).peers(&addresses).storage("memory:");
        let nodes = match try_build_all(addresses.iter().map(builder).collect()).await {
            Ok(nodes) => nodes,
            // Another process has taken one of the ports.
            Err(BuildError::Start(StartError::Transport(_))) => continue,
            Err(error) => panic!("{error}"),
        };
        nodes[0].db().put("boat", "coracle").await.unwrap();
        until("both nodes have sent and received", || {
            nodes
                .iter()
                .flat_map(|node| node.peers())
                .all(|peer| peer.connected_since.is_some() && peer.bytes_sent > 0 && peer.bytes_received > 0)
        })
        .await;
        return;
    }
    panic!("no free ports");
}

#[test]
fn the_observing_example_succeeds() {
    crate::examples::run("observing");
}
