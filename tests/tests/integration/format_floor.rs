//! Upgrades from releases below the format floor, which need all nodes to stop (C26).

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use coracle_core::FORMAT_MIN;
use coracle_tests::{
    cluster::Cluster,
    release::{Release, V0_1_0, V0_1_1, V0_1_2},
    wait::{eventually, wait_until},
};

use crate::rolling_upgrade::{restart_with, wait_for_latest_format};

fn start(release: Release) -> Option<(Cluster, PathBuf)> {
    let released = release.binary()?;
    let configure = |nodes: &mut [coracle_tests::node::Node]| {
        nodes.iter_mut().for_each(|node| node.program = Some(released.clone()));
    };
    Some((Cluster::configured(3, &[], configure), released))
}

/// Writes a key with a release's own client, since the first releases lack today's gRPC service. Returns whether the
/// write was acknowledged.
fn put(released: &Path, endpoints: &str, key: &str) -> bool {
    let arguments = ["--endpoints", endpoints, "--timeout", "2s", "put", key, "1"];
    Command::new(released).args(arguments).output().unwrap().status.success()
}

/// Kills all nodes while clients write, and returns the acknowledged keys.
fn kill_under_load(cluster: &mut Cluster, released: &Path) -> Vec<String> {
    let endpoints = cluster.endpoints();
    let is_over = AtomicBool::new(false);
    let count = AtomicUsize::new(0);
    let write = |writer| {
        let keys = (0..).map(|number| format!("{writer}-{number}")).take_while(|_| !is_over.load(Ordering::Relaxed));
        let acknowledged = keys.filter(|key| put(released, &endpoints, key));
        acknowledged.inspect(|_| _ = count.fetch_add(1, Ordering::Relaxed)).take(10_000).collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let writers = [0, 1, 2].map(|writer| scope.spawn(move || write(writer)));
        let progress =
            std::panic::catch_unwind(|| wait_until("writes succeed", || count.load(Ordering::Relaxed) >= 60));
        cluster.kill_all();
        is_over.store(true, Ordering::Relaxed);
        progress.unwrap();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    })
}

fn restarts_after_a_full_stop(release: Release) {
    let Some((mut cluster, released)) = start(release) else { return };
    let acknowledged = kill_under_load(&mut cluster, &released);
    cluster.nodes.iter_mut().for_each(|node| node.program = None);
    cluster.nodes[..2].iter_mut().for_each(|node| node.start());
    cluster.nodes[..2].iter_mut().for_each(|node| node.expect_ready());
    eventually("two members accept writes", || {
        let output = cluster.cli(&["put", "after", "1", "--ttl", "1h"]);
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    assert_eq!(cluster.status(cluster.leader_among(&[0, 1]))["format"], FORMAT_MIN);

    cluster.nodes[2].start();
    cluster.nodes[2].expect_ready();
    wait_for_latest_format(&cluster);
    for node in 0..3 {
        eventually("the node has every acknowledged write", || {
            let keys = cluster.cli_at(node, &["scan", "--keys", "--consistency", "stale"]).stdout;
            let lost = acknowledged.iter().find(|key| !keys.lines().any(|line| line == *key));
            lost.map_or(Ok(()), |key| Err(format!("node {node} lacks {key}")))
        });
    }
}

#[test]
fn c26_killed_cluster_of_0_1_0_restarts_with_one_member_down() {
    restarts_after_a_full_stop(V0_1_0);
}

#[test]
fn c26_killed_cluster_of_0_1_1_restarts_with_one_member_down() {
    restarts_after_a_full_stop(V0_1_1);
}

#[test]
fn c26_killed_cluster_of_0_1_2_restarts_with_one_member_down() {
    restarts_after_a_full_stop(V0_1_2);
}

#[test]
fn c26_rolling_upgrade_from_0_1_2_stops_at_its_first_node_which_can_go_back() {
    let Some((mut cluster, released)) = start(V0_1_2) else { return };
    let endpoints = cluster.endpoints();
    wait_until("the cluster accepts writes", || put(&released, &endpoints, "before"));
    let node = &mut cluster.nodes[0];
    node.signal("TERM");
    node.wait();
    node.program = None;
    node.start();
    assert_eq!(node.wait().code(), Some(78), "{}", node.log_tail());
    assert!(node.log_since_start().contains("upgrade all nodes to 0.1.4 first"), "{}", node.log_tail());

    node.program = Some(released.clone());
    node.start();
    node.expect_ready();
    cluster.nodes[1].kill();
    cluster.nodes[1].wait();
    wait_until("the node that went back completes a quorum", || put(&released, &endpoints, "after"));
}

#[test]
fn c26_late_member_of_0_1_2_is_refused_until_it_is_upgraded() {
    let Some((mut cluster, _)) = start(V0_1_2) else { return };
    cluster.kill_all();
    for node in &mut cluster.nodes[..2] {
        node.program = None;
        node.start();
    }
    cluster.nodes[..2].iter_mut().for_each(|node| node.expect_ready());
    let leader = cluster.leader_among(&[0, 1]);
    cluster.nodes[2].start();
    cluster.nodes[2].expect_ready();
    cluster.nodes[leader].wait_for_log("runs 0.1.2 or older, or holds such a format; restart it with this version");
    restart_with(&mut cluster, 2, None);
    wait_for_latest_format(&cluster);
}
