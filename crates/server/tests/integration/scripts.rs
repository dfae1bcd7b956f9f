//! Commands as scripts use them: with any bytes, with JSON, and with files of other programs.

use std::{fs, io::Write, process::Stdio, time::Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value as Json, json};

use crate::cli::{Served, coracle, feed, run};

/// Starts a node, and waits until it has the format for expiring keys and transactions.
fn start() -> Served {
    let node = Served::start(&["--storage", "memory:"]);
    let start = Instant::now();
    while node.run(&["count"]).0 != 0 {
        assert!(start.elapsed().as_secs() < 30, "the node counts no keys");
    }
    node
}

fn json(node: &Served, args: &[&str]) -> Json {
    serde_json::from_str(&node.ok(&[args, &["--json"]].concat())).unwrap()
}

#[test]
fn keys_and_values_come_from_arguments_files_and_standard_input() {
    let (node, folder) = (start(), tempfile::tempdir().unwrap());
    let file = |name: &str, bytes: &[u8]| {
        let path = folder.path().join(name);
        fs::write(&path, bytes).unwrap();
        format!("@{}", path.display())
    };
    let (key, value) = (file("key", b"\xff\n"), file("value", b"7"));
    node.ok(&["put", "--files", &key, &value]);
    for args in [&["get", "--files", &key][..], &["get", "--escaped", r"\xff\x0a"], &["get", "--files", "@-"]] {
        assert_eq!(feed(&node, args, b"\xff\n").stdout, b"7", "{args:?}");
    }
    assert_eq!(feed(&node, &["incr", "--files", "@-", "1"], b"\xff\n").stdout, b"8\n");
    assert_eq!(node.ok(&["ttl", "--files", &key]), "never\n");
    assert_eq!(node.ok(&["scan", "--files", "--prefix", &key]), "\\xff\\x0a\t8\n");
    assert_eq!(node.ok(&["count", "--files", "--from", &key]), "1\n");
    let transaction =
        json!({ "then": [{ "put": { "key": r"\xff\x0a", "value": { "file": &value[1..] } } }] }).to_string();
    let transaction_file = file("transaction", transaction.as_bytes());
    for args in [&["txn", &transaction][..], &["txn", &transaction_file], &["txn"], &["txn", "-"]] {
        node.ok(&["put", "--files", &key, "other"]);
        let output = feed(&node, args, transaction.as_bytes());
        assert!(output.status.success(), "{args:?}: {output:?}");
        assert_eq!(node.ok(&["get", "--files", &key]), "7", "{args:?}");
    }
    node.ok(&["del", "--files", &key]);
    assert_eq!(node.ok(&["count"]), "0\n");
    let (code, _, err) = node.run(&["put", "--files", "@-", "-"]);
    assert!(code == 2 && err.contains("only one argument can be read from standard input"), "{code} {err}");
    let (code, _, err) = node.run(&["get", "--files", "@/nonexistent/key"]);
    assert!(code == 74 && err.contains("/nonexistent/key"), "{code} {err}");
}

#[test]
fn results_are_available_as_json() {
    let node = start();
    assert_eq!(json(&node, &["put", "a", "1"])["held"], true);
    let (code, out, _) = node.run(&["put", "a", "2", "--if-absent", "--json"]);
    assert!(code == 3 && out.contains(r#""held":false"#), "{code} {out}");
    assert_eq!(json(&node, &["incr", "a"]), json!({ "value": 2 }));
    assert_eq!(json(&node, &["ttl", "a"]), json!({ "ttl_ms": null }));
    assert_eq!(json(&node, &["count"]), json!({ "count": 1 }));
    assert!(json(&node, &["del", "a"])["revision"].is_u64());
    assert_eq!(json(&node, &["clear", "--all"]), json!({ "removed": 0 }));
    let lease = json(&node, &["lease", "grant", "1m"]);
    assert_eq!(lease["ttl_ms"], 60_000);
    assert_eq!(json(&node, &["lease", "revoke", &lease["id"].to_string()]), json!({ "removed": 0 }));
    assert!(json(&node, &["snapshot"])["index"].is_u64());
    let id = json(&node, &["members"])["leader"].as_str().unwrap().to_owned();
    assert_eq!(json(&node, &["transfer", &id]), json!({ "leader": id }));
    assert_eq!(json(&node, &["weaken", &id, "--for", "0s"]), json!({ "id": id, "duration_ms": 0 }));
    let bench = json(&node, &["bench", "--duration", "1s", "--clients", "2", "--reads", "50", "--keys", "9"]);
    for kind in ["reads", "writes"] {
        let (count, histogram) = (&bench[kind]["count"], bench[kind]["histogram"].as_array().unwrap());
        let sum: u64 = histogram.iter().map(|bucket| bucket["count"].as_u64().unwrap()).sum();
        assert!(sum > 0 && *count == sum && bench[kind]["latency_us"]["p99"].is_u64(), "{bench}");
    }
    assert_eq!(node.ok(&["count"]), "0\n", "the keys of the measurement are removed");
    let other = Served::start(&["--storage", "memory:", "--json"]);
    let ready: Json = serde_json::from_str(&other.ready).unwrap();
    assert_eq!((&ready["event"], &ready["storage"]), (&json!("ready"), &json!("memory")));
}

#[test]
fn results_keep_the_keys_of_version_0_1_0() {
    let node = start();
    node.ok(&["put", "a", "1"]);
    let [value, status, members] = [&["get", "a"][..], &["status"], &["members"]].map(|args| json(&node, args));
    for (found, keys) in [
        (&value, "key value created modified version revision"),
        (&status[0], "endpoint up id incarnation cluster_name cluster role term leader leader_client_address members"),
        (&status[0], "base last durable damaged no_space disk_slow lost state_behind commit applied stopped"),
        (&status[0], "storage durability version"),
        (&members, "answered_by leader term last commit members called_off"),
        (&members["members"][0], "id incarnation addresses client_address role connected match state durability"),
    ] {
        for key in keys.split(' ') {
            assert!(found.get(key).is_some(), "{key} is missing: {found}");
        }
    }
}

#[test]
fn interrupted_measurement_prints_its_results_and_removes_its_keys() {
    let node = start();
    let mut bench = coracle(&["--endpoints", &node.api, "bench", "--duration", "1h", "--json"]);
    let bench = bench.stdout(Stdio::piped()).spawn().unwrap();
    let start = Instant::now();
    // The first key shows only that the command has a connection.
    while node.ok(&["count"]).trim().parse::<u64>().unwrap() < 2 {
        assert!(start.elapsed().as_secs() < 30, "the measurement does not begin");
    }
    kill_process(Pid::from_child(&bench), Signal::INT).unwrap();
    let output = bench.wait_with_output().unwrap();
    let results: Json = serde_json::from_slice(&output.stdout).unwrap();
    assert!(output.status.success() && results["writes"]["count"].as_u64() > Some(0), "{results}");
    assert_eq!(node.ok(&["count"]), "0\n");
}

#[test]
fn user_who_may_only_read_can_dump() {
    let (node, folder) = (start(), tempfile::tempdir().unwrap());
    node.ok(&["put", "a", "1"]);
    let credentials = |name: &str, token: String| {
        let path = folder.path().join(name);
        fs::write(&path, token).unwrap();
        path.display().to_string()
    };
    let ada = credentials("ada", node.ok(&["user", "add", "ada", "--role", "admin"]));
    let bob = node.ok(&["--credentials", &ada, "user", "add", "bob", "--role", "read"]);
    let bob = credentials("bob", bob);
    assert_eq!(node.ok(&["--credentials", &bob, "dump"]), "{\"key\":\"a\",\"value\":\"1\"}\n");
    assert_eq!(feed(&node, &["--credentials", &bob, "load"], b"key,value\na,2\n").status.code(), Some(77));
}

#[test]
fn load_continues_if_nobody_reads_its_messages() {
    let node = start();
    let mut load = coracle(&["--endpoints", &node.api, "import"]);
    let mut load = load.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    drop(load.stderr.take());
    load.stdin.take().unwrap().write_all(b"key,value\na\nb,1\n").unwrap();
    assert_eq!(load.wait().unwrap().code(), Some(65));
    assert_eq!(node.ok(&["get", "b"]), "1");
}

#[test]
fn load_stores_valid_lines_and_names_the_others() {
    let (node, folder) = (start(), tempfile::tempdir().unwrap());
    let table =
        format!("Customers;\r\nKey;Value\r\na;=1+1\r\nb\r\nc;{}\r\nd;\"x\r\ny\"\r\n", "x".repeat((3 << 19) + 1));
    let path = folder.path().join("table.csv");
    // Windows programs save text like this.
    let utf16 = table.encode_utf16().flat_map(u16::to_le_bytes);
    fs::write(&path, [0xff, 0xfe].into_iter().chain(utf16).collect::<Vec<u8>>()).unwrap();
    let path = path.to_str().unwrap();
    let (code, out, err) = node.run(&["load", path, "--json"]);
    let summary: Json = serde_json::from_str(&out).unwrap();
    assert_eq!((code, &summary["stored"], &summary["rejected"]), (65, &json!(2), &json!(2)), "{err}");
    for part in ["line 4: missing column 2 (the value)", "line 5: value too large", "2 lines of"] {
        assert!(err.contains(part), "\"{part}\" is missing: {err}");
    }
    assert_eq!(node.ok(&["scan"]), "a\t=1+1\nd\tx\\x0d\\x0ay\n");
    node.ok(&["put", "e", "--ttl", "1h", "soon"]);
    let dump = node.ok(&["dump", "--format", "csv"]);
    assert!(dump.starts_with("\u{feff}key,value,ttl_ms\na,\\x3d1+1,\nd,x\\x0d\\x0ay,\ne,soon,3"), "{dump}");
    node.ok(&["clear", "--all"]);
    assert!(feed(&node, &["load"], dump.as_bytes()).status.success());
    assert_eq!(node.ok(&["scan"]), "a\t=1+1\nd\tx\\x0d\\x0ay\ne\tsoon\n");
    assert!(node.ok(&["ttl", "e"]).ends_with("ms\n"));
    let (code, _, err) = node.run(&["load", "/nonexistent/table.csv"]);
    assert!(code == 74 && err.contains("/nonexistent/table.csv"), "{code} {err}");
}

#[test]
fn completions_and_manual_pages_have_all_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, err) = run(&["completions", shell]);
        assert!(code == 0 && script.contains("keep-alive") && script.contains("value-bytes"), "{shell}: {err}");
    }
    let folder = tempfile::tempdir().unwrap();
    let (code, out, err) = run(&["man", folder.path().to_str().unwrap(), "--json"]);
    let pages: Json = serde_json::from_str(&out).unwrap();
    assert!(code == 0 && pages["files"].as_array().unwrap().contains(&json!("coracle-lease-grant.1")), "{out}{err}");
    let page = fs::read_to_string(folder.path().join("coracle-put.1")).unwrap();
    assert!(page.contains("if\\-absent"), "{page}");
}
