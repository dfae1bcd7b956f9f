//! Redis collections in `dump`, `load`, `restore --prefix` and `clear`.

use std::{fs, path::Path};

use coracle::level::procedure::CollectionHead;
use redis::{Connection, FromRedisValue};
use serde_json::{Value as Json, json};

use crate::cli::{Served, feed};

/// Node with a connection to its Redis port.
struct Store {
    node: Served,
    connection: Connection,
}

impl Store {
    fn start() -> Store {
        let node = Served::start(&["--storage", "memory:", "--redis", "127.0.0.1:0", "--json"]);
        let ready: Json = serde_json::from_str(&node.ready).unwrap();
        let client = redis::Client::open(format!("redis://{}", ready["redis"].as_str().unwrap())).unwrap();
        Store { node, connection: client.get_connection().unwrap() }
    }

    /// Starts a node with one collection of each type and a string under `app:`, and a hash outside of it.
    fn filled() -> Store {
        let mut store = Store::start();
        store.run(&[
            "HSET app:hash name ada lang en",
            "RPUSH app:list b c",
            "LPUSH app:list a",
            "SADD app:set x y",
            "ZADD app:zset 2 two -1.5 low",
            "EXPIRE app:zset 3600",
            "SET app:text hello",
            "HSET other f v",
        ]);
        // A long element turns these into rows for good, while the hash and the set stay in their heads.
        let long = "x".repeat(5000);
        store.run(&[
            &format!("RPUSH app:list {long}"),
            "RPOP app:list",
            &format!("ZADD app:zset 9 {long}"),
            "ZPOPMAX app:zset",
        ]);
        store
    }

    #[track_caller]
    fn query<T: FromRedisValue>(&mut self, line: &str) -> T {
        let words: Vec<&str> = line.split(' ').collect();
        redis::cmd(words[0]).arg(&words[1..]).query(&mut self.connection).unwrap()
    }

    #[track_caller]
    fn run(&mut self, lines: &[&str]) {
        for line in lines {
            self.query::<redis::Value>(line);
        }
    }

    #[track_caller]
    fn words(&mut self, line: &str) -> String {
        self.query::<Vec<String>>(line).join(" ")
    }

    /// Checks that the keys with this prefix are exactly as [`Store::filled`] wrote them.
    #[track_caller]
    fn expect_filled(&mut self, prefix: &str) {
        assert_eq!(self.words(&format!("HGETALL {prefix}hash")), "name ada lang en");
        assert_eq!(self.words(&format!("LRANGE {prefix}list 0 -1")), "a b c");
        assert_eq!(self.words(&format!("SMEMBERS {prefix}set")), "x y");
        assert_eq!(self.words(&format!("ZRANGE {prefix}zset 0 -1 WITHSCORES")), "low -1.5 two 2");
        assert_eq!(self.query::<i64>(&format!("ZCARD {prefix}zset")), 2);
        assert_eq!(self.query::<String>(&format!("GET {prefix}text")), "hello");
        assert!((3000..=3601).contains(&self.query::<i64>(&format!("TTL {prefix}zset"))));
        assert_eq!(self.query::<i64>(&format!("TTL {prefix}hash")), -1);
    }

    /// Gives each key under `app:` other elements, another type or another TTL.
    fn diverge(&mut self) {
        self.run(&[
            "DEL app:set app:text",
            "HSET app:hash extra 1",
            "EXPIRE app:hash 3600",
            "LPUSH app:list front",
            "RPUSH app:set was-a-set",
            "ZADD app:zset 7 two 8 extra",
            "SADD app:text was-a-string",
        ]);
    }

    /// Loads `input` from standard input. Returns the exit code and the messages.
    fn load(&self, input: &str) -> (i32, String) {
        let output = feed(&self.node, &["load"], input.as_bytes());
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

fn path(folder: &Path, name: &str) -> String {
    folder.join(name).display().to_string()
}

/// Returns the lines of a collection, in the layout from before cluster format 9.
fn lines(key: &str, kind: &str, elements: impl IntoIterator<Item = (String, String)>) -> String {
    let line = |key: String, value: String| format!("{}\n", json!({ "key": key, "value": value }));
    let prefix = format!("!redis!{}{}:{key}", &kind[..1], key.len());
    let elements: String = elements.into_iter().map(|(name, value)| line(format!("{prefix}{name}"), value)).collect();
    line(key.to_owned(), format!("\\x00redis {kind}\\x00")) + &elements
}

fn fields(count: usize) -> impl Iterator<Item = (String, String)> {
    (0..count).map(|number| (number.to_string(), "v".to_owned()))
}

#[test]
fn dump_of_a_range_has_exactly_its_collections() {
    let source = Store::filled();
    for options in [&["--prefix", "app:"][..], &["--to", "b"], &["--prefix", "app:", "--format", "csv"]] {
        let (dump, mut target) = (source.node.ok(&[&["dump"], options].concat()), Store::start());
        assert!(!dump.contains("other"), "{dump}");
        assert_eq!(target.load(&dump), (0, String::new()));
        target.expect_filled("app:");
    }
}

#[test]
fn load_and_restore_replace_live_keys_whole() {
    let (mut store, folder) = (Store::filled(), tempfile::tempdir().unwrap());
    let (dump, backup) = (path(folder.path(), "dump"), path(folder.path(), "backup"));
    store.node.ok(&["dump", &dump]);
    store.node.ok(&["backup", &backup]);
    for command in [&["load", &dump][..], &["restore", &backup, "--prefix", "", "--overwrite"]] {
        store.diverge();
        store.node.ok(command);
        store.expect_filled("app:");
    }
}

#[test]
fn restore_of_some_keys_keeps_existing_ones_unless_told_otherwise() {
    let mut store = Store::filled();
    let folder = tempfile::tempdir().unwrap();
    let backup = path(folder.path(), "backup");
    store.run(&["SET app:lock free EX 3600", "SET outside old", "SELECT 1", "SET app:one 1", "SELECT 0"]);
    store.node.ok(&["backup", &backup]);
    store.run(&["DEL app:list app:zset app:lock other outside", "HSET app:hash name bob", "SET app:text new"]);
    store.run(&["SET app:later kept", "SELECT 1", "DEL app:one", "SELECT 0"]);

    let report: Json = serde_json::from_str(&store.node.ok(&["restore", &backup, "--only", "app:", "--json"])).unwrap();
    assert_eq!(report, json!({ "stored": 3, "kept": 3, "expired": 0, "prefix": "" }));
    assert_eq!(store.words("HMGET app:hash name"), "bob");
    assert_eq!(store.words("MGET app:text app:lock"), "new free");
    assert!((3000..=3601).contains(&store.query::<i64>("TTL app:lock")));

    store.node.ok(&["restore", &backup, "--only", "app:", "--overwrite"]);
    store.expect_filled("app:");
    assert_eq!(store.words("MGET app:later"), "kept");
    assert_eq!(store.query::<i64>("EXISTS other outside"), 0);
}

#[test]
fn restore_replaces_no_key_with_a_hash_whose_fields_have_expired() {
    let mut store = Store::start();
    let folder = tempfile::tempdir().unwrap();
    let backup = path(folder.path(), "backup");
    store.run(&["HSETEX app:gone EX 2 FIELDS 1 a 1", "HSETEX app:half EX 2 FIELDS 1 a 1", "HSET app:half b 2"]);
    store.run(&["SET clock 1 PX 2200"]);
    store.node.ok(&["backup", &backup]);
    coracle_wait::wait_until("the fields expire", || store.query::<i64>("EXISTS clock") == 0);
    store.run(&["HSET app:gone live data", "DEL app:half"]);
    store.node.ok(&["restore", &backup, "--only", "app:", "--overwrite"]);
    assert_eq!(store.words("HKEYS app:gone"), "live");
    assert_eq!(store.words("HMGET app:half b"), "2");
}

#[test]
fn restore_of_some_keys_reaches_another_database_only_by_its_prefix() {
    let mut store = Store::start();
    let folder = tempfile::tempdir().unwrap();
    let backup = path(folder.path(), "backup");
    let push = format!("RPUSH app:list a {}", "x".repeat(5000));
    store.run(&["SET app:zero 0", "SELECT 1", "SET app:text old", "SET outside old", &push]);
    store.node.ok(&["backup", &backup]);
    store.run(&["DEL app:list outside", "SET app:text new"]);
    for only in ["app:", "!"] {
        store.node.ok(&["restore", &backup, "--only", only, "--overwrite"]);
        assert_eq!(store.words("KEYS *"), "app:text");
        assert_eq!(store.words("MGET app:text"), "new");
    }
    store.node.ok(&["restore", &backup, "--only", "!redis!d1:app:", "--overwrite"]);
    assert_eq!(store.words("MGET app:text"), "old");
    assert_eq!(store.words("LRANGE app:list 0 0"), "a");
    assert_eq!(store.query::<i64>("EXISTS outside"), 0);
}

#[test]
fn restore_with_an_empty_prefix_keeps_live_keys_and_functions() {
    let mut store = Store::filled();
    let folder = tempfile::tempdir().unwrap();
    let backup = path(folder.path(), "backup");
    let load = |store: &mut Store, name: &str| {
        let code = format!("#!lua name={name}\nredis.register_function('answer', function() return '{name}' end)");
        redis::cmd("FUNCTION").arg("LOAD").arg(code).exec(&mut store.connection).unwrap();
    };
    load(&mut store, "old");
    store.node.ok(&["backup", &backup]);
    store.run(&["SET app:text new", "HSET app:hash name bob", "DEL other", "FUNCTION DELETE old"]);
    load(&mut store, "new");
    let scripts = store.node.ok(&["scan", "--prefix", "!redis!f"]);

    assert_eq!(store.node.run(&["restore", &backup, "--only", "", "--overwrite"]).0, 2);
    assert!(store.node.ok(&["restore", &backup, "--prefix", ""]).starts_with("1 key stored"));
    assert_eq!(store.words("MGET app:text"), "new");
    assert_eq!(store.words("HMGET app:hash name"), "bob");
    assert_eq!(store.node.ok(&["scan", "--prefix", "!redis!f"]), scripts);

    let mut empty = Store::start();
    empty.node.ok(&["restore", &backup, "--prefix", ""]);
    empty.expect_filled("app:");
    assert_eq!(empty.query::<String>("FCALL answer 0"), "old");
}

#[test]
fn restore_with_a_prefix_renames_collections_and_copies_no_leftovers() {
    let (mut store, folder) = (Store::filled(), tempfile::tempdir().unwrap());
    store.run(&["SADD deleted member", "DEL deleted", "PUBLISH channel message"]);
    let backup = path(folder.path(), "backup");
    store.node.ok(&["backup", &backup]);
    store.run(&["SADD old/deleted live"]);
    store.node.ok(&["restore", &backup, "--prefix", "old/"]);
    store.expect_filled("old/app:");
    assert_eq!(store.words("SMEMBERS old/deleted"), "live");
    assert_eq!(store.node.ok(&["count", "--prefix", "old/"]), "7\n");
}

/// `scan --json` lists rows in key order, as `dump` once did: elements first, including those of deleted collections.
#[test]
fn rows_in_key_order_load_whole() {
    let mut store = Store::filled();
    store.run(&["SADD deleted member", "DEL deleted", "HSET !early f v"]);
    let rows = store.node.ok(&["scan", "--json"]);
    store.diverge();
    store.run(&["SADD deleted live", "HSET !early g w"]);
    assert_eq!(store.load(&rows).0, 0);
    store.run(&["EXPIRE app:zset 3600"]);
    store.expect_filled("app:");
    assert_eq!([store.words("SMEMBERS deleted"), store.words("HGETALL !early")], ["live", "f v"]);
}

#[test]
fn incomplete_collections_are_reported_and_change_nothing() {
    let mut store = Store::filled();
    let (code, messages) = store.load(&lines("app:hash", "hash", []));
    assert!(code == 65 && messages.contains("\"app:hash\" has no elements"), "{messages}");
    let (code, messages) = store.load(lines("app:hash", "hash", fields(1)).split_once('\n').unwrap().1);
    assert!(code == 0 && messages.contains("whose key is not in the file"), "{messages}");
    let too_large = lines("app:hash", "hash", fields(3).chain([("f".repeat(70_000), String::new())]));
    let (code, messages) = store.load(&(too_large + &lines("new", "hash", fields(1))));
    assert!(code == 65 && messages.contains("rejected line 1:"), "{messages}");
    store.expect_filled("app:");
    assert_eq!(store.words("HGETALL new"), "0 v");
}

#[test]
fn collections_larger_than_a_transaction_are_copied_whole() {
    let mut store = Store::start();
    let (numbers, value) = ((0..12_000).map(|number| number.to_string()).collect::<Vec<_>>(), "v".repeat(900_000));
    for part in numbers.chunks(2000) {
        store.run(&[&format!("RPUSH list {}", part.join(" "))]);
    }
    for field in 0..6 {
        store.run(&[&format!("HSET hash {field} {value}")]);
    }
    store.run(&["EXPIRE list 3600"]);
    let dump = store.node.ok(&["dump"]);
    store.run(&["LPUSH list extra", "PERSIST list", "HSET hash extra 1"]);
    assert_eq!(store.load(&dump), (0, String::new()));
    assert!(store.query::<Vec<String>>("LRANGE list 0 -1") == numbers);
    assert_eq!(store.query::<i64>("HLEN hash"), 6);
    assert!(store.query::<String>("HGET hash 5") == value && store.query::<i64>("TTL list") > 3000);
}

#[test]
fn collections_with_the_longest_keys_are_copied() {
    let (mut store, folder) = (Store::start(), tempfile::tempdir().unwrap());
    let (dump, backup) = (path(folder.path(), "dump"), path(folder.path(), "backup"));
    // The list is copied in parts, under a guard. The hash needs a timer.
    let (list, hash) = ("l".repeat(4096), "h".repeat(4096));
    store.run(&[&format!("RPUSH {list}{}", " element".repeat(600)), &format!("HSETEX {hash} EX 3600 FIELDS 1 f v")]);
    store.node.ok(&["dump", &dump]);
    store.node.ok(&["backup", &backup]);
    for command in [&["load", &dump][..], &["restore", &backup, "--prefix", ""]] {
        store.run(&["FLUSHALL"]);
        store.node.ok(command);
        assert_eq!(store.query::<i64>(&format!("LLEN {list}")), 600);
        assert!(store.query::<Vec<i64>>(&format!("HTTL {hash} FIELDS 1 f"))[0] > 3000);
    }
}

#[test]
fn restore_goes_on_after_a_collection_that_it_cannot_store() {
    let (mut store, folder) = (Store::start(), tempfile::tempdir().unwrap());
    let backup = path(folder.path(), "backup");
    let long = |letter: &str| format!("RPUSH {}{}", letter.repeat(4096), " element".repeat(600));
    store.run(&[&long("a"), &long("b"), "HSET user name ada"]);
    store.node.ok(&["backup", &backup]);
    let (code, _, messages) = store.node.run(&["restore", &backup, "--prefix", "old/"]);
    assert_eq!(store.words("HGETALL old/user"), "name ada");
    assert_eq!(code, 77);
    for text in ["\"old/aaa", "\"old/bbb", "1 key stored, and 2 collections left out"] {
        assert!(messages.contains(text), "{messages}");
    }
}

#[test]
fn full_copies_keep_streams_deadlines_long_names_databases_and_settings() {
    let (mut source, folder, long) = (Store::start(), tempfile::tempdir().unwrap(), "m".repeat(60_000));
    let members: String = (0..300).map(|number| format!(" {number} m{number}")).collect();
    source.run(&[
        "CONFIG SET notify-keyspace-events Kh",
        "XGROUP CREATE empty workers 0 MKSTREAM",
        "XADD stream 5-1 job a",
        "XGROUP CREATE stream workers 0",
        "XREADGROUP GROUP workers ada STREAMS stream >",
        "HSET hash kept 1",
        "HSETEX hash EX 3600 FIELDS 1 expiring 2",
        &format!("SADD set {long}"),
        &format!("ZADD zset{members}"),
        "SELECT 3",
        "RPUSH list a",
        "SET text hello",
    ]);
    let (dump, backup) = (path(folder.path(), "dump"), path(folder.path(), "backup"));
    source.node.ok(&["dump", &dump]);
    source.node.ok(&["backup", &backup]);
    for (command, prefix) in [(&["load", &dump][..], ""), (&["restore", &backup, "--prefix", "old/"], "old/")] {
        let mut target = Store::start();
        target.node.ok(command);
        assert_eq!(target.node.ok(&["count", "--prefix", "!redis!ue"]), if prefix.is_empty() { "1\n" } else { "0\n" });
        assert_eq!(target.query::<i64>(&format!("XGROUP DESTROY {prefix}empty workers")), 1);
        assert_eq!(target.query::<i64>(&format!("XACK {prefix}stream workers 5-1")), 1);
        assert_eq!(target.query::<String>(&format!("XADD {prefix}stream 5-* job b")), "5-2");
        let ttls: Vec<i64> = target.query(&format!("HTTL {prefix}hash FIELDS 2 kept expiring"));
        assert!(ttls[0] == -1 && (3000..=3601).contains(&ttls[1]), "{ttls:?}");
        assert!(target.words(&format!("SMEMBERS {prefix}set")) == long);
        assert_eq!(target.query::<i64>(&format!("ZRANK {prefix}zset m250")), 250);
        assert_eq!(target.query::<i64>("DBSIZE"), 5);
        target.run(&["SELECT 3"]);
        assert_eq!(target.words("KEYS *"), format!("{prefix}list {prefix}text"));
        assert_eq!(target.words(&format!("LRANGE {prefix}list 0 -1")), "a");
    }
}

#[test]
fn old_dump_is_converted_and_a_failed_copy_in_parts_changes_nothing() {
    let mut store = Store::start();
    assert_eq!(store.load(&lines("hash", "hash", fields(6000))), (0, String::new()));
    let too_large = lines("hash", "hash", fields(5000).chain([("x".repeat(70_000), String::new())]));
    assert_eq!(store.load(&too_large).0, 65);
    assert_eq!(store.query::<i64>("HLEN hash"), 6000);
    assert_eq!(store.query::<String>("HGET hash 5999"), "v");
    assert_eq!(store.node.ok(&["count", "--prefix", "!redis!g"]), "0\n");
}

#[test]
fn resumed_load_stores_the_collections_in_skipped_lines() {
    let (mut store, folder) = (Store::start(), tempfile::tempdir().unwrap());
    let (file, state) = (path(folder.path(), "dump"), path(folder.path(), "state"));
    let collections = lines("a", "hash", fields(1)) + &lines("b", "hash", fields(2));
    fs::write(&file, collections + "{\"key\":\"c\",\"value\":\"1\"}\n").unwrap();
    let progress = json!({ "line": 6, "key": "c", "collection": "a", "stored": 2, "rejected": 0 });
    fs::write(&state, progress.to_string()).unwrap();
    assert_eq!(store.node.ok(&["load", &file, "--resume", &state]), "3 keys stored\n");
    assert_eq!([store.words("KEYS *"), store.words("HKEYS b")], ["b", "0 1"]);
}

#[test]
fn user_limited_to_a_prefix_copies_its_collections() {
    let (mut store, folder) = (Store::filled(), tempfile::tempdir().unwrap());
    let [admin, app, dump] = ["admin", "app", "dump"].map(|name| path(folder.path(), name));
    let token = store.node.ok(&["user", "add", "admin", "--role", "admin"]);
    fs::write(&admin, &token).unwrap();
    fs::write(&app, store.node.ok(&["--credentials", &admin, "user", "add", "app", "--role", "write:app:"])).unwrap();
    store.run(&[&format!("AUTH admin {}", token.trim()), "HSETEX app:expiring EX 3600 FIELDS 1 f v"]);
    store.run(&[&format!("RPUSH app:large{}", " x".repeat(6000))]);
    store.node.ok(&["--credentials", &app, "dump", &dump, "--prefix", "app:"]);
    store.diverge();
    store.run(&["DEL app:expiring app:large"]);
    store.node.ok(&["--credentials", &app, "load", &dump]);
    assert_eq!(store.query::<i64>("LLEN app:large"), 6000);
    assert!(store.query::<Vec<i64>>("HTTL app:expiring FIELDS 1 f")[0] > 3000);
    store.expect_filled("app:");
}

#[test]
fn clear_spares_the_elements_of_collections_outside_its_range() {
    for options in [&[][..], &["--limit", "100"], &["--limit", "100", "--reverse"]] {
        let mut store = Store::filled();
        store.run(&["SET !first 1"]);
        assert_eq!(store.node.ok(&[&["clear", "--to", "b"], options].concat()), "6\n");
        assert_eq!([store.words("KEYS *"), store.words("HGETALL other")], ["other", "f v"]);
    }
}

#[test]
fn truncated_dump_does_not_replace_a_collection() {
    let mut store = Store::filled();
    store.run(&[&format!("HSET wide a {0} b {0}", "x".repeat(5000))]);
    for key in ["wide", "app:list", "app:zset"] {
        let dump = String::from_utf8(feed(&store.node, &["dump", "--prefix", key], b"").stdout).unwrap();
        // The head and one element.
        let (code, messages) = store.load(&dump.split_inclusive('\n').take(2).collect::<String>());
        assert!(code == 65 && messages.contains("is truncated"), "{code}: {messages}");
    }
    store.expect_filled("app:");
}

#[test]
fn collection_is_copied_whole_right_after_a_rename_and_a_range_removal() {
    let (mut store, folder) = (Store::start(), tempfile::tempdir().unwrap());
    let members: String = (0..6000).map(|number| format!(" {number} m{number}")).collect();
    store.run(&[
        &format!("ZADD old{members}"),
        "RENAME old app:new",
        "ZREMRANGEBYSCORE app:new 1 999",
        "ZADD app:new 5 back",
    ]);
    let (dump, backup) = (path(folder.path(), "dump"), path(folder.path(), "backup"));
    store.node.ok(&["backup", &backup]);
    store.node.ok(&["dump", &dump, "--prefix", "app:"]);
    for command in [&["load", &dump][..], &["restore", &backup, "--prefix", ""]] {
        let mut target = Store::start();
        // On a busy machine, a debug build needs more than the default timeout for so many members.
        let output = feed(&target.node, &[&["--timeout", "120s"], command].concat(), b"");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        assert_eq!(target.words("ZRANGE app:new 0 2"), "m0 back m1000");
        assert_eq!(
            target.query::<(i64, Option<i64>)>(
                "EVAL return{redis.call('ZCARD',KEYS[1]),redis.call('ZSCORE',KEYS[1],'m7')} 1 app:new"
            ),
            (5002, None)
        );
    }
}

#[test]
fn head_that_refers_to_the_rows_of_another_key_is_not_copied() {
    let (mut store, folder) = (Store::start(), tempfile::tempdir().unwrap());
    store.run(&["SET secret text"]);
    // A set with one member, whose placement has all rows under `secret`.
    let body = b"s\x04stamp...\0\0\0\0\0\0\0\x01\0\x01\x01e\x01j\0\x06secret\0\0";
    let forged = CollectionHead { version: 1, body }.encode();
    let forged: String = forged.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let backup = path(folder.path(), "backup");
    store.node.ok(&["put", "--escaped", "mine", &forged]);
    store.node.ok(&["backup", &backup]);
    for command in [&["dump", "--prefix", "mine"][..], &["restore", &backup, "--prefix", "old/"]] {
        let output = feed(&store.node, command, b"");
        assert_eq!(output.status.code(), Some(65));
        let [out, messages] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        assert!(!out.contains("secret") && messages.contains("skipped \"mine\""), "{out}{messages}");
    }
    assert_eq!(store.query::<i64>("EXISTS old/mine old/secret"), 1);
}
