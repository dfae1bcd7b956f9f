//! Redis servers are killed during the word count. The counts are exact, or a node stops and reports the reason.

use std::fs::File;

use coracle::{
    Recovery, StorageUrl, StoreOptions,
    level::{
        Prefix,
        machine::wire::{Op, Txn},
        store::KvExt,
    },
    open_store_with,
};
use coracle_tests::{
    cli::{coracle, printed_commands, shell},
    cluster::Cluster,
    demo::WordCount,
    redis::Redis,
    scope::{has_redis, require, runs_long_tests},
};

const WORDS: u64 = 1500;
/// Message and exit code of a node whose server has lost acknowledged writes.
const LOST: &str = "lost acknowledged writes";
const DAMAGED: Option<i32> = Some(65);

/// Starts three nodes with `count` servers: one for each node, or one with a namespace for each node.
fn start(count: usize) -> (Cluster, Vec<Redis>) {
    let servers: Vec<Redis> = (0..count).map(|_| Redis::start()).collect();
    let cluster = Cluster::configured(3, &[], |nodes| {
        for (at, node) in nodes.iter_mut().enumerate() {
            node.storage = Some(servers[at % count].url(&format!("n{at}")));
        }
    });
    (cluster, servers)
}

/// Kills a server and starts it again with its data on disk.
fn restart(server: &mut Redis) {
    server.kill();
    server.restart();
}

#[test]
fn doctor_checks_a_namespace_in_braces() {
    require!(has_redis());
    let server = Redis::start();
    let mut cluster = Cluster::configured(1, &[], |nodes| nodes[0].storage = Some(server.url("{skiff-redis}")));
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    let id = cluster.id(0);
    cluster.nodes[0].signal("TERM");
    cluster.nodes[0].wait();
    let report = coracle(["doctor", &server.url("skiff-redis")]).expect(0);
    assert!(report.stdout.contains(&id), "{}", report.stdout);
}

#[test]
fn word_count_is_exact_after_restarts_of_redis_servers() {
    require!(runs_long_tests());
    require!(has_redis());
    let (cluster, mut servers) = start(3);
    let words = WordCount::start(&cluster.endpoints(), WORDS);
    words.wait_for(WORDS / 10);
    restart(&mut servers[cluster.leader()]);
    words.wait_for(WORDS * 3 / 10);
    let follower = cluster.others(cluster.leader())[0];
    restart(&mut servers[follower]);
    words.wait_for(WORDS / 2);
    // All servers are down at the same time.
    servers.iter_mut().for_each(Redis::kill);
    servers.iter_mut().for_each(Redis::restart);
    words.expect_exact();
}

#[test]
fn node_whose_redis_server_lost_writes_stops_and_the_word_count_is_exact() {
    require!(runs_long_tests());
    require!(has_redis());
    for is_leader in [false, true] {
        let (mut cluster, mut servers) = start(3);
        let words = WordCount::start(&cluster.endpoints(), WORDS);
        words.wait_for(WORDS / 10);
        let leader = cluster.leader();
        let node = if is_leader { leader } else { cluster.others(leader)[0] };
        let earlier = servers[node].copy();
        words.wait_for(WORDS * 4 / 10);
        servers[node].kill();
        servers[node].restore(&earlier);
        servers[node].restart();
        let status = cluster.nodes[node].wait();
        assert_eq!(status.code(), DAMAGED, "{}", cluster.nodes[node].log_tail());
        cluster.nodes[node].wait_for_log(LOST);
        words.expect_exact();
        let others = cluster.others(node);
        cluster.leader_among(&others);
    }
}

#[test]
fn word_count_is_exact_after_restarts_of_a_shared_redis_server() {
    require!(runs_long_tests());
    require!(has_redis());
    let (cluster, mut servers) = start(1);
    let words = WordCount::start(&cluster.endpoints(), WORDS);
    for tenth in [2, 4, 6] {
        words.wait_for(WORDS * tenth / 10);
        restart(&mut servers[0]);
    }
    words.expect_exact();
    cluster.leader();
}

#[test]
fn all_nodes_stop_after_their_shared_redis_server_lost_writes() {
    require!(has_redis());
    let (mut cluster, mut servers) = start(1);
    let words = WordCount::start(&cluster.endpoints(), WORDS);
    words.wait_for(WORDS / 10);
    let earlier = servers[0].copy();
    words.wait_for(WORDS * 4 / 10);
    servers[0].kill();
    servers[0].restore(&earlier);
    servers[0].restart();
    for node in &mut cluster.nodes {
        assert_eq!(node.wait().code(), DAMAGED, "{}", node.log_tail());
        node.wait_for_log(LOST);
    }
}

/// Returns a server to an earlier state, in which `boat` is `old`, and waits until the nodes on it have stopped.
fn lose_a_write(cluster: &mut Cluster, server: &mut Redis, nodes: &[usize]) {
    cluster.cli(&["put", "boat", "old"]).expect(0);
    // A read waits until its node has the write.
    let sync =
        |cluster: &Cluster| nodes.iter().for_each(|node| drop(cluster.cli_at(*node, &["get", "boat"]).expect(0)));
    sync(cluster);
    let earlier = server.copy();
    // A node may apply one write before its own log has it.
    for _ in 0..10 {
        cluster.cli(&["put", "boat", "new"]).expect(0);
        sync(cluster);
    }
    server.kill();
    server.restore(&earlier);
    server.restart();
    for node in nodes {
        assert_eq!(cluster.nodes[*node].wait().code(), DAMAGED, "{}", cluster.nodes[*node].log_tail());
    }
}

#[test]
fn lone_node_that_lost_writes_starts_only_after_a_recovery() {
    require!(has_redis());
    let mut server = Redis::start();
    let url = server.url("n");
    let mut cluster =
        Cluster::configured(1, &["--allow-weaker-durability"], |nodes| nodes[0].storage = Some(url.clone()));
    lose_a_write(&mut cluster, &mut server, &[0]);
    let backup = cluster.folder().join("backup").display().to_string();
    coracle(["backup", "--from", &url, &backup]).expect(65).stderr_has(&[LOST, "--accept-data-loss"]);
    coracle(["backup", "--from", &url, &backup, "--accept-data-loss"]).expect(0);
    coracle(["recover", &url, "--yes"]).expect(65).stderr_has(&[LOST, "--accept-data-loss"]);
    let doctor = coracle(["doctor", &url, "--allow-weaker-durability"]).expect(65).stdout;

    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait().code(), DAMAGED, "{}", cluster.nodes[0].log_tail());
    let refusal = cluster.nodes[0].log_since_start();
    let command = *printed_commands(&refusal).last().unwrap();
    assert!(command.starts_with("coracle recover ") && doctor.contains(command), "{refusal}{doctor}");
    shell(command, cluster.folder(), &[], "yes\n").expect(0).stderr_has(&[LOST]);
    cluster.nodes[0].start();
    cluster.nodes[0].expect_ready();
    assert_eq!(cluster.cli(&["get", "boat"]).expect(0).stdout.trim(), "old");
    cluster.cli(&["put", "boat", "newer"]).expect(0);
}

#[test]
fn member_that_lost_writes_is_not_recovered_beside_a_quorum() {
    require!(has_redis());
    let (mut cluster, mut servers) = start(3);
    cluster.wait_for_voters(&[0, 1, 2]);
    lose_a_write(&mut cluster, &mut servers[0], &[0]);
    cluster.leader_among(&[1, 2]);
    let recover = cluster.cli(&["recover", &servers[0].url("n0"), "--yes", "--accept-data-loss"]);
    recover.expect(77).stderr_has(&["needs no recovery", "Replace this node"]);
    cluster.nodes[0].extra.push("--allow-weaker-durability".to_owned());
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait().code(), DAMAGED, "{}", cluster.nodes[0].log_tail());
}

#[test]
fn cluster_that_lost_writes_is_recovered_from_one_node() {
    require!(has_redis());
    let (mut cluster, mut servers) = start(1);
    cluster.wait_for_voters(&[0, 1, 2]);
    lose_a_write(&mut cluster, &mut servers[0], &[0, 1, 2]);
    cluster.cli(&["recover", &servers[0].url("n0"), "--yes", "--accept-data-loss"]).expect(0);
    cluster.nodes[0].start();
    let join = ["--join".to_owned(), cluster.nodes[0].address()];
    for (at, node) in cluster.nodes.iter_mut().enumerate().skip(1) {
        node.storage = Some(servers[0].url(&format!("new{at}")));
        node.peers.clear();
        node.extra.extend(join.clone());
        node.start();
    }
    cluster.wait_for_voters(&[0, 1, 2]);
    assert_eq!(cluster.cli_at(2, &["get", "boat"]).expect(0).stdout.trim(), "old");
}

#[test]
fn namespace_that_lost_writes_opens_once_all_its_groups_are_recovered() {
    require!(has_redis());
    let cluster = Cluster::with_nodes(1, &[]);
    let backup = cluster.folder().join("backup");
    cluster.cli(&["backup", backup.to_str().unwrap()]).expect(0);
    let server = Redis::start();
    let url: StorageUrl = server.url("n").parse().unwrap();
    let options = StoreOptions::default().allow_weaker_durability(true);
    let open = || Recovery::open(&url, &options).unwrap();
    for group in [1, 2] {
        open().restore(group, File::open(&backup).unwrap()).unwrap();
    }
    server.command(&["HSET", "coracle:{n}:owner", "lost", "some writes"]).unwrap();

    assert!(open().recover(1).unwrap_err().to_string().contains(LOST));
    assert!(open().accept_data_loss().restore(3, File::open(&backup).unwrap()).unwrap_err().to_string().contains(LOST));
    open().accept_data_loss().recover(1).unwrap();
    assert!(open_store_with(&url, &options).is_err_and(|error| error.to_string().contains(LOST)));
    assert_eq!(open().accept_data_loss().recover_all(|_| None).unwrap().len(), 2);
    open_store_with(&url, &options).unwrap();
}

#[test]
fn status_and_members_show_the_current_durability_of_redis() {
    require!(has_redis());
    let mut servers: Vec<Redis> = (0..3).map(|_| Redis::start()).collect();
    servers[1].command(&["CONFIG", "SET", "appendfsync", "everysec"]).unwrap();
    let cluster = Cluster::configured(3, &["--allow-weaker-durability"], |nodes| {
        for (node, server) in nodes.iter_mut().zip(&servers) {
            node.storage = Some(server.url("n"));
        }
    });
    cluster.leader();
    let shown = || {
        let shown = cluster.cli(&["members", "--json"]).expect(0).json();
        let of = |id: &str| {
            let members = shown["members"].as_array().unwrap().clone();
            members.into_iter().find(|member| member["id"] == id).unwrap()["durability"].clone()
        };
        [0, 1, 2].map(|node| {
            let status = cluster.status(node);
            assert_eq!(status["durability"], of(status["id"].as_str().unwrap()), "{shown}");
            status["durability"].as_str().unwrap().to_owned()
        })
    };
    assert_eq!(shown(), ["power-loss", "process-crash", "power-loss"]);
    cluster.nodes[1].wait_for_log("durability=process-crash");
    cluster.nodes[1]
        .wait_for_log("acknowledged writes survive a process crash, but can be lost if the machine crashes");
    assert!(!cluster.nodes[0].log().contains("acknowledged writes survive"));
    let table = cluster.cli(&["members"]).expect(0).stdout;
    assert!(table.lines().next().unwrap().contains("DURABILITY") && table.contains("process-crash"), "{table}");
    // After a restart, the server has the settings of its command line again.
    restart(&mut servers[1]);
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    coracle_tests::wait::eventually("the durability of the new settings is shown", || {
        let found = shown();
        if found.iter().all(|one| one == "power-loss") { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn missing_permission_for_redis_settings_is_shown_as_unknown() {
    require!(has_redis());
    let server = Redis::start();
    server.command(&["ACL", "SETUSER", "default", "-config", "-info"]).unwrap();
    let cluster =
        Cluster::configured(1, &["--allow-weaker-durability"], |nodes| nodes[0].storage = Some(server.url("n")));
    cluster.leader();
    let expected = "volatile, eviction unknown";
    assert_eq!(cluster.status(0)["durability"], expected);
    for command in ["members", "status"] {
        let table = cluster.cli(&[command]).expect(0).stdout;
        assert!(table.contains(expected), "{table}");
    }
    cluster.nodes[0].wait_for_log("cannot read the Redis server's maxmemory-policy");
}

/// Returns how often a server has run a command, also in scripts.
fn calls(server: &Redis, command: &str) -> u64 {
    let socket = server.url("").replace("?namespace=", "");
    let mut connection = redis::Client::open(socket).unwrap().get_connection().unwrap();
    let statistics: String = redis::cmd("INFO").arg("commandstats").query(&mut connection).unwrap();
    let calls = statistics.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
    calls.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn large_clear_lets_the_server_count_its_keys() {
    require!(has_redis());
    let server = Redis::start();
    let cluster = Cluster::configured(1, &[], |nodes| nodes[0].storage = Some(server.url("n")));
    // With history, a few thousand keys make a clear large.
    cluster.cli(&["history", "enable"]).expect(0);
    let db = cluster.level();
    let put = |number| Op::Put { key: format!("old/{number}").into(), value: "1".into() };
    for first in (0..5000).step_by(500) {
        db.kv().commit(Txn { ops: (first..first + 500).map(put).collect() }, None).await.unwrap();
    }
    db.put("other", "1").await.unwrap();
    let before = calls(&server, "zlexcount");
    assert_eq!(db.clear(Prefix("old/")).await, Ok(5000));
    assert!(calls(&server, "zlexcount") > before);
}

#[test]
fn refused_server_stops_a_start_and_doctor_but_not_a_backup() {
    require!(has_redis());
    let server = Redis::start();
    let url = server.url("n");
    let mut cluster = Cluster::configured(1, &[], |nodes| nodes[0].storage = Some(url.clone()));
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    cluster.nodes[0].signal("TERM");
    cluster.nodes[0].wait();
    let backup = cluster.folder().join("backup").display().to_string();
    for (change, cause) in [
        ("ACL SETUSER default -rename", "RENAME"),
        ("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru", "maxmemory-policy"),
    ] {
        server.command(&change.split(' ').collect::<Vec<_>>()).unwrap();
        let node = &mut cluster.nodes[0];
        node.start();
        assert_eq!(node.wait().code(), Some(78), "{}", node.log_tail());
        assert!(node.log_since_start().contains(cause), "{}", node.log_tail());
        let doctor = coracle(["doctor", &url]).expect(78);
        assert!(doctor.stderr.contains(cause), "{}", doctor.stderr);
        coracle(["backup", "--from", &url, &backup]).expect(0);
    }
}

#[test]
fn idle_nodes_exit_when_their_store_stops() {
    require!(has_redis());
    let (mut cluster, servers) = start(1);
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    servers[0].command(&["CONFIG", "SET", "appendonly", "no"]).unwrap();
    for node in &mut cluster.nodes {
        assert_eq!(node.wait().code(), Some(74), "{}", node.log_tail());
    }
}
