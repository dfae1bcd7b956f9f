//! Compares the current collection layout with the second one, while the sweeper's steps run at random times.
//!
//! In this build, a few elements are enough for a deep rank index and for a range removal.

use std::sync::Arc;

use bytes::Bytes;
use coracle_level::MemoryKv;
use coracle_level::{
    Error, Expiry, Level, Revision, Transaction,
    procedure::{CLAIMS, ELEMENTS, Effect, Effects},
    store::{KvExt, WriteRequest, WriteResponse},
};
use coracle_test_scope::quick_or_full;
use fastrand::Rng;

use super::{Invocation, Outcome, Watched};
use crate::{
    check::check,
    command::Services,
    copy::{Copier, Destination, Row},
    cursors::Cursors,
    data::{
        Clock, LocalSource, Settings,
        rank_index::{Child, Link, Node},
    },
    pubsub::Hub,
    script::Scripts,
};

struct Store {
    db: Level,
    services: Services,
    has_third_layout: bool,
    has_same_roles: bool,
}

impl Store {
    fn new(has_third_layout: bool) -> Store {
        let db = Level::new(Arc::new(MemoryKv::new()));
        let hub = Arc::new(Hub::new(db.clone(), Arc::default()));
        let clock = Clock::default();
        let cursors = Cursors::default();
        let scripts = Scripts::new(true);
        let show_script_call = Box::new(|_, _: &[Bytes]| {});
        Store {
            db,
            services: Services {
                clock,
                cursors,
                hub,
                scripts,
                show_script_call,
                survey_etcd: Box::new(|| Box::pin(async { Vec::new() })),
            },
            has_third_layout,
            has_same_roles: true,
        }
    }

    /// Runs and commits a transaction. Returns its replies and its writes.
    async fn commit(&self, requests: Vec<Vec<Bytes>>) -> (Vec<Bytes>, Vec<(Bytes, Effect)>) {
        let state = self.db.kv().replica().unwrap().state();
        let source = LocalSource { state: &*state, at: None, remote: None };
        let settings = Settings::new(&source, &self.services.clock);
        let settings = Settings {
            has_third_layout: self.has_third_layout,
            has_same_roles: &|_, _| self.has_same_roles,
            ..settings
        };
        let invocation = Invocation { requests, is_transaction: true, ..Invocation::default() };
        let execution = invocation.execute(&self.services, settings);
        let Ok(Outcome::Replies { replies, .. }) = execution.outcome else {
            panic!("{:?} has failed: {:?}", invocation.requests, execution.outcome)
        };
        let writes = execution.changes.writes;
        let expected = execution.changes.expected;
        let effects =
            Effects { writes: writes.clone(), expected, ..Effects::put("".into(), "".into(), Default::default()) };
        let response = self.db.kv().update(WriteRequest::Effects(Box::new(effects)), None).await;
        assert!(matches!(response, Ok(WriteResponse::Completed(..))), "{response:?}");
        (replies, writes)
    }

    async fn run(&self, commands: &[String]) -> Vec<Bytes> {
        self.commit(commands.iter().map(|command| words(command)).collect()).await.0
    }

    async fn rows(&self, prefix: &[u8]) -> Vec<Bytes> {
        self.db.prefix(prefix).keys().collect_all().await.unwrap()
    }

    /// Takes one of the sweeper's steps. Returns whether there was a claim.
    async fn settle(&self, rng: &mut Rng) -> bool {
        let Some(claim) = rng.choice(self.rows(CLAIMS).await) else { return false };
        self.commit(vec![vec!["!settle".into(), claim]]).await;
        true
    }

    /// Copies the collections as `coracle dump` and `coracle load` do.
    async fn copy(&self, has_third_layout: bool) -> Store {
        let copy = Store::new(has_third_layout);
        let mut destination = Destination::probe(&self.db, b"a").await.unwrap();
        assert!(destination.is_packing);
        destination.is_packing = has_third_layout;
        for (key, value) in self.db.scan("a"..="c").collect_all().await.unwrap() {
            let Row::Head(collection) = Row::of(&key, &value) else { panic!("{key:?} holds no collection") };
            let mut rows = Vec::new();
            for range in [collection.elements(b"")].into_iter().chain(collection.index()) {
                for part in collection.parts(range) {
                    rows.extend(self.db.scan(part).collect_all().await.unwrap());
                }
            }
            assert!(rows.iter().all(|(row, _)| collection.owns(row)));
            let then = Copier::new(collection, b"", destination).next_part(&rows, Some(Expiry::Never));
            copy.db.transact(Transaction { then, ..Transaction::default() }).await.unwrap();
        }
        copy
    }

    async fn expect_no_leftovers(&self) {
        self.run(&["DEL a b c".to_owned()]).await;
        self.collect().await;
        assert_eq!(self.rows(ELEMENTS).await.len(), 0);
    }

    /// Lets the store collect all garbage.
    async fn collect(&self) {
        for _ in 0..20 {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            self.db.put("tick", "").await.unwrap();
        }
    }
}

fn words(command: &str) -> Vec<Bytes> {
    command.split(' ').map(|word| word.to_owned().into()).collect()
}

/// `@` is a key, `#` a number, `~` a signed number, `$` an element, `^` a growing ID, and `[…]` repeats.
const LISTS: &str = "RPUSH @ [$]; LPUSH @ [$]; RPUSH @ $; LPUSH @ $; LPOP @; RPOP @; LPOP @ #; RPOP @ #; LREM @ 1 $; \
    LREM @ -2 $; LREM @ 0 $; LINSERT @ BEFORE $ $; LINSERT @ AFTER $ $; LTRIM @ # -1; LTRIM @ ~ ~; LSET @ ~ $; \
    LINDEX @ ~; LRANGE @ ~ ~; LPOS @ $ RANK -2 COUNT 2 MAXLEN #; LMOVE @ @ LEFT RIGHT; RPOPLPUSH @ @; LRANGE @ 0 -1";
const SORTED_SETS: &str = "ZADD @ [# $]; ZADD @ [# $]; ZADD @ # $; ZREM @ $ $; ZREMRANGEBYSCORE @ # #; ZPOPMIN @ #; \
    ZREMRANGEBYRANK @ ~ ~; ZPOPMAX @ #; ZMSCORE @ [$]; ZRANK @ $; ZCOUNT @ # (#; ZRANGE @ ~ ~ REV; ZLEXCOUNT @ - +; \
    ZRANGEBYLEX @ ($ + LIMIT # 5; ZINTERSTORE @ 2 @ @; ZRANGE @ 0 -1 WITHSCORES";
const NAMES: &str = "ZADD @ [0 $]; ZADD @ 0 $; ZREMRANGEBYLEX @ ($ ($; ZREMRANGEBYRANK @ ~ ~; ZLEXCOUNT @ ($ +; \
    ZREVRANGEBYLEX @ ($ - LIMIT # 5; ZSCORE @ $; ZRANGE @ 0 -1";
const HASHES: &str = "HSET @ [$ $]; HSET @ $ $; HDEL @ [$]; HMGET @ [$]; HLEN @; HINCRBY @ n 1";
const SETS: &str = "SADD @ [$]; SADD @ $; SREM @ [$]; SMOVE @ @ $; SUNIONSTORE @ @ @; SCARD @; SORT @ BY nosort ALPHA";
const STREAMS: &str = "XADD @ ^ a $; XADD @ ^ a $; XADD @ ^ a $; XADD @ ^ a $; XADD @ MAXLEN # ^ a b; XTRIM @ MAXLEN #; \
    XTRIM @ MINID #0; XGROUP CREATE @ g 0; XGROUP DESTROY @ g; XREADGROUP GROUP g c COUNT # STREAMS @ >; XPENDING @ g; \
    XACK @ g #; XRANGE @ - +; XREVRANGE @ + - COUNT 3; XLEN @";
const KEYS: &str = "RENAME @ @; RENAME @ @; RENAME @ @; RENAME @ @; RENAMENX @ @; COPY @ @ REPLACE; DEL @";
const READS: &str = "LRANGE @ 0 -1; ZRANGE @ 0 -1 WITHSCORES; ZLEXCOUNT @ - +; ZRANK @ e7; HLEN @; HMGET @ e1 e2 n; \
    SORT @ BY nosort; XRANGE @ - +; XPENDING @ g";

fn command(rng: &mut Rng, family: &str, id: &mut u32) -> String {
    let family = if rng.u8(..6) == 0 { KEYS } else { family };
    let mut pattern = rng.choice(Vec::from_iter(family.split("; "))).unwrap().to_owned();
    if let Some((start, repeated)) = pattern.strip_suffix(']').and_then(|it| it.split_once('[')) {
        let count = if rng.bool() { rng.usize(1..8) } else { rng.usize(1..300) };
        pattern = format!("{start}{}", vec![repeated; count].join(" "));
    }
    let fill = |letter| match letter {
        '@' => ["a", "a", "a", "b", "c"][rng.usize(..5)].to_owned(),
        '#' => rng.u32(1..60).to_string(),
        '~' => rng.i32(-150..150).to_string(),
        '$' if rng.u16(..3000) == 0 => "long".repeat(rng.usize(1..3) * 12_500),
        '$' => format!("e{}", rng.u32(..250)),
        '^' => {
            *id += 1;
            id.to_string()
        }
        letter => letter.to_string(),
    };
    pattern.chars().map(fill).collect()
}

async fn compare(family: &str, seed: u64) {
    let old = Store::new(false);
    let new = Store::new(true);
    let mut rng = Rng::with_seed(seed);
    let mut id = 0;
    let settled_percent = [0, 20, 70][seed as usize % 3];
    for _ in 0..quick_or_full(50, 150) {
        let len = if family == STREAMS { 8 } else { [1, 1, 4][rng.usize(..3)] };
        let commands: Vec<String> = (0..len).map(|_| command(&mut rng, family, &mut id)).collect();
        let found = new.run(&commands).await;
        let expected = old.run(&commands).await;
        assert!(found == expected, "seed {seed}: {:.500}", format!("{commands:?}"));
        while rng.u8(..100) < settled_percent && new.settle(&mut rng).await {}
        if rng.u8(..15) == 0 {
            new.collect().await;
            assert_eq!(check(&new.db).await.unwrap().damaged, [], "seed {seed}");
            let reads = ["a", "b", "c"].map(|key| READS.split("; ").map(move |read| read.replace('@', key)));
            let reads = Vec::from_iter(reads.into_iter().flatten());
            let copy = new.copy(rng.bool()).await;
            assert!(copy.run(&reads).await == old.run(&reads).await, "seed {seed}: the copy differs");
        }
    }
    while new.settle(&mut rng).await {}
    new.collect().await;
    assert_eq!(check(&new.db).await.unwrap().damaged, [], "seed {seed}");
    new.expect_no_leftovers().await;
}

#[tokio::test(start_paused = true)]
async fn trimming_both_ends_in_the_second_layout_leaves_no_rows() {
    let store = Store::new(false);
    store.run(&[format!("RPUSH a{}", " x".repeat(5000))]).await;
    store.run(&["LTRIM a 1500 1509".to_owned()]).await;
    store.expect_no_leftovers().await;
}

#[tokio::test(start_paused = true)]
async fn c34_forged_rank_index_fails_quickly() {
    let store = Store::new(true);
    store.run(&[format!("RPUSH a{}", " x".repeat(300)), "LINSERT a AFTER x y".to_owned()]).await;
    let root = store.rows(ELEMENTS).await.into_iter().find(|row| row.ends_with(b"in")).unwrap();
    for height in 0..60 {
        let link = if height == 0 { Link::Bucket } else { Link::Node(u64::from(height) - 1) };
        let child = |start: &[u8]| Child { start: start.to_vec().into(), count: 75, link };
        let node = Node { height, children: [&b""[..], b"\xf0", b"\x01", b"\xf0"].map(child).into() };
        let id = u64::from(height).to_be_bytes();
        store.db.put([&root[..], if height == 59 { &[][..] } else { &id }].concat(), node.encode()).await.unwrap();
    }
    let state = store.db.kv().replica().unwrap().state();
    let clock = Clock::default();
    let source = LocalSource { state: &*state, at: None, remote: None };
    let settings = Settings { has_third_layout: true, budget: 1 << 26, ..Settings::new(&source, &clock) };
    let invocation = Invocation { requests: vec![words("LTRIM a 0 -9")], ..Invocation::default() };
    let execution = invocation.execute(&store.services, settings);
    assert!(execution.outcome.is_err() && execution.cost < 1 << 20, "{}", execution.cost);
}

#[tokio::test(start_paused = true)]
async fn c33_unsettled_and_packed_collections_give_the_same_replies_and_leave_no_rows() {
    let seeds = std::env::var("PROPTEST_CASES").map_or(quick_or_full(1, 3), |cases| cases.parse().unwrap());
    for seed in 0..seeds {
        for family in [LISTS, SORTED_SETS, NAMES, HASHES, SETS, STREAMS] {
            compare(family, seed).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn entry_size_does_not_depend_on_the_number_of_elements() {
    let writes = async |len: usize| {
        let store = Store::new(true);
        let mut counts = Vec::new();
        let half = len / 2;
        let numbers = |count| Vec::from_iter((0..len).map(|it| vec![it.to_string(); count].join(" "))).join(" ");
        store.run(&[format!("RPUSH l {}", numbers(1)), format!("HSET h {}", numbers(2))]).await;
        store.run(&Vec::from_iter((1..len).map(|id| format!("XADD x {id} a b")))).await;
        store.run(&["XGROUP CREATE x g 0".to_owned(), "XREADGROUP GROUP g c STREAMS x >".to_owned()]).await;
        for command in [
            "RENAME h other".to_owned(),
            format!("XTRIM x MINID {half}"),
            "XTRIM x MAXLEN 1".to_owned(),
            "XGROUP DESTROY x g".to_owned(),
            "LTRIM l 20 -20".to_owned(),
            format!("LREM l 1 {half}"),
            format!("LINSERT l AFTER {} new", half + 1),
            format!("LPOP l {}", half / 2),
        ] {
            counts.push(store.commit(vec![words(&command)]).await.1.len());
        }
        counts
    };
    // The rank index has two children per node in this build, so its path grows by two nodes.
    let small = writes(500).await;
    let large = writes(2000).await;
    assert!(small.iter().zip(&large).all(|(small, large)| *large <= small + 4 && *large < 30), "{small:?} {large:?}");
}

#[tokio::test(start_paused = true)]
async fn copies_omit_the_long_names_of_a_removed_range() {
    let store = Store::new(true);
    let members = String::from_iter((0..200).map(|number| format!(" {number} {number}")));
    let long = "x".repeat(50_000);
    store.run(&[format!("ZADD a 5 {long}1 500 {long}2{members}")]).await;
    store.run(&["ZREMRANGEBYSCORE a 0 99".to_owned(), "COPY a b".to_owned()]).await;
    assert_eq!(check(&store.db).await.unwrap().damaged, []);
    assert_eq!(check(&store.copy(true).await.db).await.unwrap().damaged, []);
}

#[tokio::test(start_paused = true)]
async fn claim_outlives_the_rows_of_a_deleted_collection_if_roles_differ() {
    let mut store = Store::new(true);
    for command in [format!("RPUSH a{}", " x".repeat(3000)), "RENAME a b".to_owned(), "DEL b".to_owned()] {
        store.run(&[command]).await;
    }
    store.has_same_roles = false;
    while store.settle(&mut Rng::with_seed(0)).await {}
    assert_eq!(store.rows(ELEMENTS).await.len(), 0);
}

#[tokio::test]
async fn repeated_changes_to_a_packed_hash_hold_few_copies_of_it() {
    let store = Store::new(true);
    store.run(&[format!("HSET a f {}", "v".repeat(4000))]).await;
    let state = store.db.kv().replica().unwrap().state();
    let source = LocalSource { state: &*state, at: None, remote: None };
    let reserve = &|total| coracle_level::internal::within("memory", 1 << 20, total);
    let settings = Settings { has_third_layout: true, reserve, ..Settings::new(&source, &store.services.clock) };
    let script = "for i = 1, 500 do redis.call('HINCRBY', 'a', 'n', 1) redis.call('EXPIRE', 'a', 99) end";
    for requests in [vec![words("HINCRBY a n 1"); 500], vec![["EVAL", script, "0"].map(Bytes::from).into()]] {
        let invocation = Invocation { requests, is_transaction: true, ..Invocation::default() };
        let execution = invocation.execute(&store.services, settings);
        execution.outcome.unwrap();
        let bytes: usize = execution.changes.writes.iter().map(super::outbox::size).sum();
        assert!((4000..6000).contains(&bytes), "{bytes} bytes for one head and one hint");
    }
}

/// The executor reports a conflict that persists as a damaged collection.
#[tokio::test]
async fn lack_of_memory_after_a_watched_key_has_changed_is_not_a_conflict() {
    let store = Store::new(true);
    store.run(&["set watched changed".to_owned()]).await;
    let state = store.db.kv().replica().unwrap().state();
    let source = LocalSource { state: &*state, at: None, remote: None };
    let busy = Error::Busy { retry_after: Default::default() };
    let settings = Settings::new(&source, &store.services.clock);
    let settings = Settings { reserve: &|_| Err(busy.clone()), ..settings };
    let watched = vec![Watched { key: "watched".into(), modified: None, revision: Revision(1), elements: None }];
    let invocation = Invocation { watched, is_transaction: true, ..Invocation::default() };

    assert_eq!(invocation.execute(&store.services, settings).outcome, Err(busy));
}
