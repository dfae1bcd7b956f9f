//! Replica comparison with real processes: a replica whose data was changed behind its back is found and rebuilt (C29).

use std::fs;

use coracle::{open_store, storage::KvOp};
use coracle_tests::{
    cluster::Cluster,
    files::wait_until_unlocked,
    http,
    prometheus::Prometheus,
    release::V0_1_4,
    scope::skip,
    wait::{eventually, wait_until},
};
use serde_json::{Value, json};

use crate::redis_clients;

/// Adds a key to one replica through the storage layer, so that all checksums stay valid.
fn diverge(cluster: &mut Cluster, node: usize) {
    let node = &mut cluster.nodes[node];
    node.signal("TERM");
    assert!(node.wait().success());
    let store = open_store(&format!("file:{}", node.data.display()).parse().unwrap()).unwrap();
    let group = *store.identity().unwrap().unwrap().clusters.keys().next().unwrap();
    let kv = store.kv(group).unwrap();
    let row = KvOp::Put("dstray".into(), b"\x02\x01\x01\x01value"[..].into());
    kv.write(vec![row], kv.applied().unwrap().unwrap()).unwrap();
    kv.flush().unwrap();
    drop((kv, store));
    wait_until_unlocked(&node.data);
    node.start();
    node.expect_ready();
}

/// Runs `coracle verify` until it gives this verdict. On a busy machine, a replica may miss a comparison.
fn verify(cluster: &Cluster, verdict: &str, code: i32) -> Value {
    eventually(verdict, || {
        let output = cluster.cli(&["verify", "--json"]);
        let found = serde_json::from_str::<Value>(&output.stdout).unwrap_or_default();
        if found["verdict"] == verdict && output.code == Some(code) { Ok(found) } else { Err(format!("{output:?}")) }
    })
}

/// Returns the nodes that have set data aside.
fn rebuilt(cluster: &Cluster) -> Vec<usize> {
    let has_aside = |node: &usize| {
        let mut files = fs::read_dir(&cluster.nodes[*node].data).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("state.diverged"))
    };
    (0..cluster.nodes.len()).filter(has_aside).collect()
}

#[test]
fn c29_first_comparison_only_raises_an_alarm_until_the_operator_trusts_the_majority() {
    let mut cluster = Cluster::start(&["--verify-interval", "off", "--http", "127.0.0.1:0", "--etcd"]);
    cluster.cli(&["put", "a", "boat"]).expect(0);
    let id = cluster.id(2);
    diverge(&mut cluster, 2);
    // The replica must not come back from this snapshot.
    wait_until("the replica takes a snapshot", || cluster.cli(&["snapshot", &id]).code == Some(0));

    assert_eq!(verify(&cluster, "unconfirmed", 65)["diverged"], json!([id]));
    let again = cluster.cli(&["verify"]).expect(65).stderr_has(&["replicas have diverged", &id]);
    assert!(again.stdout.contains("agrees"), "{again:?}");
    wait_until("the status, the metrics and the log show the alarm", || {
        cluster.cli(&["status"]).stdout.contains(&format!("Alarm: replicas have diverged: {id}"))
            && http::get(&http::address_of(&cluster.nodes[0]), "/metrics").contains("coracle_diverged_replicas 1")
            && cluster.nodes[0].log().contains("replicas have diverged")
    });
    http::wait_for_etcd_health(&cluster.nodes[0], "ALARM CORRUPT");
    let targets = [http::address_of(&cluster.nodes[0])];
    match Prometheus::start(&targets) {
        Ok(prometheus) => prometheus.wait_for("CoracleReplicasDiverged", &targets[0]),
        Err(missing) => skip("prometheus", &missing),
    }
    assert_eq!(rebuilt(&cluster), [0; 0]);

    wait_until("the replica sets its data aside", || {
        cluster.cli(&["verify", "--trust-majority"]);
        cluster.nodes[2].log().contains("differs from a majority")
    });
    assert_eq!(verify(&cluster, "agreed", 0)["diverged"], json!([]));
    assert_eq!(rebuilt(&cluster), [2]);
    http::wait_for_etcd_health(&cluster.nodes[0], "");
    assert!(!cluster.nodes[2].data.join("state.diverged.2").exists(), "one rebuild is enough");
    let snapshots = coracle_tests::files::list(&cluster.nodes[2].data.join("snapshots"));
    assert!(!format!("{snapshots:?}").contains(".damaged"), "a salvage would use the diverged snapshot");
    assert_eq!(cluster.id(2), id, "the node keeps its identity");
    cluster.cli(&["get", "stray"]).expect(1);

    cluster.nodes[2].kill();
    let incomplete = verify(&cluster, "incomplete", 69);
    let absent = incomplete["replicas"].as_array().unwrap().iter().find(|replica| replica["id"] == *id).unwrap();
    assert_eq!((&absent["result"], &incomplete["diverged"]), (&json!("missing"), &json!([])));
}

#[test]
fn c29_periodic_comparison_rebuilds_a_diverged_replica_without_an_operator() {
    let mut cluster = Cluster::start(&["--verify-interval", "300ms"]);
    cluster.cli(&["put", "a", "boat"]).expect(0);
    let has_agreed = |cluster: &Cluster| cluster.status(0)["comparison"]["verdict"] == "agreed";
    wait_until("the replicas agree", || has_agreed(&cluster));
    diverge(&mut cluster, 1);
    wait_until("the replica sets its data aside", || rebuilt(&cluster) == [1]);
    cluster.nodes[0].wait_for_log("replicas have diverged");
    wait_until("the replicas agree again", || has_agreed(&cluster));
    assert_eq!(rebuilt(&cluster), [1]);
    assert_eq!(cluster.cli(&["get", "a"]).expect(0).stdout, "boat");
}

#[test]
fn c26_replicas_of_0_1_4_agree_with_newer_ones() {
    let Some(previous) = V0_1_4.binary() else { return };
    let (cluster, addresses) = redis_clients::start(|nodes| nodes[2].program = Some(previous.clone()));
    for leader in [2, 0] {
        wait_until("the chosen node leads", || {
            cluster.cli(&["transfer", &cluster.id(leader)]);
            cluster.is_leader(leader)
        });
        for address in &addresses {
            let mut writes = redis::pipe();
            writes.hset("hash", address, leader).zadd("zset", address, leader).set_ex(address, leader, 100_000);
            let write = || writes.exec(&mut redis_clients::connect(address)?);
            eventually("the writes succeed", || write().map_err(|error| error.to_string()));
        }
        assert_eq!(verify(&cluster, "agreed", 0)["diverged"], json!([]));
    }
}
