//! Expiry across leader changes and restarts, and on a node whose clock is an hour ahead of the others (C27).

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use coracle_tests::{
    binary::binary,
    cli::coracle,
    cluster::Cluster,
    scope::skip,
    wait::{eventually, eventually_correct, wait_until},
};
use serde_json::Value;

/// Node with the other clock.
const AHEAD: usize = 2;

/// Returns a command line that runs a program with the other clock.
fn clock_command() -> Result<String, String> {
    let own = fs::read_link("/proc/self/ns/time").map_err(|error| format!("no time namespaces: {error}"))?;
    // Users other than root need a user namespace, too.
    let commands =
        ["", "--map-root-user "].map(|options| format!("unshare {options}--time --monotonic 3600 --boottime 3600"));
    let is_supported = |command: &String| {
        let shell = Command::new("sh").args(["-c", &format!("{command} readlink /proc/self/ns/time")]).output();
        // Older kernels change the clock only of the program's children.
        shell.is_ok_and(|output| {
            output.status.success() && output.stdout.trim_ascii() != own.as_os_str().as_encoded_bytes()
        })
    };
    commands.into_iter().find(is_supported).ok_or_else(|| "`unshare --time` has no effect or is not allowed".to_owned())
}

/// Creates a script that runs the binary under test by `command`.
///
/// Another process writes the file. The system runs no file that is open for writing, and a process that another test
/// starts meanwhile would inherit the open file.
pub(crate) fn create_script(script: &Path, command: &str) {
    let text = format!("#!/bin/sh\nexec {command} '{}' \"$@\"\n", binary().display());
    let write = ["-c", "printf %s \"$1\" >\"$0\" && chmod +x \"$0\""];
    let written = Command::new("sh").args(write).arg(script).arg(text).stdin(Stdio::null()).status().unwrap();
    assert!(written.success(), "{written}");
}

/// Transfers leadership to a node.
pub(crate) fn make_leader(cluster: &Cluster, node: usize) {
    let id = cluster.id(node);
    eventually("the node is the leader", || {
        if cluster.leader() == node { Ok(()) } else { Err(format!("{:?}", cluster.cli(&["transfer", &id]))) }
    });
}

/// Sets a key with a short time to live, and waits until it expires.
fn let_key_expire(cluster: &Cluster, key: &str) {
    cluster.cli(&["put", key, "x", "--ttl", "200ms"]).expect(0);
    wait_until_expired(cluster, key);
}

fn wait_until_expired(cluster: &Cluster, key: &str) {
    eventually_correct("the key expires", || match cluster.cli(&["ttl", key]) {
        output if output.code == Some(1) => Ok(()),
        output => Err(format!("{output:?}")),
    });
}

#[test]
fn c27_leader_whose_clock_is_an_hour_ahead_expires_nothing_early() {
    let command = match clock_command() {
        Ok(command) => command,
        Err(missing) => return skip("time-namespaces", &missing),
    };
    let cluster = Cluster::configured(3, &[], |nodes| {
        let script = nodes[AHEAD].data.with_extension("sh");
        create_script(&script, &command);
        nodes[AHEAD].program = Some(script);
    });
    eventually("the cluster supports expiry", || match cluster.cli(&["count"]) {
        output if output.code == Some(0) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    make_leader(&cluster, 0);
    // Both times are much shorter than the difference of the clocks, and longer than the test takes on any machine.
    cluster.cli(&["put", "kept", "x", "--ttl", "10m"]).expect(0);
    let lease = cluster.cli(&["lease", "grant", "10m"]).expect(0).stdout.trim().to_owned();
    cluster.cli(&["put", "leased", "x", "--lease", &lease]).expect(0);
    cluster.cli(&["put", "short", "x", "--ttl", "2s"]).expect(0);

    make_leader(&cluster, AHEAD);
    wait_until_expired(&cluster, "short");
    let_key_expire(&cluster, "ahead");
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "kept\nleased\n");

    // The time continues with a clock that is an hour behind the last one.
    make_leader(&cluster, 0);
    let_key_expire(&cluster, "behind");
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "kept\nleased\n");
}

/// Returns how much of the hour of the key `lock` has passed, according to `node`.
fn elapsed(cluster: &Cluster, node: usize) -> Duration {
    eventually_correct("the node reports the time to live", || {
        let output = cluster.cli_at(node, &["ttl", "lock", "--json"]);
        let reply: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let millis = reply["ttl_ms"].as_u64().ok_or_else(|| format!("{output:?}"))?;
        Ok(Duration::from_secs(3600).saturating_sub(Duration::from_millis(millis)))
    })
}

/// Lets time pass without writes, and checks that `interrupt` does not give that time back to a key.
fn check_time_is_kept(cluster: &mut Cluster, interrupt: impl FnOnce(&mut Cluster)) {
    let (leader, goal) = (cluster.leader(), elapsed(cluster, cluster.leader()) + Duration::from_secs(3));
    wait_until("three seconds pass", || elapsed(cluster, leader) >= goal);
    interrupt(cluster);
    // The write puts the new leader's time into the log.
    eventually("a write succeeds", || match cluster.cli(&["put", "other", "x"]) {
        output if output.code == Some(0) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    for node in 0..cluster.nodes.len() {
        let kept = elapsed(cluster, node);
        assert!(kept + Duration::from_secs(1) >= goal, "node {node} has {kept:?} of {goal:?}");
    }
}

fn cluster_with_lock(nodes: usize) -> Cluster {
    let cluster = Cluster::with_nodes(nodes, &[]);
    eventually("the cluster supports expiry", || match cluster.cli(&["put", "lock", "x", "--ttl", "1h"]) {
        output if output.code == Some(0) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    cluster
}

fn restart_cleanly(cluster: &mut Cluster) {
    cluster.nodes.iter().for_each(|node| node.signal("TERM"));
    cluster.nodes.iter_mut().for_each(|node| assert!(node.wait().success()));
    cluster.restart_all();
}

#[test]
fn c27_time_to_live_continues_after_a_leader_crash_and_a_clean_restart() {
    let mut cluster = cluster_with_lock(3);
    check_time_is_kept(&mut cluster, |cluster| {
        let leader = cluster.leader();
        let node = &mut cluster.nodes[leader];
        node.kill();
        node.wait();
        node.start();
        node.expect_ready();
    });
    check_time_is_kept(&mut cluster, restart_cleanly);
}

#[test]
fn c27_time_to_live_continues_after_a_clean_restart_of_a_single_node() {
    check_time_is_kept(&mut cluster_with_lock(1), restart_cleanly);
}

#[test]
fn c41_keys_expire_during_an_outage_and_in_a_backup_but_leases_do_not() {
    // With several nodes, the round trips on an overloaded machine would make the outage's length uncertain.
    let mut cluster = cluster_with_lock(1);
    let lease = cluster.cli(&["lease", "grant", "10m"]).expect(0).stdout.trim().to_owned();
    cluster.cli(&["put", "leased", "x", "--lease", &lease]).expect(0);
    let backup = cluster.folder().join("backup").display().to_string();
    cluster.cli(&["put", "token", "x", "--ttl", "3s"]).expect(0);
    let expired_at = Instant::now() + Duration::from_secs(4);
    cluster.cli(&["backup", &backup]).expect(0);
    cluster.kill_all();
    wait_until("the key's TTL passes", || Instant::now() > expired_at);

    let first_read = |cluster: &Cluster| {
        eventually("a read succeeds", || match cluster.cli(&["scan", "--keys"]) {
            output if output.code == Some(0) => Ok(output.stdout),
            output => Err(format!("{output:?}")),
        })
    };
    cluster.restart_all();
    assert_eq!(first_read(&cluster), "leased\nlock\n");

    cluster.cli(&["restore", &backup, "--only", "token"]).expect(0);
    cluster.cli(&["get", "token"]).expect(1);

    let mut restored = Cluster::with_nodes(1, &[]);
    restored.kill_all();
    restored.wipe(0);
    coracle(["restore", &backup, "--storage", &format!("file:{}", restored.nodes[0].data.display())]).expect(0);
    restored.restart_all();
    assert_eq!(first_read(&restored), "leased\nlock\n");
}
