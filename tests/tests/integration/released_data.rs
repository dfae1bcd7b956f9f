//! Data written by a release opens whole, and its log replays with the results of its cluster format (C26).
//!
//! The archives in `tests/fixtures/VERSION` come from [`write_fixture`], which runs that version's binary as a single
//! node, writes the data below through its gRPC and Redis ports, and stops it with SIGTERM or, for `*-killed`, SIGKILL.
//! Each archive holds the node's `data`, and the files that the same binary exported from it. Only `replayed` is needed
//! for every store:
//!
//! | File | Command |
//! |---|---|
//! | `backup` | `coracle backup`, just before the stop |
//! | `dump.ndjson`, `dump.csv` | `coracle dump`, likewise |
//! | `replayed` | `coracle backup --from`, after the stop |
//!
//! For `redis*`, `data` is the append-only directory of a Redis 7 server. To write the archives again:
//!
//! ```text
//! CORACLE_BIN_0_1_4=$(cargo xtask released 0.1.4) CORACLE_TEST_FULL=1 CORACLE_WRITE_FIXTURES=1 \
//! cargo test -p coracle-tests --test integration -- fresh_data_of_0_1_4 fresh_cluster_of_0_1_4
//! ```
//!
//! The workspace's own version needs no binary, and also has `fresh_machines_of_0_2_0`. Never write a version's
//! archives with a later commit than its release.
//!
//! Version 0.1.1's archives cannot be written again, because it lacks the client's gRPC service. Their log ends with
//! two entries whose results differ in format 9: a demoted user revokes a lease, and a removed user's session writes.

mod cluster;
mod format_15;
mod format_19;
mod format_26;
mod format_9;
mod machines;
mod service;
mod typed;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use coracle::{
    StoppedNode, StorageUrl, StoreOptions,
    client::{Client, ClientOptions, Credentials, pb},
    level::{
        Error, Expiry, LeaseId, Level, Revision,
        machine::{
            LevelMachine, LevelOptions, read_backup,
            wire::{Op, Query, Txn, decode_answer, encode_query},
        },
        store::{IdempotencyKey, KvExt, SessionId, WriteRequest, WriteResponse},
    },
    open_store,
    storage::{MachineRoles, StateMachine},
};
use coracle_core::{FORMAT_MAX, GroupId, Index};
use coracle_tests::{
    cli::{coracle, coracle_with},
    cluster::Cluster,
    files::copy_folder,
    node::Node,
    ports,
    redis::Redis,
    release::{Release, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_2_0},
    scope::{has_redis, is_full_run, require, runs_long_tests},
    wait::TIMEOUT,
};
use tempfile::TempDir;

const FIXTURES: [&str; 7] =
    ["file", "file-killed", "file-memory", "file-memory-killed", "sled", "sled-killed", "redis"];
const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// Option for commands that sync or check a password, which can exceed the default of 10 s on a busy machine.
const PATIENT: &str = "--timeout=50s";
/// Password of all users.
const PASSWORD: &str = "fixture-password";

/// Commands that create the Redis data, including the leftovers of a deleted set.
const REDIS_WRITES: [&str; 8] = [
    "HSET app:hash lang en name ada",
    "RPUSH app:list b c",
    "LPUSH app:list a",
    "SADD app:set x y",
    "ZADD app:zset 2 two -1.5 low",
    "EXPIRE app:zset 31536000",
    "SADD app:deleted member",
    "DEL app:deleted",
];
const REDIS_READS: [(&str, &str); 5] = [
    ("HGETALL app:hash", "lang en name ada"),
    ("LRANGE app:list 0 -1", "a b c"),
    ("SMEMBERS app:set", "x y"),
    ("ZRANGE app:zset 0 -1 WITHSCORES", "low -1.5 two 2"),
    ("SMEMBERS app:deleted", ""),
];

/// Single node with a Redis port.
struct Single {
    cluster: Cluster,
    redis_port: String,
}

impl Single {
    fn start(mut configure: impl FnMut(&mut Node)) -> Single {
        let mut redis_port = String::new();
        let cluster = Cluster::configured(1, &[], |nodes| {
            redis_port = format!("127.0.0.1:{}", ports::free());
            nodes[0].extra = ["--redis", &redis_port, "--log-entries-max", "100"].map(str::to_owned).into();
            nodes[0].peers.clear();
            configure(&mut nodes[0]);
        });
        Single { cluster, redis_port }
    }

    fn client(&self, user: Option<&str>) -> Arc<Client> {
        let mut options = ClientOptions::default().with_deadline(TIMEOUT);
        // Checking a password takes long on a busy machine.
        (options.status, options.attempt) = (TIMEOUT, TIMEOUT);
        if let Some(user) = user {
            options = options.with_credentials(Credentials::Password { user: user.into(), password: PASSWORD.into() });
        }
        Arc::new(Client::connect_lazy([self.cluster.nodes[0].endpoint()], options).unwrap())
    }

    fn redis(&self, user: Option<&str>) -> redis::Connection {
        let login = user.map_or_else(String::new, |user| format!("{user}:{PASSWORD}@"));
        redis::Client::open(format!("redis://{login}{}", self.redis_port)).unwrap().get_connection().unwrap()
    }

    /// Does not use the CLI, whose released versions abandon each attempt after 3 s, too soon for a busy machine.
    async fn add_user(&self, caller: Option<&str>, name: &str, (right, prefix): (&str, &'static str)) {
        let roles = Some(pb::UserRoles { roles: vec![pb::UserRole { right: right.into(), prefix: prefix.into() }] });
        let user =
            pb::SetUserRequest { name: name.into(), roles, password: Some(PASSWORD.into()), ..Default::default() };
        self.client(caller).set_user(user).await.unwrap();
    }

    /// Runs a command as the admin, with the node's own binary.
    #[track_caller]
    fn admin(&self, args: &[&str]) {
        let node = &self.cluster.nodes[0];
        let credentials = self.cluster.folder().join("admin");
        fs::write(&credentials, format!("admin:{PASSWORD}")).unwrap();
        let mut command = Command::new(node.program.as_ref().unwrap());
        run(command.args(["--endpoints", &node.endpoint(), PATIENT, "--credentials"]).arg(credentials).args(args));
    }
}

#[track_caller]
pub(crate) fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn command(line: &str) -> redis::Cmd {
    let words: Vec<&str> = line.split(' ').collect();
    redis::cmd(words[0]).arg(&words[1..]).clone()
}

fn archive(release: Release, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/{}/{name}.tar.gz", release.version))
}

/// Replaces an archive with the contents of `folder`, if `CORACLE_WRITE_FIXTURES` is set.
fn pack_on_request(release: Release, name: &str, folder: &Path) {
    if env::var_os("CORACLE_WRITE_FIXTURES").is_some() {
        let archive = archive(release, name);
        fs::create_dir_all(archive.parent().unwrap()).unwrap();
        run(Command::new("tar").arg("-czf").arg(archive).arg("-C").arg(folder).arg("."));
    }
}

fn unpack(release: Release, name: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    run(Command::new("tar").arg("-xzf").arg(archive(release, name)).arg("-C").arg(folder.path()));
    folder
}

/// Returns the URL of a fixture's data, in the directory `data` or on the given Redis server.
fn storage(name: &str, data: &Path, redis: Option<&Redis>) -> String {
    match (name.trim_end_matches("-killed"), redis) {
        (_, Some(redis)) => redis.url("fixture"),
        ("file-memory", _) => format!("file:{}?state=memory", data.display()),
        (engine, _) => format!("{engine}:{}", data.display()),
    }
}

/// Returns the write that each session has made once.
fn visit(session: SessionId) -> (Txn, Option<IdempotencyKey>) {
    let ops = vec![Op::Increment { key: "app:visits".into(), by: 1 }];
    (Txn { ops }, Some(IdempotencyKey { session, sequence: 1, floor: 0 }))
}

async fn grant(client: &Client) -> LeaseId {
    let Ok(WriteResponse::Granted(lease)) = client.update(WriteRequest::Grant(YEAR), None).await else {
        panic!("no lease")
    };
    lease
}

/// Writes the data that ends up in a snapshot. IDs that the checks need are stored under `id/`.
async fn write_base(single: &Single) {
    let db = Level::new(single.client(None));
    for number in 0..120 {
        db.put(format!("key-{number:03}"), format!("value-{number}")).await.unwrap();
    }
    db.del("key-007").await.unwrap();
    db.put("binary", [0xff, 0, 1]).await.unwrap();
    db.put_with("expiring", "1", YEAR).await.unwrap();
    let mut redis = single.redis(None);
    REDIS_WRITES.iter().for_each(|line| command(line).exec(&mut redis).unwrap());
    single.add_user(None, "admin", ("admin", "")).await;
    for name in ["app", "demoted", "removed"] {
        single.add_user(Some("admin"), name, ("write", "app:")).await;
    }
    let (db, app) = (Level::new(single.client(Some("admin"))), single.client(Some("app")));
    let (lease, session) = (grant(&app).await, app.open_session().await.unwrap());
    db.put_with("app:leased", "1", Expiry::Lease(lease)).await.unwrap();
    let (txn, once) = visit(session);
    app.commit(txn, once).await.unwrap();
    db.put("id/lease", lease.to_string()).await.unwrap();
    db.put("id/session", session.0.to_string()).await.unwrap();
    single.admin(&["snapshot"]);
}

/// Writes the contents of one archive with a release's binary.
async fn write_fixture(release: Release, name: &str, binary: &Path) -> TempDir {
    let (folder, mut redis) = (tempfile::tempdir().unwrap(), name.starts_with("redis").then(Redis::start));
    let path = |name: &str| folder.path().join(name);
    let mut single = Single::start(|node| {
        node.program = Some(binary.to_owned());
        node.storage = Some(storage(name, &path("data"), redis.as_ref()));
    });
    write_base(&single).await;
    format_9::write(&single, name == "file-killed").await;
    if release.format >= V0_1_3.format {
        format_15::write(&single).await;
    }
    if release.format >= V0_1_4.format {
        format_19::write(&single).await;
    }
    if release.format >= V0_2_0.format {
        format_26::write(&single).await;
    }
    if name == "file" {
        for (export, file) in [("backup", "backup"), ("dump", "dump.ndjson"), ("dump", "dump.csv")] {
            single.admin(&[export, &text(&path(file))]);
        }
    }
    let node = &mut single.cluster.nodes[0];
    node.signal(if name.ends_with("-killed") { "KILL" } else { "TERM" });
    node.wait();
    // Reading a stopped node may repair it, so the fixture is a separate copy.
    let copy = single.cluster.folder().join("copy");
    match &redis {
        Some(redis) => copy_folder(redis.copy().path(), &path("data")),
        None => copy_folder(&path("data"), &copy),
    }
    let from = storage(name, &copy, redis.as_ref());
    run(Command::new(binary).arg("backup").arg(path("replayed")).args(["--from", &from]));
    redis.iter_mut().for_each(Redis::kill);
    folder
}

/// Checks the data that every kind of copy includes.
async fn check_keys(release: Release, single: &Single, user: Option<&str>) {
    let db = Level::new(single.client(user));
    let keys = db.prefix("key-").collect_all().await.unwrap();
    let expected = (0..120).filter(|number| *number != 7);
    assert!(keys.into_iter().eq(expected.map(|n| (format!("key-{n:03}").into(), format!("value-{n}").into()))));
    assert_eq!(db.get("binary").await.unwrap().unwrap(), [0xff, 0, 1][..]);
    for key in ["expiring", "app:leased", "app:zset"] {
        assert!(db.time_to_live(key).await.unwrap().unwrap() > YEAR / 2, "{key}");
    }
    if release == V0_1_1 {
        assert_eq!(db.get("app:revoked").await, Ok(None), "the revocation keeps its result");
        assert_eq!(db.get("app:visits").await.unwrap().unwrap(), "2", "the removed user's session was still open");
    } else {
        format_9::check_keys(single, user).await;
    }
    if release.format >= V0_1_3.format {
        format_15::check_keys(single, user).await;
    }
    if release.format >= V0_1_4.format {
        format_19::check_keys(single, user).await;
    }
    let mut redis = single.redis(user);
    for (line, expected) in REDIS_READS {
        assert_eq!(command(line).query::<Vec<String>>(&mut redis).unwrap().join(" "), expected);
    }
    assert_eq!(command("ZCARD app:zset").query(&mut redis), Ok(2));
}

/// Checks whether the TTLs in a directory or a backup have counted its age.
async fn check_ttls(release: Release, single: &Single, user: Option<&str>) {
    if release.format >= V0_2_0.format {
        format_26::check_ttls(single, user).await;
    } else if release == V0_1_4 {
        format_19::check_short_ttls(single, user).await;
    }
}

/// Checks keys, users, leases and sessions, after the switch to the latest format.
async fn check_all(release: Release, single: &Single) {
    let (admin, app) = (single.client(Some("admin")), single.client(Some("app")));
    let endpoint = single.cluster.nodes[0].endpoint();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !admin.measure(&endpoint).await.is_ok_and(|measured| measured.format == FORMAT_MAX) {
        assert!(tokio::time::Instant::now() < deadline, "the cluster did not switch its format");
    }
    check_keys(release, single, Some("admin")).await;
    check_ttls(release, single, Some("admin")).await;
    if release.format >= V0_1_2.format {
        format_9::check_settings(single).await;
    }
    let db = Level::new(admin);
    let id = async |key| std::str::from_utf8(&db.get(key).await.unwrap().unwrap()).unwrap().parse::<u64>().unwrap();
    let (txn, once) = visit(SessionId(id("id/session").await));
    assert_eq!(app.commit(txn, once).await.unwrap().integers, [1], "the session returns the original reply");
    assert_eq!(
        app.update(WriteRequest::Revoke(LeaseId(id("id/lease").await)), None).await,
        Ok(WriteResponse::Revoked(1))
    );
    assert!(matches!(Level::new(app).get("binary").await, Err(Error::PermissionDenied(_))));
    let demoted = Level::new(single.client(Some("demoted")));
    assert!(matches!(demoted.put("app:key", "1").await, Err(Error::PermissionDenied(_))));
    demoted.put("other:key", "1").await.unwrap();
    let removed = Level::new(single.client(Some("removed"))).get("app:visits").await;
    assert!(matches!(removed, Err(Error::Unauthenticated(_))), "{removed:?}");
}

/// Loads a backup into a state machine. Returns it, and the revision that was pinned at the end of the log.
fn install(backup: &[u8]) -> (LevelMachine, Revision) {
    let mut pin = 0;
    let summary = read_backup(&mut &backup[..], |found| {
        if found.key == "id/pin" {
            pin = std::str::from_utf8(&found.value).unwrap().parse().unwrap();
        }
        Ok(())
    });
    let kv = open_store(&StorageUrl::Memory).unwrap().kv(GroupId(1)).unwrap();
    let mut machine = LevelMachine::open(kv, LevelOptions::default()).unwrap();
    machine.install(Index(summary.unwrap().revision.0), &mut &backup[..]).unwrap();
    (machine, Revision(pin))
}

/// Replays a stopped node's log, and compares the whole state with the one that the release reached. Returns
/// whether the last writes were only in the log.
fn check_replay(release: Release, name: &str, url: &str, folder: &Path) -> bool {
    let (mut expected, pin) = install(&fs::read(folder.join("replayed")).unwrap());
    let mut node = StoppedNode::open(&url.parse().unwrap(), &StoreOptions::default()).unwrap();
    // Version 0.1.1's revocation is the last write before the pin.
    let has_tail = node.log().applied.0 + 2 < pin.0;
    let mut backup = Vec::new();
    std::io::copy(&mut node.backup().unwrap(), &mut backup).unwrap();
    let (mut found, _) = install(&backup);
    assert_eq!(
        (found.format(), found.state_hash().unwrap()),
        (release.format, expected.state_hash().unwrap()),
        "{name}"
    );
    let pinned = found.query(&encode_query(&Query::GetMany { at: Some(pin), keys: Vec::new() })).unwrap();
    assert!(decode_answer(&pinned).is_ok(), "{name}: the pin is gone");
    has_tail
}

/// Returns whether the last writes were only in the log.
async fn check_fixture(release: Release, name: &str, folder: &Path) -> bool {
    let mut redis = name.starts_with("redis").then(Redis::start);
    let (data, copy) = (folder.join("data"), tempfile::tempdir().unwrap());
    copy_folder(&data, copy.path());
    if let Some(redis) = &mut redis {
        redis.kill();
        redis.restore(&copy);
        redis.restart();
    }
    let has_tail = check_replay(release, name, &storage(name, copy.path(), redis.as_ref()), folder);
    let single = Single::start(|node| node.storage = Some(storage(name, &data, redis.as_ref())));
    check_all(release, &single).await;
    if release.format >= V0_1_2.format {
        format_9::check_history(&single).await;
    }
    has_tail
}

async fn check_archives(release: Release, names: &[&str]) {
    let wanted = names.iter().filter(|name| ["file-killed", "sled-killed"].contains(name) || is_full_run());
    for name in wanted.filter(|name| !name.starts_with("redis") || has_redis()) {
        let has_tail = check_fixture(release, name, unpack(release, name).path()).await;
        let needs_tail = ["file-killed", "file-memory-killed"].contains(name);
        assert!(has_tail || !needs_tail, "{name}: the state already includes the entries to replay");
    }
}

async fn check_backup(release: Release) {
    let folder = unpack(release, "file");
    let backup = text(&folder.path().join("backup"));
    let restored = Single::start(|node| {
        coracle(["restore", &backup, "--storage", &format!("file:{}", text(&node.data))]).expect(0);
    });
    check_all(release, &restored).await;
    let single = Single::start(|_| {});
    single.cluster.cli(&["restore", &backup, "--prefix", "", PATIENT]).expect(0);
    check_keys(release, &single, None).await;
    check_ttls(release, &single, None).await;
}

async fn check_dumps(release: Release) {
    let folder = unpack(release, "file");
    for file in ["dump.ndjson", "dump.csv"] {
        let single = Single::start(|_| {});
        command("ZADD app:zset 9 two 10 extra").exec(&mut single.redis(None)).unwrap();
        let dump = fs::read(folder.path().join(file)).unwrap();
        coracle_with(["load", PATIENT, "--endpoints", &single.cluster.endpoints()], &dump).expect(0);
        check_keys(release, &single, None).await;
        // A dump holds the time that was left.
        if release.format >= V0_1_4.format {
            format_19::check_short_ttls(&single, None).await;
        }
    }
}

async fn check_fresh_data(release: Release, names: &[&str]) {
    require!(runs_long_tests());
    let Some(binary) = release.binary() else { return };
    for name in names.iter().filter(|name| !name.starts_with("redis") || has_redis()) {
        let folder = write_fixture(release, name, &binary).await;
        pack_on_request(release, name, folder.path());
        // On a busy machine, the release may have flushed its last writes before it was killed.
        check_fixture(release, name, folder.path()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_data_of_0_1_1_opens_whole_and_replays_with_its_old_results() {
    check_archives(V0_1_1, &FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_1_1_restores_whole() {
    check_backup(V0_1_1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumps_of_0_1_1_load_whole() {
    check_dumps(V0_1_1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_data_of_0_1_2_opens_whole_and_replays_with_its_old_results() {
    check_archives(V0_1_2, &format_9::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_1_2_restores_whole() {
    check_backup(V0_1_2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumps_of_0_1_2_load_whole() {
    check_dumps(V0_1_2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_data_of_0_1_2_opens_whole() {
    check_fresh_data(V0_1_2, &format_9::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_data_of_0_1_3_opens_whole_and_replays_with_its_old_results() {
    check_archives(V0_1_3, &format_9::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_1_3_restores_whole() {
    check_backup(V0_1_3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumps_of_0_1_3_load_whole() {
    check_dumps(V0_1_3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_data_of_0_1_3_opens_whole() {
    check_fresh_data(V0_1_3, &format_9::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_data_of_0_1_4_opens_whole_and_replays_with_its_old_results() {
    check_archives(V0_1_4, &format_19::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_1_4_restores_whole() {
    check_backup(V0_1_4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumps_of_0_1_4_load_whole() {
    check_dumps(V0_1_4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_data_of_0_1_4_opens_whole() {
    check_fresh_data(V0_1_4, &format_19::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_data_of_0_2_0_opens_whole_and_replays_with_its_old_results() {
    check_archives(V0_2_0, &format_19::FIXTURES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_0_2_0_restores_whole() {
    check_backup(V0_2_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dumps_of_0_2_0_load_whole() {
    check_dumps(V0_2_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_data_of_0_2_0_opens_whole() {
    check_fresh_data(V0_2_0, &format_19::FIXTURES).await;
}
