//! With `--hold-format`, all nodes can run this version and still roll back to a release (C26).

use std::{path::Path, process::Command};

use coracle::level::{
    Error, Level,
    history::{HistoryCommand, Retention},
};
use coracle_tests::{
    cluster::Cluster,
    http,
    ledger::Ledger,
    node::Node,
    release::{Release, V0_1_3, V0_1_4},
    state,
    wait::{TIMEOUT, eventually, wait_until},
};
use redis::{Commands, ExpireOption};

use crate::rolling_upgrade::{check_downgrade, restart_with, wait_for_latest_format};

const OPTIONS: [&str; 4] = ["--redis", "127.0.0.1:0", "--log-entries-max", "500"];

/// Sets the hold in the environment, where releases without the option ignore it.
pub(crate) fn hold(node: &mut Node, release: Release) {
    node.variables.push(("CORACLE_HOLD_FORMAT".to_owned(), release.format.to_string()));
}

/// Restarts a node with the current version, and without its hold.
#[track_caller]
pub(crate) fn remove_hold(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].variables.clear();
    restart_with(cluster, node, None);
}

pub(crate) fn connect(node: &Node) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{}", http::address(node, "redis"))).unwrap();
    let connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

/// Compares the replicas through the log, and checks the Redis collections.
#[track_caller]
fn verify(cluster: &Cluster) {
    eventually("all replicas agree", || {
        let output = cluster.cli(&["verify"]);
        if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
    });
    // A replica that differs is rebuilt, and then agrees.
    cluster.nodes.iter().for_each(|node| assert!(!node.log().contains("diverged"), "{}", node.log_tail()));
}

/// Adds to a renamed hash and trims a sorted set, so that each version continues the other's collections.
#[track_caller]
fn write_collections(node: &Node, round: usize) {
    let fields: Vec<_> = (0..600).map(|field| (field, format!("{round}-{field}"))).collect();
    let mut writes = redis::pipe();
    writes.atomic().hset_multiple("staged", &fields).rename("staged", format!("hash-{round}"));
    writes.hset("hash-0", format!("round-{round}"), 1).zadd_multiple("ranked", &fields).zrembyscore("ranked", 100, 600);
    eventually("collections are written", || writes.exec(&mut connect(node)).map_err(|error| error.to_string()));
    let mut sizes = redis::pipe();
    sizes.hlen("hash-0").zcard("ranked");
    let sizes: (usize, usize) =
        eventually("collections are read", || sizes.query(&mut connect(node)).map_err(|error| error.to_string()));
    assert_eq!(sizes, (601 + round, 100 * (round + 1)));
}

/// Sets a TTL on a key and a field, lets another key expire, and checks the TTLs of this and all earlier rounds.
#[track_caller]
fn write_expiring(node: &Node, round: usize) {
    const TTL_SECONDS: i64 = 7200;
    let mut writes = redis::pipe();
    writes.atomic().set_ex(format!("ttl-{round}"), 1, TTL_SECONDS as u64).pset_ex("ttl-short", 1, 20);
    writes.hset("ttl-fields", round, 1).hexpire("ttl-fields", TTL_SECONDS, ExpireOption::NONE, round);
    eventually("the TTLs are set", || writes.exec(&mut connect(node)).map_err(|error| error.to_string()));
    wait_until("the key expires", || connect(node).exists("ttl-short") == Ok(false));
    for round in 0..=round {
        let mut reads = redis::pipe();
        reads.ttl(format!("ttl-{round}")).httl("ttl-fields", round);
        let (key, (field,)): (i64, (i64,)) =
            eventually("the TTLs are read", || reads.query(&mut connect(node)).map_err(|error| error.to_string()));
        let expected = TTL_SECONDS / 2..TTL_SECONDS + 10;
        assert!(expected.contains(&key) && expected.contains(&field), "round {round}: {key} s, {field} s");
    }
}

/// Checks that a release restores a backup from this version.
#[track_caller]
fn check_backup(cluster: &Cluster, released: &Path) {
    let backup = cluster.folder().join("backup");
    cluster.cli(&["backup", backup.to_str().unwrap(), "--timeout=50s"]).expect(0);
    let storage = format!("file:{}", cluster.folder().join("restored").display());
    let output = Command::new(released).arg("restore").arg(backup).args(["--storage", &storage]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

async fn upgrade_roll_back_and_finalize(release: Release, configure: fn(&mut Node)) {
    let Some(released) = release.binary() else { return };
    let mut cluster = Cluster::configured(3, &OPTIONS, |nodes| {
        for node in nodes {
            node.program = Some(released.clone());
            hold(node, release);
            configure(node);
        }
    });
    let ledger = Ledger::start(&cluster);
    write_collections(&cluster.nodes[0], 0);
    write_expiring(&cluster.nodes[0], 0);
    for (round, program) in [(1, None), (2, Some(&*released)), (3, None)] {
        for node in 0..3 {
            restart_with(&mut cluster, node, program);
            ledger.wait_for_progress();
        }
        // Node 0 goes on with a snapshot from this round, and the others with their logs.
        write_collections(&cluster.nodes[cluster.leader()], round);
        write_expiring(&cluster.nodes[cluster.leader()], round);
        cluster.cli_at(0, &["snapshot", "--timeout=50s"]).expect(0);
        verify(&cluster);
        (0..3).for_each(|node| assert_eq!(cluster.status(node)["format"], release.format));
    }
    check_backup(&cluster, &released);
    for node in 0..3 {
        let status = cluster.cli(&["status"]).expect(0).stdout;
        assert!(status.contains("The upgrade is not final") && status.contains("Disabled until then: "), "{status}");
        remove_hold(&mut cluster, node);
        ledger.wait_for_progress();
    }
    wait_for_latest_format(&cluster);
    assert_eq!(cluster.status(0)["upgrade"]["final"], true);
    write_collections(&cluster.nodes[1], 4);
    write_expiring(&cluster.nodes[1], 4);
    verify(&cluster);
    let acknowledged = ledger.stop().await;
    let mut written = state::read_node(&cluster.client_at(cluster.leader())).await.unwrap();
    written
        .retain(|key, _| !["!redis!", "hash-", "ranked", "ttl-"].iter().any(|other| key.starts_with(other.as_bytes())));
    acknowledged.check(&written).unwrap();
    check_downgrade(&mut cluster, &released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_held_cluster_in_files_goes_back_to_0_1_3_under_load() {
    upgrade_roll_back_and_finalize(V0_1_3, |_| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_held_cluster_in_sled_goes_back_to_0_1_3_under_load() {
    upgrade_roll_back_and_finalize(V0_1_3, Node::store_in_sled).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_held_cluster_in_files_goes_back_to_0_1_4_under_load() {
    upgrade_roll_back_and_finalize(V0_1_4, |_| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_held_cluster_in_sled_goes_back_to_0_1_4_under_load() {
    upgrade_roll_back_and_finalize(V0_1_4, Node::store_in_sled).await;
}

/// Stores a member and a key whose rows are too long for sled before version 0.1.4.
async fn write_long_rows(node: &Node, db: &Level) -> (redis::RedisResult<usize>, Result<(), Error>) {
    db.change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
    let overwrite = async {
        db.put(vec![0; 3500], "1").await?;
        db.put(vec![0; 3500], "2").await.map(drop)
    };
    (connect(node).sadd("set", "m".repeat(7000)), overwrite.await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_hold_refuses_long_rows_only_on_sled() {
    let held = [&OPTIONS[..], &["--hold-format", "15"]].concat();
    let files = Cluster::with_nodes(1, &held);
    assert_eq!(write_long_rows(&files.nodes[0], &files.level()).await, (Ok(1), Ok(())));

    let sled = Cluster::configured(1, &held, |nodes| nodes[0].store_in_sled());
    let (added, put) = write_long_rows(&sled.nodes[0], &sled.level()).await;
    assert!(added.unwrap_err().to_string().contains("remove the format hold"));
    assert!(matches!(put, Err(Error::Unsupported(_))), "{put:?}");
    assert_eq!(connect(&sled.nodes[0]).sadd("set", "m".repeat(6000)), Ok(1));
    let staged: Vec<_> = (0..1000).map(|number| format!("{number:07000}")).collect();
    let refused = connect(&sled.nodes[0]).sadd::<_, _, usize>("staged", staged).unwrap_err();
    assert!(refused.code() == Some("ERR") && refused.to_string().contains("format hold"), "{refused}");
    let mut redis = connect(&sled.nodes[0]);
    assert_eq!(redis.sadd("set", Vec::from_iter(0..300)), Ok(300));
    let refused = redis.rename::<_, _, ()>("set", "k".repeat(4000)).unwrap_err();
    assert!(refused.to_string().contains("use COPY"), "{refused}");
    assert_eq!(redis.rename("set", "renamed"), Ok(()));
    // The longest key that is accepted still fits as a history row.
    let db = sled.level();
    assert!(db.put(vec![0; 3067], "1").await.is_err());
    assert!(db.del(vec![0; 3067]).await.is_err());
    for value in ["1", "2"] {
        db.put([&[1][..], &[0; 3066]].concat(), value).await.unwrap();
    }
    assert_eq!(sled.status(0)["upgrade"]["store_format"], 15);
}

#[test]
fn c34_sled_directory_that_stops_0_1_3_opens_whole_under_a_hold() {
    let Some(released) = V0_1_3.binary() else { return };
    let mut cluster = Cluster::configured(1, &OPTIONS, |nodes| {
        nodes[0].program = Some(released.clone());
        nodes[0].store_in_sled();
        hold(&mut nodes[0], V0_1_3);
    });
    cluster.cli(&["put", "before", "1"]).expect(0);
    let member = "m".repeat(7000);
    let node = &mut cluster.nodes[0];
    assert!(connect(node).sadd::<_, _, usize>("set", &member).is_err());
    assert_eq!(node.wait().code(), Some(74));
    node.start();
    assert_eq!(node.wait().code(), Some(74), "the release stops at every start");

    node.program = None;
    node.start();
    node.expect_ready();
    assert_eq!(cluster.cli(&["get", "before"]).expect(0).stdout, "1");
    let status = cluster.cli(&["status"]).expect(0).stdout;
    assert!(status.contains("Cluster format: 15") && status.contains("cannot be rolled back"), "{status}");
    check_downgrade(&mut cluster, &released);
    cluster.leader();
    assert_eq!(connect(&cluster.nodes[0]).smembers("set"), Ok(vec![member]));
}
