//! The sequential specification of the history's commands. It shares no code with the product.
//!
//! Requests to all APIs are written as Redis commands, with these additions:
//!
//! | Command | Meaning |
//! |---|---|
//! | `IF key value` | Ends the transaction unless the key has this value |
//! | `RANGE prefix`, `COUNT prefix`, `CLEAR prefix` | Reads, counts or deletes a range |
//! | `GRANT id`, `REVOKE id`, `LEASED id` | Creates a lease, revokes it, or lists its keys |
//! | `ATTACH key value id` | Sets a key with a lease |
//!
//! The model has no clock. A long TTL never ends, and a short one may end between any two transactions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use coracle_sim::linearizability::Model;

use super::value::{Expiry, Kind, Value, error, int, list, ok};
use crate::clients::Reply;

/// A TTL in milliseconds that outlasts any seed.
pub(super) const LONG_TTL: u64 = 100_000_000;

pub(super) type Command = Vec<String>;

/// Returns the ID of one of a family's two leases. It is far above the revisions, which other leases use as their IDs.
pub(super) fn lease_id(family: usize, is_short: bool) -> u64 {
    (1 << 40) + 2 * family as u64 + u64::from(is_short)
}

/// Returns a lease's TTL in milliseconds.
pub(super) fn lease_ttl(id: u64) -> u64 {
    if id % 2 == 1 { 1000 } else { LONG_TTL }
}

/// Commands that take effect together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub(super) commands: Vec<Command>,
    /// An earlier read of a watched key, whose reply must still be the same.
    pub(super) watched: Option<(Command, Reply)>,
    /// Its predecessor in a pipeline.
    pub(super) after: Option<u64>,
    /// Its number, if it has a successor in a pipeline.
    pub(super) number: Option<u64>,
}

pub(super) fn is_read(commands: &[Command]) -> bool {
    #[rustfmt::skip]
    const READS: [&str; 23] = [
        "IF", "RANGE", "COUNT", "LEASED", "EXISTS", "KEYS", "PTTL", "GET", "STRLEN", "HGET", "HLEN", "HGETALL", "LRANGE",
        "LINDEX", "LLEN", "SMEMBERS", "SCARD", "ZRANGE", "ZSCORE", "ZRANK", "ZCARD", "XRANGE", "XLEN",
    ];
    commands.iter().all(|command| READS.contains(&&*command[0]))
}

/// A family's keys and leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Content {
    keys: BTreeMap<Arc<str>, Arc<Value>>,
    leases: BTreeSet<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// The contents that fit the replies so far. They differ in what has expired, and when.
    contents: Vec<Content>,
    /// The pipelined transactions whose successors may come next.
    released: BTreeSet<u64>,
}

pub(super) struct Store {
    pub(super) has_short_ttls: bool,
}

impl Model for Store {
    type Key = ();
    type State = State;
    type Input = Transaction;
    type Output = Vec<Reply>;

    fn key(&self, _: &Transaction) {}

    fn initial(&self, (): &()) -> State {
        State { contents: vec![Content::default()], released: BTreeSet::new() }
    }

    fn step(&self, state: &State, input: &Transaction, output: Option<&Vec<Reply>>) -> Option<State> {
        let mut released = state.released.clone();
        input.after.is_none_or(|after| released.remove(&after)).then_some(())?;
        released.extend(input.number);
        let mut before = state.contents.clone();
        let mut visited = 0;
        while let Some(content) = before.get(visited).filter(|_| self.has_short_ttls) {
            content.after_one_expiry().into_iter().for_each(|content| add(&mut before, content));
            visited += 1;
        }
        let mut contents = Vec::new();
        for mut content in before {
            if content.run(input, output, self.has_short_ttls) {
                add(&mut contents, content);
            }
        }
        (!contents.is_empty()).then_some(State { contents, released })
    }

    fn is_read(&self, input: &Transaction, _: Option<&Vec<Reply>>) -> bool {
        // A read that finds a key expired rules out the contents that still have it.
        !self.has_short_ttls && input.after.is_none() && input.number.is_none() && is_read(&input.commands)
    }
}

fn add(contents: &mut Vec<Content>, content: Content) {
    if !contents.contains(&content) {
        contents.push(content);
    }
}

fn words(command: &Command) -> Vec<&str> {
    command.iter().map(String::as_str).collect()
}

impl Content {
    /// Returns the results of each expiry that may happen next.
    fn after_one_expiry(&self) -> Vec<Content> {
        let changed = |command: &[&str]| {
            let mut content = self.clone();
            content.execute(command);
            content
        };
        let short_leases = self.leases.iter().filter(|id| lease_ttl(**id) < LONG_TTL);
        let mut contents: Vec<Content> = short_leases.map(|id| changed(&["REVOKE", &id.to_string()])).collect();
        for (key, value) in &self.keys {
            contents.extend((value.expiry == Expiry::Soon).then(|| changed(&["DEL", key])));
            contents.extend((value.field_expiry == Expiry::Soon).then(|| changed(&["HDEL", key, "f0"])));
        }
        contents
    }

    /// Executes a transaction. Returns whether it can have these replies.
    fn run(&mut self, transaction: &Transaction, replies: Option<&Vec<Reply>>, has_short_ttls: bool) -> bool {
        if transaction.watched.as_ref().is_some_and(|(read, reply)| self.execute(&words(read)) != *reply) {
            return false;
        }
        let mut executed = 0;
        for command in &transaction.commands {
            let reply = self.execute(&words(command));
            // A range delete also counts the keys that have expired but are not deleted yet.
            let is_exact = !has_short_ttls || command[0] != "CLEAR";
            if is_exact && replies.is_some_and(|replies| replies.get(executed) != Some(&reply)) {
                return false;
            }
            executed += 1;
            if command[0] == "IF" && reply == Reply::Int(0) {
                break;
            }
        }
        replies.is_none_or(|replies| replies.len() == executed)
    }

    fn range(&self, prefix: &str) -> impl Iterator<Item = (&Arc<str>, &Arc<Value>)> {
        self.keys.iter().filter(move |(key, _)| key.starts_with(prefix))
    }

    fn expiry(&self, key: &str) -> Option<Expiry> {
        self.keys.get(key).map(|value| value.expiry)
    }

    fn set(&mut self, key: &str, text: &str, expiry: Expiry) -> Reply {
        self.keys.insert(key.into(), Arc::new(Value::string(text, expiry)));
        ok()
    }

    /// Returns whether the key exists.
    fn set_expiry(&mut self, key: &str, expiry: Expiry) -> bool {
        self.keys.get_mut(key).map(|value| Arc::make_mut(value).expiry = expiry).is_some()
    }

    /// Returns whether the source exists. A copy has the deadline of the source's lease, but not the lease.
    fn copy(&mut self, from: &str, to: &str) -> bool {
        let Some(value) = self.keys.get(from).cloned() else { return false };
        let expiry = if let Expiry::Lease(id) = value.expiry { Expiry::after(lease_ttl(id)) } else { value.expiry };
        self.keys.insert(to.into(), value);
        self.set_expiry(to, expiry)
    }

    fn execute(&mut self, command: &[&str]) -> Reply {
        let number = |word: &str| word.parse::<u64>().expect("a number");
        match *command {
            ["KEYS", _] => list(self.keys.keys().map(|key| key.as_bytes())),
            ["RANGE", prefix] => list(self.range(prefix).flat_map(|(key, value)| [&**key, value.text()])),
            ["COUNT", prefix] => int(self.range(prefix).count()),
            ["CLEAR", prefix] => {
                let count = self.range(prefix).count();
                self.keys.retain(|key, _| !key.starts_with(prefix));
                int(count)
            }
            ["EXISTS", key] => int(self.keys.contains_key(key).into()),
            ["DEL", key] => int(self.keys.remove(key).iter().count()),
            ["COPY", from, to, "REPLACE"] => int(self.copy(from, to).into()),
            ["RENAME", from, to] if self.copy(from, to) => (self.keys.remove(from), ok()).1,
            ["RENAME", ..] => error("ERR no such key"),
            ["PTTL", key] => Reply::Int(self.expiry(key).map_or(-2, |expiry| -i64::from(expiry == Expiry::Never))),
            ["PEXPIRE", key, ttl] => int(self.set_expiry(key, Expiry::after(number(ttl))).into()),
            ["PERSIST", key] if self.expiry(key) == Some(Expiry::Never) => int(0),
            ["PERSIST", key] => int(self.set_expiry(key, Expiry::Never).into()),
            ["SET", key, _, option @ ("NX" | "XX")] if self.keys.contains_key(key) == (option == "NX") => Reply::Nil,
            ["SET", key, text, "KEEPTTL"] => self.set(key, text, self.expiry(key).unwrap_or_default()),
            ["SET", key, text, ..] => self.set(key, text, Expiry::Never),
            ["PSETEX", key, ttl, text] => self.set(key, text, Expiry::after(number(ttl))),
            ["MSET", ref pairs @ ..] => pairs.chunks(2).fold(ok(), |_, pair| self.set(pair[0], pair[1], Expiry::Never)),
            ["GETSET", key, text] => (self.execute(&["GET", key]), self.set(key, text, Expiry::Never)).0,
            ["GETDEL", key] => (self.execute(&["GET", key]), self.keys.remove(key)).0,
            ["GRANT", id] => int(self.leases.insert(number(id)).into()),
            ["ATTACH" | "LEASED", .., id] if !self.leases.contains(&number(id)) => Reply::Nil,
            ["ATTACH", key, text, id] => self.set(key, text, Expiry::Lease(number(id))),
            ["LEASED", id] => {
                let leased = self.keys.iter().filter(|(_, value)| value.expiry == Expiry::Lease(number(id)));
                list(leased.map(|(key, _)| key.as_bytes()))
            }
            ["REVOKE", id] => {
                self.keys.retain(|_, value| value.expiry != Expiry::Lease(number(id)));
                self.leases.remove(&number(id));
                ok()
            }
            ["LMOVE", from, to, "LEFT", "RIGHT"] => self.move_element(from, to),
            ["SUNIONSTORE", to, one, other] => self.store_union(to, [one, other]),
            ["XGROUP", _, key, ..] | ["XREADGROUP", .., key, _] | [_, key, ..] => self.execute_on(key, command),
            _ => panic!("the model lacks {command:?}"),
        }
    }

    fn execute_on(&mut self, key: &str, command: &[&str]) -> Reply {
        let kind = Kind::of(command[0]);
        let (key, mut value) = self.keys.remove_entry(key).unwrap_or_else(|| (key.into(), Value::new(kind).into()));
        let reply = match value.kind == kind {
            true => value.read(command).unwrap_or_else(|| Arc::make_mut(&mut value).write(command)),
            false => error("WRONGTYPE"),
        };
        if value.exists() {
            self.keys.insert(key, value);
        }
        reply
    }

    fn move_element(&mut self, from: &str, to: &str) -> Reply {
        if self.keys.contains_key(from) && self.keys.get(to).is_some_and(|value| value.kind != Kind::List) {
            return error("WRONGTYPE");
        }
        let moved = self.execute(&["LPOP", from]);
        if let Reply::Text(item) = &moved {
            self.execute(&["RPUSH", to, item]);
        }
        moved
    }

    fn store_union(&mut self, to: &str, sources: [&str; 2]) -> Reply {
        let mut union = Value::new(Kind::Set);
        for source in sources.into_iter().filter_map(|key| self.keys.get(key)) {
            if source.kind != Kind::Set {
                return error("WRONGTYPE");
            }
            union.members.extend(source.members.clone());
        }
        let len = union.members.len();
        self.keys.remove(to);
        self.keys.extend(union.exists().then(|| (to.into(), union.into())));
        int(len)
    }
}
