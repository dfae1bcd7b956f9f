//! A node authenticates clients only with a complete user table, and then needs no quorum for it.

use std::fs;

use coracle::level::{
    ReadAt,
    machine::wire::{Op, Txn},
    store::KvExt,
};
use coracle_tests::{
    cluster::Cluster,
    http,
    wait::{TIMEOUT, eventually, wait_until},
};
use serde_json::json;

use super::{
    SECRET, add_admin,
    probes::{ALL_PORTS, Redis, etcd},
};

const UNAVAILABLE: &str = "-CLUSTERDOWN";

fn start(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].start();
    cluster.nodes[node].expect_ready();
}

fn write_values(cluster: &Cluster, count: usize, bytes: usize) {
    for _ in 0..count {
        let txn = Txn { ops: vec![Op::Put { key: "filler".into(), value: vec![b'x'; bytes].into() }] };
        eventually("a value is written", || cluster.commit(txn.clone(), TIMEOUT).map_err(|error| error.to_string()));
    }
}

/// Adds an admin, and returns the Redis command that authenticates it.
fn auth_command(cluster: &Cluster) -> String {
    format!("AUTH ada {}", fs::read_to_string(add_admin(cluster, &[])).unwrap().trim())
}

/// Waits until a node accepts the admin, who must then keep the access.
fn expect_login(cluster: &Cluster, node: usize, auth: &str) {
    let replies = eventually("the admin is authenticated", || {
        let mut client = Redis::connect(&cluster.nodes[node]);
        match [client.ask(auth), client.get_stale("k")] {
            [login, value] if login.starts_with(UNAVAILABLE) || value.is_empty() => Err(login),
            replies => Ok(replies),
        }
    });
    assert_eq!(replies, ["+OK", SECRET]);
}

#[track_caller]
fn expect_no_anonymous_access(cluster: &Cluster, node: usize) {
    for command in ["READONLY", "AUTH ada wrong"] {
        let reply = Redis::ask_once(&cluster.nodes[node], command);
        assert!([UNAVAILABLE, "-NOAUTH", "-WRONGPASS"].iter().any(|code| reply.starts_with(code)), "{reply}");
    }
}

#[test]
fn node_that_waits_for_a_snapshot_serves_only_health_checks_and_status() {
    let options = [&ALL_PORTS[..], &["--log-entries-max", "10", "--log-entries-kept", "1"]].concat();
    let mut cluster = Cluster::start(&options);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    wait_until("the log is compacted", || {
        write_values(&cluster, 10, 1);
        cluster.status(0)["base"].as_u64() > Some(0)
    });
    let auth = auth_command(&cluster);
    cluster.kill_all();
    fs::remove_file(cluster.nodes[0].data.join("state.redb")).unwrap();
    let _ = fs::remove_dir_all(cluster.nodes[0].data.join("snapshots"));
    start(&mut cluster, 0);

    let (node, web) = (&cluster.nodes[0], http::address_of(&cluster.nodes[0]));
    for command in ["PING", "AUTH ada wrong", &auth] {
        let reply = Redis::ask_once(node, command);
        assert!(reply.starts_with(UNAVAILABLE), "{command}: {reply}");
    }
    for path in ["auth/status", "auth/authenticate", "cluster/member/list", "maintenance/status"] {
        assert_eq!(etcd(node, path, "", &json!({})), Err(503), "{path}");
    }
    for (path, status) in [("/health/live", 200), ("/health/ready", 503), ("/metrics", 503), ("/key?key=k", 503)] {
        assert_eq!(http::request(&web, "GET", path, "").unwrap().status, status, "{path}");
    }
    assert_ne!(cluster.cli_at(0, &["--timeout", "1s", "log-level", "error"]).code, Some(0));
    assert_eq!(cluster.status(0)["state_behind"], true);

    start(&mut cluster, 1);
    start(&mut cluster, 2);
    expect_login(&cluster, 0, &auth);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_admits_nobody_after_a_restart_during_its_replay() {
    let mut cluster = Cluster::with_nodes(1, &ALL_PORTS[1..]);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    tokio::task::block_in_place(|| write_values(&cluster, 40, 500_000));
    let auth = auth_command(&cluster);
    let token = super::file(&cluster, "admin.token", auth.trim_start_matches("AUTH ada "));
    let joining = cluster.add(&[&ALL_PORTS[1..], &["--standby"]].concat());
    cluster.nodes[joining].start();
    let join = ["join", &cluster.addresses(&[joining]), "--learner", "--credentials", &token];
    eventually("the node is added", || super::succeeds(cluster.cli_at(0, &join)));
    cluster.nodes[joining].expect_ready();
    let client = cluster.client_at(joining);
    // The status needs credentials once the replay is over.
    while client.statuses().await[0].status.as_ref().is_ok_and(|status| status.applied_index < 10) {}
    cluster.kill_all();
    start(&mut cluster, joining);
    expect_no_anonymous_access(&cluster, joining);

    start(&mut cluster, 0);
    expect_no_anonymous_access(&cluster, joining);
    expect_login(&cluster, joining, &auth);
}

#[test]
fn node_that_was_down_when_the_first_user_was_added_admits_nobody() {
    let mut cluster = Cluster::start(&ALL_PORTS[1..]);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    wait_until("the node has the key", || Redis::connect(&cluster.nodes[0]).get_stale("k") == SECRET);
    cluster.nodes[0].signal("TERM");
    cluster.nodes[0].wait();
    write_values(&cluster, 20, 500_000);
    let auth = auth_command(&cluster);
    start(&mut cluster, 0);
    expect_no_anonymous_access(&cluster, 0);
    expect_login(&cluster, 0, &auth);
}

/// Kills all nodes right after node 0 has applied the first user, and restarts only that node.
fn crash_after_the_first_user(storage_query: &str) -> (Cluster, String) {
    let mut cluster = Cluster::configured(3, &ALL_PORTS[1..], |nodes| {
        let data = nodes[0].data.clone();
        nodes[0].store_in_files(data, storage_query);
    });
    cluster.cli(&["put", "k", SECRET]).expect(0);
    let auth = auth_command(&cluster);
    wait_until("the node has the user", || Redis::connect(&cluster.nodes[0]).ask("PING").starts_with("-NOAUTH"));
    cluster.kill_all();
    start(&mut cluster, 0);
    (cluster, auth)
}

#[test]
fn crashed_node_uses_its_stored_users_without_a_quorum() {
    let (cluster, auth) = crash_after_the_first_user("");
    expect_no_anonymous_access(&cluster, 0);
    expect_login(&cluster, 0, &auth);
}

#[test]
fn node_that_lost_its_users_with_its_memory_admits_nobody() {
    let (mut cluster, auth) = crash_after_the_first_user("?state=memory");
    expect_no_anonymous_access(&cluster, 0);
    start(&mut cluster, 1);
    expect_login(&cluster, 0, &auth);
}

#[test]
fn node_that_stored_a_partial_replay_admits_nobody() {
    let (mut cluster, auth) = crash_after_the_first_user("");
    cluster.nodes[0].kill();
    cluster.nodes[0].wait();
    fs::remove_file(cluster.nodes[0].data.join("state.redb")).unwrap();
    // Without a quorum, the replay stops short of the last entry, which adds the user. A clean stop stores that state.
    start(&mut cluster, 0);
    expect_no_anonymous_access(&cluster, 0);
    cluster.nodes[0].signal("TERM");
    cluster.nodes[0].wait();
    start(&mut cluster, 0);
    expect_no_anonymous_access(&cluster, 0);
    start(&mut cluster, 1);
    expect_login(&cluster, 0, &auth);
}

#[test]
fn crashed_node_without_users_serves_stale_reads_without_a_quorum() {
    let mut cluster = Cluster::start(&ALL_PORTS[1..]);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    // The next entry stores the commit index of the first.
    cluster.cli(&["put", "next", SECRET]).expect(0);
    wait_until("the node has both keys", || Redis::connect(&cluster.nodes[0]).get_stale("next") == SECRET);
    cluster.kill_all();
    start(&mut cluster, 0);
    wait_until("the node serves the key", || Redis::connect(&cluster.nodes[0]).get_stale("k") == SECRET);
}

#[test]
fn redis_credentials_from_before_the_first_user_are_checked_later() {
    let cluster = Cluster::with_nodes(1, &ALL_PORTS[1..]);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    let [mut right, mut wrong] = [(); 2].map(|()| Redis::connect(&cluster.nodes[0]));
    assert_eq!([right.ask("AUTH web coracles"), wrong.ask("AUTH nobody wrong")], ["+OK", "+OK"]);
    let password = super::file(&cluster, "password", "coracles");
    let admin = super::add_admin(&cluster, &[]);
    assert!(right.ask("GET k").starts_with("-NOAUTH"));
    let add = ["user", "add", "web", "--role", "read", "--password-file", &password];
    super::run_as(&cluster, &admin, &add).expect(0);
    coracle_tests::wait::wait_until("the credentials are checked again", || right.ask("GET k") == SECRET);
    assert!(wrong.ask("GET k").starts_with("-NOAUTH"));
}

#[test]
fn removed_node_serves_no_data_until_it_rejoins() {
    let cluster = Cluster::start(&ALL_PORTS);
    cluster.cli(&["put", "k", SECRET]).expect(0);
    let removed = cluster.others(cluster.leader())[0];
    let node = &cluster.nodes[removed];
    let mut open = Redis::connect(node);
    wait_until("the node has the key", || open.get_stale("k") == SECRET);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(async { cluster.client_at(removed) });
    let read = || runtime.block_on(client.get_many(ReadAt::Stale, vec!["k".into()]));
    read().unwrap();

    cluster.cli(&["leave", &cluster.id(removed)]).expect(0);
    let web = |path| http::request(&http::address_of(node), "GET", path, "").unwrap();
    wait_until("the node knows of its removal", || web("/key?key=k").body.contains("was removed"));
    assert_eq!([web("/folder").status, web("/metrics").status], [503, 200]);
    assert!(read().is_err());
    assert_ne!(open.ask("GET k"), SECRET);
    assert_ne!(Redis::connect(node).get_stale("k"), SECRET);
    assert_eq!(etcd(node, "kv/range", "", &json!({ "key": "aw==", "serializable": true })), Err(503));
    let backup = cluster.folder().join("backup").display().to_string();
    for command in [&["get", "k", "--stale"][..], &["backup", "--stale", &backup]] {
        let args = [&["--timeout", "1s", "--no-member-refresh"], command].concat();
        cluster.cli_at(removed, &args).expect(69).stderr_has(&["was removed"]);
    }
    assert_eq!(cluster.status(removed)["role"], "removed");

    cluster.cli_at(cluster.others(removed)[0], &["join", &node.address()]).expect(0);
    wait_until("the node serves again", || Redis::connect(node).get_stale("k") == SECRET);
}
