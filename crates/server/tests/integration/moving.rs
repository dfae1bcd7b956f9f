//! `import redis`, `export redis` and `export etcd`.

use std::{
    fs,
    io::{BufRead, BufReader, Lines, Write},
    net::TcpListener,
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

use coracle_test_kit::{ports, process::Process};
use coracle_test_scope::{has_redis, redis_server, require};
use coracle_wait::wait_until;
use redis::{Connection, FromRedisValue, Value};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use tempfile::TempDir;

use crate::cli::{Served, coracle, run};

mod interruptions;
mod sources;

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../rdb/samples/redis-7.4.rdb");

/// A connection to a Redis port.
struct Port {
    address: String,
    connection: Connection,
}

impl Port {
    fn connect(address: &str) -> Option<Port> {
        let connection = redis::Client::open(format!("redis://{address}")).ok()?.get_connection().ok()?;
        connection.set_read_timeout(Some(coracle_wait::TIMEOUT)).ok()?;
        Some(Port { address: address.to_owned(), connection })
    }

    #[track_caller]
    fn query<T: FromRedisValue>(&mut self, line: &str) -> T {
        let words: Vec<&str> = line.split(' ').collect();
        redis::cmd(words[0]).arg(&words[1..]).query(&mut self.connection).unwrap()
    }

    #[track_caller]
    fn run(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| _ = self.query::<Value>(line));
    }

    #[track_caller]
    fn script(&mut self, source: &str) {
        redis::cmd("EVAL").arg(source).arg(0).exec(&mut self.connection).unwrap();
    }
}

/// An import that is killed when this is dropped.
struct Importer(Child);

impl Drop for Importer {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_redis() -> (Port, (Process, TempDir)) {
    start_redis_with(&[])
}

fn start_redis_with(options: &[&str]) -> (Port, (Process, TempDir)) {
    // Another process can take the port before the server does, which then exits.
    for _ in 0..10 {
        let port = ports::free().to_string();
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(redis_server());
        command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--databases", "20"]);
        command.args(options);
        command.args(["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes", "--dir"]);
        let server = Process::start_guarded(command.arg(directory.path()), &directory.path().join("log")).unwrap();
        let is_ready = || server.output().contains("Ready to accept connections").then_some(());
        match server.wait_for("Redis to become ready", coracle_wait::TIMEOUT, is_ready) {
            Ok(()) => return (Port::connect(&format!("127.0.0.1:{port}")).unwrap(), (server, directory)),
            Err(error) => assert!(server.output().contains("Address already in use"), "{error}"),
        }
    }
    panic!("other processes took the free port in all attempts");
}

fn start_node() -> (Port, Served) {
    start_node_with(&["--etcd"])
}

fn start_node_with(options: &[&str]) -> (Port, Served) {
    let node = Served::start(&[&["--storage", "memory:", "--redis", "127.0.0.1:0", "--json"], options].concat());
    let ready: Json = serde_json::from_str(&node.ready).unwrap();
    (Port::connect(ready["redis"].as_str().unwrap()).unwrap(), node)
}

fn import(source: &str, target: &Port, options: &[&str]) -> (i32, String, String) {
    run(&[&["import", "redis", source, "--to", &target.address], options].concat())
}

/// Starts an import, and waits until it follows the source. Also returns the rest of its output.
fn follow(source: &Port, target: &Port) -> (Importer, Pid, Lines<BufReader<ChildStdout>>) {
    follow_with(&source.address, &target.address, &[])
}

fn follow_with(source: &str, target: &str, options: &[&str]) -> (Importer, Pid, Lines<BufReader<ChildStdout>>) {
    let mut command = coracle(&["import", "redis", source, "--to", target, "--follow", "--json"]);
    command.args(options);
    let mut importer = Importer(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let (pid, mut lines) = (Pid::from_child(&importer.0), BufReader::new(importer.0.stdout.take().unwrap()).lines());
    assert!(lines.any(|line| line.unwrap().contains("following")));
    (importer, pid, lines)
}

#[test]
fn file_is_imported_only_if_it_is_intact_and_the_cluster_is_empty() {
    let ((mut port, _node), directory) = (start_node(), tempfile::tempdir().unwrap());
    let (cut, sample) = (directory.path().join("cut.rdb"), fs::read(SAMPLE).unwrap());
    fs::write(&cut, &sample[..sample.len() - 1]).unwrap();
    let (code, _, err) = import(cut.to_str().unwrap(), &port, &[]);
    assert!(code == 65 && err.contains("unexpected end") && port.query::<u64>("DBSIZE") == 0, "{code} {err}");

    port.run(&["RPUSH list old", "SET kept 1"]);
    let (code, _, err) = import(SAMPLE, &port, &[]);
    assert!(code == 3 && err.contains("it has 2 keys") && port.query::<u64>("DBSIZE") == 2, "{code} {err}");

    // The sample's deadlines are decades away.
    let (code, out, err) = import(SAMPLE, &port, &["--overwrite"]);
    assert_eq!((code, &*out), (0, "imported 13 keys and 1 function library\n"), "{err}");
    assert!(port.query::<u64>("TTL string") > 11 * 365 * 86_400);
    assert_eq!([port.query::<u64>("LLEN list"), port.query("GET kept"), port.query("DBSIZE")], [10, 1, 13]);
}

#[test]
fn whatever_cannot_be_imported_is_named_and_left_out_whole() {
    require!(has_redis());
    let ((mut source, _server), (mut port, _node)) = (start_redis(), start_node());
    source.script("redis.call('rpush', 'list', 'small', string.rep('x', 2000000), 'small')");
    source.run(&["SET !redis!x 1", "SET good 1", "SELECT 17", "SET far 1"]);
    let (code, out, err) = import(&source.address, &port, &[]);
    assert_eq!((code, &*out), (65, "imported 1 key\n"), "{err}");
    for subject in ["key \"list\"", "key \"!redis!x\"", "database 17"] {
        assert!(err.contains(&format!("{subject}: not copied")), "{err}");
    }
    assert_eq!(port.query::<Vec<String>>("KEYS *"), ["good"]);
}

#[test]
fn overwrite_keeps_the_old_value_of_a_key_that_cannot_be_copied() {
    require!(has_redis());
    let (mut source, _server) = start_redis();
    let (mut port, _node) = start_node();
    source.script(
        "for n = 1, 300 do redis.call('rpush', 'list', string.rep('x', n == 299 and 2000000 or 10000)) end
        redis.call('set', 'string', string.rep('x', 2000000))
        redis.call('set', 'expiring', '\\0redis hash\\0', 'ex', 5000)
        for n = 1, 1100 do redis.call('sadd', 'set' .. n, 'new') end
        redis.call('expire', 'set1', 5000)",
    );
    port.run(&["MSET list old string old expiring old", "SADD set1 old"]);
    let (code, out, err) = import(&source.address, &port, &["--overwrite"]);
    assert!(code == 65 && out == "imported 1100 keys\n" && err.contains("3 problems"), "{code} {out}{err}");
    assert_eq!(port.query::<Vec<String>>("MGET list string expiring"), ["old"; 3]);
    assert_eq!(port.query::<Vec<String>>("SMEMBERS set1"), ["new"]);
    assert_eq!([port.query::<i64>("TTL expiring"), port.query("DBSIZE")], [-1, 1103]);
    assert!(port.query::<i64>("TTL set1") > 0);
}

#[test]
fn overwrite_needs_no_room_for_two_copies_of_everything() {
    require!(has_redis());
    let ((mut source, _server), (mut target, _other)) = (start_redis(), start_redis());
    let (port, _node) = start_node();
    let fill = "for n = 1, 24 do redis.call('rpush', 'list' .. n, string.rep('x', 1000000)) end";
    source.script(fill);
    target.script(fill);
    assert_eq!(import(&source.address, &port, &[]).0, 0);
    target.run(&["CONFIG SET maxmemory 42mb"]);
    let (code, _, err) = run(&["export", "redis", &target.address, "--from", &port.address, "--overwrite"]);
    assert_eq!((code, target.query::<u64>("DBSIZE")), (0, 24), "{err}");
}

#[test]
fn small_and_large_keys_move_in_and_back_out() {
    require!(has_redis());
    let ((mut source, _server), (port, _node), (mut back, _other)) = (start_redis(), start_node(), start_redis());
    source.script(
        "for size, count in pairs({small = 3, large = 300}) do
            for n = 1, count do
                local word = n .. string.rep('x', 4000)
                redis.call('rpush', size .. 'list', word)
                redis.call('sadd', size .. 'set', word)
                redis.call('zadd', size .. 'zset', n / 7, word)
                redis.call('hset', size .. 'hash', n, word)
                redis.call('xadd', size .. 'stream', n, 'field', word)
            end
            redis.call('xgroup', 'create', size .. 'stream', 'group', 0)
            redis.call('xreadgroup', 'group', 'group', 'ada', 'count', 2, 'streams', size .. 'stream', '>')
            redis.call('xdel', size .. 'stream', 1)
        end",
    );
    let library = "#!lua name=lib\nredis.register_function('f', function() return 7 end)";
    redis::cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut source.connection).unwrap();
    source.run(&["EXPIRE largelist 5000", "SELECT 9", "SET text hello", "SELECT 0"]);
    let (code, _, err) = import(&format!("redis://{}", source.address), &port, &[]);
    assert_eq!(code, 0, "{err}");
    let export = ["export", "redis", &back.address.clone(), "--from", &port.address];
    let (code, out, err) = run(&export);
    assert_eq!((code, &*out), (0, "exported 11 keys and 1 function library\n"), "{err}");
    for stream in ["smallstream", "largestream"] {
        for line in [format!("XPENDING {stream} group"), format!("XINFO GROUPS {stream}")] {
            assert_eq!(back.query::<Value>(&line), source.query::<Value>(&line));
        }
    }
    assert_eq!(back.query::<String>("DEBUG DIGEST"), source.query::<String>("DEBUG DIGEST"));
    assert!((4900..=5001).contains(&back.query::<i64>("TTL largelist")));
    assert_eq!(back.query::<i64>("FCALL f 0"), 7);
    assert_eq!(run(&export).0, 3);
}

#[test]
fn following_survives_a_lost_link_and_keeps_a_key_whose_ttl_was_removed_in_time() {
    require!(has_redis());
    let ((mut source, _server), (mut port, _node)) = (start_redis(), start_node());
    source.run(&["SET counter 1", "SET session 1 EX 5000"]);
    let (mut importer, pid, lines) = follow(&source, &port);
    source.run(&["INCR counter"]);
    wait_until("the change arrives", || port.query::<u64>("GET counter") == 2);

    kill_process(pid, Signal::STOP).unwrap();
    source.run(&["CLIENT KILL TYPE replica", "INCR counter", "RENAME session renamed"]);
    source.run(&[
        "MULTI",
        "SET saved 1 PX 20",
        "SET expired 1 PX 20",
        "PERSIST saved",
        "SELECT 2",
        "SET other 1",
        "EXEC",
    ]);
    source.run(&["SELECT 0"]);
    wait_until("the key expires", || source.query::<u64>("EXISTS expired") == 0);
    kill_process(pid, Signal::CONT).unwrap();
    kill_process(pid, Signal::INT).unwrap();

    let summary = lines.last().unwrap().unwrap();
    assert!(importer.0.wait().unwrap().success() && summary.contains("done"), "{summary}");
    assert_eq!(port.query::<Vec<String>>("KEYS *"), ["counter", "renamed", "saved"]);
    assert_eq!([port.query::<i64>("GET counter"), port.query("TTL saved")], [3, -1]);
    assert!((4900..=5010).contains(&port.query::<i64>("TTL renamed")));
    port.run(&["SELECT 2"]);
    assert_eq!(port.query::<u64>("GET other"), 1);
}

#[test]
fn following_a_replica_starts_in_its_masters_database_and_outlives_its_output() {
    require!(has_redis());
    let ((mut master, _first), (mut replica, _second), (mut port, _node)) =
        (start_redis(), start_redis(), start_node());
    replica.run(&[&format!("REPLICAOF {}", master.address.replace(':', " ")), "SELECT 3"]);
    wait_until("the link is up", || replica.query::<String>("INFO replication").contains("master_link_status:up"));
    master.run(&["SELECT 3", "SET before 1"]);
    wait_until("the first key arrives", || replica.query::<u64>("EXISTS before") == 1);
    let (mut importer, pid, lines) = follow(&replica, &port);
    drop(lines);
    master.run(&["SET after 1"]);
    wait_until("the second key arrives", || replica.query::<u64>("EXISTS after") == 1);
    kill_process(pid, Signal::INT).unwrap();
    assert!(importer.0.wait().unwrap().success());
    port.run(&["SELECT 3"]);
    assert_eq!(port.query::<Vec<String>>("KEYS *"), ["after", "before"]);
}

#[test]
fn switch_over_without_the_source_is_incomplete() {
    require!(has_redis());
    let ((source, server), (port, _node)) = (start_redis(), start_node());
    let (mut importer, pid, _lines) = follow(&source, &port);
    drop(server);
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(importer.0.wait().unwrap().code(), Some(69));
}

#[test]
fn switch_over_from_a_replica_without_its_master_is_incomplete() {
    require!(has_redis());
    let ((master, server), (mut replica, _second), (port, _node)) = (start_redis(), start_redis(), start_node());
    replica.run(&[&format!("REPLICAOF {}", master.address.replace(':', " "))]);
    wait_until("the link is up", || replica.query::<String>("INFO replication").contains("master_link_status:up"));
    let (mut importer, pid, _lines) = follow(&replica, &port);
    drop(server);
    wait_until("the link is down", || replica.query::<String>("INFO replication").contains("master_link_status:down"));
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(importer.0.wait().unwrap().code(), Some(69));
}

#[test]
fn keys_that_are_derived_from_a_missing_key_are_named() {
    require!(has_redis());
    let ((mut source, _server), (mut port, _node)) = (start_redis(), start_node());
    source.script("redis.call('rpush', 'list', 'small', string.rep('x', 2000000))");
    source.run(&["SET good 1"]);
    let (mut importer, pid, _lines) = follow(&source, &port);
    source.run(&["LMOVE list first LEFT LEFT", "COPY first second", "RENAME second third", "COPY good copy"]);
    source.run(&["COPY third third DB 2", "MOVE third 3"]);
    kill_process(pid, Signal::INT).unwrap();
    let messages = BufReader::new(importer.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let subject = |line: String| Some(serde_json::from_str::<Json>(&line).ok()?["subject"].as_str()?.to_owned());
    let mut named: Vec<String> = messages.filter_map(subject).collect();
    named.dedup();
    assert_eq!(named[..4], ["list", "first", "second", "third"].map(|key| format!("key \"{key}\"")));
    assert_eq!(named[4..], [2, 3].map(|database| format!("key \"third\" in database {database}")));
    assert_eq!(importer.0.wait().unwrap().code(), Some(65));

    assert_eq!(port.query::<Vec<String>>("KEYS *"), ["copy", "good"]);
    let url = format!("redis://{}", port.address);
    let (code, _, err) = run(&["import", "redis", &source.address, "--to", &url, "--follow"]);
    assert!(code == 3 && err.contains("FUNCTION FLUSH") && !err.contains("--overwrite"), "{code} {err}");
}

#[test]
fn port_in_cluster_mode_is_refused() {
    let node = Served::start(&["--storage", "memory:", "--redis", "127.0.0.1:0", "--redis-mode", "cluster", "--json"]);
    let ready: Json = serde_json::from_str(&node.ready).unwrap();
    let (code, _, err) = import(SAMPLE, &Port::connect(ready["redis"].as_str().unwrap()).unwrap(), &[]);
    assert!(code == 2 && err.contains("--redis-mode cluster"), "{code} {err}");
}

#[test]
fn export_fails_if_the_server_evicts_keys() {
    require!(has_redis());
    let ((mut port, _node), (mut back, _server)) = (start_node(), start_redis());
    port.script("for n = 1, 500 do redis.call('set', n, string.rep('x', 10000)) end");
    let used = back.query::<redis::InfoDict>("INFO memory").get::<u64>("used_memory").unwrap();
    back.run(&[&format!("CONFIG SET maxmemory-policy allkeys-random maxmemory {}", used + 4_000_000)]);
    let (code, _, err) = run(&["export", "redis", &back.address, "--from", &port.address]);
    assert!(code != 0 && err.contains("evicted"), "{code} {err}");
}

#[test]
fn export_to_etcd_keeps_leases_and_ttls_and_names_collections() {
    let ((mut port, node), (mut copy, etcd)) = (start_node(), start_node());
    let lease = node.ok(&["lease", "grant", "1h"]);
    node.ok(&["put", "leased", "1", "--lease", lease.trim()]);
    port.run(&["SET plain 2", "SET expiring 3 EX 5000", "HSET hash f v"]);
    let (code, out, err) = node.run(&["export", "etcd", &etcd.api]);
    assert!(code == 65 && out.starts_with("exported 3 keys and 1 lease"), "{code} {out}{err}");
    assert!(err.contains("key \"hash\": not copied"), "{err}");
    assert_eq!(copy.query::<Vec<u64>>("MGET leased plain expiring"), [1, 2, 3]);
    assert!((4900..=5002).contains(&copy.query::<i64>("TTL expiring")) && copy.query::<i64>("TTL plain") == -1);
    etcd.ok(&["lease", "revoke", lease.trim()]);
    assert_eq!(copy.query::<Vec<String>>("KEYS *"), ["expiring", "plain"]);
    assert_eq!(node.run(&["export", "etcd", &etcd.api]).0, 3);
}

#[test]
fn piped_snapshot_may_have_an_end_mark_and_is_checked_before_the_first_write() {
    let (mut port, _node) = start_node();
    let keys: String = (0..1500).map(|key| format!("\0\x04{key:04}\x01v")).collect();
    for (trailer, code, count) in [("*1\r\n$4\r\nPING\r\n".to_owned(), 65, 0), ("0a".repeat(20), 0, 1500)] {
        let mut command = coracle(&["import", "redis", "-", "--to", &port.address]);
        let mut importer = command.stdin(Stdio::piped()).spawn().unwrap();
        let file = [b"REDIS0012", keys.as_bytes(), b"\xff", &[0; 8], trailer.as_bytes()].concat();
        importer.stdin.take().unwrap().write_all(&file).unwrap();
        assert_eq!((importer.wait().unwrap().code(), port.query::<u64>("DBSIZE")), (Some(code), count));
    }
}

#[test]
fn file_from_redis_8_is_imported_without_its_arrays_and_vector_sets() {
    let (mut port, _node) = start_node();
    port.run(&["SET array old"]);
    let (code, out, err) = import(&SAMPLE.replace("redis-7.4", "redis-8.8"), &port, &["--overwrite"]);
    assert_eq!((code, &*out), (65, "imported 15 keys and 1 function library\n"), "{err}");
    for text in ["\"array\": not copied", "\"ring\": not copied", "\"vectors\": not copied", "XADD IDMP"] {
        assert!(err.contains(text), "{err}");
    }
    assert_eq!(port.query::<String>("GET array"), "old");
    assert_eq!(port.query::<Vec<String>>("XCLAIM released g d 1000000 1-0 JUSTID"), ["1-0"]);
}

#[test]
fn write_during_a_plain_import_is_reported() {
    require!(has_redis());
    let (mut source, _server) = start_redis_with(&["--rdb-key-save-delay", "200000"]);
    let (target, _node) = start_node();
    source.run(&["SET counter 0"]);
    let address = source.address.clone();
    let import = || import(&address, &target, &["--overwrite"]);
    wait_until("an import that overlaps a write", || {
        std::thread::scope(|scope| {
            let importing = scope.spawn(import);
            while !importing.is_finished() {
                source.run(&["INCR counter"]);
            }
            let (code, _, error) = importing.join().unwrap();
            code == 65 && error.contains("changed during the copy: it has executed INCR")
        })
    });
    assert_eq!(import().0, 0);
}
