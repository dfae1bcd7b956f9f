//! Conditional writes, keys that expire, leases and watches on a cluster of real processes.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, Command},
    sync::Arc,
};

use coracle::level::{Level, Prefix};
use coracle_tests::{
    binary::binary,
    cli::{CommandOutput, coracle_with},
    cluster::Cluster,
    process::signal,
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

/// Starts three nodes, and waits until the cluster has the format that the operations need.
fn start() -> Cluster {
    let cluster = Cluster::start(&[]);
    eventually("the cluster counts keys", || succeeds(cluster.cli(&["count"])));
    cluster
}

fn succeeds(output: CommandOutput) -> Result<CommandOutput, String> {
    if output.code == Some(0) { Ok(output) } else { Err(format!("{output:?}")) }
}

#[test]
fn conditional_put_writes_only_if_its_condition_holds() {
    let cluster = start();
    cluster.cli(&["put", "code", "1", "--if-absent"]).expect(0);
    cluster.cli(&["put", "code", "2", "--if-absent"]).expect(3).stderr_has(&["key \"code\" already exists"]);
    cluster.cli(&["put", "code", "2", "--if-value", "1"]).expect(0);
    cluster.cli(&["put", "code", "3", "--if-value", "1"]).expect(3).stderr_has(&["expected value"]);
    assert_eq!(cluster.cli(&["get", "code"]).expect(0).stdout, "2");

    let endpoints = cluster.endpoints();
    let txn = |input: Value| coracle_with(["--endpoints", &endpoints, "txn"], input.to_string().as_bytes());
    let claim = json!({
        "if": [{ "absent": "lock" }],
        "then": [{ "put": { "key": "lock", "value": "me" } }, { "increment": { "key": "n", "by": 1 } }],
        "else": [{ "get": "lock" }],
    });
    let claimed = txn(claim.clone()).expect(0).json();
    assert_eq!((&claimed["held"], &claimed["results"]), (&json!(true), &json!([null, 1])));
    let rejected = txn(claim).expect(3).json();
    assert_eq!((&rejected["held"], &rejected["results"][0]["value"]), (&json!(false), &json!("me")));

    assert_eq!(cluster.cli(&["count"]).expect(0).stdout, "3\n");
    assert_eq!(cluster.cli(&["clear", "--from", "l"]).expect(0).stdout, "2\n");
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "code\n");
}

#[test]
fn keys_end_with_their_time_to_live_or_their_lease() {
    let cluster = start();
    cluster.cli(&["put", "short", "x", "--ttl", "300ms"]).expect(0);
    cluster.cli(&["put", "long", "x", "--ttl", "1h"]).expect(0);
    cluster.cli(&["put", "forever", "x"]).expect(0);
    eventually("the key expires", || match cluster.cli(&["ttl", "short"]) {
        output if output.code == Some(1) => Ok(()),
        output => Err(format!("{output:?}")),
    });
    assert!(cluster.cli(&["ttl", "long"]).expect(0).stdout.ends_with("ms\n"));
    assert_eq!(cluster.cli(&["ttl", "forever"]).expect(0).stdout, "never\n");

    let lease = cluster.cli(&["lease", "grant", "1h"]).expect(0).stdout.trim().to_owned();
    for key in ["a", "b"] {
        cluster.cli(&["put", key, "x", "--lease", &lease]).expect(0);
    }
    assert_eq!(cluster.cli(&["lease", "keep-alive", "--once", &lease]).expect(0).stdout, "");
    assert_eq!(cluster.cli(&["lease", "show", &lease, "--json"]).expect(0).json()["keys"], json!(["a", "b"]));
    assert_eq!(cluster.cli(&["lease", "revoke", &lease]).expect(0).stdout, "2\n");
    cluster.cli(&["put", "a", "x", "--lease", &lease]).expect(1).stderr_has(&["expired"]);
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "forever\nlong\n");
}

/// Process of `coracle lease keep-alive`, which is killed when this is dropped.
struct KeepAlive(Child);

impl KeepAlive {
    /// Starts the command, with its output in a file. Waits until it has renewed the lease `count` times.
    fn start(cluster: &Cluster, lease: &str, output: &Path, count: usize) -> KeepAlive {
        let mut command = Command::new(binary());
        command.args(["--endpoints", &cluster.endpoints(), "lease", "keep-alive", lease]);
        let file = File::create(output).unwrap();
        let keep_alive = KeepAlive(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
        let renewed = format!("lease {lease} renewed for 6000ms\n");
        eventually("the lease is renewed", || match fs::read_to_string(output).unwrap() {
            text if text.matches(&renewed).count() >= count => Ok(()),
            text => Err(text),
        });
        keep_alive
    }

    /// Waits for the exit code.
    fn wait(&mut self) -> Option<i32> {
        eventually("the command ends", || self.0.try_wait().unwrap().ok_or_else(|| "it runs".to_owned())).code()
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn lease_is_renewed_until_the_command_is_interrupted_or_the_lease_has_ended() {
    let cluster = Cluster::with_nodes(1, &[]);
    let granted = eventually("the cluster grants a lease", || succeeds(cluster.cli(&["lease", "grant", "6s"])));
    let (lease, output) = (granted.stdout.trim(), cluster.folder().join("renewals"));

    let mut interrupted = KeepAlive::start(&cluster, lease, &output, 2);
    signal(interrupted.0.id(), "INT").unwrap();
    assert_eq!(interrupted.wait(), Some(0));

    let mut expired = KeepAlive::start(&cluster, lease, &output, 1);
    cluster.cli(&["lease", "revoke", lease]).expect(0);
    assert_eq!(expired.wait(), Some(1));
    let text = fs::read_to_string(&output).unwrap();
    assert!(text.contains(&format!("error: lease {lease} has expired")), "{text}");
    cluster.cli(&["lease", "keep-alive", "--once", lease]).expect(1).stderr_has(&["can no longer be renewed"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_through_a_follower_is_complete_although_the_leader_is_killed() {
    const WRITES: usize = 150;
    let mut cluster = start();
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    let mut watch = Level::new(Arc::new(cluster.client_at(follower))).watch(Prefix("key/")).await.unwrap();
    let level = cluster.level();
    let writes = tokio::spawn(async move {
        let mut revisions = Vec::new();
        for number in 0..WRITES {
            revisions.push(level.put(format!("key/{number}"), "v").await.unwrap());
            level.put("other", "v").await.unwrap();
        }
        revisions
    });
    let mut seen = Vec::new();
    while seen.len() < WRITES {
        // A skipped change looks like a timeout, and has to fail the comparison below.
        let Ok(next) = tokio::time::timeout(TIMEOUT, watch.next()).await else { break };
        seen.push(next.expect("the watch goes on").unwrap().revision);
        if seen.len() == WRITES / 4 {
            cluster.nodes[leader].kill();
        }
    }
    assert_eq!(seen, writes.await.unwrap());
}
