//! The data that version 0.1.3 adds to its fixtures: packed and renamed collections, removed ranges and hidden ranges.

use coracle::level::{
    Level, Prefix,
    machine::wire::{Op, Txn},
    store::KvExt,
};

use super::{Single, command, format_9::flatten};

/// Number of keys in one range delete, which is enough to hide the range.
const HIDDEN_KEYS: usize = 5000;

const WRITES: [&str; 5] = [
    "HSET packed b 9 a 1",
    "HINCRBY packed b 1",
    "RENAME staged renamed",
    "ZREMRANGEBYSCORE renamed 2 997",
    "ZADD renamed 500 again",
];
const READS: [(&str, &str); 3] =
    [("HMGET packed a b", "1 10"), ("ZRANGE renamed 0 -1", "0 1 again 998 999"), ("EXISTS staged", "0")];

/// Continues after the data for cluster format 9.
pub(super) async fn write(single: &Single) {
    let mut redis = single.redis(Some("admin"));
    let members: Vec<_> = (0..1000).map(|number| (number, number)).collect();
    command("ZADD staged").arg(members).exec(&mut redis).unwrap();
    WRITES.iter().for_each(|line| command(line).exec(&mut redis).unwrap());

    let db = Level::new(single.client(Some("admin")));
    let put = |number| Op::Put { key: format!("hidden-{number}").into(), value: "old".into() };
    db.kv().commit(Txn { ops: (0..HIDDEN_KEYS).map(put).collect() }, None).await.unwrap();
    db.clear(Prefix("hidden-")).await.unwrap();
    db.put("hidden-999", "new").await.unwrap();
}

/// Checks the data that every kind of copy includes.
pub(super) async fn check_keys(single: &Single, user: Option<&str>) {
    let visible = Level::new(single.client(user)).prefix("hidden-").collect_all().await.unwrap();
    assert_eq!(visible, [("hidden-999".into(), "new".into())]);
    let mut redis = single.redis(user);
    for (line, expected) in READS {
        assert_eq!(flatten(command(line).query(&mut redis).unwrap()), expected, "{line}");
    }
}
