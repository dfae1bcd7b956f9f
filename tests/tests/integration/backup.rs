//! Backups, the clusters that are created from them, and the recovery from a lost majority.

use std::{fs, path::Path, sync::Arc, time::Duration};

use coracle::level::{Error, HandleOptions, KeyRange, Level};
use coracle_tests::{
    cli::{coracle, shell},
    cluster::Cluster,
    ledger::Ledger,
    node::Node,
    redis::Redis,
    scope::has_redis,
    state,
    wait::{TIMEOUT, wait_until},
};

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_has_equal_counts_in_clusters_of_one_three_and_five_nodes() {
    let cluster = Cluster::start(&[]);
    let ledger = Ledger::start(&cluster);
    ledger.wait_for_progress();
    let acknowledged = ledger.acknowledged();
    let folder = tempfile::tempdir().unwrap();
    let file = text(&folder.path().join("backup"));
    let backup = cluster.cli(&["backup", &file, "--json"]).expect(0).json();
    ledger.wait_for_progress();
    ledger.stop().await;
    drop(cluster);
    assert_eq!(coracle(["backup", "--verify", &file, "--json"]).expect(0).json(), backup);

    let mut restored = Cluster::configured(1, &[], |nodes| {
        coracle(["restore", &file, "--storage", &format!("file:{}", text(&nodes[0].data))]).expect(0);
        nodes[0].peers.clear();
    });
    let first = restored.nodes[0].address();
    for size in [1, 3, 5] {
        while restored.nodes.len() < size {
            let node = restored.add(&["--join", &first]);
            restored.nodes[node].start();
        }
        restored.nodes.iter_mut().for_each(Node::expect_ready);
        restored.wait_for_voters(&(0..size).collect::<Vec<_>>());
        let expected = state::read_node(&restored.client_at(0)).await.unwrap();
        acknowledged.check(&expected).unwrap();
        assert_eq!(backup["keys"], expected.len());
        for node in 0..size {
            state::wait_for_node(&restored.client_at(node), &expected).await;
        }
    }
    restored.cli(&["put", "later", "1"]).expect(0);
}

/// Log indexes above 2^52 must survive replication, compaction and a restart in every storage engine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn highest_start_revision_works_in_every_storage() {
    const START: u64 = 8_000_000_000_000_000;
    let original = Cluster::with_nodes(1, &[]);
    let redis = has_redis().then(Redis::start);
    original.cli(&["put", "key", "value"]).expect(0);
    let file = text(&original.folder().join("backup"));
    original.cli(&["backup", &file]).expect(0);
    for engine in ["file", "file-memory", "sled"].into_iter().chain(redis.is_some().then_some("redis")) {
        let configure = |node: &mut Node| match engine {
            "file" => node.store_in_files(node.data.clone(), ""),
            "file-memory" => node.store_in_files(node.data.clone(), "?state=memory"),
            "sled" => node.store_in_sled(),
            _ => node.storage = redis.as_ref().map(|redis| redis.url(&node.name)),
        };
        let mut cluster = Cluster::configured(1, &["--log-entries-max", "20"], |nodes| {
            configure(&mut nodes[0]);
            let storage = nodes[0].storage.as_deref().unwrap();
            let restore = ["restore", &file, "--storage", storage, "--revision", &START.to_string(), "--json"];
            assert_eq!(coracle(restore).expect(0).json()["revision"], START);
            nodes[0].peers.clear();
        });
        let second = cluster.add(&["--join", &cluster.addresses(&[0])]);
        configure(&mut cluster.nodes[second]);
        cluster.nodes[second].start();
        cluster.nodes[second].expect_ready();
        cluster.wait_for_voters(&[0, 1]);
        let db = cluster.level();
        for _ in 0..50 {
            db.increment("count", 1).await.unwrap();
        }
        for node in &mut cluster.nodes {
            node.signal("TERM");
            assert!(node.wait().success(), "{}", node.log_tail());
        }
        cluster.restart_all();
        assert!((START + 50..START + 1000).contains(&db.put("later", "1").await.unwrap().0), "{engine}");
        let expected = state::read_node(&cluster.client_at(cluster.leader())).await.unwrap();
        assert_eq!(expected.len(), 3, "{engine}");
        for node in [0, 1] {
            state::wait_for_node(&cluster.client_at(node), &expected).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_reuses_no_lease_id_and_ends_older_watches() {
    let mut cluster = Cluster::with_nodes(2, &[]);
    let grant = |cluster: &Cluster| cluster.cli_at(0, &["lease", "grant", "1h"]).expect(0).stdout.trim().to_owned();
    let old = grant(&cluster);
    // The watch notices the restore when an attempt to reconnect reaches this deadline.
    let client = Arc::new(cluster.client(Duration::from_secs(1)));
    let db = Level::with_options(client, HandleOptions { deadline: TIMEOUT, ..HandleOptions::default() });
    let mut running = db.watch(KeyRange::all()).await.unwrap();
    cluster.kill_all();
    let (data, endpoints) = (text(&cluster.nodes[0].data), cluster.endpoints());
    let recover = ["recover", &data, "--yes", "--json", "--endpoints", &endpoints];
    coracle([&recover[..], &["--revision", "0"]].concat()).expect(2).stderr_has(&["too low"]);
    let start = coracle(recover).expect(0).json()["revision"].as_u64().unwrap();
    cluster.nodes[0].peers.clear();
    cluster.nodes[0].start();
    cluster.nodes[0].expect_ready();
    assert!(start > 1_000_000_000 && grant(&cluster).parse::<u64>().unwrap() > start);
    cluster.cli_at(0, &["watch", "--after", &old]).expect(1);
    let ended = tokio::time::timeout(TIMEOUT, running.next()).await.expect("the watch ends");
    assert!(matches!(ended, Some(Err(Error::Compacted { .. }))), "{ended:?}");
}

#[test]
fn stopped_node_is_a_source_and_a_running_cluster_accepts_keys_with_a_prefix() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.cli(&["put", "a", "1"]).expect(0);
    cluster.cli(&["put", "b", "2", "--ttl", "1h"]).expect(0);
    cluster.nodes[0].signal("TERM");
    assert!(cluster.nodes[0].wait().success());
    let (data, folder) = (text(&cluster.nodes[0].data), cluster.folder().to_owned());
    let file = text(&folder.join("backup"));
    coracle(["backup", &file, "--from", &data]).expect(0);
    // Within the data directory, a backup replaces only another backup.
    coracle(["backup", &format!("{data}/state.redb"), "--from", &data]).expect(2).stderr_has(&["a node's data"]);
    for _ in 0..2 {
        coracle(["backup", &format!("{data}/own.backup"), "--from", &data]).expect(0);
    }
    let copy = folder.join("copy");
    coracle_tests::files::copy_folder(&cluster.nodes[0].data, &copy);
    cluster.restart_all();
    // Nobody has to stop the node for a backup.
    coracle(["backup", &file, "--from", &data]).expect(78).stderr_has(&["\n  coracle backup "]);
    for (source, prefix) in [(&file, "file/"), (&text(&copy), "-copy/")] {
        cluster.cli(&["restore", source, "--prefix", prefix]).expect(0);
    }
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "-copy/a\n-copy/b\na\nb\nfile/a\nfile/b\n");
    assert_eq!(cluster.cli(&["get", "file/b"]).expect(0).stdout, "2");
    assert_eq!(cluster.cli(&["ttl", "file/a"]).expect(0).stdout, "never\n");
    assert_ne!(cluster.cli(&["ttl", "file/b"]).expect(0).stdout, "never\n");

    // A backup also passes through pipes.
    let (endpoints, line) = (cluster.endpoints(), "coracle backup | coracle backup --verify -");
    let checked = shell(line, &folder, &[("CORACLE_ENDPOINTS", &endpoints)], "").expect(0);
    assert!(checked.stdout.contains("6 keys"), "{checked:?}");
    let line = "cat backup | coracle restore /dev/stdin --prefix piped/";
    shell(line, &folder, &[("CORACLE_ENDPOINTS", &endpoints)], "").expect(2).stderr_has(&["a pipe"]);
}

#[test]
fn damaged_backup_is_rejected_and_creates_no_cluster() {
    let cluster = Cluster::with_nodes(1, &[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    let file = cluster.folder().join("backup");
    cluster.cli(&["backup", &text(&file)]).expect(0);
    let bytes = fs::read(&file).unwrap();
    let restored = cluster.folder().join("restored");
    let storage = format!("file:{}", text(&restored));
    let mut changed = bytes.clone();
    changed[bytes.len() / 2] ^= 1;
    for damaged in [&changed[..], &bytes[..bytes.len() - 1], &[&bytes[..], b"x"].concat(), b""] {
        fs::write(&file, damaged).unwrap();
        coracle(["backup", "--verify", &text(&file)]).expect(65).stderr_has(&["is not a complete backup"]);
        coracle(["restore", &text(&file), "--storage", &storage]).expect(65).stderr_has(&[&text(&file)]);
        assert!(!restored.exists(), "a node would start there with an empty cluster");
        cluster.cli(&["restore", &text(&file), "--prefix", "p/"]).expect(65);
    }
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "key\n");
    fs::write(&file, bytes).unwrap();
    coracle(["restore", &text(&file), "--storage", &storage]).expect(0);
    coracle(["restore", &text(&file), "--storage", &storage]).expect(78).stderr_has(&["already contains node data"]);
}

#[test]
fn recovery_compares_the_log_with_those_of_the_nodes_that_run() {
    let mut cluster = Cluster::with_nodes(4, &[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    wait_until("two nodes have the write", || {
        [0, 1].into_iter().all(|node| cluster.cli_at(node, &["get", "--stale", "key"]).stdout == "value")
    });
    for lost in [2, 3] {
        cluster.nodes[lost].kill();
        cluster.nodes[lost].wait();
    }
    wait_until("the others have no leader", || [0, 1].into_iter().all(|node| cluster.status(node)["leader"].is_null()));
    // The last entries of a leader may not have reached the other node.
    let last = |node: usize| cluster.status(node)["last"].as_u64();
    let (recovered, running) = if last(0) >= last(1) { (0, 1) } else { (1, 0) };
    let (id, endpoint) = (cluster.id(running), cluster.nodes[running].endpoint());
    // An operator can see more of the remaining node, although it has no leader.
    coracle(["log-level", "debug", "--endpoints", &endpoint]).expect(0);
    cluster.nodes[recovered].kill();
    cluster.nodes[recovered].wait();
    let data = text(&cluster.nodes[recovered].data);
    let output = coracle(["recover", &data, "--yes", "--endpoints", &endpoint]).expect(0).stdout;
    assert!(output.lines().any(|line| line.starts_with(&id) && line.ends_with("running")), "{output}");
    cluster.nodes[recovered].start();
    cluster.nodes[recovered].expect_ready();
    assert_eq!(cluster.cli_at(recovered, &["get", "key"]).expect(0).stdout, "value");

    // The same command on the other machine must not create a third cluster.
    cluster.nodes[running].kill();
    cluster.nodes[running].wait();
    let (data, endpoint) = (text(&cluster.nodes[running].data), cluster.nodes[recovered].endpoint());
    let again = coracle(["recover", &data, "--yes", "--endpoints", &endpoint]);
    again.expect(78).stderr_has(&["now belongs to cluster", "--join"]);
}
