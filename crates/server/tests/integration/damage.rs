//! Commands that meet damaged data.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use coracle_wait::wait_until;
use serde_json::{Value as Json, json};

use crate::cli::{Served, run};

/// Leaves a stopped node with three acknowledged keys, and one flipped bit in the second key's log entry.
fn damage_log(data: &Path) {
    // The log is then the only copy of the keys.
    let node = Served::start(&["--storage", &format!("file:{}?state=memory", data.display())]);
    for (key, value) in [("first", "1"), ("second", "the damaged value"), ("third", "3")] {
        node.ok(&["put", key, value]);
    }
    drop(node);
    let mut files = fs::read_dir(data.join("log")).unwrap().map(|file| file.unwrap().path());
    let flip = |file: &Path| {
        let mut bytes = fs::read(file).unwrap();
        let Some(at) = bytes.windows(11).position(|window| window == b"the damaged") else { return false };
        bytes[at] ^= 1;
        fs::write(file, bytes).unwrap();
        true
    };
    assert!(files.any(|file| flip(&file)));
}

#[test]
fn readers_of_a_damaged_directory_fail_unless_the_loss_is_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (data, backup, restored) = (path("data"), path("backup"), format!("file:{}", path("restored")));
    damage_log(Path::new(&data));
    let target = Served::start(&["--storage", "memory:"]);
    let commands: [&[&str]; 5] = [
        &["backup", &backup, "--from", &data],
        &["backup", "--verify", &data],
        &["restore", &data, "--storage", &restored],
        &["restore", &data, "--prefix", "old/"],
        &["recover", &data, "--yes"],
    ];
    for command in commands {
        let (code, _, message) = target.run(command);
        assert_eq!(code, 65, "{command:?}: {message}");
        assert!(message.contains("would be lost") && message.contains("--accept-data-loss"), "{message}");
    }
    assert_eq!((fs::read_dir(folder.path()).unwrap().count(), &target.ok(&["scan"])[..]), (1, ""));
    for command in commands {
        let (code, _, message) = target.run(&[command, &["--accept-data-loss"]].concat());
        assert!(code == 0 && message.contains("warning: log entry"), "{command:?}: {code} {message}");
    }
    assert!(run(&["backup", "--verify", &backup]).1.contains("1 key,"));
    assert_eq!(target.ok(&["get", "old/first"]), "1");
}

#[test]
fn directory_of_a_node_that_has_lost_writes_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data").display().to_string();
    Served::start(&["--storage", &format!("file:{data}")]).ok(&["put", "key", "1"]);
    assert_eq!(run(&["backup", "--verify", &data]).0, 0);
    fs::write(Path::new(&data).join("lost-writes"), "").unwrap();
    let (code, _, message) = run(&["backup", "--verify", &data]);
    assert!(code == 65 && message.contains("has lost writes"), "{code} {message}");
}

#[test]
fn verify_reports_a_damaged_collection_and_repairs_it_on_request() {
    let node = Served::start(&["--storage", "memory:", "--redis", "127.0.0.1:0", "--json"]);
    let ready: Json = serde_json::from_str(&node.ready).unwrap();
    let mut redis = redis::Client::open(format!("redis://{}", ready["redis"].as_str().unwrap())).unwrap();
    // A smaller set would have no rows.
    redis::cmd("SADD").arg("set").arg(Vec::from_iter(0..1000)).exec(&mut redis).unwrap();
    redis::cmd("EXPIRE").arg(&["set", "3600"]).exec(&mut redis).unwrap();
    assert!(node.ok(&["verify"]).contains("Redis collections: 1 checked, 0 damaged"));

    node.ok(&["clear", "--prefix", "!redis!s+3:set", "--limit", "1"]);
    let (code, text, message) = node.run(&["verify"]);
    assert_eq!(code, 65, "{text}{message}");
    assert!(text.contains("set \"set\": damaged\n  the recorded length is 1000 instead of 999"), "{text}");
    node.ok(&["verify", "--replicas-only"]);
    assert_eq!(redis::cmd("SCARD").arg("set").query(&mut redis), Ok(1000));

    let report: Json = serde_json::from_str(&node.ok(&["verify", "--repair", "--json"])).unwrap();
    let repaired = json!([{ "problem": "the recorded length is 1000 instead of 999", "remedy": "record 999" }]);
    assert_eq!(report["collections"]["damaged"][0]["repaired"], repaired);
    assert_eq!(redis::cmd("SCARD").arg("set").query(&mut redis), Ok(999));
    assert!((3000..3700).contains(&redis::cmd("TTL").arg("set").query::<i64>(&mut redis).unwrap()));
    node.ok(&["verify"]);
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
fn salvage_lists_a_damaged_value_and_its_backup_can_be_restored() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (data, backup, restored) = (path("data"), path("backup"), format!("file:{}", path("restored")));
    let node = Served::start(&["--storage", &format!("file:{data}"), "--log-entries-kept", "0"]);
    node.ok(&["put", "kept", "1", "--ttl", "1h"]);
    node.ok(&["defrag"]);
    node.ok(&["put", "größe", &"x".repeat(2000)]);
    node.ok(&["snapshot"]);
    node.ok(&["defrag"]);
    node.ok(&["put", "last", "2"]);
    drop(node);
    let salvage = ["backup", &backup, "--from", &data, "--salvage", "--json"];
    assert_eq!(run(&salvage).0, 0);
    fs::remove_dir_all(path("data/snapshots")).unwrap();
    flip(Path::new(&path("data/state.redb.values/00000001.segment")), 100);
    for command in [&salvage[..4], &["recover", &data, "--yes"], &["doctor", &data]] {
        let (code, _, message) = run(command);
        assert!(code == 65 && message.contains("--salvage"), "{command:?}: {code} {message}");
    }
    // The earlier backup has the only copy of the damaged value.
    let complete = fs::read(&backup).unwrap();
    assert!(run(&salvage).0 == 2 && fs::read(&backup).unwrap() == complete);
    fs::remove_file(&backup).unwrap();
    let (code, report, message) = run(&salvage);
    assert_eq!(code, 65, "{report}{message}");
    let report: Json = serde_json::from_str(&report).unwrap();
    assert_eq!(report["lost"], json!({ "keys": [{ "key": "größe" }], "tables": [] }));
    assert_eq!(run(&["restore", &backup, "--storage", &restored]).0, 0);
    assert_eq!(Served::start(&["--storage", &restored]).ok(&["scan"]), "kept\t1\nlast\t2\n");
}

#[test]
fn salvage_of_outdated_values_needs_consent() {
    let folder = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| folder.path().join(name).display().to_string());
    damage_log(Path::new(&data));
    let salvage = ["backup", &backup, "--from", &data, "--salvage", "--accept-data-loss"];
    assert!(run(&salvage[..5]).0 == 77 && !Path::new(&backup).exists());
    let (code, report, _) = run(&salvage);
    assert!(code == 65 && report.contains("1 key,") && report.contains("possibly outdated"), "{report}");
}

#[test]
fn doctor_finds_damage_in_files_that_a_start_does_not_need() {
    let folder = tempfile::tempdir().unwrap();
    let (data, place) = (folder.path(), folder.path().display().to_string());
    let node = Served::start(&["--storage", &format!("file:{place}")]);
    for value in ["1", "2"] {
        node.ok(&["put", "key", value]);
        node.ok(&["snapshot"]);
    }
    drop(node);
    assert_eq!(run(&["doctor", &place]).0, 0);
    let snapshots = fs::read_dir(data.join("snapshots/1")).unwrap().map(|file| (file.unwrap().path(), 20));
    let segment = [10, 3600, 4110].map(|at| (data.join("log/0000000000000001.segment"), at));
    for (file, at) in snapshots.chain(segment).chain([(data.join("log/mark"), 10)]) {
        flip(&file, at);
        let (code, report, _) = run(&["doctor", &place]);
        assert!(code == 65 && report.contains(file.to_str().unwrap()), "{} at {at}: {report}", file.display());
        flip(&file, at);
    }
}

#[test]
fn restore_that_is_killed_before_it_has_read_anything_prevents_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (pipe, backup) = (path("pipe"), path("backup"));
    Served::start(&["--storage", "memory:"]).ok(&["backup", &backup]);
    // Opening a pipe blocks until it has a writer.
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    fs::create_dir(path("existing")).unwrap();
    for data in [path("new"), path("existing")] {
        let (storage, marked) = (format!("file:{data}"), || coracle::incomplete_restore(Path::new(&data)).is_some());
        assert!(run(&["restore", &path("missing"), "--storage", &storage]).0 == 74 && !marked());
        let mut restore = crate::cli::coracle(&["restore", &pipe, "--storage", &storage]).spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while !marked() && Instant::now() < deadline {
            std::thread::yield_now();
        }
        restore.kill().and_then(|()| restore.wait()).unwrap();
        assert!(marked());
        assert_eq!(run(&["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--storage", &storage]).0, 78);
        assert_eq!(run(&["restore", &backup, "--storage", &storage]).0, 0);
        assert!(!Path::new(&data).join("restore.part").exists());
    }
}

#[test]
fn salvage_is_complete_only_with_the_logs_of_a_majority() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let peers =
        |node: &Served| node.ready.split_whitespace().find_map(|it| it.strip_prefix("peers=")).unwrap().to_owned();
    let first = Served::start(&["--storage", &format!("file:{}", path("a"))]);
    let [second, stale] = ["b", "stale"].map(|name| {
        let node = Served::start(&["--storage", &format!("file:{}", path(name)), "--join", &peers(&first)]);
        first.ok(&["join", &peers(&node)]);
        node
    });
    drop(stale);
    first.ok(&["put", "recent", "1"]);
    drop((first, second));
    let salvage = |names: &[&str]| {
        let mut command = crate::cli::coracle(&["backup", &path("backup"), "--salvage", "--from", &path(names[0])]);
        command.args(names[1..].iter().map(|name| format!("--donor={}", path(name))));
        let output = command.output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains("1 key,"), output.status.success());
        output.status.code().unwrap()
    };
    assert_eq!([salvage(&["stale"]), salvage(&["stale", "stale"]), salvage(&["stale", "a"])], [77, 77, 0]);
    assert!(run(&["backup", "--verify", &path("stale")]).2.contains("other members may have later writes"));
    fs::remove_dir_all(path("a/log")).unwrap();
    assert_eq!([salvage(&["a", "stale"]), salvage(&["a", "b", "stale"])], [77, 0]);
    fs::write(path("b/lost-writes"), "").unwrap();
    assert_eq!(salvage(&["a", "b", "stale"]), 77);
}

#[test]
fn older_copy_of_a_damaged_directory_proves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let [data, copy, backup] = ["data", "copy", "backup"].map(|name| folder.path().join(name).display().to_string());
    let put = |value| Served::start(&["--storage", &format!("file:{data}?state=memory")]).ok(&["put", "key", value]);
    put("old");
    assert!(std::process::Command::new("cp").args(["-R", &data, &copy]).status().unwrap().success());
    put("new");
    fs::remove_dir_all(Path::new(&data).join("log")).unwrap();
    assert_eq!(run(&["backup", &backup, "--salvage", "--from", &data, "--donor", &copy]).0, 77);
    // Without its mark, a log may have been longer.
    fs::remove_file(Path::new(&copy).join("log/mark")).unwrap();
    assert_eq!(run(&["backup", &backup, "--salvage", "--from", &copy]).0, 77);
}

#[test]
fn salvage_frees_the_elements_of_flushed_collections_and_keeps_all_others() {
    let folder = tempfile::tempdir().unwrap();
    let [data, new, backup] = ["data", "new", "backup"].map(|name| folder.path().join(name).display().to_string());
    let start = |data: &str| {
        let node = Served::start(&["--storage", &format!("file:{data}"), "--redis", "127.0.0.1:0", "--json"]);
        let ready: Json = serde_json::from_str(&node.ready).unwrap();
        (redis::Client::open(format!("redis://{}", ready["redis"].as_str().unwrap())).unwrap(), node)
    };
    let (mut redis, node) = start(&data);
    node.ok(&["history", "enable"]);
    // The flush hides these values, and reclaims them before it reaches the list.
    for page in 0..30 {
        redis::cmd("SET").arg(page).arg(vec![b'x'; 1_000_000]).exec(&mut redis).unwrap();
    }
    let elements = Vec::from_iter(0..1000);
    let mut commands = redis::pipe();
    commands.rpush("queue", &elements).cmd("SELECT").arg(1).rpush("old", &elements).rename("old", "renamed");
    commands.rpush("kept", &elements).cmd("SELECT").arg(0).cmd("FLUSHDB").exec(&mut redis).unwrap();
    drop(node);
    assert_eq!(run(&["backup", &backup, "--salvage", "--from", &data]).0, 0);
    assert_eq!(run(&["restore", &backup, "--storage", &format!("file:{new}")]).0, 0);
    let (_, node) = start(&new);
    wait_until("the elements are deleted", || node.ok(&["count", "--prefix", "!redis!s+5:queue"]) == "0\n");
    assert!(node.ok(&["verify"]).contains("2 checked, 0 damaged"));
}
