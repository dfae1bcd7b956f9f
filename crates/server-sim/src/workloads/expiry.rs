//! Nothing expires early, and everything expires in the end.

use std::{
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::ensure;

use super::{Client, Workload};
use crate::{
    clients::{Outcome, Reply, eventually},
    os,
    shape::{millis, pick, up_to},
    trace::{count, note, violation},
};

const PREFIX: &str = "expiring/";
/// Unix times are whole milliseconds.
const ROUNDING: Duration = millis(2);
const FIELD_SCRIPT: &str =
    "redis.call('HSET', KEYS[1], 'f', 1) redis.call(ARGV[1], KEYS[1], ARGV[2], 'FIELDS', 1, 'f')";
const LIST_SCRIPT: &str = "redis.call('RPUSH', KEYS[1], 1) redis.call('PEXPIRE', KEYS[1], ARGV[1])";
const CROWD_SCRIPT: &str = "for i = 1, 150 do redis.call('SET', KEYS[1] .. i, 1, 'PX', ARGV[1]) end redis.call('SET', KEYS[1], 1, 'PX', ARGV[1])";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    String,
    StringAt,
    Field,
    FieldAt,
    List,
    Native,
    Lease,
    /// Many keys with the same deadline.
    Crowd,
}

/// For these, a node computes the deadline from its own idea of the log's time.
const COMPUTED: [Kind; 3] = [Kind::StringAt, Kind::Field, Kind::FieldAt];
const OTHERS: [Kind; 4] = [Kind::String, Kind::List, Kind::Native, Kind::Lease];

pub(super) struct Expiry;

impl Workload for Expiry {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        while client.think(1) {
            let kind = pick(&mut client.rng, &[&COMPUTED[..], &OTHERS].concat());
            let kind = if client.rng.u8(..30) == 0 { Kind::Crowd } else { kind };
            observe(client, kind).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let kind = pick(&mut client.rng, &COMPUTED);
        // This node has restarted last, if any has, and may not have seen an entry since.
        client.move_to(Some(client.shape().nodes));
        eventually("a deadline is set", || Ok(observe(client, kind)?));
        client.move_to(None);
        eventually("all keys with a TTL have expired", || {
            let left = client.redis(|redis| redis.call(&["KEYS", &format!("{PREFIX}*")]))?;
            ensure!(left == Reply::List(Vec::new()), "{left:?}");
            Ok(())
        });
    }
}

/// Creates a key, and reads it shortly before its deadline.
fn observe(client: &mut Client, kind: Kind) -> Outcome<()> {
    // A wall clock that jumps may put a Unix time hours away.
    let kind = match kind {
        Kind::StringAt | Kind::FieldAt if !client.shape().has_exact_clocks() => Kind::Field,
        Kind::Lease if !client.shape().has_etcd => Kind::Native,
        kind => kind,
    };
    let is_field = [Kind::Field, Kind::FieldAt].contains(&kind);
    let key = format!("{}{}", if is_field { "fields/" } else { PREFIX }, client.rng.u64(..));
    let ttl = if kind == Kind::Lease { millis(1000) } else { millis(client.rng.u64(200..1500)) };
    let began = create(client, &key, kind, ttl)?;
    note(format_args!("{key} expires {ttl:?} after {began:?}: {kind:?}"));
    let safe_until = began + ttl * 100 / client.shape().clock_percents.1 - ROUNDING;
    sleep(safe_until.saturating_sub(os::now() + millis(10) + up_to(&mut client.rng, millis(300))));
    let exists: &[&str] = if is_field { &["HEXISTS", &key, "f"] } else { &["EXISTS", &key] };
    let is_gone = client.redis(|redis| redis.call(exists))? != Reply::Int(1);
    if let Some(early) = safe_until.checked_sub(os::now()) {
        count("deadlines checked");
        if is_gone {
            violation(format_args!("{key} has expired at least {early:?} early: {kind:?}"));
        }
    }
    Ok(())
}

/// Returns the earliest time at which the TTL may have started.
fn create(client: &mut Client, key: &str, kind: Kind, ttl: Duration) -> Outcome<Duration> {
    let began = os::now();
    let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let relative = ttl.as_millis().to_string();
    let absolute = (unix_time + ttl).as_millis().to_string();
    let command: &[&str] = match kind {
        Kind::String => &["SET", key, "1", "PX", &relative],
        Kind::StringAt => &["SET", key, "1", "PXAT", &absolute],
        Kind::Field => &["EVAL", FIELD_SCRIPT, "1", key, "HPEXPIRE", &relative],
        Kind::FieldAt => &["EVAL", FIELD_SCRIPT, "1", key, "HPEXPIREAT", &absolute],
        Kind::List => &["EVAL", LIST_SCRIPT, "1", key, &relative],
        Kind::Crowd => &["EVAL", CROWD_SCRIPT, "1", key, &relative],
        Kind::Native => return client.native(async |db| db.put_with(key, "1", ttl).await.map(|_| began)),
        Kind::Lease => {
            return client.etcd(|etcd| {
                let lease = etcd.grant(ttl.as_secs() as i64)?;
                etcd.put(key, "1", lease)?;
                let renewed = os::now();
                Ok(if etcd.renew(lease)? { renewed } else { began })
            });
        }
    };
    if let Reply::Error(error) = client.redis(|redis| redis.call(command))? {
        violation(format_args!("{command:?}: {error}"));
    }
    Ok(began)
}
