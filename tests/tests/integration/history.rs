//! The MVCC history through the CLI, and `coracle import etcd`, on clusters of real processes.

use coracle_tests::{
    cli::{CommandOutput, coracle},
    cluster::Cluster,
    node::Node,
    wait::eventually,
};
use serde_json::{Value, json};

fn succeeds(output: CommandOutput) -> Result<CommandOutput, String> {
    if output.code == Some(0) { Ok(output) } else { Err(format!("{output:?}")) }
}

fn latest(cluster: &Cluster) -> String {
    cluster.cli(&["history", "--json"]).expect(0).json()["latest_revision"].to_string()
}

#[test]
fn past_revisions_survive_a_restart_until_they_are_compacted() {
    let mut cluster = Cluster::start(&[]);
    eventually("history is enabled", || succeeds(cluster.cli(&["history", "enable"])));
    let revisions = ["old", "new"].map(|value| {
        cluster.cli(&["put", "key", value]).expect(0);
        latest(&cluster)
    });
    cluster.kill_all();
    cluster.restart_all();
    let read = ["get", "key", "--revision", &revisions[0]];
    assert_eq!(eventually("the past is read", || succeeds(cluster.cli(&read))).stdout, "old");
    cluster.cli(&["history", "compact", "1000000"]).expect(2).stderr_has(&["after the last change"]);
    cluster.cli(&["history", "compact", &revisions[1]]).expect(0);
    assert_ne!(cluster.cli(&read).code, Some(0));
    assert_eq!(cluster.cli(&["history", "disable"]).expect(0).stdout, "History is disabled\n");
}

#[test]
fn retention_keeps_the_limit_that_is_not_named() {
    let cluster = Cluster::with_nodes(1, &[]);
    let enable = |options: &[&str]| {
        let args = [&["history", "enable", "--json"], options].concat();
        let status = eventually("history is enabled", || succeeds(cluster.cli(&args))).json();
        json!([status["max_age_ms"], status["max_bytes"]])
    };
    assert_eq!(enable(&["--max-age", "2h"]), json!([7_200_000, 1 << 30]));
    assert_eq!(enable(&["--max-size", "2MiB"]), json!([7_200_000, 2 << 20]));
    assert_eq!(enable(&["--max-age", "3h"]), json!([10_800_000, 2 << 20]));
    assert_eq!(enable(&[]), json!([10_800_000, 2 << 20]));
}

#[test]
fn transactions_compare_read_ranges_and_nest() {
    let cluster = Cluster::start(&[]);
    eventually("a lease gets its ID", || succeeds(cluster.cli(&["lease", "grant", "1h", "--id", "700000"])));
    assert_ne!(cluster.cli(&["lease", "grant", "1h", "--id", "700000"]).stderr_has(&["already exists"]).code, Some(0));
    assert_eq!(cluster.cli(&["lease", "list", "--json"]).expect(0).json()["id"], 700_000);
    cluster.cli(&["put", "job/1", "a", "--lease", "700000"]).expect(0);
    let input = json!({
        "if": [{ "compare": { "prefix": "job/", "op": "<", "version": 2 } }],
        "then": [
            { "range": { "prefix": "job/" } },
            { "txn": { "if": [{ "compare": { "key": "job/1", "op": ">", "value": "b" } }], "else": [{ "delete": "job/1" }] } },
        ],
    });
    let results: Value = cluster.cli(&["txn", &input.to_string()]).expect(0).json()["results"].take();
    let record = &results[0]["records"][0];
    assert_eq!((&record["key"], &record["value"], &record["lease"]), (&json!("job/1"), &json!("a"), &json!(700_000)));
    assert_eq!((&results[1], &results[2]), (&json!(false), &json!(1)));
}

#[test]
fn import_keeps_revisions_versions_and_leases() {
    let source = Cluster::with_nodes(1, &["--etcd"]);
    eventually("a lease gets its ID", || succeeds(source.cli(&["lease", "grant", "1h", "--id", "700000"])));
    for value in ["a", "b"] {
        source.cli(&["put", "key", value, "--lease", "700000"]).expect(0);
    }
    let folder = tempfile::tempdir().unwrap();
    let mut node = Node::new("imported", folder.path());
    let data = folder.path().join("data");
    coracle(["import", "etcd", &source.endpoints(), "--storage", &format!("file:{}", data.display())]).expect(0);
    node.store_in_files(data, "");
    node.start();
    node.expect_ready();
    let read = |endpoints: &str| {
        let output =
            || succeeds(coracle(["--endpoints", endpoints, "txn", r#"{"then": [{"range": {"prefix": "key"}}]}"#]));
        eventually("the keys are read", output).json()
    };
    let (before, after) = (read(&source.endpoints()), read(&node.endpoint()));
    assert_eq!(before["results"][0]["records"][0]["version"], 2);
    assert_eq!(after["results"], before["results"]);
    assert!(after["revision"].as_u64() > before["revision"].as_u64());
}
