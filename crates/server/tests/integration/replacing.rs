//! Commands that write a file, where another file is in the way.

use std::fs;

use crate::cli::Served;

fn start() -> Served {
    Served::start(&["--storage", "memory:"])
}

/// Checks that a command fails, and leaves the file that its last argument names as it was.
#[track_caller]
fn expect_kept(node: &Served, args: &[&str], reason: &str) {
    let file = args.last().unwrap();
    let before = fs::read(file).unwrap();
    let (code, _, message) = node.run(args);
    assert!(code == 2 && message.contains(reason), "{args:?}: {code} {message}");
    assert_eq!(fs::read(file).unwrap(), before);
    assert!(["part", "new"].iter().all(|suffix| !fs::exists(format!("{file}.{suffix}")).unwrap()));
}

#[test]
fn backup_of_a_wiped_node_does_not_replace_a_good_one() {
    let folder = tempfile::tempdir().unwrap();
    let [backup, notes] = ["backup", "notes"].map(|name| folder.path().join(name).display().to_string());
    let node = start();
    fs::write(&backup, "").unwrap();
    for _ in 0..10 {
        node.ok(&["incr", "visits"]);
    }
    node.ok(&["backup", &backup]);
    node.ok(&["backup", &backup]);
    expect_kept(&start(), &["backup", &backup], "it holds a backup at revision");
    expect_kept(&node, &["dump", &backup], "it holds a backup");

    node.ok(&["dump", &notes]);
    node.ok(&["dump", &notes]);
    expect_kept(&start(), &["dump", &notes], "has no keys");
    let table = format!("{notes}.csv");
    for _ in 0..2 {
        node.ok(&["dump", &table, "--prefix", "unused/"]);
    }
    expect_kept(&node, &["backup", &notes], "it is not a backup");
    fs::write(&notes, &fs::read(&backup).unwrap()[..10]).unwrap();
    expect_kept(&node, &["backup", &notes], "damaged or from a newer version");
}

#[test]
fn output_does_not_replace_the_data_of_a_node() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let node = Served::start(&["--storage", &format!("file:{}", path(""))]);
    node.ok(&["put", "key", "value"]);
    node.ok(&["snapshot"]);
    let snapshot = fs::read_dir(path("snapshots/1")).unwrap().next().unwrap().unwrap().path();
    for (command, own) in [("backup", "own.backup"), ("dump", "own.ndjson")] {
        expect_kept(&node, &[command, snapshot.to_str().unwrap()], "a node's data");
        expect_kept(&node, &[command, &path("log/../identity")], "a node's data");
        node.ok(&[command, &path(own)]);
        node.ok(&[command, &path(own)]);
    }
}

#[test]
fn token_replaces_only_the_previous_token_of_its_user() {
    let folder = tempfile::tempdir().unwrap();
    let [ada, web, data] = ["ada", "web", "data"].map(|name| folder.path().join(name).display().to_string());
    let node = Served::start(&["--storage", &format!("file:{data}")]);
    fs::write(&ada, "").unwrap();
    node.ok(&["user", "add", "ada", "--role", "admin", "--output", &ada]);
    expect_kept(&node, &["--credentials", &ada, "user", "add", "web", "--role", "read", "--output", &ada], "exists");
    node.ok(&["--credentials", &ada, "user", "add", "web", "--role", "read", "--output", &web]);
    expect_kept(&node, &["--credentials", &ada, "user", "change", "web", "--output", &ada], "current token");
    expect_kept(&node, &["user", "recover", "web", "--dir", &data, "--output", &ada], "exists");
    for (user, file) in [("web", &web), ("ada", &ada)] {
        let old = fs::read(file).unwrap();
        node.ok(&["--credentials", &ada, "user", "change", user, "--output", file]);
        assert_ne!(fs::read(file).unwrap(), old);
        node.ok(&["--credentials", file, "count"]);
    }
}
