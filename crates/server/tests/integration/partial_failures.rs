//! Failures around a node that leave it running.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Command,
};

use coracle_wait::wait_until;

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

#[test]
fn c36_node_whose_directory_is_deleted_refuses_clients_and_serves_a_backup() {
    for (engine, options) in [("file", ""), ("file", "?state=memory"), ("sled", "")] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        let storage = format!("{engine}:{}{options}", path("data"));
        let node = Served::start(&["--storage", &storage, "--etcd", "--log-entries-max", "4"]);
        let large = "large".repeat(20_000);
        node.ok(&["put", "key", &large]);

        wait_until("no new file keeps the directory from being deleted", || fs::remove_dir_all(path("data")).is_ok());

        // With `state=memory`, these writes cause a snapshot, which fails.
        wait_until("the node refuses writes", || node.run(&["put", "other", "1", "--timeout", "1s"]).0 != 0);
        wait_until("the node refuses even stale reads", || {
            node.run(&["get", "key", "--stale", "--timeout", "1s"]).2.contains("data directory was deleted")
        });
        let status = node.run(&["status"]).1;
        assert!(status.contains("serves only backups") && !status.contains("coracle recover"), "{status}");
        let mut probe = TcpStream::connect(&node.api).unwrap();
        probe.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        assert_eq!(BufReader::new(probe).lines().next().unwrap().unwrap(), "HTTP/1.1 200 OK");
        node.ok(&["backup", "--stale", &path("backup")]);
        let restored = format!("file:{}", path("restored"));
        assert_eq!(run(&["restore", &path("backup"), "--storage", &restored]).0, 0);
        assert_eq!(Served::start(&["--storage", &restored]).ok(&["get", "key"]), large);
    }
}
