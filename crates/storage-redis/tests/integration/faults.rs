//! Tests of the store with faults of a real server.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::common::{
    DEADLINE, Server,
    network::Network,
    options,
    writer::{GROUP, Writer, append, assert_lost, assert_stopped, checked, data, weaker, write},
};
use coracle_core::{Entry, EntryBatch, Index, LogRead, NodeId, Term};
use coracle_storage::{KvOp, LogBatch, ScanRange, StorageError, Store};
use coracle_storage_redis::{RedisOptions, RedisStore};
use coracle_test_scope::{has_redis, require};
use coracle_wait::wait_until;

#[test]
fn c18_acknowledged_writes_survive_server_kill() {
    require!(has_redis());
    let mut server = Server::start();
    let store = server.open("n1");
    let writer = Writer::start(&store, 1);
    for _ in 0..4 {
        writer.wait_for_more(25);
        server.kill();
        let before = writer.count();
        server.start_again();
        writer.wait_for_more(1);
        assert!(writer.count() > before);
    }
    let acknowledged = writer.end();
    assert_eq!(checked(&*store.log()), acknowledged);
    drop(store);
    // The writes also survive another crash of the server, and a new store.
    server.kill();
    server.start_again();
    assert_eq!(checked(&*server.open("n1").log()), acknowledged);
}

#[test]
fn c18_server_that_lost_writes_is_rejected() {
    require!(has_redis());
    for is_read in [false, true] {
        let mut server = Server::start();
        let store = server.open("n1");
        (1..=3).for_each(|index| write(&store, index));
        let earlier = server.copy_data();
        write(&store, 4);
        server.kill();
        server.put_data(&earlier);
        server.start_again();
        match is_read {
            true => assert_lost(store.log().read(GROUP, Index(1), Index(3), 100)),
            false => assert_lost(store.log().write(&[append(5)])),
        }
        assert_lost(store.log().write(&[append(5)]));
        let text = store.log().recover(GROUP, 0).unwrap_err().to_string();
        let expected = ["lost acknowledged writes", "in lane \"log\" is number 3, expected number 4"];
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
        drop(store);
        // A node that is started again no longer knows which writes it acknowledged, so no option may open the store.
        let for_backup = RedisOptions { is_for_backup: true, ..weaker() };
        for options in [options(), weaker(), for_backup] {
            match RedisStore::open(&server.url("n1"), options.clone()) {
                Err(StorageError::Lost { what, .. }) => {
                    assert!(what.contains("expected number 4") && what.contains("coracle recover"), "{what}");
                }
                other => panic!("{other:?}"),
            }
            let (store, lost) = RedisStore::open_to_recover(&server.url("n1"), options).unwrap();
            assert!(lost.is_some(), "reading the data must keep the record");
            assert_eq!(checked(&*store.log()), 3, "the remaining entries must not change");
        }
        let (_, lost) = RedisStore::open_to_recover(&server.url("n1"), options()).unwrap();
        lost.unwrap().forget().unwrap();
        assert_eq!(checked(&*server.open("n1").log()), 3);
    }
}

#[test]
fn c18_server_restored_from_before_open_is_rejected() {
    require!(has_redis());
    let mut server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    drop(store);
    let earlier = server.copy_data();
    let store = server.open("n1");
    server.kill();
    server.put_data(&earlier);
    server.start_again();
    assert_lost(store.log().read(GROUP, Index(1), Index(1), 100));
}

#[test]
fn c18_emptied_server_is_rejected() {
    require!(has_redis());
    let check = |request: fn(&RedisStore) -> Result<(), StorageError>| {
        let server = Server::start();
        let store = server.open("n1");
        // The connections of the store stay open.
        server.ask(&["FLUSHALL"]);
        assert_lost(request(&store));
        drop(store);
        assert_lost(RedisStore::open(&server.url("n1"), options()));
        assert_lost(RedisStore::open(&server.url("n1"), weaker()));
    };
    check(|store| store.log().write(&[append(1)]));
    check(|store| store.log().read(GROUP, Index(1), Index(1), 100).map(drop));
    check(|store| store.identity().map(drop));
    check(|store| store.kv(GROUP).map(drop));
}

#[test]
fn c18_requests_wait_for_absent_server() {
    require!(has_redis());
    let mut server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    server.kill();
    let writer = Writer::start(&store, 2);
    let kv = thread::spawn({
        let store = store.clone();
        move || store.kv(GROUP)?.write(vec![KvOp::Put("a".into(), "1".into())], Index(1))
    });
    // This is longer than the first pauses between retries.
    let since = Instant::now();
    wait_until("several retries", || since.elapsed() > Duration::from_millis(500));
    assert_eq!((writer.count(), writer.thread.is_finished(), kv.is_finished()), (1, false, false));
    server.start_again();
    writer.wait_for_more(10);
    kv.join().unwrap().unwrap();
    let acknowledged = writer.end();
    assert_eq!(checked(&*store.log()), acknowledged);
    assert_eq!(store.kv(GROUP).unwrap().get(b"a").unwrap().as_deref(), Some(b"1".as_slice()));
}

#[test]
fn close_ends_waiting_requests() {
    require!(has_redis());
    let mut server = Server::start();
    let store = server.open("n1");
    server.kill();
    let writer = Writer::start(&store, 1);
    let since = Instant::now();
    wait_until("a retry", || since.elapsed() > Duration::from_millis(50));
    assert!(!writer.thread.is_finished());
    store.close();
    assert_stopped(writer.thread.join().unwrap(), "closed");
    assert!(since.elapsed() < DEADLINE);
    assert_stopped(store.identity(), "closed");
}

#[test]
fn c18_writes_wait_for_server_without_memory() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    server.ask(&["CONFIG", "SET", "maxmemory", "1"]);
    let writer = Writer::start(&store, 2);
    wait_until("a refused write", || server.ask(&["INFO", "errorstats"]).contains("errorstat_OOM:count="));
    assert_eq!((writer.count(), writer.thread.is_finished()), (1, false));
    // Reads still work.
    assert!(matches!(store.log().read(GROUP, Index(1), Index(1), 100), Ok(LogRead::Entries(_))));
    server.ask(&["CONFIG", "SET", "maxmemory", "0"]);
    writer.wait_for_more(10);
    let acknowledged = writer.end();
    assert_eq!(checked(&*store.log()), acknowledged);
}

#[test]
fn namespaces_have_separate_data() {
    require!(has_redis());
    let server = Server::start();
    let stores = ["n1", "n2"].map(|namespace| server.open(namespace));
    for (store, count) in stores.iter().zip([2, 5]) {
        (1..=count).for_each(|index| write(store, index));
        let kv = store.kv(GROUP).unwrap();
        kv.write(vec![KvOp::Put("count".into(), count.to_string().into())], Index(count)).unwrap();
    }
    drop(stores);
    for (namespace, count) in [("n1", 2), ("n2", 5)] {
        let store = server.open(namespace);
        assert_eq!(checked(&*store.log()), count);
        let page = store.kv(GROUP).unwrap().scan(&ScanRange::all(), 10, 1000).unwrap();
        assert_eq!(page, [("count".into(), count.to_string().into())]);
    }
}

#[test]
fn overwritten_key_is_damage_and_write_changes_nothing() {
    require!(has_redis());
    for (command, what) in [
        (vec!["SET", "coracle:{n1}:log:1:rows", "x"], "expected a hash"),
        (vec!["HSET", "coracle:{n1}:log:1", "last", "7"], "expected \"1\""),
    ] {
        let server = Server::start();
        let store = server.open("n1");
        write(&store, 1);
        server.ask(&command);
        let lanes = || server.ask(&["HGETALL", "coracle:{n1}:lanes"]);
        let before = lanes();
        match store.log().write(&[append(2)]) {
            Err(StorageError::Damaged { what: text, .. }) => assert!(text.contains(what), "{text}"),
            other => panic!("{other:?}"),
        }
        assert_eq!(lanes(), before);
        assert_stopped(store.log().write(&[append(2)]), what);
    }
}

#[test]
fn c18_error_with_unknown_effect_stops_store() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    server.ask(&["ACL", "SETUSER", "default", "-hset"]);
    let refused = store.log().write(&[append(2)]);
    assert!(matches!(refused, Err(StorageError::Io { .. })), "{refused:?}");
    server.ask(&["ACL", "SETUSER", "default", "+hset"]);
    assert_stopped(store.log().write(&[append(2)]), "can't run this command");
    drop(store);
    assert_eq!(checked(&*server.open("n1").log()), 1);
}

#[test]
fn scripts_are_reloaded_after_flush() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    server.ask(&["SCRIPT", "FLUSH"]);
    write(&store, 2);
    assert_eq!(checked(&*store.log()), 2);
}

#[test]
fn c19_damaged_rows_are_reported_and_repairable() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    (1..=6).for_each(|index| write(&store, index));
    server.ask(&["HSET", "coracle:{n1}:log:1:rows", "3", "garbage"]);
    server.ask(&["HDEL", "coracle:{n1}:log:1:rows", "4"]);
    let log = store.log();
    let recovered = log.recover(GROUP, usize::MAX).unwrap();
    assert_eq!((recovered.damaged, recovered.last_index), (vec![Index(3), Index(4)], Index(6)));
    assert_eq!(recovered.terms, [(Index(1), Term(1))]);
    assert!(!recovered.is_membership_damaged);
    assert_eq!(
        recovered.tail.first().map(EntryBatch::first),
        Some(Index(5)),
        "the tail must start after the last damaged entry"
    );
    assert_eq!(log.read(GROUP, Index(3), Index(6), 1000).unwrap(), LogRead::Damaged { at: Index(3) });
    let repaired = EntryBatch::new(Index(3), Term(1), [3, 4].map(|index| Entry::command(data(index))));
    log.write(&[LogBatch { repaired: repaired.into(), ..LogBatch::append(GROUP, vec![]) }]).unwrap();
    assert_eq!(checked(&*log), 6);
}

#[test]
fn deleted_key_or_value_is_damage() {
    require!(has_redis());
    for command in [["DEL", "coracle:{n1}:kv:1:values"], ["DEL", "coracle:{n1}:kv:1:keys"]] {
        let server = Server::start();
        let store = server.open("n1");
        let kv = store.kv(GROUP).unwrap();
        kv.write(vec![KvOp::Put("a".into(), "".into())], Index(1)).unwrap();
        assert_eq!(kv.get(b"a").unwrap().as_deref(), Some(&b""[..]));
        assert_eq!(kv.get(b"b").unwrap(), None);
        server.ask(&command);
        let got = kv.get(b"a");
        assert!(matches!(got, Err(StorageError::Damaged { .. })), "{command:?}: {got:?}");
    }
}

#[test]
fn scan_reads_only_returned_values() {
    require!(has_redis());
    let server = Server::start();
    // A long takeover time avoids renewals, which would be counted, too.
    let takeover = Duration::from_secs(1_000);
    let store = RedisStore::open_with_takeover(&server.url("n1"), options(), takeover).unwrap();
    let kv = store.kv(GROUP).unwrap();
    let value = bytes::Bytes::from(vec![7; 1 << 20]);
    let put = |i: u8| KvOp::Put(vec![i].into(), value.clone());
    kv.write((0..10).map(put).collect(), Index(1)).unwrap();
    server.ask(&["CONFIG", "RESETSTAT"]);
    assert_eq!(kv.scan(&ScanRange::all(), 1_000, 2 << 20).unwrap().len(), 2);
    let stats = server.ask(&["INFO", "commandstats"]);
    let read = stats.lines().find_map(|line| line.strip_prefix("cmdstat_hget:calls=")?.split(',').next());
    // The commands are the reads of two values, and a check of the fence for each page.
    assert_eq!(read, Some("4"), "{stats}");
    assert!(!stats.contains("cmdstat_hmget"), "{stats}");
}

#[test]
fn compacted_rows_are_deleted_in_portions() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let entries: Vec<Entry> = (1..=3_500).map(|index| Entry::command(data(index))).collect();
    let log = store.log();
    log.write(&[LogBatch::append(GROUP, vec![EntryBatch::new(Index(1), Term(1), entries)])]).unwrap();
    let base = coracle_core::Base { index: Index(3_000), term: Term(1), ..Default::default() };
    let rows = || server.ask(&["HLEN", "coracle:{n1}:log:1:rows"]);
    log.write(&[LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![]) }]).unwrap();
    assert_eq!(rows(), ":2500\r\n");
    write(&store, 3_501);
    assert_eq!(rows(), ":1501\r\n");
    drop((store, log));
    let store = server.open("n1");
    (3_502..=3_503).for_each(|index| write(&store, index));
    assert_eq!(rows(), ":503\r\n", "deletion must continue after a restart");
}

#[test]
fn c18_write_with_lost_reply_is_applied_once() {
    require!(has_redis());
    let server = Server::start();
    let network = Network::to(&server, "proxy.sock");
    let store = RedisStore::open(&network.url("n1"), options()).unwrap();
    let kv = store.kv(GROUP).unwrap();
    for index in 1..=10 {
        network.drop_replies(2, "entry ");
        write(&store, index);
        network.drop_replies(1, "value ");
        kv.write(vec![KvOp::Put("key".into(), format!("value {index}").into())], Index(index)).unwrap();
    }
    assert_eq!(network.dropped_replies(), 30);
    assert_eq!(checked(&*store.log()), 10);
    let lanes = server.ask(&["HMGET", "coracle:{n1}:lanes", "log", "kv:1"]);
    assert_eq!(lanes, "*2\r\n$2\r\n10\r\n$2\r\n10\r\n", "each write must be applied once");
}

#[test]
fn identity_of_another_node_is_rejected() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let identity = coracle_storage::Identity {
        node: NodeId(7),
        incarnation: coracle_core::Incarnation(1),
        engine: "redis".into(),
        cluster_name: "c".into(),
        clusters: Default::default(),
        format: 1,
    };
    store.set_identity(&identity).unwrap();
    let other = coracle_storage::Identity { node: NodeId(8), ..identity.clone() };
    assert!(matches!(store.set_identity(&other), Err(StorageError::Invalid(_))));
    let sled = coracle_storage::Identity { engine: "sled".into(), ..identity };
    assert!(matches!(store.set_identity(&sled), Err(StorageError::Engine { .. })));
}
