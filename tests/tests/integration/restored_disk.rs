//! Nodes with an old copy of their disk, or with damaged data, stop. The steps that they print bring them back.

use std::fs;

use coracle_tests::{
    cli::{coracle, printed_commands, shell},
    cluster::Cluster,
    files,
    wait::{eventually_correct, wait_until},
};
use serde_json::Value;

use crate::next_steps;

#[test]
fn restored_node_stops_and_returns_after_the_printed_steps() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "before", "1"]).expect(0);
    let leader = cluster.leader();
    let restored = cluster.others(leader)[0];
    let old = cluster.id(restored);
    let data = cluster.nodes[restored].data.clone();
    let copied = cluster.folder().join("copy");
    stop(&mut cluster, restored);
    files::copy_folder(&data, &copied);
    cluster.nodes[restored].start();
    cluster.nodes[restored].expect_ready();
    for round in 0..20 {
        cluster.cli(&["put", &format!("after-{round}"), "2"]).expect(0);
    }
    // Only a leader to which the node has acknowledged entries notices the loss. On a busy machine, another node may be
    // the leader by now. It notices the loss after the node has caught up once.
    let attempts = (0..20).position(|_| {
        wait_until_caught_up(&cluster, restored);
        let commit = cluster.status(restored)["commit"].as_u64().unwrap();
        stop(&mut cluster, restored);
        fs::remove_dir_all(&data).unwrap();
        files::copy_folder(&copied, &data);
        cluster.nodes[restored].start();
        stops_because_of_data(&mut cluster, restored, commit)
    });
    assert!(attempts.is_some(), "{}", cluster.nodes[restored].log_tail());
    let log = cluster.nodes[restored].log_since_start();
    assert!(log.contains("the log lost acknowledged entries") && !log.contains("Restart the node"), "{log}");
    // A supervisor's restart fails before the node can vote, and repeats the steps.
    let again = coracle(cluster.nodes[restored].arguments()).expect(65).stderr_has(&["lost-writes"]).stderr;
    assert!(coracle(["doctor", data.to_str().unwrap()]).expect(65).stdout.contains("has lost writes"));
    let endpoints = cluster.endpoints();
    next_steps::follow(&mut cluster.nodes[restored], &again, &endpoints);
    assert_ne!(cluster.id(restored), old);
    cluster.wait_for_voters(&[0, 1, 2]);
    eventually_correct("the new node has the earlier writes", || {
        let found = cluster.cli_at(restored, &["get", "--stale", "after-19"]);
        if found.stdout == "2" { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn damaged_node_without_peers_returns_after_the_printed_steps() {
    // The state is rebuilt from the log at each start, so that there is no other copy of the entry.
    let mut cluster = Cluster::configured(1, &[], |nodes| {
        let data = nodes[0].data.clone();
        nodes[0].store_in_files(data, "?state=memory");
    });
    cluster.cli(&["put", "before", "1"]).expect(0);
    cluster.cli(&["put", "key", "a value to be found in the log"]).expect(0);
    let data = cluster.nodes[0].data.clone();
    stop(&mut cluster, 0);
    let log = fs::read_dir(data.join("log")).unwrap().map(|file| file.unwrap().path());
    let segment = log.into_iter().find(|file| file.extension().is_some_and(|kind| kind == "segment")).unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(12).position(|window| window == b"a value to b").unwrap();
    bytes[at] = b'A';
    fs::write(&segment, bytes).unwrap();
    for _ in 0..2 {
        cluster.nodes[0].start();
        assert_eq!(cluster.nodes[0].wait().code(), Some(65), "{}", cluster.nodes[0].log_tail());
        let log = cluster.nodes[0].log_since_start();
        assert!(log.contains("Restarting will not help") && !log.contains("Restart the node"), "{log}");
    }
    let log = cluster.nodes[0].log_since_start();
    let [recover] = printed_commands(&log)[..] else { panic!("expected one command: {log}") };
    let endpoints = cluster.endpoints();
    let variables = [("CORACLE_ENDPOINTS", &endpoints[..])];
    // `coracle doctor` recommends the same command.
    let doctor = coracle(["doctor", &data.display().to_string()]).expect(65);
    assert!(printed_commands(&doctor.stdout).contains(&recover), "{doctor:?}");
    shell(recover, cluster.folder(), &variables, "no\n").expect(77).stderr_has(&["nothing was changed"]);
    shell(recover, cluster.folder(), &variables, "yes\n").expect(0);
    cluster.restart_all();
    assert_eq!(cluster.cli(&["get", "before"]).expect(0).stdout, "1");
    cluster.cli(&["get", "key"]).expect(1);
    cluster.cli(&["put", "key", "again"]).expect(0);
}

fn wait_until_caught_up(cluster: &Cluster, node: usize) {
    wait_until("the node has caught up", || {
        let others = cluster.others(node).into_iter().map(|other| cluster.status(other)["commit"].as_u64());
        cluster.status(node)["commit"].as_u64() >= others.max().flatten()
    });
}

/// Waits until the node has stopped because of its data, or has caught up to `commit` without noticing the loss.
/// Returns whether it has stopped.
fn stops_because_of_data(cluster: &mut Cluster, node: usize, commit: u64) -> bool {
    eventually_correct("the node stops or catches up", || {
        if let Some(status) = cluster.nodes[node].exit_status() {
            assert_eq!(status.code(), Some(65), "{}", cluster.nodes[node].log_tail());
            return Ok(true);
        }
        // A stale read would not do: if the node stops meanwhile, the client fails over to another member.
        let found = cluster.cli_at(node, &["status", "--json", "--timeout", "500ms"]);
        let status = serde_json::from_str::<Value>(&found.stdout).unwrap_or_default();
        if status[0]["commit"].as_u64() >= Some(commit) { Ok(false) } else { Err(format!("{found:?}")) }
    })
}

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].signal("TERM");
    assert!(cluster.nodes[node].wait().success());
}
