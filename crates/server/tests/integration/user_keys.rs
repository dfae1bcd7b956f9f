//! Users' keys and the Redis port's internal rows in the output of commands.

use serde_json::Value as Json;

use crate::cli::Served;

/// Starts a node with four keys in two databases, a script, and a hash with a row for each of its 1,000 fields.
fn filled() -> Served {
    let node = Served::start(&["--storage", "memory:", "--redis", "127.0.0.1:0", "--json"]);
    let ready: Json = serde_json::from_str(&node.ready).unwrap();
    let client = redis::Client::open(format!("redis://{}", ready["redis"].as_str().unwrap())).unwrap();
    let fields = Vec::from_iter((0..1000).map(|number| (number, "v".repeat(100))));
    let mut writes = redis::pipe();
    writes.hset_multiple("user", &fields).set("!", "first").set("text", "hello");
    writes.cmd("SCRIPT").arg("LOAD").arg("return 1").cmd("SELECT").arg(2).rpush("jobs", "a");
    writes.exec(&mut client.get_connection().unwrap()).unwrap();
    node
}

#[test]
fn get_names_the_type_of_a_collection_except_in_json() {
    let node = filled();
    let (code, out, err) = node.run(&["get", "user"]);
    assert!(code == 0 && out.is_empty() && err.contains("Redis hash") && err.contains("HGETALL"), "{code} {out}{err}");
    let json: Json = serde_json::from_str(&node.ok(&["get", "user", "--json"])).unwrap();
    assert!(json["value"].as_str().unwrap().starts_with("\0redis"), "{json}");
}

#[test]
fn scan_and_count_skip_internal_rows_only_on_request() {
    let node = filled();
    let lines = ["!\tfirst\n", "!redis!d2:jobs\t(Redis list)\n", "text\thello\n", "user\t(Redis hash)\n"];
    assert_eq!(node.run(&["scan", "--user-keys"]), (0, lines.concat(), String::new()));
    assert_eq!(node.ok(&["scan", "--user-keys", "--reverse", "--limit", "3"]), [lines[3], lines[2], lines[1]].concat());
    assert_eq!(node.ok(&["scan", "--user-keys", "--prefix", "u", "--json"]), "{\"key\":\"user\",\"type\":\"hash\"}\n");
    for (options, expected) in [(&[][..], "4\n"), (&["--stale"], "4\n"), (&["--prefix", "!redis!s"], "0\n")] {
        assert_eq!(node.run(&[&["count", "--user-keys"], options].concat()), (0, expected.to_owned(), String::new()));
    }

    let ((_, rows, scan_note), (_, count, count_note)) = (node.run(&["scan", "--keys"]), node.run(&["count"]));
    assert!(rows.lines().count() > 1004 && count.trim().parse::<usize>().unwrap() > 1004, "{count}");
    assert!(scan_note.contains("--user-keys") && count_note == scan_note, "{scan_note}{count_note}");
    for command in ["scan", "count"] {
        for options in [&["--json"][..], &["--prefix", "text"], &["--prefix", "!redis!"]] {
            assert_eq!(node.run(&[&[command], options].concat()).2, "", "{command} {options:?}");
        }
    }
}

#[test]
fn summaries_count_user_keys_while_json_keeps_its_counts() {
    let (node, folder) = (filled(), tempfile::tempdir().unwrap());
    let [dump, backup] = ["dump", "backup"].map(|name| folder.path().join(name).display().to_string());
    let status = || node.ok(&["status", "--json"]);
    coracle_wait::wait_until("status counts four keys", || status().contains(r#""keys":4,"#));
    for (command, field) in [
        (&["dump", &dump][..], "keys"),
        (&["backup", &backup], "keys"),
        (&["backup", "--verify", &backup], "keys"),
        (&["load", &dump], "stored"),
        (&["restore", &backup, "--prefix", "", "--overwrite"], "stored"),
    ] {
        let text = format!(" {}", node.ok(command));
        assert!(text.contains(" 4 keys"), "{command:?}:{text}");
        let json: Json = serde_json::from_str(&node.ok(&[command, &["--json"]].concat())).unwrap();
        assert!(json[field].as_u64().unwrap() > 4, "{command:?}: {json}");
    }
}
