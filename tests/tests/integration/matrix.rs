//! Tests each transport with each storage: after a crash, and after a partition of the leader, each acknowledged write
//! has taken effect once.
//!
//! Each transport has a cluster, in which each node has another storage. Each node crashes once, and is isolated once,
//! while it is the leader. The transport in memory is tested within this process. All others use real processes on real
//! sockets.

mod clusters;

use std::ops::Range;

use coracle_tests::{load::Load, scope::quick_or_full, state::State};

use clusters::{STORAGES, TestCluster, Transport, in_process::InProcess, processes::Processes};

/// Number of keys that are written after each failure, besides the counters.
const KEYS: usize = 5;

fn run(transport: Transport) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    // In a quick run, each transport tests the failure of only one storage adapter.
    let share = transport as usize % STORAGES.len();
    let victims = quick_or_full(share..share + 1, 0..STORAGES.len());
    match transport {
        Transport::Memory => runtime.block_on(async { crash_and_partition(InProcess::start().await, victims).await }),
        _ => runtime.block_on(async { crash_and_partition(Processes::start(transport), victims).await }),
    }
}

async fn crash_and_partition(mut cluster: impl TestCluster, victims: Range<usize>) {
    let mut expected = State::new();
    for node in victims.clone() {
        let load = lead(&cluster, node, "crashed").await;
        cluster.crash(node).await;
        load.wait_for_progress();
        write(&cluster, node, "crashed", &mut expected).await;
        cluster.restart(node).await;
        stop(load, &mut expected).await;
    }
    cluster.wait_for_voters();
    for node in victims {
        let load = lead(&cluster, node, "isolated").await;
        cluster.isolate(node);
        load.wait_for_progress();
        write(&cluster, node, "isolated", &mut expected).await;
        cluster.heal(node);
        load.wait_for_progress();
        stop(load, &mut expected).await;
    }
    for node in 0..STORAGES.len() {
        cluster.wait_for_state(node, &expected).await;
    }
}

/// Returns the node through which clients write while `node` fails.
fn writer(node: usize) -> usize {
    (node + 1) % STORAGES.len()
}

/// Makes a node the leader, and starts to increment a counter.
async fn lead(cluster: &impl TestCluster, node: usize, failure: &str) -> Load {
    cluster.make_leader(node).await;
    let load = Load::start(cluster.level(writer(node)), &format!("sum/{failure}/{node}"));
    load.wait_for_progress();
    load
}

/// Writes some keys while `node` has failed.
async fn write(cluster: &impl TestCluster, node: usize, failure: &str, expected: &mut State) {
    let level = cluster.level(writer(node));
    for number in 0..KEYS {
        let (key, value) = (format!("key/{failure}/{node}/{number}"), format!("{node} was {failure}"));
        level.put(&key, value.clone()).await.unwrap();
        expected.insert(key.into(), value.into());
    }
}

async fn stop(load: Load, expected: &mut State) {
    let key = load.key().to_owned();
    expected.insert(key.into(), load.stop().await.to_string().into());
}

#[test]
fn each_storage_works_over_tcp() {
    run(Transport::Tcp);
}

#[test]
fn each_storage_works_over_tcp_with_tls() {
    run(Transport::TcpOverTls);
}

#[test]
fn each_storage_works_over_grpc() {
    run(Transport::Grpc);
}

#[test]
fn each_storage_works_over_grpc_with_tls() {
    run(Transport::GrpcOverTls);
}

#[test]
fn each_storage_works_over_unix_sockets() {
    run(Transport::Unix);
}

#[test]
fn each_storage_works_within_one_process() {
    run(Transport::Memory);
}
