//! The quota, the disk reserve and `coracle defrag`, with real processes (C30).

use coracle_tests::{
    cli::{CommandOutput, coracle, coracle_with},
    cluster::Cluster,
    http, ports,
    release::V0_1_4,
    scope::skip,
    small_disk::SmallDisk,
    wait::{eventually, eventually_correct},
};
use redis::Connection;

use super::{redis_clients, rolling_upgrade::restart_with};

const QUOTA: &str = "quota exceeded";
const LOW_SPACE: &str = "disk reserve";

/// Starts three nodes. Returns them with the addresses of their Redis ports.
fn start(mut configure: impl FnMut(usize, &mut coracle_tests::node::Node)) -> (Cluster, Vec<String>) {
    redis_clients::start(|nodes| nodes.iter_mut().enumerate().for_each(|(at, node)| configure(at, node)))
}

/// Retries a command until it succeeds.
fn succeeds(cluster: &Cluster, args: &[&str]) -> CommandOutput {
    eventually(&format!("{args:?} succeeds"), || {
        let output = cluster.cli(args);
        if output.code == Some(0) { Ok(output) } else { Err(format!("{output:?}")) }
    })
}

/// Retries a write until it is refused for this reason. It must never succeed.
fn is_refused(cluster: &Cluster, args: &[&str], reason: &str) {
    eventually(&format!("{args:?} is refused"), || {
        let output = cluster.cli(args);
        assert_ne!(output.code, Some(0), "{args:?} succeeded");
        if output.code == Some(77) && output.stderr.contains(reason) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Retries a Redis command until it gets this error code, or succeeds if there is none.
fn redis_answers(address: &str, words: &[&str], code: Option<&str>) {
    eventually(&format!("{words:?} gets {code:?}"), || {
        let query = |mut connection: Connection| redis::cmd(words[0]).arg(&words[1..]).exec(&mut connection);
        match redis_clients::connect(address).and_then(query) {
            Ok(()) if code.is_none() => Ok(()),
            Err(error) if code.is_some() && error.code() == code => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn wait_for_all(cluster: &Cluster, key: &str, expected: u64) {
    eventually_correct(&format!("all nodes report {key} = {expected}"), || {
        let statuses = cluster.statuses();
        if statuses.iter().all(|status| status[key] == expected) { Ok(()) } else { Err(format!("{statuses:?}")) }
    });
}

#[test]
fn c30_quota_holds_on_all_ports_and_engines_and_across_restarts() {
    let (mut cluster, redis) = start(|at, node| match at {
        0 => node.store_in_sled(),
        1 => node.store_in_files(node.data.clone(), "?state=memory"),
        _ => {}
    });
    succeeds(&cluster, &["put", "a", "123456789"]);
    cluster.cli(&["quota", "set", "0"]).expect(2).stderr_has(&["quota remove"]);
    let set = succeeds(&cluster, &["quota", "set", "12", "--json"]).json();
    assert_eq!((&set["data_bytes"], &set["quota_bytes"]), (&10.into(), &12.into()));
    is_refused(&cluster, &["put", "b", "12"], QUOTA);
    redis_answers(&redis[0], &["SET", "b", "12"], Some("OOM"));
    redis_answers(&redis[1], &["HSET", "h", "f", "v"], Some("OOM"));
    redis_answers(&redis[2], &["SET", "a", "987654321"], None);

    cluster.cli_at(1, &["snapshot"]);
    cluster.kill_all();
    cluster.restart_all();
    wait_for_all(&cluster, "data_bytes", 10);
    is_refused(&cluster, &["put", "b", "12"], QUOTA);
    succeeds(&cluster, &["del", "a"]);
    succeeds(&cluster, &["put", "b", "12"]);
    let removed = succeeds(&cluster, &["quota", "remove"]);
    assert_eq!(removed.stdout.trim(), "Data size: 3 B, no quota");
}

#[test]
fn c26_quota_holds_in_a_cluster_mixed_with_0_1_4() {
    let Some(previous) = V0_1_4.binary() else { return };
    let (mut cluster, _) = start(|at, node| node.program = (at < 2).then(|| previous.clone()));
    succeeds(&cluster, &["put", "key", "value"]);
    succeeds(&cluster, &["quota", "set", "10B"]);
    for node in [0, 1] {
        is_refused(&cluster, &["put", "another", "value"], QUOTA);
        wait_for_all(&cluster, "data_bytes", 8);
        restart_with(&mut cluster, node, None);
    }
    is_refused(&cluster, &["put", "another", "value"], QUOTA);
    wait_for_all(&cluster, "data_bytes", 8);
}

/// Three disks of 96 MiB fill up together.
#[test]
fn c30_cluster_at_its_disk_reserve_deletes_and_recovers() {
    let disks: Result<Vec<_>, String> = (0..3).map(|_| SmallDisk::new(96 << 20)).collect();
    let disks = match disks {
        Ok(disks) => disks,
        Err(missing) => return skip("mounts", &missing),
    };
    let (mut cluster, redis) = start(|at, node| node.store_in_files(disks[at].folder().join("data"), ""));
    succeeds(&cluster, &["put", "small", "1"]);
    redis_answers(&redis[0], &["XGROUP", "CREATE", "jobs", "workers", "0", "MKSTREAM"], None);
    redis_answers(&redis[0], &["XADD", "jobs", "*", "f", "v"], None);
    // Other files keep the test short.
    let ballast = |disk: &SmallDisk, name: &str, free_after: u64| {
        let excess = coracle::storage::files::disk_space(disk.folder()).unwrap().free_bytes.saturating_sub(free_after);
        drop(std::fs::write(disk.folder().join(name), vec![0; excess as usize]));
    };
    disks.iter().for_each(|disk| ballast(disk, "other", 64 << 20));
    let (value, mut keys) = (vec![b'v'; 1_000_000], 0);
    let mut put_large = |cluster: &Cluster| {
        keys += 1;
        coracle_with(["--endpoints", &cluster.endpoints(), "put", &format!("big/{keys}"), "-"], &value)
    };
    let refused = (0..200).map(|_| put_large(&cluster)).find(|output| output.code == Some(77));
    refused.expect("a write is refused").stderr_has(&[LOW_SPACE]);

    // Flushes and compaction return some room, so keep the disks at the reserve while checking the refusal.
    let mut files = 0;
    eventually("all nodes are low on space, and refuse a write", || {
        files += 1;
        disks.iter().for_each(|disk| ballast(disk, &format!("other-{files}"), 31 << 20));
        let status = cluster.cli(&["status"]).stdout;
        let set = |address: &String| redis::cmd("SET").arg(&["k", "v"]).exec(&mut redis_clients::connect(address)?);
        let is_refused = redis.iter().map(set).all(|set| set.is_err_and(|error| error.code() == Some("OOM")));
        if is_refused && status.matches("low on disk space").count() == 3 { Ok(()) } else { Err(status) }
    });
    redis_answers(&redis[0], &["XREADGROUP", "GROUP", "workers", "one", "STREAMS", "jobs", ">"], None);
    redis_answers(&redis[1], &["EVAL", "return redis.call('PUBLISH', 'news', 'full')", "0"], None);
    coracle_tests::wait::wait_until("the nodes stay ready for deletes", || {
        cluster.statuses().iter().all(|status| status["name"].is_string() && status["not_ready"].is_null())
    });

    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    cluster.nodes[leader].wait();
    assert_eq!(succeeds(&cluster, &["get", "small"]).stdout, "1");
    cluster.nodes[leader].start();
    cluster.nodes[leader].expect_ready();
    succeeds(&cluster, &["backup", cluster.folder().join("backup").to_str().unwrap()]);
    redis_answers(&redis[leader], &["DEL", "small"], None);
    succeeds(&cluster, &["clear", "--prefix", "big/"]);
    eventually("large writes succeed again", || {
        let output = put_large(&cluster);
        if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn c30_majority_at_its_disk_reserve_raises_nospace_but_stays_ready() {
    let mut cluster = Cluster::start(&["--etcd", "--redis", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    let redis = http::address(&cluster.nodes[0], "redis");
    let restart = |cluster: &mut Cluster, node: usize, extra: &[String]| {
        cluster.nodes[node].extra = extra.to_vec();
        restart_with(cluster, node, None);
    };
    let usual = cluster.nodes[0].extra.clone();
    let low = [&usual[..], &["--disk-reserve".to_owned(), "1000000GiB".to_owned()]].concat();
    for node in [1, 2] {
        http::wait_for_etcd_health(&cluster.nodes[0], "");
        restart(&mut cluster, node, &low);
    }
    http::wait_for_etcd_health(&cluster.nodes[0], "ALARM NOSPACE");
    redis_answers(&redis, &["SET", "k", "v"], Some("OOM"));
    http::get(&http::address_of(&cluster.nodes[0]), "/health/ready");
    restart(&mut cluster, 1, &usual);
    http::wait_for_etcd_health(&cluster.nodes[0], "");
}

#[test]
fn defrag_returns_the_space_of_deleted_data() {
    let cluster = Cluster::with_nodes(1, &[]);
    let value = vec![b'v'; 1 << 20];
    for key in 0..12 {
        coracle_with(["--endpoints", &cluster.endpoints(), "put", &format!("big/{key}"), "-"], &value).expect(0);
    }
    succeeds(&cluster, &["put", "kept", "1"]);
    let defrag = || cluster.cli(&["defrag", "--all", "--json"]).expect(0).json()[0]["after_bytes"].as_u64().unwrap();
    let full = defrag();
    assert!(!cluster.nodes[0].data.join("snapshots/1").read_dir().is_ok_and(|mut files| files.next().is_some()));
    succeeds(&cluster, &["clear", "--prefix", "big/"]);
    let emptied = defrag();
    assert!(emptied + (8 << 20) < full, "{full} bytes before, {emptied} after");
    assert_eq!(succeeds(&cluster, &["get", "kept"]).stdout, "1");

    let endpoints = format!("127.0.0.1:{},{}", ports::free(), cluster.endpoints());
    let partly = coracle_with(["--endpoints", &endpoints, "defrag"], b"").expect(69).stderr_has(&["1 of 2 nodes"]);
    assert!(partly.stdout.contains(" before, "), "{partly:?}");
}

/// Fills a single node's disk of 160 MiB to more than half.
#[test]
fn c30_backup_of_more_than_half_a_disk_can_be_restored_and_status_warns_before_a_repair_would_fail() {
    let disk = match SmallDisk::new(160 << 20) {
        Ok(disk) => disk,
        Err(missing) => return skip("mounts", &missing),
    };
    let mut cluster = Cluster::with_nodes(1, &[]);
    let (value, backup) = (vec![b'v'; 1 << 20], cluster.folder().join("backup").display().to_string());
    for key in 0..88 {
        coracle_with(["--endpoints", &cluster.endpoints(), "put", &format!("big/{key}"), "-"], &value).expect(0);
    }
    succeeds(&cluster, &["backup", &backup]);
    cluster.kill_all();
    let data = disk.folder().join("data");
    let (storage, whole) = (format!("file:{}", data.display()), std::fs::read(&backup).unwrap());
    std::fs::create_dir(&data).unwrap();
    coracle_with(["restore", "-", "--storage", &storage], &whole[..whole.len() - 1]).expect(65);
    assert!(coracle::storage::files::directory_bytes(&data) < 20 << 20, "the failed restore has kept its space");
    coracle(["restore", &backup, "--storage", &storage]).expect(0);
    cluster.nodes[0].store_in_files(data, "");
    cluster.restart_all();
    succeeds(&cluster, &["put", "small", "1"]);
    assert_eq!(succeeds(&cluster, &["get", "big/87"]).stdout.len(), 1 << 20);

    // One of two voters can never give up its state.
    let first = cluster.nodes[0].address();
    let second = cluster.add(&["--join", &first]);
    cluster.nodes[second].start();
    eventually("status warns about the first disk", || {
        let status = cluster.cli(&["status"]).stdout;
        if status.contains("the disk is too full to repair this node") { Ok(()) } else { Err(status) }
    });
}

#[test]
fn c30_leader_compacts_the_history_before_it_refuses_writes() {
    let disk = match SmallDisk::new(96 << 20) {
        Ok(disk) => disk,
        Err(missing) => return skip("mounts", &missing),
    };
    let cluster = Cluster::configured(1, &[], |nodes| nodes[0].store_in_files(disk.folder().join("data"), ""));
    succeeds(&cluster, &["history", "enable"]);
    let value = vec![b'v'; 500_000];
    for _ in 0..200 {
        coracle_with(["--endpoints", &cluster.endpoints(), "put", "key", "-"], &value).expect(0);
    }
    cluster.nodes[0].wait_for_log("compacting the history early");
}

#[test]
fn c30_node_with_a_smaller_disk_catches_up_after_the_data_is_deleted() {
    let disk = match SmallDisk::new(64 << 20) {
        Ok(disk) => disk,
        Err(missing) => return skip("mounts", &missing),
    };
    let mut cluster = Cluster::configured(3, &[], |nodes| nodes[2].store_in_files(disk.folder().join("data"), ""));
    wait_for_all(&cluster, "format", u64::from(coracle_core::FORMAT_MAX));
    let others = format!("{},{}", cluster.nodes[0].endpoint(), cluster.nodes[1].endpoint());
    let value = vec![b'v'; 1 << 20];
    for key in 0..80 {
        eventually("the other nodes accept a write", || {
            let output = coracle_with(["--endpoints", &others, "put", &format!("big/{key}"), "-"], &value);
            if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }
    cluster.nodes[2].wait_for_log("no space left");
    succeeds(&cluster, &["clear", "--prefix", "big/"]);
    succeeds(&cluster, &["defrag", "--all"]);
    wait_for_all(&cluster, "data_bytes", 0);
    cluster.nodes[0].kill();
    succeeds(&cluster, &["put", "small", "1"]);
}
