//! The data that version 0.1.4 adds to its fixtures: edits, light time entries, oversized sled rows, and short TTLs.

use std::time::Duration;

use coracle::level::Level;
use coracle_tests::wait::wait_until;
use redis::Commands;

use super::{Single, command};

/// Every store, after a clean stop and after a kill.
pub(super) const FIXTURES: [&str; 8] =
    ["file", "file-killed", "file-memory", "file-memory-killed", "sled", "sled-killed", "redis", "redis-killed"];
/// Far shorter than the archives' age. This release stores no wall time, so its downtime must not count.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(900);
/// Number of packed hashes in one script, which together are large enough to be logged as edits.
const EDITED_HASHES: usize = 20;
const FIELD_BYTES: usize = 4000;

/// Returns a member whose row is oversized on sled.
fn long_member() -> String {
    "m".repeat(7000)
}

/// Returns a key whose history row is oversized on sled, where zero bytes count twice.
fn long_key() -> Vec<u8> {
    [&b"long"[..], &[0; 3500]].concat()
}

/// Continues after the data for cluster format 15.
pub(super) async fn write(single: &Single) {
    let (db, mut redis) = (Level::new(single.client(Some("admin"))), single.redis(Some("admin")));
    for call in [
        format!("'HSET', key, 'count', 1, 'text', string.rep('v', {FIELD_BYTES})"),
        "'HINCRBY', key, 'count', i".into(),
    ] {
        let script = format!("for i = 1, {EDITED_HASHES} do local key = 'edited-' .. i redis.call({call}) end");
        command("EVAL").arg(script).arg(0).exec(&mut redis).unwrap();
    }
    command("SADD long-set").arg(long_member()).exec(&mut redis).unwrap();
    db.put(long_key(), "old").await.unwrap();
    db.put(long_key(), "new").await.unwrap();

    db.put_with("short-ttl", "1", SHORT_TTL).await.unwrap();
    command("HSET short-field field 1").exec(&mut redis).unwrap();
    command(&format!("HEXPIRE short-field {} FIELDS 1 field", SHORT_TTL.as_secs())).exec(&mut redis).unwrap();
    command("SET expired 1 PX 20").exec(&mut redis).unwrap();
    wait_until("the key expires", || !redis.exists::<_, bool>("expired").unwrap());
}

/// Checks the data that every kind of copy includes.
pub(super) async fn check_keys(single: &Single, user: Option<&str>) {
    let (db, mut redis) = (Level::new(single.client(user)), single.redis(user));
    for number in 1..=EDITED_HASHES {
        let fields = redis.hmget(format!("edited-{number}"), &["count", "text"]);
        assert_eq!(fields, Ok((number + 1, "v".repeat(FIELD_BYTES))));
    }
    assert_eq!(redis.smembers("long-set"), Ok(vec![long_member()]));
    assert_eq!(db.get(long_key()).await.unwrap().unwrap(), "new");

    assert_eq!(db.get("expired").await, Ok(None));
}

/// Checks that the TTLs have not counted the time since the release stopped.
pub(super) async fn check_short_ttls(single: &Single, user: Option<&str>) {
    let (db, mut redis) = (Level::new(single.client(user)), single.redis(user));
    let (field_seconds,): (u64,) = command("HTTL short-field FIELDS 1 field").query(&mut redis).unwrap();
    for left in [db.time_to_live("short-ttl").await.unwrap().unwrap(), Duration::from_secs(field_seconds)] {
        assert!((SHORT_TTL / 3..SHORT_TTL + Duration::from_secs(2)).contains(&left), "{left:?}");
    }
}
