//! Collections keep their elements through renames, range removals and changes in the middle of a list, while the
//! sweeper moves their rows. They may have been written in an older cluster format.
//!
//! There is one client. Each change is numbered, so that it takes effect once however often it is sent.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use fastrand::Rng;
use parking_lot::Mutex;

use super::{Client, Workload};
use crate::{
    clients::{ADMIN, Clients, Outcome, Redis, Reply, eventually},
    trace::{count, violation},
};

/// Enough for a rank index.
const FIRST_LEN: u32 = 140;
/// Runs the command in `ARGV[2..]` if `ARGV[1]` is the next number.
const ONCE: &str = "if redis.call('GET', KEYS[1]) == tostring(ARGV[1] - 1) then \
                    redis.call(unpack(ARGV, 2)) redis.call('SET', KEYS[1], ARGV[1]) end";
const COUNTER: &str = "collections/changes";
const KINDS: [&str; 3] = ["list", "zset", "hash"];
/// The prefixes of claims, and of each type's rows in the first layout.
const LEFTOVERS: [&str; 4] =
    ["!redis!tw", "!redis!l18:collections/", "!redis!z18:collections/", "!redis!h18:collections/"];

pub(super) struct Collections(Mutex<Model>);

/// The state after the last change, which may not have been applied yet.
struct Model {
    changes: u32,
    /// The last change's command, until it is known to be applied.
    pending: Option<Vec<String>>,
    /// The number in each type's current key.
    keys: [u8; 3],
    list: Vec<String>,
    /// Members by score.
    sorted_set: BTreeMap<u32, String>,
    hash: BTreeMap<String, String>,
}

/// Writes the initial collections, before the cluster has users.
pub(crate) fn fill(clients: &Clients) {
    let (model, host) = (Model::new(), if clients.shape.without_redis == Some(1) { 2 } else { 1 });
    let members = model.sorted_set.iter().flat_map(|(score, member)| [score.to_string(), member.clone()]);
    let fields = model.hash.iter().flat_map(|(field, value)| [field.clone(), value.clone()]);
    let contents = [("RPUSH", model.list.clone()), ("ZADD", members.collect()), ("HSET", fields.collect())];
    eventually("the collections are filled", || {
        let mut redis = Redis::open(clients, host)?;
        redis.call(&["SET", COUNTER, "0"])?;
        for (kind, (command, words)) in contents.iter().enumerate() {
            redis.call(&["DEL", &model.key(kind)])?;
            let reply = redis.call(&[&[(*command).to_owned(), model.key(kind)], &words[..]].concat())?;
            ensure!(reply == Reply::Int(FIRST_LEN.into()), "{command}: {reply:?}");
        }
        Ok(())
    });
}

impl Default for Collections {
    fn default() -> Collections {
        Collections(Mutex::new(Model::new()))
    }
}

impl Workload for Collections {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        let model = &mut *self.0.lock();
        while client.think(1) {
            let kind = client.rng.usize(..KINDS.len());
            if model.pending.is_none() {
                model.change(kind, &mut client.rng);
            }
            let mut rng = client.rng.fork();
            client.redis(|redis| model.apply(redis).and_then(|()| model.compare(redis, kind, &mut rng))).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let (model, mut rng) = (&mut *self.0.lock(), client.rng.fork());
        eventually("the last change is applied", || Ok(client.redis(|redis| model.apply(redis))?));
        let (clients, db) = (client.clients.clone(), client.clients.level(ADMIN, None));
        for prefix in LEFTOVERS {
            eventually("all collections are settled", || -> Result<()> {
                let rows = clients.block_on(db.prefix(prefix).keys().collect_all())?;
                ensure!(rows.is_empty(), "{} rows remain under {prefix}", rows.len());
                Ok(())
            });
        }
        for kind in 0..KINDS.len() {
            eventually("a collection is read", || Ok(client.redis(|redis| model.compare(redis, kind, &mut rng))?));
        }
    }
}

impl Model {
    fn new() -> Model {
        let numbers = || (0..FIRST_LEN).map(|number| (number * 1000, format!("first{number}")));
        Model {
            changes: 0,
            pending: None,
            keys: [0; 3],
            list: numbers().map(|(_, name)| name).collect(),
            sorted_set: numbers().collect(),
            hash: numbers().map(|(number, name)| (name, number.to_string())).collect(),
        }
    }

    fn key(&self, kind: usize) -> String {
        format!("collections/{}/{}", KINDS[kind], self.keys[kind])
    }

    /// Chooses a command, and applies it to the model. It never empties a collection.
    fn change(&mut self, kind: usize, rng: &mut Rng) {
        self.changes += 1;
        let (key, new, choice) = (self.key(kind), format!("new{}", self.changes), rng.u8(..5));
        let len = [self.list.len(), self.sorted_set.len(), self.hash.len()][kind];
        let (at, removed) = (rng.usize(..len), rng.usize(..len.div_ceil(8)));
        let command = match (kind, choice) {
            (_, 0) => {
                self.keys[kind] = (self.keys[kind] + rng.u8(1..3)) % 3;
                format!("RENAME {key} {}", self.key(kind))
            }
            (0, 1) if len > 1 => format!("LREM {key} 1 {}", self.list.remove(at)),
            (0, 2) => {
                self.list = self.list[removed..len - removed / 2].to_vec();
                format!("LTRIM {key} {removed} -{}", removed / 2 + 1)
            }
            (0, _) => {
                let at = if choice == 3 { at } else { 0 };
                self.list.insert(at, new.clone());
                format!("LINSERT {key} BEFORE {} {new}", self.list[at + 1])
            }
            (1, 1 | 2) if len > 1 => {
                let scores = Vec::from_iter(self.sorted_set.keys().copied().skip(at).take(removed + 1));
                self.sorted_set.retain(|score, _| !scores.contains(score));
                format!("ZREMRANGEBYRANK {key} {at} {}", at + removed)
            }
            (1, _) => {
                // The member may have been removed, and its rows may not be deleted yet.
                let number = rng.u32(..FIRST_LEN);
                let (score, member) = (number * 1000 + rng.u32(..2), format!("first{number}"));
                self.sorted_set.retain(|_, other| *other != member);
                self.sorted_set.insert(score, member.clone());
                format!("ZADD {key} {score} {member}")
            }
            (_, 1) if len > 1 => {
                let field = self.hash.keys().nth(at).cloned().unwrap_or_default();
                self.hash.remove(&field);
                format!("HDEL {key} {field}")
            }
            _ => {
                let field = format!("first{}", rng.u32(..FIRST_LEN));
                self.hash.insert(field.clone(), new.clone());
                format!("HSET {key} {field} {new}")
            }
        };
        self.pending = Some(command.split(' ').map(str::to_owned).collect());
    }

    fn apply(&mut self, redis: &mut Redis) -> Outcome<()> {
        let Some(command) = &self.pending else { return Ok(()) };
        let script = ["EVAL", ONCE, "1", COUNTER, &self.changes.to_string()].map(str::to_owned);
        if let Reply::Error(error) = redis.call(&[&script[..], command].concat())? {
            violation(format_args!("{command:?} has failed: {error}"));
        }
        self.pending = None;
        Ok(())
    }

    fn compare(&self, redis: &mut Redis, kind: usize, rng: &mut Rng) -> Outcome<()> {
        let (key, member) = (self.key(kind), format!("first{}", rng.u32(..FIRST_LEN)));
        let (at, rank) = (rng.usize(..self.list.len()), self.sorted_set.values().position(|it| *it == member));
        let list = |items: Vec<&String>| Reply::List(items.into_iter().map(Reply::text).collect());
        let reads = match kind {
            0 => [
                (format!("LRANGE {key} 0 -1"), list(self.list.iter().collect())),
                (format!("LINDEX {key} {at}"), Reply::text(&self.list[at])),
            ],
            1 => [
                (format!("ZRANGE {key} 0 -1"), list(self.sorted_set.values().collect())),
                (format!("ZRANK {key} {member}"), rank.map_or(Reply::Nil, |rank| Reply::Int(rank as i64))),
            ],
            _ => [
                (format!("HVALS {key}"), list(self.hash.values().collect())),
                (format!("HGET {key} {member}"), Reply::optional(self.hash.get(&member))),
            ],
        };
        for (command, expected) in reads {
            let reply = redis.call(&Vec::from_iter(command.split(' ')))?;
            count("collections compared");
            if reply != expected {
                violation(format_args!("{command} has returned {reply:?}, not {expected:?}"));
            }
        }
        Ok(())
    }
}
