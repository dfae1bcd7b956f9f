//! Conformance of the store on a real Redis server.

use std::{
    fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    common::{Server, options},
    permissions,
};
use coracle_core::{GroupId, Index};
use coracle_storage::{
    DeleteGroups, KvOp, LogBatch, Result, Store,
    conformance::{self, Subject},
};
use coracle_storage_redis::RedisStore;
use coracle_test_kit::redis::DURABLE;
use coracle_test_scope::{has_redis, require};

/// A store in a namespace of its own on the test's server.
struct Redis<'a> {
    server: &'a Mutex<Server>,
    namespace: String,
    store: RedisStore,
}

impl Redis<'_> {
    fn open(server: &Mutex<Server>, namespace: String) -> Redis<'_> {
        let store = server.lock().unwrap().open(&namespace);
        Redis { server, namespace, store }
    }
}

impl Subject for Redis<'_> {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.store.clone())
    }

    fn reopen(self) -> Self {
        let Redis { server, namespace, store } = self;
        drop(store);
        server.lock().unwrap().start_if_stopped();
        Redis::open(server, namespace)
    }

    fn open_again(&self) -> Option<Result<Arc<dyn Store>>> {
        let url = self.server.lock().unwrap().url(&self.namespace);
        let again = RedisStore::open(&url, options());
        Some(again.map(|store| Arc::new(store) as Arc<dyn Store>))
    }

    fn damage_entry(&mut self, group: GroupId, index: Index) -> bool {
        const FLIP: &str = "local row = redis.call('HGET', KEYS[1], ARGV[1]) \
            local last = string.char((row:byte(#row) + 1) % 256) \
            return redis.call('HSET', KEYS[1], ARGV[1], row:sub(1, #row - 1) .. last)";
        let key = format!("coracle:{{{}}}:log:{group}:rows", self.namespace);
        self.server.lock().unwrap().ask(&["EVAL", FLIP, "1", &key, &index.to_string()]) == ":0\r\n"
    }

    /// Truncates the server's append-only file in the middle of the last write.
    /// The server starts again once the store is closed, because an open one would notice the loss.
    fn tear_last_write(&mut self) -> bool {
        let mut server = self.server.lock().unwrap();
        server.kill();
        let data = server.dir.path().join("appendonlydir");
        let files = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
        let newest = files.filter(|path| path.to_string_lossy().ends_with(".incr.aof")).max().unwrap();
        let file = fs::OpenOptions::new().write(true).open(newest).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1_000).unwrap();
        true
    }
}

#[test]
fn it_conforms() {
    require!(has_redis());
    // The store may run only the manual's commands. The test itself needs `PING` and `EVAL`.
    let rules = permissions::documented();
    let user = ["--user", "default", "on", "nopass", "~coracle:*", "+ping", "+eval"];
    let args: Vec<&str> = DURABLE.into_iter().chain(user).chain(rules.iter().map(String::as_str)).collect();
    let server = Mutex::new(Server::with(&args));
    let next = AtomicU64::new(1);
    let subject = || Redis::open(&server, format!("n{}", next.fetch_add(1, Ordering::Relaxed)));
    // A server ends after a failed sync, and the store waits for it. It also waits for a server without memory.
    assert_eq!(conformance::all(subject), ["fail_syncs", "fill_up"]);
    conformance::largest_rows(subject);
}

#[test]
fn deletion_leaves_no_key_of_the_group() {
    require!(has_redis());
    let (server, group) = (Server::start(), GroupId(1));
    let store = server.open("n1");
    store.log().write(&[LogBatch::append(group, Vec::new())]).unwrap();
    let kv = store.kv(group).unwrap();
    let put = || kv.write(vec![KvOp::Put("a".into(), "1".into())], Index(1)).unwrap();
    put();
    assert!(kv.set_aside("a test").unwrap());
    put();
    store.snapshots(group).unwrap().begin().unwrap().write(&vec![1; 300_000]).unwrap();
    store.delete_group(group).unwrap();
    // Only the owner and the lanes remain.
    assert_eq!(server.ask(&["DBSIZE"]), ":2\r\n");
}
