//! Nodes with `file:` storage on a full disk reject writes and serve reads. They accept writes again as soon as there
//! is space.

use std::time::Duration;

use coracle::level::machine::wire::{Op, Txn};
use coracle_tests::{
    cli::{CommandOutput, coracle_with},
    cluster::Cluster,
    scope::skip,
    small_disk::SmallDisk,
    wait::{eventually, eventually_correct, wait_until},
};

use crate::{redis_clients, redis_sentinel::agreed_master};

/// Size of each disk, which has room for the log and the other files.
const DISK_BYTES: u64 = 80 << 20;
/// Size of the largest allowed value, so that a segment is full soon, even on a slow machine.
const VALUE_BYTES: usize = 1 << 20;
/// Number of such values that fit into a transaction.
const PUTS: usize = 3;

/// With a reserve, the leader would refuse the writes that use up the preallocated log.
const NO_RESERVE: &[&str] = &["--disk-reserve", "0"];

/// Queries of the storage URL: key-value data in redb, which is the default, and in memory.
const IN_REDB: &str = "";
const IN_MEMORY: &str = "?state=memory";

/// Starts three nodes, each on a disk of its own. Returns `None` if this machine does not support that.
fn on_small_disks(query: &str) -> Option<(Cluster, Vec<SmallDisk>)> {
    let disks: Result<Vec<SmallDisk>, String> = (0..3).map(|_| SmallDisk::new(DISK_BYTES)).collect();
    let disks = match disks {
        Ok(disks) => disks,
        Err(missing) => {
            skip("mounts", &missing);
            return None;
        }
    };
    let cluster = Cluster::configured(3, NO_RESERVE, |nodes| {
        for (node, disk) in nodes.iter_mut().zip(&disks) {
            node.store_in_files(disk.folder().join("data"), query);
        }
    });
    Some((cluster, disks))
}

fn put_large(cluster: &Cluster) -> CommandOutput {
    let endpoints = cluster.endpoints();
    let args = ["--endpoints", &endpoints, "--timeout", "3s", "put", "large", "-"];
    coracle_with(args, "v".repeat(VALUE_BYTES).as_bytes())
}

/// Writes until a node reports that its disk is full, and returns its report.
fn write_until_full(cluster: &Cluster, node: usize) -> String {
    let put = Op::Put { key: "large".into(), value: vec![b'v'; VALUE_BYTES].into() };
    eventually("the disk is full", || {
        // The write may be rejected. The status has the reason in that case.
        let written = cluster.commit(Txn { ops: vec![put.clone(); PUTS] }, Duration::from_secs(2));
        if let Err(error) = written {
            assert!(error.is_retryable() || error.has_unknown_outcome(), "{error}");
        }
        let status = cluster.status(node);
        status["no_space"].as_str().map(str::to_owned).ok_or_else(|| status.to_string())
    })
}

#[test]
fn c18_cluster_accepts_writes_without_a_leader_whose_disk_is_full() {
    cluster_accepts_writes_without_a_leader_whose_disk_is_full(IN_REDB);
}

#[test]
fn c18_cluster_accepts_writes_without_a_leader_whose_disk_is_full_with_the_state_in_memory() {
    cluster_accepts_writes_without_a_leader_whose_disk_is_full(IN_MEMORY);
}

fn cluster_accepts_writes_without_a_leader_whose_disk_is_full(query: &str) {
    let Some((cluster, disks)) = on_small_disks(query) else { return };
    let full = cluster.leader();
    disks[full].fill();
    let report = write_until_full(&cluster, full);
    assert!(report.contains("no space left in") && report.contains("needed"), "{report}");
    wait_until("the node is not ready", || cluster.status(full)["not_ready"].to_string().contains("no disk space"));
    let others = cluster.others(full);
    cluster.leader_among(&others);
    cluster.cli(&["put", "written", "without the node"]).expect(0);
    let read = cluster.cli_at(full, &["get", "--stale", "large"]).expect(0);
    assert_eq!(read.stdout.len(), VALUE_BYTES, "the node still serves reads");
    disks[full].free();
    eventually_correct("the node continues without a restart", || {
        let read = cluster.cli_at(full, &["get", "--stale", "written"]);
        if read.stdout == "without the node" { Ok(()) } else { Err(format!("{read:?}")) }
    });
    assert!(cluster.status(full)["no_space"].is_null());
}

#[test]
fn sentinel_master_with_a_full_disk_is_replaced() {
    let disks: Result<Vec<SmallDisk>, String> = (0..3).map(|_| SmallDisk::new(DISK_BYTES)).collect();
    let Ok(disks) = disks.inspect_err(|missing| skip("mounts", missing)) else { return };
    let (cluster, addresses) = redis_clients::start(|nodes| {
        for (node, disk) in nodes.iter_mut().zip(&disks) {
            node.store_in_files(disk.folder().join("data"), IN_REDB);
            node.extra.extend(NO_RESERVE.iter().map(ToString::to_string));
        }
    });
    let full = agreed_master(&addresses, &[0, 1, 2]);
    let mut connection = redis_clients::connect(&addresses[full]).unwrap();
    redis::cmd("SET").arg(("key", "value")).exec(&mut connection).unwrap();
    disks[full].fill();
    write_until_full(&cluster, full);
    wait_until("another node is the master", || agreed_master(&addresses, &[0, 1, 2]) != full);
    wait_until("the old master closes the connection", || redis::cmd("PING").exec(&mut connection).is_err());
}

#[test]
fn c18_command_reports_that_all_disks_are_full() {
    command_reports_that_all_disks_are_full(IN_REDB);
}

#[test]
fn c18_command_reports_that_all_disks_are_full_with_the_state_in_memory() {
    command_reports_that_all_disks_are_full(IN_MEMORY);
}

/// Without space, no node stays the leader. Commands still report the full disks, instead of a missing response.
fn command_reports_that_all_disks_are_full(query: &str) {
    let Some((cluster, disks)) = on_small_disks(query) else { return };
    let leader = cluster.leader();
    disks.iter().for_each(SmallDisk::fill);
    write_until_full(&cluster, leader);
    let message = eventually("all disks are full, and the command reports it", || {
        let output = put_large(&cluster);
        let is_full = |node: usize| cluster.status(node)["no_space"].as_str().is_some();
        let is_reported = output.code == Some(69) && output.stderr.contains("no space left in");
        if is_reported && (0..3).all(is_full) { Ok(output.stderr) } else { Err(format!("{output:?}")) }
    });
    assert!(message.contains("bytes needed"), "{message}");
    let status = cluster.cli(&["status"]).expect(0).stdout;
    assert!(status.contains("no space left in") && !status.contains("Start the missing nodes"), "{status}");
    disks.iter().for_each(SmallDisk::free);
    eventually("the cluster accepts writes without a restart", || {
        let output = cluster.cli(&["--timeout", "5s", "put", "small", "value"]);
        if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn c18_node_on_btrfs_waits_for_space() {
    node_on_btrfs_waits_for_space(IN_REDB);
}

#[test]
fn c18_node_on_btrfs_waits_for_space_with_the_state_in_memory() {
    node_on_btrfs_waits_for_space(IN_MEMORY);
}

/// btrfs copies on write. It needs free space even to overwrite a block, and can run out of it in the middle of a
/// write.
fn node_on_btrfs_waits_for_space(query: &str) {
    let disk = match SmallDisk::btrfs() {
        Ok(disk) => disk,
        Err(missing) => return skip("loop-mounts", &missing),
    };
    let mut cluster = Cluster::configured(1, NO_RESERVE, |nodes| {
        nodes[0].store_in_files(disk.folder().join("data"), query);
    });
    assert_eq!(cluster.nodes[0].log().matches("cannot reserve space").count(), 1);
    cluster.cli(&["put", "written", "before"]).expect(0);
    disk.fill();
    let report = write_until_full(&cluster, 0);
    assert!(report.contains("no space left in"), "{report}");
    let read = cluster.cli(&["get", "--stale", "written"]).expect(0);
    assert_eq!(read.stdout, "before", "the node still serves reads");
    disk.free();
    wait_until("the node accepts writes without a restart", || {
        cluster.cli(&["--timeout", "5s", "put", "written", "after"]).code == Some(0)
    });
    // A restart shows that the remains of failed writes are not a part of the log.
    cluster.kill_all();
    cluster.restart_all();
    let read = cluster.cli(&["get", "written"]).expect(0);
    assert_eq!(read.stdout, "after");
}
