//! Node names, readiness, and the alerts for partitions, backups, the quota and certificates.

use std::{
    fs,
    net::TcpStream,
    time::{Duration, UNIX_EPOCH},
};

use coracle::level::{
    KeyRange,
    store::{Kv, WatchSpec},
};
use coracle_tests::{
    certs,
    cluster::Cluster,
    http,
    network::Network,
    node::Node,
    ports,
    prometheus::Prometheus,
    scope::{require, skip},
    wait::{eventually, wait_until},
};
use serde_json::{Value, json};

use super::redis_clients;

fn metric(node: &Node, series: &str) -> Option<u64> {
    let metrics = http::get(&http::address_of(node), "/metrics");
    metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

fn wait_for_metric(node: &Node, series: &str, expected: u64) {
    eventually(series, || match metric(node, series) {
        Some(found) if found == expected => Ok(()),
        found => Err(format!("{found:?} instead of {expected}")),
    });
}

fn wait_for_readiness(node: &Node, status: u16, reason: &str) {
    eventually(reason, || {
        let response = http::request(&http::address_of(node), "GET", "/health/ready", "")?;
        if response.status == status && response.body.contains(reason) { Ok(()) } else { Err(format!("{response:?}")) }
    });
}

/// Gives a node an HTTP port that it keeps across restarts.
fn serve_http(node: &mut Node) {
    node.extra.extend(["--http".to_owned(), format!("127.0.0.1:{}", ports::free())]);
}

fn prometheus(cluster: &Cluster) -> Option<(Prometheus, Vec<String>)> {
    let targets: Vec<String> = cluster.nodes.iter().map(http::address_of).collect();
    let started = Prometheus::start(&targets).inspect_err(|missing| skip("prometheus", missing));
    Some((started.ok()?, targets))
}

fn back_up(cluster: &Cluster) {
    cluster.cli(&["backup", cluster.folder().join("backup").to_str().unwrap()]).expect(0);
}

#[test]
fn names_and_the_last_backup_outlive_restarts_and_a_lost_node() {
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        for (node, name) in nodes.iter_mut().zip(["twin", "twin", "oak"]) {
            node.extra.push(format!("--name={name}"));
        }
        nodes[1].extra.push("--log-format=json".to_owned());
    });
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    back_up(&cluster);
    let last_backup = eventually("all nodes have saved the names and the backup", || {
        let read = |node: usize| fs::read(cluster.nodes[node].data.join("members.json")).unwrap_or_default();
        let saved = [0, 1, 2].map(|node| serde_json::from_slice::<Value>(&read(node)).unwrap_or_default());
        let has_all = |it: &Value| *it == saved[0] && it["names"].as_object().is_some_and(|names| names.len() == 3);
        saved[0]["last_backup_ms"].as_u64().filter(|_| saved.iter().all(has_all)).ok_or(format!("{saved:?}"))
    });
    cluster.cli(&["leave", "twin"]).expect(2).stderr_has(&["ambiguous", &ids[0], &ids[1]]);
    cluster.cli(&["transfer", "willow"]).expect(2).stderr_has(&["no member"]);
    assert!(cluster.nodes[2].log().contains("Z oak "));
    let log = cluster.nodes[1].log();
    assert_eq!(
        serde_json::from_str::<Value>(log.lines().find(|it| it.starts_with('{')).unwrap()).unwrap()["node_name"],
        "twin"
    );

    cluster.kill_all();
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[..2].iter_mut().for_each(Node::expect_ready);
    cluster.leader_among(&[0, 1]);
    wait_until("the status shows the backup", || cluster.status(0)["last_backup_ms"] == last_backup);
    for command in ["status", "top", "members"] {
        wait_until(command, || cluster.cli(&[command]).stdout.contains(" oak"));
    }
    assert_eq!(cluster.cli(&["leave", "oak", "--json"]).expect(0).json()["id"], ids[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_follow_keys_leases_watches_and_connections() {
    let cluster = Cluster::with_nodes(1, &["--http", "127.0.0.1:0", "--redis", "127.0.0.1:0"]);
    let node = &cluster.nodes[0];
    let lease = cluster.cli(&["lease", "grant", "1h"]).expect(0).stdout;
    cluster.cli(&["put", "leased", "1", "--lease", lease.trim()]).expect(0);
    let mut redis = redis_clients::connect(&http::address(node, "redis")).unwrap();
    redis::cmd("SADD").arg(&["set", "a", "b", "c"]).exec(&mut redis).unwrap();
    let socket = TcpStream::connect(node.endpoint()).unwrap();
    let connections = |port: &str| format!("coracle_client_connections{{port=\"{port}\"}}");
    let counts = ["coracle_leases".to_owned(), connections("grpc"), connections("redis")];
    counts.iter().for_each(|series| wait_for_metric(node, series, 1));
    wait_for_metric(node, "coracle_keys", 2);
    wait_until("the status shows the keys", || cluster.status(0)["keys"] == 2);

    drop((redis, socket));
    cluster.cli(&["lease", "revoke", lease.trim()]).expect(0);
    counts.iter().for_each(|series| wait_for_metric(node, series, 0));
    wait_for_metric(node, "coracle_keys", 1);

    let (client, own) = (cluster.client_at(0), metric(node, "coracle_watches").unwrap());
    let mut changes = client.watch(WatchSpec { range: KeyRange::prefix("a"), after: None, values: false });
    let watching =
        tokio::spawn(async move { while std::future::poll_fn(|cx| changes.as_mut().poll_next(cx)).await.is_some() {} });
    wait_for_metric(node, "coracle_watches", own + 1);
    watching.abort();
    wait_for_metric(node, "coracle_watches", own);
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_fire_for_missing_backups_the_quota_and_a_cut_off_node() {
    require!(Network::can_isolate());
    let network = Network::default();
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        nodes.iter_mut().for_each(serve_http);
        redis_clients::put_behind(&network, nodes);
    });
    let Some((prometheus, targets)) = prometheus(&cluster) else { return };
    prometheus.wait_for("CoracleNoBackup", "");

    let follower = cluster.others(cluster.leader())[0];
    let node = &mut cluster.nodes[follower];
    node.kill();
    node.wait();
    let two_days_ago = UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(2 * 86_400);
    let notes = json!({ "names": {}, "last_backup_ms": two_days_ago.as_secs() * 1000 });
    fs::write(node.data.join("members.json"), notes.to_string()).unwrap();
    node.start();
    node.expect_ready();
    prometheus.wait_for("CoracleBackupOld", "");
    back_up(&cluster);
    prometheus.wait_for_none(&["CoracleNoBackup", "CoracleBackupOld", "CoracleNodeCutOff"]);

    cluster.cli(&["put", "k", &"v".repeat(1799)]).expect(0);
    cluster.cli(&["quota", "set", "2000B"]).expect(0);
    prometheus.wait_for("CoracleQuotaFilling", "");
    prometheus.wait_for_none(&["CoracleQuotaFull"]);
    cluster.cli(&["quota", "set", "1500B"]).expect(0);
    prometheus.wait_for("CoracleQuotaFull", "");
    cluster.nodes.iter().for_each(|node| wait_for_readiness(node, 200, "ok"));

    let node = &cluster.nodes[follower];
    network.isolate(node.peer_port, node.pid());
    prometheus.wait_for("CoracleNodeCutOff", &targets[follower]);
    wait_for_readiness(node, 503, "no leader");
}

#[test]
fn expiring_certificate_fires_alerts_and_fails_readiness_until_it_is_renewed() {
    let cluster = Cluster::configured(1, &[], |nodes| {
        let (folder, node) = (nodes[0].data.with_file_name("certs"), &mut nodes[0]);
        certs::create(&folder, &["127.0.0.1"]);
        certs::set_certificate(node, &folder, "127.0.0.1");
        node.use_tls();
        node.peers.clear();
        serve_http(node);
    });
    let Some((prometheus, targets)) = prometheus(&cluster) else { return };
    let (node, mut end) = (&cluster.nodes[0], 0);
    let mut renew = |seconds: u64| {
        // On a busy machine, a certificate can expire before the node has loaded it.
        let mut is_issued = false;
        wait_until("the node loads the certificate", || {
            let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
            if !is_issued || end < now {
                (is_issued, end) = (true, now + seconds);
                super::tls::issue(&cluster.folder().join("certs"), "127.0.0.1", end);
            }
            metric(node, "coracle_certificate_expiry_timestamp_seconds") == Some(end)
        });
    };
    renew(10 * 86_400);
    prometheus.wait_for("CoracleCertificateExpiresSoon", &targets[0]);
    prometheus.wait_for_none(&["CoracleCertificateExpiring", "CoracleNodeNotReady"]);
    wait_until("the status warns", || {
        cluster.cli(&["status"]).stdout.contains("certificate or CA expires within 10 days")
    });

    renew(2);
    wait_for_readiness(node, 503, "has expired");
    prometheus.wait_for("CoracleCertificateExpiring", &targets[0]);
    prometheus.wait_for("CoracleNodeNotReady", &targets[0]);

    renew(100 * 86_400);
    wait_for_readiness(node, 200, "ok");
    prometheus.wait_for_none(&["CoracleCertificateExpiresSoon", "CoracleCertificateExpiring"]);
}
