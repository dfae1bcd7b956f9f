//! Output and exit codes of commands on a cluster.

use std::time::Duration;

use coracle_tests::{cli::coracle, cluster::Cluster, proxy::Proxy, wait::wait_until};
use serde_json::json;

#[test]
fn commands_on_keys_work_on_leader_and_follower() {
    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    for node in [leader, cluster.others(leader)[0]] {
        let run = |args: &[&str]| cluster.cli_at(node, args);
        run(&["get", "absent"]).expect(1).stderr_has(&["key \"absent\" not found"]);
        run(&["put", "text", "hello"]).expect(0);
        assert_eq!(run(&["get", "text"]).expect(0).stdout, "hello");
        run(&["incr", "text"]).expect(77).stderr_has(&["\"text\"", "not a 64-bit decimal integer"]);
        assert_eq!(run(&["get", "text"]).expect(0).stdout, "hello", "the failed increment changes nothing");
        assert_eq!(run(&["incr", "number"]).expect(0).stdout, "1\n");
        assert_eq!(run(&["incr", "number", "41"]).expect(0).stdout, "42\n");
        assert_eq!(run(&["incr", "number", "-50"]).expect(0).stdout, "-8\n");
        run(&["put", "edge", "9223372036854775807"]).expect(0);
        run(&["incr", "edge"]).expect(77);
        assert_eq!(run(&["get", "edge"]).expect(0).stdout, "9223372036854775807");
        let found = run(&["get", "number", "--json"]).expect(0).json();
        assert_eq!((&found["value"], &found["version"]), (&json!("-8"), &json!(3)));
        for key in ["text", "number", "edge"] {
            run(&["del", key]).expect(0);
            run(&["get", key]).expect(1);
        }
        run(&["del", "text"]).expect(0);
        let absent = run(&["get", "text", "--json"]).expect(1);
        assert_eq!(absent.json()["value"], json!(null));
        assert_eq!(absent.stderr, "");
    }
}

#[test]
fn scan_respects_direction_bounds_and_limit() {
    let cluster = Cluster::start(&[]);
    let follower = cluster.others(cluster.leader())[0];
    for key in ["a/1", "a/2", "a/3", "b/1", "b/2"] {
        cluster.cli(&["put", key, &format!("value of {key}")]).expect(0);
    }
    let scan = |args: &[&str]| {
        let all = cluster.cli(&[&["scan", "--keys"], args].concat()).expect(0).stdout;
        assert_eq!(cluster.cli_at(follower, &[&["scan", "--keys"], args].concat()).expect(0).stdout, all);
        all.lines().map(str::to_owned).collect::<Vec<String>>()
    };
    assert_eq!(scan(&[]), ["a/1", "a/2", "a/3", "b/1", "b/2"]);
    assert_eq!(scan(&["--reverse"]), ["b/2", "b/1", "a/3", "a/2", "a/1"]);
    assert_eq!(scan(&["--prefix", "a/"]), ["a/1", "a/2", "a/3"]);
    assert_eq!(scan(&["--prefix", "a/", "--reverse", "--limit", "2"]), ["a/3", "a/2"]);
    assert_eq!(scan(&["--from", "a/2", "--to", "b/2"]), ["a/2", "a/3", "b/1"]);
    assert_eq!(scan(&["--from", "a/2", "--to", "b/2", "--reverse"]), ["b/1", "a/3", "a/2"]);
    assert_eq!(scan(&["--limit", "1"]), ["a/1"]);
    assert!(scan(&["--limit", "0"]).is_empty() && scan(&["--prefix", "c"]).is_empty());
    assert_eq!(cluster.cli(&["scan", "--limit", "1"]).expect(0).stdout, "a/1\tvalue of a/1\n");
    let json = cluster.cli(&["scan", "--limit", "1", "--json"]).expect(0).json();
    assert_eq!(json, json!({ "key": "a/1", "value": "value of a/1" }));
    cluster.cli(&["scan", "--prefix", "a", "--from", "b"]).expect(2).stderr_has(&["--prefix"]);
}

#[test]
fn status_includes_nodes_that_are_down() {
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let down = cluster.others(leader)[0];
    cluster.nodes[down].kill();
    cluster.nodes[down].wait();
    let statuses = cluster.statuses();
    assert_eq!(statuses.len(), 3);
    for (node, status) in statuses.iter().enumerate() {
        assert_eq!(status["endpoint"], json!(cluster.nodes[node].endpoint()));
        assert_eq!(status["up"], json!(node != down), "{status}");
    }
    let status = &statuses[leader];
    // The temporary directory may be a tmpfs.
    let durability = coracle::storage::files::durability(cluster.folder()).unwrap().to_string();
    assert_eq!((&status["storage"], &status["durability"]), (&json!("file"), &json!(durability)));
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3));
    assert!(status["format"].as_u64().is_some_and(|format| format > 0), "{status}");
    let table = cluster.cli(&["status"]).expect(0).stdout;
    assert!(["leader", "unreachable", "Cluster format: "].iter().all(|part| table.contains(part)), "{table}");
    cluster.cli_at(down, &["--timeout", "1s", "status"]).expect(69).stderr_has(&["no node responded at"]);
}

#[test]
fn command_at_the_port_for_peers_ends_at_once() {
    let cluster = Cluster::with_nodes(1, &[]);
    let endpoint = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    // The test does not wait for this timeout.
    coracle(["--endpoints", &endpoint, "--timeout", "1h", "put", "key", "value"])
        .expect(70)
        .stderr_has(&["check that this is a Coracle node's client address"]);
}

#[test]
fn commands_fail_within_the_timeout_without_a_majority() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    let last = cluster.leader();
    for node in cluster.others(last) {
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
    }
    // An idle leader needs a moment to notice that it has no majority. Reads always need one.
    for args in [&["get", "key"][..], &["scan"], &["dump"], &["put", "key", "other"], &["incr", "number"]] {
        let output =
            cluster.cli(&[&["--timeout", "1s"], args].concat()).expect(69).stderr_has(&["A majority of the nodes"]);
        assert!(output.duration < Duration::from_secs(6), "{output:#?}");
    }
    assert_eq!(cluster.cli(&["get", "--stale", "key"]).expect(0).stdout, "value");
    cluster.nodes[last].kill();
    cluster.nodes[last].wait();
    cluster.cli(&["--timeout", "1s", "get", "key"]).expect(69);
    cluster.restart_all();
    assert_eq!(cluster.cli(&["get", "key"]).expect(0).stdout, "value");
    cluster.cli(&["get", "number"]).expect(1);
}

#[test]
fn write_with_an_unknown_outcome_exits_with_75() {
    const KEY: &str = "a key with a unique text";
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let proxy = Proxy::to(cluster.nodes[leader].api_port).unwrap();
    proxy.hold_requests(KEY);
    let endpoint = proxy.endpoint();
    let put = std::thread::spawn(move || coracle(["--endpoints", &endpoint, "--timeout", "3s", "put", KEY, "value"]));
    // The session is open at this point, so that the write itself loses its majority.
    wait_until("the proxy holds back the request", || proxy.has_held());
    for node in cluster.others(leader) {
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
    }
    proxy.release();
    let output = put.join().unwrap().expect(75).stderr_has(&["outcome is unknown", "read the key before retrying"]);
    assert!(output.duration < Duration::from_secs(8), "{output:#?}");
    // The old leader has appended the write, and may still commit it. Both outcomes are allowed, but not a part of the
    // write.
    for node in cluster.others(leader) {
        cluster.nodes[node].start();
        cluster.nodes[node].expect_ready();
    }
    let found = cluster.cli(&["get", KEY]);
    match found.code {
        Some(0) => assert_eq!(found.stdout, "value"),
        _ => drop(found.expect(1)),
    }
}
