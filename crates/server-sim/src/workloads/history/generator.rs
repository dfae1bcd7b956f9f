//! Creates the history's commands at random, from patterns.
//!
//! | In a pattern | Meaning |
//! |---|---|
//! | `,` and `;` | Separate a transaction's commands, and a pipeline's transactions |
//! | `K`, `L` | A type's two keys |
//! | `P`, `@` | The type's prefix, and the family's |
//! | `$`, `#` | A new value, and a digit from 0 to 7 |
//! | `TTL`, `LEASE` | A time in milliseconds, and a lease ID |
//! | `...` | Repeats the remaining words |

use fastrand::Rng;

use super::model::{Command, LONG_TTL, is_read, lease_id};
use crate::shape::{Shape, pick};

/// The patterns for one type. Frequent ones are listed more than once.
struct Type {
    name: &'static str,
    /// Reads a whole value.
    read: &'static str,
    /// Adds enough to unpack a collection, if the limits are small.
    fill: &'static str,
    others: &'static [&'static str],
    /// These are not combined with other patterns.
    alone: &'static [&'static str],
}

#[rustfmt::skip]
const TYPES: [Type; 6] = [
    Type {
        name: "string",
        read: "GET K",
        // These sort first, so that the other keys stay hidden for longer after a range delete.
        fill: "MSET K $ ... @string/-# $",
        others: &[
            "SET K $", "SET K $", "SET K $ NX", "SET K $ XX", "SET K $ KEEPTTL", "PSETEX K TTL $", "GETSET K $",
            "GETDEL K", "APPEND K $", "APPEND K x#", "APPEND K x#", "SETRANGE K # y#", "SETRANGE K 1#0 y#",
            "SETRANGE K 10#0 $", "STRLEN K", "INCR @number", "INCR @number", "SET @number #", "GET @number",
        ],
        alone: &["APPEND K x#; SETRANGE K # y#; APPEND K x#; GET K", "SET K $; APPEND K x#; DEL K; APPEND K $"],
    },
    Type {
        name: "hash",
        read: "HGETALL K",
        fill: "HSET K ... f# $",
        others: &[
            "HINCRBY K n# 1", "HINCRBY K n0 1", "HINCRBY K n0 1", "HSET K f# $", "HSET K f0 $", "HDEL K f#",
            "HDEL K ... f# n#", "HGET K f0", "HGET K f#", "HLEN K", "HPERSIST K FIELDS 1 f0",
        ],
        // Another field stays, because a hash whose last field has expired exists until it is purged.
        alone: &["HSET K kept 1 f0 $, HPEXPIRE K TTL FIELDS 1 f0", "HSET K kept 1, HPEXPIRE K TTL FIELDS 1 f0"],
    },
    Type {
        name: "list",
        read: "LRANGE K 0 -1",
        fill: "RPUSH K e# ... $",
        others: &[
            "RPUSH K $", "LPUSH K $", "LPUSH K e#", "LPOP K", "RPOP K", "LMOVE K L LEFT RIGHT", "LTRIM K # -1",
            "LTRIM K 0 #", "LINSERT K BEFORE e# $", "LREM K 0 e#", "LSET K 0 $", "LINDEX K #", "LLEN K",
        ],
        alone: &["LTRIM K 3 -1; LPUSH K $; LRANGE K 0 -1", "LTRIM K 0 1; RPUSH K $; LRANGE K 0 -1"],
    },
    Type {
        name: "set",
        read: "SMEMBERS K",
        fill: "SADD K ... m#",
        others: &["SADD K m#", "SADD K m#{N1100}", "SREM K m#", "SREM K ... m# m#{N1100}", "SUNIONSTORE K K L", "SCARD K"],
        alone: &["SREM K m0; SADD K m0; SCARD K"],
    },
    Type {
        name: "zset",
        read: "ZRANGE K 0 -1 WITHSCORES",
        fill: "ZADD K ... # m#",
        others: &[
            "ZADD K # m#", "ZINCRBY K 1 m#", "ZINCRBY K 1 m0", "ZPOPMIN K", "ZREM K m#", "ZREMRANGEBYSCORE K 0 #",
            "ZREMRANGEBYRANK K 1 #", "ZSCORE K m#", "ZRANK K m#", "ZCARD K",
        ],
        alone: &["ZREMRANGEBYRANK K 1 5; ZINCRBY K 1 m#; ZRANGE K 0 -1 WITHSCORES"],
    },
    Type {
        name: "stream",
        read: "XRANGE K - +",
        fill: "XADD K 0-* v $, XADD K 0-* v $, XADD K 0-* v $, XADD K 0-* v $",
        others: &[
            "XADD K 0-* v $", "XADD K MAXLEN # 0-* v $", "XTRIM K MAXLEN #", "XLEN K", "XGROUP CREATE K g 0 MKSTREAM",
            "XREADGROUP GROUP g c COUNT 1 STREAMS K >", "XREADGROUP GROUP g c COUNT 1 STREAMS K >",
        ],
        alone: &["XTRIM K MAXLEN 1; XADD K 0-* v $; XRANGE K - +"],
    },
];
const STRING: usize = 0;
const HASH: usize = 1;
const LIST: usize = 2;

/// Redis commands for any type. A scan depends on keys that it has not found.
#[rustfmt::skip]
const ANY_TYPE: [&str; 12] = [
    "RENAME K L", "RENAME K L", "RENAME K L", "COPY K L REPLACE", "DEL K", "DEL K", "PEXPIRE K TTL", "PERSIST K",
    "PTTL K", "EXISTS K", "KEYS @*, INCR @number", "KEYS @*",
];
/// Requests to the native and etcd APIs. They replace or delete a collection without regard to its layout.
#[rustfmt::skip]
const STORE_STRINGS: [&str; 14] = [
    "GET K", "GET K", "RANGE P", "RANGE P", "COUNT P", "SET K $", "SET K $", "GETSET K $", "GETDEL K", "DEL K",
    "CLEAR P", "PSETEX K TTL $", "INCR @number", "GET @number",
];
const STORE_COLLECTIONS: [&str; 8] =
    ["DEL K", "DEL K", "DEL K", "CLEAR P", "CLEAR @", "COUNT @", "COUNT P", "INCR @number"];
const STORE_LEASES: [&str; 7] = [
    "GRANT LEASE",
    "GRANT LEASE",
    "ATTACH K $ LEASE",
    "ATTACH K $ LEASE",
    "ATTACH K $ LEASE",
    "REVOKE LEASE",
    "LEASED",
];

/// The lengths of a family's values. They lie around the thresholds for patches (128 bytes to 64 KiB), the value log
/// (1 KiB), packed collections (1 and 4 KiB) and the cache of value headers (16 KiB).
const SIZES: [&[usize]; 6] = [
    &[0],
    &[0, 0, 110],
    &[0, 0, 0, 150, 990],
    &[0, 0, 0, 1200],
    &[0, 0, 0, 0, 0, 1200, 4200],
    &[0, 0, 0, 0, 0, 0, 110, 110, 990, 1200, 17_000, 65_500],
];
/// With small limits, a few such values make a new collection's rows go ahead of its entry.
const STAGED_SIZES: &[usize] = &[2500];

/// The keys under one prefix, and the way in which clients use them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Family {
    pub(super) number: usize,
    /// The type that most requests use, so that the clients meet at its keys.
    favorite: usize,
    sizes: &'static [usize],
    /// Whether keys of that type may expire during the run.
    pub(super) has_short_ttls: bool,
}

impl Family {
    pub(super) fn new(number: usize, shape: &Shape, rng: &mut Rng) -> Family {
        let favorite = pick(rng, &[STRING, STRING, STRING, HASH, HASH, LIST, LIST, 3, 4, 4, 5]);
        let choices = if shape.may_be_full() { 4 } else { 5 + usize::from(favorite == STRING) };
        Family { number, favorite, sizes: pick(rng, &SIZES[..choices]), has_short_ttls: rng.u8(..5) < 2 }
    }

    pub(super) fn prefix(self) -> String {
        format!("family{}/", self.number)
    }
}

/// Creates commands for one family.
pub(super) struct Generator {
    pub(super) family: Family,
    rng: Rng,
    /// The type and the key number for `K`.
    kind: usize,
    key: u8,
}

impl Generator {
    /// In a burst, all clients use the favorite type, whose keys are the likeliest to be in a gap.
    pub(super) fn new(family: Family, is_burst: bool, mut rng: Rng) -> Generator {
        let kind = if is_burst || rng.u8(..8) > 0 { family.favorite } else { rng.usize(..TYPES.len()) };
        Generator { family, kind, key: rng.u8(..2), rng }
    }

    pub(super) fn has_strings(&self) -> bool {
        self.kind == STRING
    }

    pub(super) fn has_lists(&self) -> bool {
        self.kind == LIST
    }

    fn is_short_ttl(&mut self) -> bool {
        self.family.has_short_ttls && self.kind == self.family.favorite && self.rng.u8(..4) > 0
    }

    fn word(&mut self, word: &str) -> String {
        let type_prefix = || format!("{}{}/", self.family.prefix(), TYPES[self.kind].name);
        match word {
            "K" => format!("{}{}", type_prefix(), self.key),
            "L" => format!("{}{}", type_prefix(), 1 - self.key),
            "P" => type_prefix(),
            "$" => match pick(&mut self.rng, self.family.sizes) {
                0 => format!("v{}", self.rng.u32(..1_000_000)),
                len => format!("v{}{{{}{len}}}", self.rng.u32(..1_000_000), self.rng.uppercase()),
            },
            "TTL" => if self.is_short_ttl() { self.rng.u64(1..200) } else { LONG_TTL }.to_string(),
            "LEASE" => lease_id(self.family.number, self.is_short_ttl()).to_string(),
            _ => word.replace('@', &self.family.prefix()).replace('#', &self.rng.u8(..8).to_string()),
        }
    }

    pub(super) fn command(&mut self, pattern: &str) -> Command {
        let (start, repeated) = pattern.split_once("...").unwrap_or((pattern, ""));
        let pattern = start.to_owned() + &repeated.repeat(self.rng.usize(2..9));
        pattern.split_whitespace().map(|word| self.word(word)).collect()
    }

    pub(super) fn transaction(&mut self, pattern: &str) -> Vec<Command> {
        pattern.split(',').map(|command| self.command(command)).collect()
    }

    /// Returns a transaction that reads the whole family.
    pub(super) fn everything(&mut self) -> Vec<Command> {
        let mut commands = self.transaction("KEYS @*, GET @number");
        for (kind, Type { read, .. }) in TYPES.iter().enumerate() {
            self.kind = kind;
            commands.extend(self.transaction(&format!("{read}, {}, PTTL K, PTTL L", read.replace(" K", " L"))));
        }
        commands
    }

    /// Returns a read whose reply stays the same for as long as `WATCH` finds its key unchanged.
    pub(super) fn watched_read(&mut self) -> Command {
        let has_expiring_field = self.kind == HASH && self.family.has_short_ttls;
        self.command(if has_expiring_field { "HGET K n0" } else { TYPES[self.kind].read })
    }

    /// Returns the transactions of a Redis pipeline.
    pub(super) fn pipeline(&mut self) -> Vec<Vec<Command>> {
        let Type { read, fill, alone, .. } = TYPES[self.kind];
        let pattern = match self.rng.u8(..60) {
            0 | 1 => {
                self.family.sizes = STAGED_SIZES;
                format!("DEL K; {fill}; {read}, INCR @number")
            }
            2 => "SET K $; PTTL K; DEL K".to_owned(),
            3..=9 => pick(&mut self.rng, alone).to_owned(),
            // These bypass the executor, and must still see one state.
            10..=14 => format!("{read}, GET @number, {}", read.replace(" K", " L")),
            15 | 16 => format!("KEYS @*, {read}, KEYS @*"),
            _ => return (0..pick(&mut self.rng, &[1, 1, 1, 2, 3])).map(|_| self.redis()).collect(),
        };
        pattern.split(';').map(|transaction| self.transaction(transaction)).collect()
    }

    pub(super) fn redis(&mut self) -> Vec<Command> {
        let Type { read, fill, others, .. } = TYPES[self.kind];
        let mut commands = Vec::new();
        for _ in 0..pick(&mut self.rng, &[1, 1, 1, 2, 4]) {
            let pattern = match self.rng.u8(..20) {
                0..=3 => read,
                4..=6 => fill,
                7..=10 => pick(&mut self.rng, &ANY_TYPE),
                _ => pick(&mut self.rng, others),
            };
            commands.extend(self.transaction(pattern));
            self.key ^= u8::from(self.rng.u8(..4) == 0);
        }
        commands
    }

    /// Returns a transaction for the native or the etcd API.
    pub(super) fn store(&mut self, is_etcd: bool) -> Vec<Command> {
        if self.has_strings() && self.rng.u8(..4) == 0 {
            return vec![match pick(&mut self.rng, &STORE_LEASES) {
                "LEASED" => vec!["LEASED".to_owned(), lease_id(self.family.number, false).to_string()],
                pattern => self.command(pattern),
            }];
        }
        if self.has_strings() && self.rng.u8(..8) == 0 {
            // An optimistic transaction depends on the whole range.
            return self.transaction("RANGE P, SET K $");
        }
        let patterns: &[&str] = if self.has_strings() { &STORE_STRINGS } else { &STORE_COLLECTIONS };
        let len = pick(&mut self.rng, &[1, 1, 2, 3]);
        let mut commands: Vec<Command> = Vec::new();
        // A read of a range or of a revision may include keys that have expired but are not deleted yet.
        while commands.len() < len || self.family.has_short_ttls && is_read(&commands) {
            let pattern = pick(&mut self.rng, patterns);
            let command = self.command(pattern);
            self.key = self.rng.u8(..2);
            if !is_etcd || super::etcd::may_follow(&commands, &command) {
                commands.push(command);
            }
        }
        commands
    }
}
