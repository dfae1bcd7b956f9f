//! Encrypted archives on a real S3 server.

use std::{
    fs,
    io::ErrorKind,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use coracle::{
    MemoryNetwork, Node, ProblemKind, Recovery, open_store,
    testing::TestCluster,
    typed::{ApplyContext, Typed, TypedMachine},
};
use coracle_archive::{Archive, Keys, ObjectStore, Point, S3, Until};
use coracle_tests::{
    binary::binary,
    cli::shell,
    cluster::Cluster,
    ledger::Ledger,
    process::Process,
    proxy::Proxy,
    s3::{ARCHIVE, KEY_ID, S3Server, SECRET_KEY},
    wait::{TIMEOUT, until, wait_until},
};
use serde::{Deserialize, Serialize};

use super::{text, wait_for_listing, write};

fn store(url: &str, port: u16, secret_key: &str) -> S3 {
    S3::builder(url).endpoint(format!("http://127.0.0.1:{port}")).credentials(KEY_ID, secret_key).build().unwrap()
}

#[test]
fn store_keeps_objects_within_its_folder_and_names_the_cause_of_a_failure() {
    let Some(server) = S3Server::start() else { return };
    let [shop, shops] = [ARCHIVE, "s3://backups/shops"].map(|url| store(url, server.port, SECRET_KEY));
    shops.put("000000000000000a/1/other", b"other").unwrap();
    shop.put("000000000000000a/1/object", b"content").unwrap();
    shop.put("000000000000000a/10/object", b"").unwrap();
    assert_eq!(shop.list("").unwrap().len(), 2);
    let listed = shop.list("000000000000000a/1").unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|object| (&*object.name, object.bytes))),
        [("000000000000000a/1/object", 7)]
    );
    assert_eq!(shop.get("000000000000000a/1/object").unwrap(), b"content");
    for _ in 0..2 {
        shop.delete("000000000000000a/1/object").unwrap();
    }
    assert_eq!(shop.get("000000000000000a/1/object").unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(shop.list("000000000000000a/1").unwrap(), []);

    let error = store(ARCHIVE, server.port, "wrong").list("").unwrap_err().to_string();
    assert!(error.starts_with(ARCHIVE) && error.contains("SignatureDoesNotMatch"), "{error}");
    let error = store("s3://missing", server.port, SECRET_KEY).list("").unwrap_err().to_string();
    assert!(error.contains("NoSuchBucket"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c40_keys_are_restored_from_s3_after_leader_kills_an_outage_and_the_loss_of_all_disks() {
    let Some(server) = S3Server::start() else { return };
    let link = Proxy::to(server.port).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let endpoint = format!("http://{}", link.endpoint());
    let variables = [
        ("AWS_ENDPOINT_URL_S3", &*endpoint),
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_SESSION_TOKEN", ""),
        ("NO_PROXY", "127.0.0.1"),
        // A plaintext endpoint needs no root certificates.
        ("SSL_CERT_FILE", "/dev/null"),
        ("SSL_CERT_DIR", ""),
    ];
    let run = |line: &str| shell(&format!("coracle {line}"), folder.path(), &variables, "");
    let list = || run(&format!("archive list {ARCHIVE} --archive-key right.key --json"));
    let over_tls = variables.map(|(name, value)| (name, value.replace("http:", "https:")));
    let over_tls = over_tls.each_ref().map(|(name, value)| (*name, &**value));
    shell(&format!("coracle archive list {ARCHIVE}"), folder.path(), &over_tls, "").expect(78).stderr_has(&["CA cert"]);
    run("archive keygen right.key").expect(0);
    run("archive keygen wrong.key").expect(0);
    let key = text(&folder.path().join("right.key"));
    let mut cluster = Cluster::configured(3, &["--archive", ARCHIVE, "--archive-key", &key], |nodes| {
        nodes.iter_mut().for_each(|node| node.variables.extend(variables.map(|it| (it.0.into(), it.1.into()))));
    });

    let ledger = Ledger::start(&cluster);
    wait_for_listing(list, 1);
    for has_outage in [false, true] {
        if has_outage {
            link.close();
            wait_until("status names the outage", || cluster.cli(&["status"]).stdout.contains(ARCHIVE));
        }
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        cluster.nodes[leader].wait();
        ledger.wait_for_progress();
        cluster.nodes[leader].start();
        cluster.nodes[leader].expect_ready();
    }
    link.open(server.port);
    let acknowledged = ledger.stop().await;
    let before = wait_for_listing(list, write(&cluster, &["del", "absent"]));
    wait_for_listing(list, write(&cluster, &["clear", "--all"]));
    let secret = fs::read_to_string(&key).unwrap().lines().last().unwrap().to_owned();
    assert!(cluster.nodes.iter().map(|node| node.log()).all(|log| !log.contains(SECRET_KEY) && !log.contains(&secret)));
    drop(cluster);

    run(&format!("archive verify {ARCHIVE} --archive-key right.key")).expect(0);
    let restore = format!("restore {ARCHIVE} --storage file:unused --until latest");
    run(&restore).expect(78).stderr_has(&["encrypted", "--archive-key"]);
    run(&format!("{restore} --archive-key wrong.key")).expect(78).stderr_has(&["wrong archive key"]);
    let restored = |until: &str| {
        Cluster::configured(1, &[], |nodes| {
            let storage = text(&nodes[0].data);
            run(&format!("restore {ARCHIVE} --archive-key right.key --until {until} --storage 'file:{storage}'"))
                .expect(0);
            nodes[0].peers.clear();
        })
    };
    link.hold_requests(".part");
    fs::create_dir(folder.path().join("tmp")).unwrap();
    let mut command = Command::new(binary());
    command.args(format!("{restore} --archive-key right.key").split(' ')).current_dir(folder.path());
    let interrupted = Process::start(command.envs(variables).env("TMPDIR", "tmp"), &folder.path().join("log")).unwrap();
    wait_until("the replay has begun", || link.has_held());
    // A hangup must not end the process, which would leave the decrypted data behind.
    interrupted.signal("HUP").unwrap();
    interrupted.signal("TERM").unwrap();
    assert_eq!(interrupted.wait_for_exit(TIMEOUT).and_then(|status| status.code()), Some(75));
    assert_eq!(fs::read_dir(folder.path().join("tmp")).unwrap().count(), 0);
    link.release();

    acknowledged.check_cluster(&restored(&before)).await;
    assert_eq!(restored("latest").cli(&["scan"]).expect(0).stdout, "");
}

#[derive(Default, Serialize, Deserialize)]
struct Counter(i64);

impl TypedMachine for Counter {
    type Command = i64;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn apply(&mut self, amount: i64, _: &mut ApplyContext) -> i64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> i64 {
        self.0
    }
}

async fn restored_count(archive: &Archive, target: Until) -> i64 {
    let store = open_store(&"memory:".parse().unwrap()).unwrap();
    let backup = archive.replay(target).state_machine(Typed::new(Counter::default())).unwrap();
    Recovery::from_store(store.clone()).unwrap().restore(1, backup).unwrap();
    let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).store(store);
    let node = builder.state_machine(Typed::new(Counter::default())).build().await.unwrap();
    node.typed::<Counter>().unwrap().query(()).await.unwrap()
}

/// Adds to the counter, and waits until that can be restored. Returns the sum and the archive's end.
async fn add_and_archive(cluster: &TestCluster, archive: &Archive, amount: i64) -> (i64, Point) {
    let counter = cluster.node(cluster.leader().await).typed::<Counter>().unwrap();
    let sum = counter.propose(amount).await.unwrap();
    let index = Some(cluster.node(cluster.leader().await).group().catch_up().await.unwrap());
    // Only a later command brings the next upload forward.
    counter.propose(0).await.unwrap();
    let restorable = || cluster.nodes().iter().filter_map(|node| node.archive_status()?.restorable).max();
    until("the archive has caught up", || restorable() >= index).await;
    (sum, *archive.timelines().unwrap()[0].ranges.last().unwrap().end())
}

#[tokio::test(flavor = "multi_thread")]
async fn c40_typed_state_is_restored_from_s3_after_leader_kills_an_outage_and_the_loss_of_all_disks() {
    let Some(server) = S3Server::start() else { return };
    let link = Proxy::to(server.port).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let keys = Keys::create(folder.path().join("archive.key")).unwrap();
    let archive = Archive::encrypted(store(ARCHIVE, link.port(), SECRET_KEY), keys);
    let cluster = TestCluster::start_with(3, {
        let archive = archive.clone();
        move |_, builder| builder.state_machine(Typed::new(Counter::default())).archive(archive.clone())
    })
    .await;
    add_and_archive(&cluster, &archive, 0).await;

    let count = Arc::new(AtomicI64::new(0));
    for has_outage in [false, true] {
        let leader = cluster.leader().await;
        let counter = cluster.node((leader + 1) % 3).typed::<Counter>().unwrap();
        let load = tokio::spawn({
            let count = count.clone();
            async move {
                loop {
                    counter.propose(1).await.inspect(|sum| count.store(*sum, Ordering::SeqCst)).ok();
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        });
        if has_outage {
            link.close();
            let has_problem =
                || cluster.node(leader).last_diagnosis().problems.iter().any(|it| it.kind == ProblemKind::Archive);
            until("the diagnosis names the outage", has_problem).await;
        }
        cluster.crash(leader).await;
        let goal = count.load(Ordering::SeqCst) + 50;
        until("the writer makes progress", || count.load(Ordering::SeqCst) >= goal).await;
        cluster.restart(leader).await;
        load.abort();
    }
    link.open(server.port);
    cluster.converge().await;
    let (sum, before) = add_and_archive(&cluster, &archive, 1).await;
    add_and_archive(&cluster, &archive, -sum).await;
    for node in 0..3 {
        cluster.crash(node).await;
    }

    assert_eq!(restored_count(&archive, Until::Time(before.time.unwrap())).await, sum);
    assert_eq!(restored_count(&archive, Until::Latest).await, 0);
}
