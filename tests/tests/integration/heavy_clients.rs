//! Tests for the reports on heavy clients, and for the log traffic of idle ones.

use coracle_tests::{
    cluster::Cluster,
    http,
    scope::{is_linux, require},
    wait::wait_until,
};

use crate::redis_clients;

const PORTS: [&str; 4] = ["--http", "127.0.0.1:0", "--redis", "127.0.0.1:0"];

#[test]
fn top_and_the_log_name_a_heavy_connection() {
    let cluster = Cluster::with_nodes(1, &PORTS);
    let node = &cluster.nodes[0];
    let mut redis = redis_clients::connect(&http::address(node, "redis")).unwrap();
    let script = "local t = redis.call('TIME')[1] while redis.call('TIME')[1] - t < 2 do end";
    // The script may also end at its time limit.
    let _ = redis::cmd("EVAL").arg(script).arg(0).exec(&mut redis);
    wait_until("the script is logged", || {
        node.log_since_start().lines().any(|line| line.contains("slow request") && line.contains("eval"))
    });
    redis::cmd("MULTI").exec(&mut redis).unwrap();
    redis::cmd("SET").arg("key").arg(vec![0_u8; 1 << 20]).exec(&mut redis).unwrap();
    wait_until("the connection is listed", || {
        let nodes = cluster.cli(&["top", "--json"]).expect(0).json();
        let mut clients = nodes[0]["clients"]["heaviest"].as_array().into_iter().flatten();
        clients.any(|client| client["port"] == "Redis" && client["memory_bytes"].as_u64() > Some(1 << 20))
    });
}

#[test]
fn c34_polls_of_an_empty_queue_write_nothing() {
    const POLLS: u64 = 30;
    let cluster = Cluster::with_nodes(3, &PORTS);
    let commit_index = || (0..3).map(|node| cluster.status(node)["commit"].as_u64().unwrap()).max().unwrap();
    for node in &cluster.nodes {
        let mut redis = redis_clients::connect(&http::address(node, "redis")).unwrap();
        wait_until("the node runs procedures", || redis::cmd("LPOP").arg("jobs").exec(&mut redis).is_ok());
        wait_until("a round of polls passes without entries", || {
            let before = commit_index();
            for _ in 0..POLLS {
                let popped: Option<(String, String)> =
                    redis::cmd("BRPOP").arg("jobs").arg(0.01).query(&mut redis).unwrap();
                assert_eq!(popped, None);
            }
            commit_index() - before < POLLS / 3
        });
    }
}

#[test]
fn node_with_little_memory_uses_no_huge_pages_and_returns_freed_memory_early() {
    require!(is_linux("the test reads /proc"));
    let cluster = Cluster::with_nodes(1, &["--client-memory", "512MiB"]);
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.nodes[0].pid())).unwrap();
    assert!(!status.contains("THP_enabled:\t1"), "{status}");
    let environment = std::fs::read(format!("/proc/{}/environ", cluster.nodes[0].pid())).unwrap();
    assert!(String::from_utf8_lossy(&environment).contains("MIMALLOC_PURGE_DELAY="));
}
