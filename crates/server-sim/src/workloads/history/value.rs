//! The part of the [model](super::model) that concerns a single key of a known type.

use std::collections::BTreeMap;

use super::{
    model::LONG_TTL,
    runs::{compress, expand},
};
use crate::clients::Reply;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    #[default]
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl Kind {
    /// Returns the type that a command expects.
    pub(super) fn of(command: &str) -> Kind {
        match command.as_bytes() {
            b"SADD" | b"SREM" | b"SMEMBERS" | b"SCARD" => Kind::Set,
            [b'H', ..] => Kind::Hash,
            [b'L' | b'R', ..] => Kind::List,
            [b'Z', ..] => Kind::SortedSet,
            [b'X', ..] => Kind::Stream,
            _ => Kind::String,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Expiry {
    #[default]
    Never,
    Soon,
    /// After the seed has ended.
    Late,
    Lease(u64),
}

impl Expiry {
    pub(super) fn after(millis: u64) -> Expiry {
        if millis < LONG_TTL { Expiry::Soon } else { Expiry::Late }
    }
}

/// A key's value. Each type uses only some fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Value {
    pub(super) kind: Kind,
    pub(super) expiry: Expiry,
    /// The expiry of the hash field `f0`, which is the only field that gets one.
    pub(super) field_expiry: Expiry,
    /// A string's value, or the elements of a list or stream.
    items: Vec<String>,
    /// The fields of a hash, or the members of a set or sorted set with their scores.
    pub(super) members: BTreeMap<String, String>,
    /// The number of entries that were trimmed from a stream.
    trimmed: usize,
    /// The sequence number of the last entry that the consumer group has delivered, if it exists.
    delivered: Option<usize>,
}

pub(super) fn list<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Reply {
    Reply::List(items.into_iter().map(Reply::text).collect())
}

pub(super) fn int(count: usize) -> Reply {
    Reply::Int(count as i64)
}

pub(super) fn ok() -> Reply {
    Reply::text("OK")
}

pub(super) fn error(text: &str) -> Reply {
    Reply::Error(text.to_owned())
}

/// Treats a missing value as 0.
fn number(text: Option<impl AsRef<str>>) -> usize {
    text.map_or(0, |text| text.as_ref().parse().expect("a number"))
}

impl Value {
    pub(super) fn new(kind: Kind) -> Value {
        Value { kind, ..Value::default() }
    }

    pub(super) fn string(text: &str, expiry: Expiry) -> Value {
        Value { items: vec![text.to_owned()], expiry, ..Value::default() }
    }

    pub(super) fn exists(&self) -> bool {
        !self.items.is_empty() || !self.members.is_empty() || self.trimmed > 0 || self.delivered.is_some()
    }

    pub(super) fn text(&self) -> &str {
        self.items.first().map_or("", String::as_str)
    }

    fn ranking(&self) -> Vec<[&String; 2]> {
        let mut ranking: Vec<[&String; 2]> = self.members.iter().map(<[_; 2]>::from).collect();
        ranking.sort_by_key(|[_, score]| number(Some(score)));
        ranking
    }

    fn entry(&self, at: usize) -> Reply {
        Reply::List(vec![Reply::text(format!("0-{}", self.trimmed + at + 1)), list(["v", &self.items[at]])])
    }

    /// Returns `None` if the command is a write.
    pub(super) fn read(&self, command: &[&str]) -> Option<Reply> {
        Some(match *command {
            ["IF", _, value] => int((self.items == [value]).into()),
            ["GET", _] => Reply::optional(self.items.first()),
            ["STRLEN", _] => int(expand(self.text()).len()),
            ["HGET" | "ZSCORE", _, member] => Reply::optional(self.members.get(member)),
            ["HLEN" | "SCARD" | "ZCARD", _] => int(self.members.len()),
            ["HGETALL", _] => list(self.members.iter().flat_map(<[_; 2]>::from)),
            ["SMEMBERS", _] => list(self.members.keys()),
            ["LRANGE", _, "0", "-1"] => list(&self.items),
            ["LINDEX", _, at] => Reply::optional(self.items.get(number(Some(at)))),
            ["LLEN" | "XLEN", _] => int(self.items.len()),
            ["ZRANGE", _, "0", "-1", "WITHSCORES"] => list(self.ranking().concat()),
            ["ZRANK", _, member] => self.ranking().iter().position(|it| it[0] == member).map_or(Reply::Nil, int),
            ["XRANGE", _, "-", "+"] => Reply::List((0..self.items.len()).map(|at| self.entry(at)).collect()),
            _ => return None,
        })
    }

    pub(super) fn write(&mut self, command: &[&str]) -> Reply {
        let reply = match self.kind {
            Kind::String => self.write_string(command),
            Kind::Hash | Kind::Set | Kind::SortedSet => self.write_members(command),
            Kind::List => self.write_list(command),
            Kind::Stream => self.write_stream(command),
        };
        reply.unwrap_or_else(|| panic!("the model lacks {command:?}"))
    }

    fn write_string(&mut self, command: &[&str]) -> Option<Reply> {
        let mut bytes = expand(self.text()).into_bytes();
        let (start, new) = match *command {
            ["APPEND", _, new] => (bytes.len(), expand(new)),
            ["SETRANGE", _, start, new] => (number(Some(start)), expand(new)),
            ["INCR", _] => {
                self.items = vec![(number(self.items.first()) + 1).to_string()];
                return Some(int(number(self.items.first())));
            }
            _ => return None,
        };
        bytes.resize(bytes.len().max(start + new.len()), 0);
        bytes[start..start + new.len()].copy_from_slice(new.as_bytes());
        self.items = vec![compress(&bytes)];
        Some(int(bytes.len()))
    }

    /// Sets or removes members, and with them their expiry. Returns the number that were added or removed.
    fn change<'a>(&mut self, changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> Reply {
        let len = self.members.len();
        for (member, value) in changes {
            self.members.remove(member);
            self.members.extend(value.map(|value| (member.to_owned(), value.to_owned())));
            if member == "f0" {
                self.field_expiry = Expiry::Never;
            }
        }
        int(len.abs_diff(self.members.len()))
    }

    /// Removes the members that pass a test of their rank and score, and returns them with their scores.
    fn remove_ranked(&mut self, test: impl Fn(usize, usize) -> bool) -> Vec<String> {
        let ranking = self.ranking().into_iter().enumerate();
        let chosen = ranking.filter(|(rank, [_, score])| test(*rank, number(Some(score))));
        let removed: Vec<String> = chosen.flat_map(|(_, pair)| pair).cloned().collect();
        self.change(removed.chunks(2).map(|pair| (&*pair[0], None)));
        removed
    }

    fn write_members(&mut self, command: &[&str]) -> Option<Reply> {
        let field_reply = |code| Reply::List(vec![Reply::Int(code)]);
        Some(match *command {
            ["HSET", _, ref pairs @ ..] => self.change(pairs.chunks(2).map(|pair| (pair[0], Some(pair[1])))),
            ["ZADD", _, ref pairs @ ..] => self.change(pairs.chunks(2).map(|pair| (pair[1], Some(pair[0])))),
            ["SADD", _, ref members @ ..] => self.change(members.iter().map(|member| (*member, Some("")))),
            ["HDEL" | "SREM" | "ZREM", _, ref members @ ..] => self.change(members.iter().map(|it| (*it, None))),
            [name @ "HINCRBY", _, member, "1"] | [name @ "ZINCRBY", _, "1", member] => {
                let sum = number(self.members.get(member)) + 1;
                self.members.insert(member.to_owned(), sum.to_string());
                if name == "HINCRBY" { int(sum) } else { Reply::text(sum.to_string()) }
            }
            ["HPEXPIRE" | "HPERSIST", .., "f0"] if !self.members.contains_key("f0") => field_reply(-2),
            ["HPERSIST", .., "f0"] if self.field_expiry == Expiry::Never => field_reply(-1),
            ["HPERSIST", .., "f0"] => (self.field_expiry = Expiry::Never, field_reply(1)).1,
            ["HPEXPIRE", _, ttl, .., "f0"] => (self.field_expiry = Expiry::after(ttl.parse().ok()?), field_reply(1)).1,
            ["ZPOPMIN", _] => list(self.remove_ranked(|rank, _| rank == 0)),
            ["ZREMRANGEBYSCORE", _, "0", max] => {
                int(self.remove_ranked(|_, score| score <= number(Some(max))).len() / 2)
            }
            ["ZREMRANGEBYRANK", _, "1", last] => {
                int(self.remove_ranked(|rank, _| (1..=number(Some(last))).contains(&rank)).len() / 2)
            }
            _ => return None,
        })
    }

    fn write_list(&mut self, command: &[&str]) -> Option<Reply> {
        let items = &mut self.items;
        Some(match *command {
            ["RPUSH", _, ref new @ ..] => (items.extend(new.iter().copied().map(str::to_owned)), int(items.len())).1,
            ["LPUSH", _, item] => (items.insert(0, item.to_owned()), int(items.len())).1,
            ["LPOP", _] => Reply::optional((!items.is_empty()).then(|| items.remove(0))),
            ["RPOP", _] => Reply::optional(items.pop()),
            ["LTRIM", _, first, "-1"] => (items.drain(..number(Some(first)).min(items.len())), ok()).1,
            ["LTRIM", _, "0", last] => (items.truncate(number(Some(last)) + 1), ok()).1,
            ["LREM", _, "0", item] => int(items.extract_if(.., |it| it == item).count()),
            ["LSET", ..] if items.is_empty() => error("ERR no such key"),
            ["LSET", _, "0", item] => (items[0] = item.to_owned(), ok()).1,
            ["LINSERT", ..] if items.is_empty() => int(0),
            ["LINSERT", _, "BEFORE", pivot, item] => match items.iter().position(|it| it == pivot) {
                Some(at) => (items.insert(at, item.to_owned()), int(items.len())).1,
                None => Reply::Int(-1),
            },
            _ => return None,
        })
    }

    /// Returns the number of entries removed.
    fn trim(&mut self, len_max: &str) -> usize {
        let removed = self.items.len().saturating_sub(number(Some(len_max)));
        self.items.drain(..removed);
        self.trimmed += removed;
        removed
    }

    fn write_stream(&mut self, command: &[&str]) -> Option<Reply> {
        Some(match *command {
            ["XADD", _, ref options @ .., "0-*", "v", item] => {
                self.items.push(item.to_owned());
                options.last().map(|len_max| self.trim(len_max));
                Reply::text(format!("0-{}", self.trimmed + self.items.len()))
            }
            ["XTRIM", _, "MAXLEN", len_max] => int(self.trim(len_max)),
            ["XGROUP", ..] if self.delivered.is_some() => error("BUSYGROUP"),
            ["XGROUP", ..] => (self.delivered = Some(0), ok()).1,
            ["XREADGROUP", .., key, ">"] => match self.delivered.map(|last| last.saturating_sub(self.trimmed)) {
                None => error("NOGROUP"),
                Some(next) if next == self.items.len() => Reply::Nil,
                Some(next) => {
                    self.delivered = Some(self.trimmed + next + 1);
                    Reply::List(vec![Reply::List(vec![Reply::text(key), Reply::List(vec![self.entry(next)])])])
                }
            },
            _ => return None,
        })
    }
}
