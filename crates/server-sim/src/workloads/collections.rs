//! Collections keep their elements through renames, range removals and changes in the middle of a list, while the
//! sweeper moves their rows. They may have been written in an older cluster format.
//!
//! The clients share one sequence of changes. Each is numbered, so that it takes effect once however often and through
//! however many nodes it is sent. A read must fit one of the states that were possible while it ran.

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

pub(super) struct Collections(Mutex<Record>);

struct Record {
    /// The state after each number of changes.
    states: Vec<Model>,
    /// The number of changes that are known to be applied. At most one more exists.
    applied: usize,
}

#[derive(Clone)]
struct Model {
    /// The command that has led to this state.
    command: String,
    /// The number in each type's current key.
    keys: [u8; 3],
    list: Vec<String>,
    /// Members by score.
    sorted_set: BTreeMap<u32, String>,
    hash: BTreeMap<String, String>,
}

/// Writes the initial collections, before the cluster has users.
pub(crate) fn fill(clients: &Clients) {
    let model = Model::new();
    let host = if clients.shape.without_redis == Some(1) { 2 } else { 1 };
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
        Collections(Mutex::new(Record { states: vec![Model::new()], applied: 0 }))
    }
}

impl Workload for Collections {
    fn clients(&self) -> usize {
        3
    }

    fn run(&self, client: &mut Client) {
        while client.think(2) {
            let kind = client.rng.usize(..KINDS.len());
            let mut rng = client.rng.fork();
            if client.rng.u8(..3) > 0 {
                self.add_change(kind, &mut rng);
                client.redis(|redis| self.apply(redis)).ok();
            }
            let is_whole = client.rng.u8(..3) == 0;
            client.redis(|redis| self.compare(redis, kind, is_whole, &mut rng)).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let mut rng = client.rng.fork();
        eventually("the last change is applied", || Ok(client.redis(|redis| self.apply(redis))?));
        let clients = client.clients.clone();
        let db = clients.level(ADMIN, None);
        for prefix in LEFTOVERS {
            eventually("all collections are settled", || -> Result<()> {
                let rows = clients.block_on(db.prefix(prefix).keys().collect_all())?;
                ensure!(rows.is_empty(), "{} rows remain under {prefix}", rows.len());
                Ok(())
            });
        }
        for kind in 0..KINDS.len() {
            eventually("a collection is read", || Ok(client.redis(|redis| self.compare(redis, kind, true, &mut rng))?));
        }
    }
}

impl Collections {
    /// Chooses the next change, unless one is pending.
    fn add_change(&self, kind: usize, rng: &mut Rng) {
        let Record { states, applied } = &mut *self.0.lock();
        if states.len() == *applied + 1 {
            let mut next = states[*applied].clone();
            next.change(kind, format!("new{applied}"), rng);
            states.push(next);
        }
    }

    /// Sends the pending change, if there is one.
    fn apply(&self, redis: &mut Redis) -> Outcome<()> {
        let number = self.0.lock().applied + 1;
        let Some(command) = self.0.lock().states.get(number).map(|state| state.command.clone()) else { return Ok(()) };
        let script = ["EVAL", ONCE, "1", COUNTER, &number.to_string()];
        if let Reply::Error(error) = redis.call(&Vec::from_iter(script.into_iter().chain(command.split(' '))))? {
            violation(format_args!("{command} has failed: {error}"));
        }
        let applied = &mut self.0.lock().applied;
        *applied = number.max(*applied);
        Ok(())
    }

    /// Reads a whole collection, or one element.
    fn compare(&self, redis: &mut Redis, kind: usize, is_whole: bool, rng: &mut Rng) -> Outcome<()> {
        let oldest = self.0.lock().applied;
        let command = self.0.lock().states[oldest].choose_read(kind, is_whole, rng);
        let words = Vec::from_iter(command.split(' '));
        let reply = redis.call(&words)?;
        count("collections compared");
        let expected = Vec::from_iter(self.0.lock().states[oldest..].iter().map(|state| state.read(kind, &words)));
        if !expected.contains(&reply) {
            violation(format_args!("{command} has returned {reply:?}, not one of {expected:?}"));
        }
        Ok(())
    }
}

impl Model {
    fn new() -> Model {
        let numbers = || (0..FIRST_LEN).map(|number| (number * 1000, format!("first{number}")));
        Model {
            command: String::new(),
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
    fn change(&mut self, kind: usize, new: String, rng: &mut Rng) {
        let key = self.key(kind);
        let choice = rng.u8(..5);
        let len = [self.list.len(), self.sorted_set.len(), self.hash.len()][kind];
        let at = rng.usize(..len);
        let removed = rng.usize(..len.div_ceil(8));
        self.command = match (kind, choice) {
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
                let score = number * 1000 + rng.u32(..2);
                let member = format!("first{number}");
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
    }

    fn choose_read(&self, kind: usize, is_whole: bool, rng: &mut Rng) -> String {
        let key = self.key(kind);
        match (kind, is_whole) {
            (0, true) => format!("LRANGE {key} 0 -1"),
            (0, false) => format!("LINDEX {key} {}", rng.usize(..self.list.len())),
            (1, true) => format!("ZRANGE {key} 0 -1"),
            (1, false) => format!("ZRANK {key} first{}", rng.u32(..FIRST_LEN)),
            (_, true) => format!("HVALS {key}"),
            (_, false) => format!("HGET {key} first{}", rng.u32(..FIRST_LEN)),
        }
    }

    fn read(&self, kind: usize, command: &[&str]) -> Reply {
        let exists = command[1] == self.key(kind);
        let list = |items: Vec<&String>| Reply::List(items.into_iter().filter(|_| exists).map(Reply::text).collect());
        match *command {
            ["LRANGE", ..] => list(self.list.iter().collect()),
            ["ZRANGE", ..] => list(self.sorted_set.values().collect()),
            ["HVALS", ..] => list(self.hash.values().collect()),
            ["LINDEX", _, at] if exists => Reply::optional(self.list.get(at.parse::<usize>().expect("an index"))),
            ["ZRANK", _, member] if exists => {
                self.sorted_set.values().position(|it| it == member).map_or(Reply::Nil, |rank| Reply::Int(rank as i64))
            }
            ["HGET", _, field] if exists => Reply::optional(self.hash.get(field)),
            _ => Reply::Nil,
        }
    }
}
