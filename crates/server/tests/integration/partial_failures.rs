//! Failures around a node that leave it running.

use std::{
    io::{BufRead, BufReader, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Command,
};

use crate::cli::{Served, run};

#[test]
fn node_serves_while_nobody_reads_its_log() {
    let (collector, mut log) = UnixStream::pair().unwrap();
    let node = Served::logging_to(OwnedFd::from(log.try_clone().unwrap()).into(), &["--storage", "memory:"]);
    node.ok(&["put", "key", "before"]);
    log.set_nonblocking(true).unwrap();
    while log.write(b"\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    drop(log);

    node.ok(&["log-level", "debug"]);
    node.ok(&["put", "key", "after"]);

    assert_eq!(node.ok(&["get", "key"]), "after");
    assert!(BufReader::new(collector).lines().any(|line| line.unwrap().contains("changed the log level")));
}

#[test]
fn health_fails_if_a_minority_of_the_endpoints_is_another_cluster() {
    let first = Served::start(&["--storage", "memory:"]);
    let peer = first.ready.split_whitespace().find_map(|part| part.strip_prefix("peers=")).unwrap();
    let second = Served::start(&["--storage", "memory:", "--join", peer]);
    let stranger = Served::start(&["--storage", "memory:"]);
    let members = format!("{},{}", first.api, second.api);
    let (code, _, err) = run(&["health", "--endpoints", &members]);
    assert_eq!(code, 0, "{err}");

    let (code, _, err) = run(&["health", "--endpoints", &format!("{members},{}", stranger.api)]);

    assert!(code == 69 && err.contains("belong to different clusters"), "{code} {err}");
}

#[test]
fn read_only_directory_is_checked_backed_up_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let read_only = |data: &str, words: &[&str]| {
        let script = r#"mount --bind -o ro "$0" "$0" && exec "$@""#;
        Command::new("unshare").args(["--map-root-user", "--mount", "sh", "-c", script, data]).args(words).output()
    };
    if !read_only(&path(""), &["true"]).is_ok_and(|output| output.status.success()) {
        return coracle_test_scope::skip("namespaces", "the test mounts a directory read-only");
    }
    for engine in ["file", "sled"] {
        let data = path(engine);
        let backup = format!("{data}.backup");
        let restored = format!("file:{data}.restored");
        let coracle = |args: &[&str]| read_only(&data, &[&[env!("CARGO_BIN_EXE_coracle")], args].concat()).unwrap();
        let node = Served::start(&["--storage", &format!("{engine}:{data}")]);
        node.ok(&["put", "key", "value"]);
        assert!(!coracle(&["backup", &backup, "--from", &data]).status.success(), "the node is running");
        drop(node);

        for args in
            [&["doctor", &data][..], &["backup", &backup, "--from", &data], &["restore", &data, "--storage", &restored]]
        {
            let output = coracle(args);
            assert!(output.status.success(), "{args:?}: {output:?}");
        }

        assert_eq!(Served::start(&["--storage", &restored]).ok(&["get", "key"]), "value");
    }
}
