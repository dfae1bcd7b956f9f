//! Tests of the fence: only one store at a time may use a namespace.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    thread,
    time::{Duration, Instant},
};

use crate::common::{
    DEADLINE, Server, TAKEOVER,
    network::Network,
    options,
    writer::{GROUP, Writer, append, assert_stopped, checked, write},
};
use coracle_core::Index;
use coracle_storage::{RemoteStore, StorageError, Store};
use coracle_storage_redis::{RedisClient, RedisOptions, RedisStore};
use coracle_test_scope::{has_redis, require};
use coracle_wait::wait_until;

/// Takeover time for tests that wait for a takeover.
const SHORT_TAKEOVER: Duration = Duration::from_millis(500);

/// Opens a store behind a proxy of its own. In this order, the store is dropped first.
fn open_through_proxy(server: &Server, name: &str, takeover: Duration) -> (Network, RedisStore) {
    let network = Network::to(server, name);
    let store = RedisStore::open_with_takeover(&network.url("n1"), options(), takeover).unwrap();
    (network, store)
}

fn assert_locked(opened: Result<RedisStore, StorageError>) {
    assert!(matches!(opened, Err(StorageError::Locked { .. })), "{opened:?}");
}

#[test]
fn namespace_of_running_holder_is_locked() {
    require!(has_redis());
    let mut server = Server::start();
    let store = RedisStore::open(&server.url("n1"), options()).unwrap();
    assert_locked(RedisStore::open(&server.url("n1"), options()));
    write(&store, 1);
    // The holder is disconnected for a moment and keeps the namespace.
    server.kill();
    server.start_again();
    assert_locked(RedisStore::open(&server.url("n1"), options()));
    write(&store, 2);
    drop(store);
    assert_eq!(checked(&*server.open("n1").log()), 2);
}

#[test]
fn store_of_a_client_has_the_namespace_in_the_clients_database() {
    require!(has_redis());
    let server = Server::start();
    let client = RedisClient::open(format!("redis+unix://{}?db=3", server.socket().display())).unwrap();
    let store = RedisStore::open_with_client(&client, "n1", options()).unwrap();
    write(&store, 1);
    let same = format!("{}&db=3", server.url("n1")).parse().unwrap();
    assert_locked(RedisStore::open(&same, options()));
    drop(store);
    let store = RedisStore::open(&same, options()).unwrap();
    assert_eq!(checked(&*store.log()), 1);
}

#[test]
fn server_never_accepts_writes_of_two_stores() {
    require!(has_redis());
    let server = Server::start();
    let mut last = 0;
    for round in 0..4 {
        let (network, first) = open_through_proxy(&server, &format!("p{round}"), SHORT_TAKEOVER);
        let writer = Writer::start(&first, last + 1);
        writer.wait_for_more(10 + round);
        // This looks like a crash of the holder's machine: the server lists its connections for minutes.
        network.freeze();
        let frozen = Instant::now();
        let second = server.open("n1");
        assert!(frozen.elapsed() >= SHORT_TAKEOVER, "the takeover took only {:?}", frozen.elapsed());
        let taken = checked(&*second.log());
        write(&second, taken + 1);
        // The last write of the first store reaches the server now.
        network.thaw();
        let acknowledged = writer.count();
        assert_stopped(writer.thread.join().unwrap(), "another process");
        assert!(
            acknowledged <= taken,
            "{acknowledged} writes were acknowledged, but the second store found only {taken}"
        );
        assert_stopped(first.log().read(GROUP, Index(1), Index(1), 100), "another process");
        write(&second, taken + 2);
        last = taken + 2;
        assert_eq!(checked(&*second.log()), last);
    }
}

#[test]
fn holder_without_renewal_completes_no_request() {
    require!(has_redis());
    let server = Server::start();
    let (network, store) = open_through_proxy(&server, "p", SHORT_TAKEOVER);
    let writer = Writer::start(&store, 1);
    writer.wait_for_more(10);
    // The takeover time marks renewals. All other requests get a reply.
    network.drop_replies(usize::MAX, &format!(" {} ", SHORT_TAKEOVER.as_millis()));
    let since = Instant::now();
    wait_until("the takeover time", || since.elapsed() > SHORT_TAKEOVER);
    let count = writer.count();
    wait_until("the takeover time again", || since.elapsed() > SHORT_TAKEOVER * 2);
    assert_eq!((writer.count(), writer.thread.is_finished()), (count, false));
    network.drop_replies(0, "");
    writer.wait_for_more(10);
    let acknowledged = writer.end();
    assert_eq!(checked(&*store.log()), acknowledged);
}

#[test]
fn lost_connections_do_not_shorten_takeover() {
    require!(has_redis());
    let server = Server::start();
    let (network, first) = open_through_proxy(&server, "p", SHORT_TAKEOVER);
    write(&first, 1);
    // This looks like a restart of a proxy: the connections end, but the process runs.
    network.freeze();
    let frozen = Instant::now();
    server.ask(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    let second = server.open("n1");
    assert!(frozen.elapsed() >= SHORT_TAKEOVER, "the takeover took only {:?}", frozen.elapsed());
    assert!(!first.may_answer());
    network.thaw();
    assert_stopped(first.log().write(&[append(2)]), "another process");
    assert_eq!(checked(&*second.log()), 1);
    write(&second, 2);
}

#[test]
fn namespace_is_free_as_soon_as_its_holder_on_this_machine_has_ended() {
    require!(coracle_test_scope::is_linux("open stores are marked with abstract sockets"));
    require!(has_redis());
    let server = Server::start();
    let (network, store) = open_through_proxy(&server, "p", Duration::from_secs(1_000));
    write(&store, 1);
    // This looks like a crash of the holder's process: it releases nothing, and its connections end.
    network.freeze();
    store.close();
    drop(store);
    server.ask(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    let url = server.url("n1");
    let opening = thread::spawn(move || RedisStore::open(&url, options()).unwrap());
    wait_until("the next holder", || opening.is_finished());
    assert_eq!(checked(&*opening.join().unwrap().log()), 1);
}

#[test]
fn closed_store_releases_namespace_at_once() {
    require!(has_redis());
    let server = Server::start();
    let open = || RedisStore::open_with_takeover(&server.url("n1"), options(), Duration::from_secs(1_000)).unwrap();
    let first = open();
    write(&first, 1);
    first.close();
    assert!(!first.may_answer());
    let second = open();
    drop(first);
    write(&second, 2);
    drop(second);
    assert_eq!(checked(&*open().log()), 2);
}

#[test]
fn idle_store_stops_after_losing_fence() {
    require!(has_redis());
    let server = Server::start();
    let takeover = Duration::from_secs(20);
    let store = RedisStore::open_with_takeover(&server.url("n1"), options(), takeover).unwrap();
    assert!(store.may_answer());
    let since = Instant::now();
    server.ask(&["HINCRBY", "coracle:{n1}:owner", "epoch", "1"]);
    wait_until("the end of the store", || !store.may_answer());
    assert!(since.elapsed() < takeover / 2, "the store stopped only because its hold expired");
}

#[test]
fn store_with_same_epoch_and_other_token_is_fenced() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    // This looks like a server that lost this store's claim and gave the same epoch to the next store.
    server.ask(&["HSET", "coracle:{n1}:owner", "token", "other"]);
    server.ask(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    assert_stopped(store.log().write(&[append(2)]), "another process");
}

#[test]
fn c18_reads_work_while_server_refuses_writes() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    write(&store, 1);
    server.ask(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let writer = Writer::start(&store, 2);
    let (url, patient) = (server.url("n1"), RedisOptions { open_timeout: DEADLINE, ..options() });
    let rival = thread::spawn(move || RedisStore::open(&url, patient));
    let since = Instant::now();
    wait_until("more than the takeover time", || since.elapsed() > TAKEOVER + SHORT_TAKEOVER);
    let log = store.log();
    let reader = thread::spawn(move || log.read(GROUP, Index(1), Index(1), 100).unwrap());
    wait_until("a read", || reader.is_finished());
    assert!(store.may_answer());
    assert_eq!((writer.count(), writer.thread.is_finished(), rival.is_finished()), (1, false, false));
    // The other store saw no renewal for a long time, but must not take the fence.
    server.ask(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    assert_locked(rival.join().unwrap());
    writer.wait_for_more(10);
    assert_eq!(writer.end(), checked(&*store.log()));
}

#[test]
fn open_connection_is_fenced() {
    require!(has_redis());
    let server = Server::start();
    for is_read in [true, false] {
        let store = server.open("n1");
        // This is the effect of an opening by another process. The connections of this store stay open.
        server.ask(&["HINCRBY", "coracle:{n1}:owner", "epoch", "1"]);
        match is_read {
            true => assert_stopped(store.log().read(GROUP, Index(1), Index(1), 100), "another process"),
            false => assert_stopped(store.log().write(&[append(1)]), "another process"),
        }
    }
    assert_eq!(checked(&*server.open("n1").log()), 0);
}

#[test]
fn open_waits_for_connection_of_old_version() {
    require!(has_redis());
    let server = Server::start();
    drop(server.open("n1"));
    // Earlier versions do not renew, and leave the renewal of the previous store.
    server.ask(&["HSET", "coracle:{n1}:owner", "epoch", "7", "token", "old"]);
    let mut holder = UnixStream::connect(server.socket()).unwrap();
    holder.set_read_timeout(Some(DEADLINE)).unwrap();
    holder.write_all(b"CLIENT SETNAME coracle:old\r\n").unwrap();
    assert_eq!(holder.read(&mut [0; 5]).unwrap(), 5);
    let url = server.url("n1");
    let opening = thread::spawn(move || RedisStore::open_with_takeover(&url, options(), SHORT_TAKEOVER));
    let since = Instant::now();
    wait_until("more than the takeover time", || since.elapsed() > SHORT_TAKEOVER * 2);
    assert!(!opening.is_finished());
    drop(holder);
    write(&opening.join().unwrap().unwrap(), 1);
    assert!(server.ask(&["HGET", "coracle:{n1}:owner", "epoch"]).contains('8'));
}

#[test]
fn renewals_need_no_sync_and_no_memory() {
    require!(has_redis());
    let server = Server::start();
    let store = RedisStore::open_with_takeover(&server.url("n1"), options(), SHORT_TAKEOVER).unwrap();
    let info = |section: &str, name: &str| {
        let info = server.ask(&["INFO", section]);
        info.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_owned()
    };
    let renewal = || server.ask(&["HGET", "coracle:{n1}:owner", "renewal"]);
    server.ask(&["CONFIG", "SET", "maxmemory", "1"]);
    let (size, before) = (info("persistence", "aof_current_size:"), renewal());
    for _ in 0..3 {
        let last = renewal();
        wait_until("a renewal", || renewal() != last);
    }
    assert_ne!(renewal(), before);
    assert_eq!(info("persistence", "aof_current_size:"), size);
    server.ask(&["CONFIG", "SET", "maxmemory", "0"]);
    write(&store, 1);
}
