//! The sequential specification of the history's commands. It shares no code with the product.
//!
//! Requests to all APIs are written as Redis commands. One command is added: `IF key value` ends a transaction unless
//! the key has this value.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use coracle_sim::linearizability::Model;

use crate::clients::Reply;

pub(super) type Command = Vec<String>;

/// Commands that take effect together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub(super) commands: Vec<Command>,
    /// Its predecessor in a pipeline.
    pub(super) after: Option<u64>,
    /// Its number, if it has a successor in a pipeline.
    pub(super) number: Option<u64>,
}

pub(super) fn is_read(commands: &[Command]) -> bool {
    const READS: [&str; 13] = [
        "IF", "GET", "EXISTS", "KEYS", "HGET", "HLEN", "HKEYS", "LRANGE", "LLEN", "SMEMBERS", "ZRANGE", "XRANGE",
        "XLEN",
    ];
    commands.iter().all(|command| READS.contains(&&*command[0]))
}

/// A key's value. Keys never change their type, so each uses only some fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Value {
    /// A string's value, or the elements of a list or stream.
    items: Vec<String>,
    /// The fields of a hash, or the members of a set or sorted set with their scores.
    members: BTreeMap<String, String>,
    /// The number of stream entries that the consumer group has delivered, if it exists.
    delivered: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    keys: BTreeMap<String, Arc<Value>>,
    /// The pipelined transactions whose successors may come next.
    released: BTreeSet<u64>,
}

pub(super) struct Store;

impl Model for Store {
    type Key = ();
    type State = State;
    type Input = Transaction;
    type Output = Vec<Reply>;

    fn key(&self, _: &Transaction) {}

    fn initial(&self, (): &()) -> State {
        State::default()
    }

    fn step(&self, state: &State, input: &Transaction, output: Option<&Vec<Reply>>) -> Option<State> {
        let (mut state, mut replies) = (state.clone(), Vec::new());
        input.after.is_none_or(|after| state.released.remove(&after)).then_some(())?;
        state.released.extend(input.number);
        for command in &input.commands {
            replies.push(state.execute(&command.iter().map(String::as_str).collect::<Vec<_>>()));
            if command[0] == "IF" && replies.last() == Some(&Reply::Int(0)) {
                break;
            }
        }
        output.is_none_or(|output| *output == replies).then_some(state)
    }

    fn is_read(&self, input: &Transaction, _: Option<&Vec<Reply>>) -> bool {
        input.after.is_none() && input.number.is_none() && is_read(&input.commands)
    }
}

fn list<T: AsRef<[u8]>>(items: impl IntoIterator<Item = T>) -> Reply {
    Reply::List(items.into_iter().map(Reply::text).collect())
}

fn int(count: usize) -> Reply {
    Reply::Int(count as i64)
}

fn number(text: Option<&String>) -> i64 {
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl State {
    fn execute(&mut self, command: &[&str]) -> Reply {
        match *command {
            ["KEYS", _] => list(self.keys.keys()),
            ["EXISTS", key] => int(self.keys.contains_key(key).into()),
            ["DEL", key] => int(self.keys.remove(key).iter().count()),
            ["LMOVE", from, to, "LEFT", "RIGHT"] => {
                let moved = self.execute(&["LPOP", from]);
                if let Reply::Text(item) = &moved {
                    self.execute(&["RPUSH", to, item]);
                }
                moved
            }
            ["XGROUP", _, key, ..] | ["XREADGROUP", .., key, _] | [_, key, ..] => {
                let mut value = self.keys.remove(key).unwrap_or_default();
                let reply = value.read(command).unwrap_or_else(|| Arc::make_mut(&mut value).write(command));
                if *value != Value::default() {
                    self.keys.insert(key.to_owned(), value);
                }
                reply
            }
            _ => panic!("the model lacks {command:?}"),
        }
    }
}

impl Value {
    fn ranking(&self) -> Vec<&String> {
        let mut ranking: Vec<_> = self.members.iter().collect();
        ranking.sort_by_key(|(_, score)| number(Some(score)));
        ranking.into_iter().flat_map(|(member, score)| [member, score]).collect()
    }

    fn entry(&self, at: usize) -> Reply {
        Reply::List(vec![Reply::text(format!("0-{}", at + 1)), list(["v", &self.items[at]])])
    }

    fn read(&self, command: &[&str]) -> Option<Reply> {
        Some(match *command {
            ["IF", _, value] => int((self.items == [value]).into()),
            ["GET", _] => Reply::optional(self.items.first()),
            ["HGET", _, field] => Reply::optional(self.members.get(field)),
            ["HLEN", _] => int(self.members.len()),
            ["HKEYS" | "SMEMBERS", _] => list(self.members.keys()),
            ["LRANGE", _, "0", "-1"] => list(&self.items),
            ["LLEN" | "XLEN", _] => int(self.items.len()),
            ["ZRANGE", _, "0", "-1", "WITHSCORES"] => list(self.ranking()),
            ["XRANGE", _, "-", "+"] => Reply::List((0..self.items.len()).map(|at| self.entry(at)).collect()),
            _ => return None,
        })
    }

    fn write(&mut self, command: &[&str]) -> Reply {
        let Value { items, members, delivered } = self;
        let mut add = |(member, value): (&str, &str)| members.insert(member.to_owned(), value.to_owned()).is_none();
        match *command {
            ["SET", _, value] => (*items = vec![value.to_owned()], Reply::text("OK")).1,
            ["GETSET", _, value] => Reply::optional(std::mem::replace(items, vec![value.to_owned()]).pop()),
            ["INCR", _] => {
                *items = vec![(number(items.first()) + 1).to_string()];
                Reply::Int(number(items.first()))
            }
            ["HSET", _, ref pairs @ ..] => int(pairs.chunks(2).filter(|pair| add((pair[0], pair[1]))).count()),
            ["SADD", _, member] => int(add((member, "")).into()),
            ["ZADD", _, score, member] => int(add((member, score)).into()),
            ["HDEL" | "SREM" | "ZREM", _, member] => int(members.remove(member).iter().count()),
            [name @ "HINCRBY", _, member, "1"] | [name @ "ZINCRBY", _, "1", member] => {
                let sum = number(members.get(member)) + 1;
                members.insert(member.to_owned(), sum.to_string());
                if name == "HINCRBY" { Reply::Int(sum) } else { Reply::text(sum.to_string()) }
            }
            ["ZPOPMIN", _] => {
                let first: Vec<String> = self.ranking().into_iter().take(2).cloned().collect();
                first.first().map(|member| self.members.remove(member));
                list(first)
            }
            ["RPUSH", _, item] => (items.push(item.to_owned()), int(items.len())).1,
            ["LPUSH", _, item] => (items.insert(0, item.to_owned()), int(items.len())).1,
            ["LPOP", _] => Reply::optional((!items.is_empty()).then(|| items.remove(0))),
            ["RPOP", _] => Reply::optional(items.pop()),
            ["XADD", _, "0-*", "v", item] => (items.push(item.to_owned()), Reply::text(format!("0-{}", items.len()))).1,
            ["XGROUP", ..] if delivered.is_some() => Reply::Error("BUSYGROUP".to_owned()),
            ["XGROUP", ..] => (*delivered = Some(0), Reply::text("OK")).1,
            ["XREADGROUP", .., key, ">"] => match *delivered {
                None => Reply::Error("NOGROUP".to_owned()),
                Some(next) if next == items.len() => Reply::Nil,
                Some(next) => {
                    *delivered = Some(next + 1);
                    Reply::List(vec![Reply::List(vec![Reply::text(key), Reply::List(vec![self.entry(next)])])])
                }
            },
            _ => panic!("the model lacks {command:?}"),
        }
    }
}
