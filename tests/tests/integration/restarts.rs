//! Clean restarts and lost quorums, as clients and operators see them.

use std::{
    os::unix::net::UnixDatagram,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use coracle_tests::{cluster::Cluster, http, wait::eventually_correct};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);

fn stop(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].signal("TERM");
    assert!(cluster.nodes[node].wait().success());
}

/// Like etcd's Go client, this one tries again only if it cannot connect.
#[test]
fn restarting_member_fails_no_write() {
    let mut cluster = Cluster::start(&["--etcd"]);
    for node in 0..3 {
        stop(&mut cluster, node);
        let (endpoint, deadline) = (cluster.nodes[node].endpoint(), Instant::now() + TIMEOUT);
        thread::scope(|scope| {
            scope.spawn(|| {
                // Without a pause, so that the first request arrives as soon as the port is open.
                let response = loop {
                    match http::request(&endpoint, "POST", "/v3/kv/put", r#"{"key": "YQ=="}"#) {
                        Ok(response) => break response,
                        Err(error) => assert!(Instant::now() < deadline, "{error}"),
                    }
                };
                assert_eq!(response.status, 200, "{}", response.body);
            });
            cluster.nodes[node].start();
            cluster.nodes[node].expect_ready();
        });
    }
}

#[test]
fn member_is_ready_for_its_service_manager_once_it_has_caught_up_or_finds_no_leader() {
    let mut cluster = Cluster::start(&[]);
    let socket = cluster.folder().join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let start = |cluster: &mut Cluster| {
        cluster.nodes[0].start();
        let mut message = [0; 64];
        while manager.recv(&mut message).map(|len| &message[..len] != b"READY=1").unwrap() {}
    };
    stop(&mut cluster, 0);
    cluster.cli(&["put", "key", "missed"]).expect(0);
    cluster.nodes[0].variables.push(("NOTIFY_SOCKET".to_owned(), socket.display().to_string()));
    start(&mut cluster);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    assert_eq!(cluster.cli_at(0, &["get", "--stale", "key"]).expect(0).stdout, "missed");
    cluster.nodes[0].wait_for_log("lost the quorum");

    stop(&mut cluster, 0);
    start(&mut cluster);
    assert_eq!(cluster.status(0)["leader"], json!(null));
}

#[test]
fn leader_moves_to_the_node_with_a_priority_and_all_nodes_report_their_timing() {
    let cluster =
        Cluster::configured(3, &[], |nodes| nodes[2].extra.extend(["--leader-priority", "1"].map(str::to_owned)));
    cluster.cli(&["transfer", &cluster.id(0)]);
    eventually_correct("the preferred node leads, and each node has measured the others", || {
        let statuses = cluster.statuses();
        let is_measured = |peer: &serde_json::Value| peer["round_trip_ms"].is_f64() && peer["clock_skew_ms"].is_f64();
        let measured =
            statuses.iter().filter_map(|status| status["peers"].as_array()).flatten().filter(|peer| is_measured(peer));
        if measured.count() == 6 && cluster.is_leader(2) { Ok(()) } else { Err(format!("{statuses:?}")) }
    });
    let table = cluster.cli(&["status"]).expect(0).stdout;
    assert!(table.contains(": sync ") && table.contains(": round trip "), "{table}");
}

/// Version 0.1.4 stops at every start on the fixture's directory, when it applies a reverse clear. It received one
/// `MSET` for each series below, `coracle snapshot`, and `coracle clear --prefix series/ --reverse --limit 2000`, and
/// was then restarted three times.
#[tokio::test]
async fn sled_node_that_is_stuck_on_a_reverse_read_starts_with_all_its_data() {
    let folder = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/0.1.4/sled-stuck.tar.gz");
    assert!(Command::new("tar").args(["-xzf", archive, "-C"]).arg(folder.path()).status().unwrap().success());
    let cluster = Cluster::configured(1, &[], |nodes| {
        nodes[0].peers.clear();
        nodes[0].storage = Some(format!("sled:{}", folder.path().join("data").display()));
    });
    let mut expected = Vec::new();
    for series in 0..30 {
        for number in -60 - series..30 {
            let key = [format!("series/{series:02}/").as_bytes(), &(number ^ i64::MIN).to_be_bytes()].concat();
            expected.push((key.into(), format!("{series}:{number}").into()));
        }
    }
    expected.truncate(expected.len() - 2000);
    let db = cluster.level();
    assert!(db.prefix("series/").collect_all().await.unwrap() == expected);
    expected.reverse();
    assert!(db.prefix("series/").reverse().collect_all().await.unwrap() == expected);
    db.put("after", "1").await.unwrap();
}
