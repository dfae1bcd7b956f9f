//! Nodes join and leave while clients write.

use coracle_tests::{
    cluster::Cluster,
    load::Load,
    proxy::Proxy,
    state,
    wait::{eventually, eventually_correct},
};

const WRITERS: usize = 3;

/// Starts a node on an empty directory, which asks these members to add it.
fn start_to_join(cluster: &mut Cluster, node: usize, members: &[usize]) {
    let addresses = cluster.addresses(members);
    cluster.nodes[node].peers.clear();
    cluster.nodes[node].extra = vec!["--join".to_owned(), addresses];
    cluster.nodes[node].start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c16_writes_take_effect_once_while_a_cluster_grows_to_five_and_shrinks_to_three() {
    let mut cluster = Cluster::start(&[]);
    let (standby, joining) = (cluster.add(&["--standby"]), cluster.add(&[]));
    let loads: Vec<Load> = (0..WRITERS).map(|n| Load::start(cluster.level(), &format!("sum/{n}"))).collect();
    let wait_for_progress = || loads.iter().for_each(Load::wait_for_progress);
    wait_for_progress();
    // One node waits for `coracle join`, and the other one asks for its membership itself.
    cluster.nodes[standby].start();
    let joined = cluster.cli(&["join", &cluster.nodes[standby].address()]).expect(0);
    cluster.nodes[standby].expect_ready();
    assert_eq!(joined.stdout, format!("node {} is a voter\n", cluster.id(standby)));
    wait_for_progress();
    start_to_join(&mut cluster, joining, &[0, standby]);
    cluster.nodes[joining].expect_ready();
    cluster.wait_for_voters(&[0, 1, 2, 3, 4]);
    wait_for_progress();
    // First the leader is removed, and then a follower.
    let mut remaining: Vec<usize> = (0..5).collect();
    for round in 0..2 {
        let leader = cluster.leader_among(&remaining);
        let removed = if round == 0 { leader } else { *remaining.iter().find(|node| **node != leader).unwrap() };
        let id = cluster.id(removed);
        let output = cluster.cli(&["leave", &id[..8]]).expect(0);
        assert_eq!(output.stdout, format!("node {id} has left the cluster\n"));
        remaining.retain(|node| *node != removed);
        wait_for_progress();
        // The cluster does not need the removed node any more.
        cluster.nodes[removed].signal("TERM");
        assert!(cluster.nodes[removed].wait().success());
        wait_for_progress();
        cluster.wait_for_voters(&remaining);
    }
    let mut expected = state::State::new();
    for load in loads {
        let key = load.key().to_owned();
        let count = load.stop().await;
        assert_eq!(cluster.cli(&["get", &key]).expect(0).stdout, count.to_string());
        expected.insert(key.into(), count.to_string().into());
    }
    let clients: Vec<_> = remaining.iter().map(|&node| cluster.client_at(node)).collect();
    state::wait_for_all(&clients, &expected).await;
}

#[test]
fn c01_node_without_its_directory_returns_as_a_new_one() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    let wiped = cluster.others(cluster.leader())[0];
    let old = cluster.id(wiped);
    cluster.nodes[wiped].kill();
    cluster.nodes[wiped].wait();
    cluster.wipe(wiped);
    let others = cluster.others(wiped);
    start_to_join(&mut cluster, wiped, &others);
    // The node reports its old ID, and the next steps.
    assert_eq!(cluster.nodes[wiped].wait().code(), Some(77));
    let log = cluster.nodes[wiped].log_since_start();
    assert!(log.contains(&format!("coracle leave {old}")), "{log}");
    cluster.cli(&["leave", &old]).expect(0);
    cluster.cli(&["leave", &old]).expect(1).stderr_has(&["coracle members"]);
    cluster.nodes[wiped].start();
    cluster.nodes[wiped].expect_ready();
    assert_ne!(cluster.id(wiped), old);
    cluster.wait_for_voters(&[0, 1, 2]);
    eventually_correct("the new node has the earlier writes", || {
        let found = cluster.cli_at(wiped, &["get", "--stale", "boat"]);
        if found.stdout == "coracle" { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn c16_change_without_progress_is_aborted_and_can_be_repeated() {
    let mut cluster = Cluster::start(&["--promotion-timeout", "1s"]);
    let node = cluster.add(&["--standby"]);
    // The proxy holds back each hello, which begins a connection for the log. Other requests still reach the node.
    let port = cluster.nodes[node].peer_port;
    let proxy = Proxy::to(port).unwrap();
    proxy.hold_requests("Hello");
    cluster.nodes[node].peer_port = proxy.port();
    cluster.nodes[node].extra.extend(["--bind".to_owned(), format!("127.0.0.1:{port}")]);
    cluster.nodes[node].start();
    let address = cluster.nodes[node].address();
    let output = cluster.cli(&["join", &address]).expect(77).stderr_has(&[
        "aborted",
        "did not respond",
        "coracle leave",
        &address,
    ]);
    assert_eq!(output.stdout, "");
    let id = cluster.id(node);
    assert_eq!(cluster.members().get(&id).map(String::as_str), Some("learner"));
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    proxy.release();
    assert_eq!(cluster.cli(&["join", &address]).expect(0).stdout, format!("node {id} is a voter\n"));
    cluster.wait_for_voters(&[0, 1, 2, 3]);
}

#[test]
fn standby_node_reports_its_state_to_clients_until_it_joins() {
    let mut cluster = Cluster::start(&[]);
    let node = cluster.add(&["--standby"]);
    cluster.nodes[node].start();
    eventually("clients get the reason", || {
        let output = cluster.cli_at(node, &["put", "boat", "coracle", "--timeout", "1s"]);
        let is_reported =
            output.code == Some(69) && output.stderr.contains("waiting for `coracle join` to add it to a cluster");
        if is_reported { Ok(()) } else { Err(format!("{output:?}")) }
    });
    // The test does not wait for this timeout.
    let wrong = format!("/ip4/127.0.0.1/tcp/{}", cluster.nodes[node].api_port);
    cluster.cli(&["join", &wrong, "--timeout", "1h"]).expect(69).stderr_has(&["not its client address"]);
    let address = cluster.nodes[node].address();
    cluster.cli(&["join", &address]).expect(0);
    cluster.nodes[node].expect_ready();
    cluster.cli_at(node, &["put", "boat", "coracle"]).expect(0);
}

#[test]
fn c15_leadership_is_transferred_on_request() {
    let cluster = Cluster::start(&["--log-entries-kept", "0"]);
    let first = cluster.leader();
    let other = cluster.others(first)[0];
    let id = cluster.id(other);
    let output = cluster.cli(&["transfer", &id[..8]]).expect(0);
    assert_eq!(output.stdout, format!("node {id} is the leader\n"));
    assert_eq!(cluster.leader(), other);
    cluster.cli(&["transfer", &id]).expect(0);
    assert_eq!(cluster.leader(), other, "the node already leads");
    cluster.cli(&["weaken", &id, "--for", "1m"]).expect(0);
    eventually("the weakened leader has transferred leadership", || {
        let leader = cluster.leader();
        if leader == other { Err("the node still leads".to_owned()) } else { Ok(()) }
    });
    let table = cluster.cli(&["members"]).expect(0).stdout;
    assert!(table.contains("leading") && table.matches("replicating").count() == 2, "{table}");
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    cluster.cli_at(first, &["snapshot", &cluster.id(first)]).expect(0);
    eventually("the log is compacted", || {
        let status = cluster.status(first);
        if status["base"].as_u64() > Some(0) { Ok(()) } else { Err(status.to_string()) }
    });
}
