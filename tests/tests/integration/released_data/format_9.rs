//! The data that version 0.1.2 adds to its fixtures: what cluster formats 4 to 9 and the `file:` engine introduced.

use std::{fs, time::Duration};

use coracle::level::{
    Error, Level, Prefix, Revision,
    history::{EventQuery, HistoryCommand, Position, RangeQuery, Retention},
    machine::wire::{Op, Txn},
    procedure::CollectionHead,
    store::{KvExt, WriteRequest, WriteResponse},
};
use coracle_tests::{cli::coracle, wait::eventually};

use super::{PASSWORD, Single, command, text};

pub(super) const FIXTURES: [&str; 5] = ["file", "file-killed", "file-memory-killed", "sled-killed", "redis"];
/// Number of keys in one flush, which is enough for the journal.
const BULK_KEYS: usize = 2500;
const QUOTA_BYTES: u64 = 1 << 30;

/// Commands whose effects reach the database.
const FLUSHED: [&str; 6] = [
    "XADD stream 1-1 job a",
    "XADD stream 2-1 job b",
    "XGROUP CREATE stream workers 0",
    "HSET fields kept 1 expiring 2",
    "HEXPIREAT fields 32503680000 FIELDS 1 expiring",
    "PFADD visitors a b c",
];
/// Commands whose effects a killed node has only in its log.
const LOGGED: [&str; 6] = [
    "XREADGROUP GROUP workers ada COUNT 1 STREAMS stream >",
    "HINCRBY fields kept 41",
    "EVAL return(redis.call('SADD',KEYS[1],'scripted')) 1 members",
    "SELECT 3",
    "RPUSH other x y",
    "SELECT 0",
];
/// Commands and their replies, with nested arrays flattened.
const READS: [(&str, &str); 10] = [
    ("XRANGE stream - +", "1-1 job a 2-1 job b"),
    ("XPENDING stream workers", "1 1-1 1-1 ada 1"),
    ("HMGET fields kept expiring", "42 2"),
    ("HPERSIST fields FIELDS 2 kept expiring", "-1 1"),
    ("PFCOUNT visitors", "3"),
    ("SMEMBERS members", "scripted"),
    ("ZRANK ranked 700", "700"),
    ("SELECT 3", "OK"),
    ("LRANGE other 0 -1", "x y"),
    ("DBSIZE", "1"),
];
const LIBRARY: &str = "#!lua name=fixture\nredis.register_function('answer', function() return 42 end)";

/// Returns a value that is large enough for the value log.
fn large(version: &str) -> String {
    version.repeat(1000)
}

pub(super) fn flatten(reply: redis::Value) -> String {
    match reply {
        redis::Value::Array(items) => items.into_iter().map(flatten).collect::<Vec<_>>().join(" "),
        single => redis::from_redis_value(single).unwrap(),
    }
}

/// Continues after the data that all fixtures have. A killed node keeps the last flush in its journal, if it has one.
pub(super) async fn write(single: &Single, needs_journal: bool) {
    let (db, mut redis) = (Level::new(single.client(Some("admin"))), single.redis(Some("admin")));
    single.admin(&["user", "change", "demoted", "--role", "write:other:"]);
    single.admin(&["user", "remove", "removed"]);
    single.add_user(Some("admin"), "copier", ("backup", "")).await;
    single.admin(&["quota", "set", &QUOTA_BYTES.to_string()]);
    FLUSHED.iter().for_each(|line| command(line).exec(&mut redis).unwrap());
    command("FUNCTION LOAD").arg(LIBRARY).exec(&mut redis).unwrap();
    let members: Vec<_> = (0..1000).map(|number| (number, number)).collect();
    command("ZADD ranked").arg(members).exec(&mut redis).unwrap();
    if needs_journal {
        // Only a database of more than 8 MiB uses its journal.
        for part in 0..8 {
            let put = |number| Op::Put { key: format!("filler-{part}-{number}").into(), value: vec![b'f'; 950].into() };
            db.kv().commit(Txn { ops: (0..1000).map(put).collect() }, None).await.unwrap();
        }
    }
    // Each snapshot flushes the write buffer.
    single.admin(&["snapshot"]);
    db.clear(Prefix("filler-")).await.unwrap();
    db.change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
    let first = db.put("large", large("old")).await.unwrap();
    db.put("large", large("new")).await.unwrap();
    db.put("id/revision", first.0.to_string()).await.unwrap();
    let put = |number: usize| Op::Put { key: format!("bulk-{number:04}").into(), value: number.to_string().into() };
    db.kv().commit(Txn { ops: (0..BULK_KEYS).map(put).collect() }, None).await.unwrap();
    single.admin(&["snapshot"]);

    LOGGED.iter().for_each(|line| command(line).exec(&mut redis).unwrap());
    let pin = WriteRequest::Pin { hold: Duration::from_secs(86_400), revision: None };
    let Ok(WriteResponse::Pinned(pin)) = db.kv().update(pin, None).await else { panic!("no pin") };
    db.put("id/pin", pin.0.to_string()).await.unwrap();
}

/// Checks the data that every kind of copy includes.
pub(super) async fn check_keys(single: &Single, user: Option<&str>) {
    let db = Level::new(single.client(user));
    assert_eq!(db.get("large").await.unwrap().unwrap(), large("new"));
    assert_eq!(db.count(Prefix("filler-")).await, Ok(0));
    let bulk = db.prefix("bulk-").collect_all().await.unwrap();
    assert!(bulk.into_iter().eq((0..BULK_KEYS).map(|n| (format!("bulk-{n:04}").into(), n.to_string().into()))));
    assert!(CollectionHead::parse(&db.get("ranked").await.unwrap().unwrap()).is_some(), "the second layout");
    let mut redis = single.redis(user);
    for (line, expected) in READS {
        assert_eq!(flatten(command(line).query(&mut redis).unwrap()), expected, "{line}");
    }
}

/// Checks what data directories and full backups include, but dumps do not.
pub(super) async fn check_settings(single: &Single) {
    assert_eq!(command("FCALL answer 0").query(&mut single.redis(Some("admin"))), Ok(42));
    let denied = Level::new(single.client(Some("copier"))).put("key", "1").await;
    assert!(matches!(denied, Err(Error::PermissionDenied(_))), "{denied:?}");
    let (folder, endpoint) = (single.cluster.folder(), single.cluster.endpoints());
    let run_as = |user: &str, args: &[&str]| {
        fs::write(folder.join(user), format!("{user}:{PASSWORD}")).unwrap();
        // Checking a password takes long on a busy machine.
        eventually(&format!("{args:?} succeeds"), || {
            let output =
                coracle([&["--endpoints", &endpoint, "--credentials", &text(&folder.join(user))], args].concat());
            if output.code == Some(0) { Ok(output) } else { Err(format!("{output:?}")) }
        })
    };
    run_as("copier", &["backup", &text(&folder.join("copier.backup"))]);
    assert_eq!(run_as("admin", &["quota", "--json"]).json()["quota_bytes"], QUOTA_BYTES);
}

/// Checks the history, which only data directories include.
pub(super) async fn check_history(single: &Single) {
    let db = Level::new(single.client(Some("admin")));
    let first = Revision(std::str::from_utf8(&db.get("id/revision").await.unwrap().unwrap()).unwrap().parse().unwrap());
    let past = db.query(RangeQuery { revision: Some(first), ..RangeQuery::new(Prefix("large")) }).await.unwrap();
    assert_eq!(past.records[0].value.value, large("old"));
    let query =
        EventQuery { range: Prefix("large").into(), from: Position::after(first), values: true, previous: true };
    let events = db.events(query).await.unwrap().events;
    assert_eq!((events.len(), events[0].previous.as_ref()), (1, Some(&past.records[0])));
}
