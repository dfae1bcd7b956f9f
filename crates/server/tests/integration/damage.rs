//! Commands that meet damaged data.

use std::{fs, path::Path};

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
    redis::cmd("SADD").arg(&["set", "a", "b", "c"]).exec(&mut redis).unwrap();
    redis::cmd("EXPIRE").arg(&["set", "3600"]).exec(&mut redis).unwrap();
    assert!(node.ok(&["verify"]).contains("Redis collections: 1 checked, 0 damaged"));

    node.ok(&["clear", "--prefix", "!redis!s+3:set", "--limit", "1"]);
    let (code, text, message) = node.run(&["verify"]);
    assert_eq!(code, 65, "{text}{message}");
    assert!(text.contains("set \"set\": damaged\n  the recorded length is 3 instead of 2"), "{text}");
    node.ok(&["verify", "--replicas-only"]);
    assert_eq!(redis::cmd("SCARD").arg("set").query(&mut redis), Ok(3));

    let report: Json = serde_json::from_str(&node.ok(&["verify", "--repair", "--json"])).unwrap();
    let repaired = json!([{ "problem": "the recorded length is 3 instead of 2", "remedy": "record 2" }]);
    assert_eq!(report["collections"]["damaged"][0]["repaired"], repaired);
    assert_eq!(redis::cmd("SCARD").arg("set").query(&mut redis), Ok(2));
    assert!((3000..3700).contains(&redis::cmd("TTL").arg("set").query::<i64>(&mut redis).unwrap()));
    node.ok(&["verify"]);
}
