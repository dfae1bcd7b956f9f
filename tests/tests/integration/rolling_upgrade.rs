//! The nodes of a cluster are replaced one by one, by a newer version and back, while clients write (C26).

use std::path::Path;

use coracle_core::FORMAT_MAX;
use coracle_tests::{
    cluster::Cluster,
    ledger::Ledger,
    node::Node,
    ports,
    release::{Release, V0_1_3, V0_1_4},
    state,
    wait::{TIMEOUT, wait_until},
};

#[track_caller]
fn stop(node: &mut Node) {
    node.signal("TERM");
    assert!(node.wait().success(), "{}", node.log_tail());
}

/// Restarts a node on its data with another binary. `None` is the current one.
#[track_caller]
pub(crate) fn restart_with(cluster: &mut Cluster, node: usize, program: Option<&Path>) {
    let node = &mut cluster.nodes[node];
    stop(node);
    node.program = program.map(Path::to_owned);
    node.start();
    node.expect_ready();
}

/// Replaces a node by one of the released version, which cannot read the data of a later one. It has an empty directory
/// and joins through the others.
#[track_caller]
fn downgrade(cluster: &mut Cluster, node: usize, released: &Path) {
    let (id, others) = (cluster.id(node), cluster.others(node));
    cluster.cli(&["leave", &id]).expect(0);
    let join = cluster.addresses(&others);
    stop(&mut cluster.nodes[node]);
    cluster.wipe(node);
    let node = &mut cluster.nodes[node];
    node.program = Some(released.to_owned());
    node.peers.clear();
    node.extra = vec!["--join".to_owned(), join];
    node.start();
    node.expect_ready();
}

async fn upgrade_and_replace_under_load(release: Release) {
    let Some(released) = release.binary() else { return };
    let all = [0, 1, 2];
    let mut cluster =
        Cluster::configured(3, &[], |nodes| nodes.iter_mut().for_each(|node| node.program = Some(released.clone())));
    let ledger = Ledger::start(&cluster);
    ledger.wait_for_progress();
    for node in [0, 1] {
        restart_with(&mut cluster, node, None);
        cluster.leader();
        ledger.wait_for_progress();
    }
    // One node of the released version keeps the old format in force, so that the others can still go back.
    for node in [1, 0] {
        downgrade(&mut cluster, node, &released);
        cluster.wait_for_voters(&all);
        ledger.wait_for_progress();
    }
    for node in all {
        restart_with(&mut cluster, node, None);
        cluster.leader();
        ledger.wait_for_progress();
    }
    wait_for_latest_format(&cluster);
    check_ledger(&cluster, ledger).await;
    check_downgrade(&mut cluster, &released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_nodes_of_0_1_4_are_upgraded_and_downgraded_one_by_one_under_load() {
    upgrade_and_replace_under_load(V0_1_4).await;
}

#[track_caller]
pub(crate) fn wait_for_latest_format(cluster: &Cluster) {
    wait_until("the cluster has switched its format", || {
        cluster.statuses().iter().all(|status| status["format"] == FORMAT_MAX)
    });
}

/// Stops the writers, and checks that every node has all acknowledged writes.
async fn check_ledger(cluster: &Cluster, ledger: Ledger) {
    let acknowledged = ledger.stop().await;
    let expected = state::read_node(&cluster.client_at(cluster.leader())).await.unwrap();
    // The Redis port keeps its last events in a row.
    let written = expected.clone().into_iter().filter(|(key, _)| !key.starts_with(b"!redis!e"));
    acknowledged.check(&written.collect()).unwrap();
    for node in 0..cluster.nodes.len() {
        state::wait_for_node(&cluster.client_at(node), &expected).await;
    }
}

/// Checks that a release refuses a directory in the latest format, and leaves it usable.
#[track_caller]
pub(crate) fn check_downgrade(cluster: &mut Cluster, older: &Path) {
    let node = &mut cluster.nodes[0];
    stop(node);
    node.program = Some(older.to_owned());
    node.start();
    assert_eq!(node.wait().code(), Some(78), "{}", node.log_tail());
    assert!(node.log_since_start().contains("cluster format"), "{}", node.log_tail());
    node.program = None;
    node.start();
    node.expect_ready();
}

/// Sends pipelines of writes and reads to a Redis port, and checks that they take effect once and in order.
fn check_pipeline(address: &str) -> redis::RedisResult<()> {
    const PUSHES: i64 = 200;
    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    let mut pipeline = redis::pipe();
    pipeline.del("queue").ignore();
    for number in 1..=PUSHES {
        pipeline.rpush("queue", number).set("last", number).ignore();
    }
    let replies: Vec<i64> = pipeline.get("last").query(&mut connection)?;
    assert_eq!(replies, Vec::from_iter((1..=PUSHES).chain([PUSHES])), "{address}");
    let mut pipeline = redis::pipe();
    pipeline.blpop("queue", 0.0).lrange("queue", 0, -1);
    // The ledger expects no keys other than its own.
    pipeline.ltrim("queue", 1, 0).ignore().del("last").ignore();
    let ((_, first), rest): ((String, i64), Vec<i64>) = pipeline.query(&mut connection)?;
    assert_eq!((first, rest), (1, Vec::from_iter(2..=PUSHES)), "{address}");
    Ok(())
}

/// Makes each of `leaders` lead in turn, and checks the Redis port and the cluster format of every node.
#[track_caller]
fn check_redis_ports(cluster: &Cluster, addresses: &[String], leaders: &[usize], format: u32) {
    for &leader in leaders {
        for address in addresses {
            // A busy machine causes elections, which the old version reports as errors. Nothing else may fail.
            wait_until("a pipeline runs under the chosen leader", || {
                if cluster.leader() != leader {
                    cluster.cli(&["transfer", &cluster.id(leader)]);
                }
                let before = cluster.status(leader);
                if before["role"] != "leader" {
                    return false;
                }
                let checked = check_pipeline(address);
                let has_same_term = cluster.status(cluster.leader())["term"] == before["term"];
                assert!(checked.is_ok() || !has_same_term, "{address}: {checked:?}");
                has_same_term
            });
        }
        for status in cluster.statuses() {
            assert_eq!(status["format"], format, "{status}");
        }
    }
}

async fn keeps_format_until_the_last_upgrade(release: Release) {
    let Some(previous) = release.binary() else { return };
    let mut addresses = Vec::new();
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        addresses = nodes.iter().map(|_| format!("127.0.0.1:{}", ports::free())).collect();
        for (node, address) in nodes.iter_mut().zip(&addresses) {
            node.program = Some(previous.clone());
            node.extra = ["--redis", address, "--log-entries-max", "500"].map(str::to_owned).into();
        }
    });
    let ledger = Ledger::start(&cluster);
    ledger.wait_for_progress();
    for node in [0, 1] {
        restart_with(&mut cluster, node, None);
        check_redis_ports(&cluster, &addresses, &[2, node], release.format);
        ledger.wait_for_progress();
    }
    // Before the switch, a node can go back with its data, including snapshots that the new version wrote.
    cluster.cli_at(1, &["snapshot"]).expect(0);
    restart_with(&mut cluster, 1, Some(&previous));
    check_redis_ports(&cluster, &addresses, &[1], release.format);
    for node in [1, 2] {
        ledger.wait_for_progress();
        restart_with(&mut cluster, node, None);
    }
    wait_for_latest_format(&cluster);
    check_redis_ports(&cluster, &addresses, &[2], FORMAT_MAX);
    ledger.wait_for_progress();
    check_ledger(&cluster, ledger).await;
    check_downgrade(&mut cluster, &previous);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_cluster_mixed_with_0_1_3_serves_redis_clients_under_either_leader() {
    keeps_format_until_the_last_upgrade(V0_1_3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_cluster_mixed_with_0_1_4_serves_redis_clients_under_either_leader() {
    keeps_format_until_the_last_upgrade(V0_1_4).await;
}
