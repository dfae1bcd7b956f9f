//! Sends the history's commands through each API, and converts the responses to the model's replies.

use coracle::level::{Step, StepResult, Transaction};
use coracle_etcd::pb::{self, compare, request_op::Request, response_op::Response};

use super::model::Command;
use crate::{
    clients::{Etcd, Outcome, Redis, Reply},
    workloads::{Client, label, padded},
};

/// Runs the commands in its arguments. Each is preceded by its length.
const SCRIPT: &str = "local replies, at = {}, 1 \
    while at <= #ARGV do \
        local len = tonumber(ARGV[at]) \
        replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + len)) \
        at = at + len + 1 \
    end \
    return replies";

/// Returns an argument as it is sent. A value such as `7+2000` stands for that many bytes.
fn expand(argument: &str) -> String {
    padded(argument, argument.split_once('+').and_then(|(_, len)| len.parse().ok()).unwrap_or(0))
}

pub(super) fn expanded(command: &Command) -> Command {
    command.iter().map(|argument| expand(argument)).collect()
}

/// Removes padding, and sorts what has no order.
pub(super) fn normalized(command: &Command, reply: Reply) -> Reply {
    match reply {
        Reply::Text(text) => Reply::Text(label(text)),
        Reply::List(items) => {
            let mut items: Vec<_> = items.into_iter().map(|item| normalized(command, item)).collect();
            if ["KEYS", "HKEYS", "SMEMBERS"].contains(&&*command[0]) {
                items.sort();
            }
            Reply::List(items)
        }
        other => other,
    }
}

/// Returns the commands that run `commands` atomically: as they are, as a script, or as a transaction.
pub(super) fn wrapped(commands: &[Command], is_script: bool) -> Vec<Command> {
    let (words, expanded) =
        (|words: &[&str]| words.iter().map(|it| it.to_string()).collect(), commands.iter().map(expanded));
    match commands {
        [_] => expanded.collect(),
        _ if is_script => {
            let arguments = expanded.flat_map(|command| [command.len().to_string()].into_iter().chain(command));
            vec![["EVAL", SCRIPT, "0"].map(str::to_owned).into_iter().chain(arguments).collect()]
        }
        _ => [words(&["MULTI"])].into_iter().chain(expanded).chain([words(&["EXEC"])]).collect(),
    }
}

/// Receives the replies to `sent` commands from [`wrapped`].
pub(super) fn receive(redis: &mut Redis, commands: &[Command], sent: usize) -> Outcome<Vec<Reply>> {
    (1..sent).for_each(|_| drop(redis.receive()));
    match (commands, redis.receive()?) {
        ([command], reply) => Ok(vec![normalized(command, reply)]),
        (_, Reply::List(replies)) => {
            Ok(commands.iter().zip(replies).map(|(it, reply)| normalized(it, reply)).collect())
        }
        (_, other) => Ok(vec![other]),
    }
}

/// Runs `GET`, `SET` and `INCR` commands in one native transaction, optionally after an `IF`.
pub(super) fn native(client: &mut Client, commands: &[Command]) -> Outcome<Vec<Reply>> {
    if let [command] = commands {
        return client.native(async |db| match (&*command[0], &command[1]) {
            ("GET", key) => db.get(key).await.map(|value| vec![Reply::optional(value.map(label))]),
            ("SET", key) => db.put(key, expand(&command[2])).await.map(|_| vec![Reply::text("OK")]),
            (_, key) => db.increment(key, 1).await.map(|sum| vec![Reply::Int(sum)]),
        });
    }
    let (mut transaction, mut replies) = (Transaction::default(), Vec::new());
    for command in commands {
        let (key, value) = (command[1].clone().into(), command.last().map(|it| expand(it)).unwrap_or_default());
        match &*command[0] {
            "IF" => transaction.conditions.push(coracle::level::Condition::ValueIs(key, value.into())),
            "GET" => transaction.then.push(Step::Get(key)),
            "SET" => transaction.then.push(Step::put(key, value)),
            _ => transaction.then.push(Step::Increment(key, 1)),
        }
    }
    let has_condition = !transaction.conditions.is_empty();
    let outcome = client.native(async |db| db.transact(transaction).await)?;
    replies.extend(has_condition.then_some(Reply::Int(outcome.succeeded().into())));
    replies.extend(outcome.results.into_iter().map(|result| match result {
        StepResult::Value(value) => Reply::optional(value.map(|it| label(it.value))),
        StepResult::Integer(sum) => Reply::Int(sum),
        _ => Reply::text("OK"),
    }));
    Ok(replies)
}

/// Runs `GET`, `SET` and `DEL` commands in one etcd transaction, optionally after an `IF`.
pub(super) fn etcd(etcd: &Etcd, commands: &[Command]) -> Outcome<Vec<Reply>> {
    let value = |range: pb::RangeResponse| Reply::optional(range.kvs.first().map(|kv| label(&kv.value)));
    let mut txn = pb::TxnRequest::default();
    for command in commands {
        let (key, bytes) = (command[1].clone().into(), command.last().map(|it| expand(it)).unwrap_or_default());
        let request = match (&*command[0], commands.len()) {
            ("GET", 1) => return Ok(vec![value(etcd.range(pb::RangeRequest { key, ..Default::default() })?)]),
            ("SET", 1) => return etcd.put(&command[1], &bytes, 0).map(|_| vec![Reply::text("OK")]),
            ("GET", _) => Request::RequestRange(pb::RangeRequest { key, ..Default::default() }),
            ("SET", _) => Request::RequestPut(pb::PutRequest { key, value: bytes.into(), ..Default::default() }),
            ("DEL", _) => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
            _ => {
                let (target, target_union) =
                    (compare::CompareTarget::Value.into(), Some(compare::TargetUnion::Value(bytes.into())));
                txn.compare.push(pb::Compare { key, target, target_union, ..Default::default() });
                continue;
            }
        };
        txn.success.push(pb::RequestOp { request: Some(request) });
    }
    let (has_condition, response) = (!txn.compare.is_empty(), etcd.txn(txn)?);
    let replies = response.responses.into_iter().map(|it| match it.response {
        Some(Response::ResponseRange(range)) => value(range),
        Some(Response::ResponseDeleteRange(deletion)) => Reply::Int(deletion.deleted),
        _ => Reply::text("OK"),
    });
    Ok(has_condition.then_some(Reply::Int(response.succeeded.into())).into_iter().chain(replies).collect())
}
