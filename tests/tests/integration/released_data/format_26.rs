//! The data that version 0.2.0 adds to its fixtures: TTLs that count outages or exceed ten years.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle::level::Level;
use redis::Commands;

use super::{Single, YEAR, command, format_19::SHORT_TTL};

/// A TTL that outlasts the archives.
const LONG_TTL: Duration = YEAR.saturating_mul(200);

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Continues right after the data for cluster format 19, which has just set the short TTLs.
pub(super) async fn write(single: &Single) {
    let (db, mut redis) = (Level::new(single.client(Some("admin"))), single.redis(Some("admin")));
    db.put("id/written", now().as_secs().to_string()).await.unwrap();
    db.put_with("expiring", "1", LONG_TTL).await.unwrap();
    command("EXPIRE app:zset").arg(LONG_TTL.as_secs()).exec(&mut redis).unwrap();
}

/// Checks that the TTLs have counted the time since they were written.
pub(super) async fn check_ttls(single: &Single, user: Option<&str>) {
    let (db, mut redis) = (Level::new(single.client(user)), single.redis(user));
    let age = now().saturating_sub(Duration::from_secs(redis.get("id/written").unwrap()));
    let left = db.time_to_live("expiring").await.unwrap().unwrap();
    assert!((left + age).abs_diff(LONG_TTL) < SHORT_TTL / 3, "{left:?} are left after {age:?}");
    if age.abs_diff(SHORT_TTL) > SHORT_TTL / 3 {
        let exist = (redis.exists("short-ttl").unwrap(), redis.hexists("short-field", "field").unwrap());
        assert_eq!(exist, (age < SHORT_TTL, age < SHORT_TTL), "after {age:?}");
    }
}
