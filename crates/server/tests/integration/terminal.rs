//! Text from other users cannot control the terminal, and scripts still read it back exactly.

use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

use crate::cli::{Served, feed};

const HIDDEN: [char; 3] = ['\u{9b}', '\u{202e}', '\u{200b}'];
const KEY: &str = "a\u{9b}b\u{202e}c\u{200b}";

#[test]
fn hidden_characters_are_escaped_in_all_output() {
    let node = Served::start(&["--storage", "memory:", "--metadata", KEY]);
    node.ok(&["put", KEY, KEY]);
    let deadline = Instant::now() + Duration::from_secs(60);
    while !node.ok(&["members"]).contains("METADATA") {
        assert!(Instant::now() < deadline, "the node does not publish its metadata");
    }
    let get = json!({ "then": [{ "get": KEY }] }).to_string();
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token").display().to_string();
    let dump = node.ok(&["dump"]);
    for args in [
        &["scan"][..],
        &["scan", "--json"],
        &["get", KEY, "--json"],
        &["dump"],
        &["dump", "--format", "csv"],
        &["txn", &get],
        &["incr", KEY],
        &["members"],
        &["members", "--json"],
    ] {
        let (_, out, err) = node.run(args);
        let output = out + &err;
        assert!(!output.contains(HIDDEN), "{args:?}: {output:?}");
        assert!(output.contains(r"\u202e") || output.contains(r"\xe2\x80\xae"), "{args:?}: {output:?}");
    }
    assert_eq!(serde_json::from_str::<Json>(&dump).unwrap(), json!({ "key": KEY, "value": KEY }));
    node.ok(&["del", KEY]);
    assert!(feed(&node, &["load", "-"], dump.as_bytes()).status.success());
    assert_eq!(node.ok(&["get", KEY]), KEY, "a pipe receives the exact value");

    let (code, out, err) = node.run(&["user", "add", "a\u{202e}b", "--role", "admin", "--output", &token]);
    let output = out + &err + &node.ok(&["--credentials", &token, "user", "list"]);
    assert!(code == 0 && !output.contains(HIDDEN) && output.contains(r"a\u202eb"), "{output:?}");
}

#[test]
fn hidden_characters_are_escaped_in_logs() {
    for format in ["text", "json"] {
        let log = tempfile::NamedTempFile::new().unwrap();
        // The node logs a mistyped level.
        let mut command = crate::cli::coracle(&["serve", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0"]);
        command.args(["--storage", "memory:", "--exit-with-stdin", "--log-format", format, "--log-level", KEY]);
        command.stderr(log.reopen().unwrap()).output().unwrap();
        let log = std::fs::read_to_string(log).unwrap();
        assert!(!log.contains(HIDDEN) && log.contains(r"\u202e"), "{log:?}");
    }
}
