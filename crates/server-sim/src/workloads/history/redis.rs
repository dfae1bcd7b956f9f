//! Sends the history's commands to a Redis port, and converts the replies to the model's.

use super::{
    model::Command,
    runs::{compress, expand},
};
use crate::clients::{Outcome, Redis, Reply};

/// Runs the commands in its arguments. Each is preceded by its length.
const SCRIPT: &str = "local replies, at = {}, 1 \
    while at <= #ARGV do \
        local len = tonumber(ARGV[at]) \
        replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, at + len)) \
        at = at + len + 1 \
    end \
    return replies";

/// Shortens long values, sorts what has no order, and replaces a remaining TTL with 0.
pub(super) fn normalized(command: &Command, reply: Reply) -> Reply {
    match reply {
        Reply::Text(text) => Reply::Text(compress(text)),
        Reply::Int(ttl) if command[0] == "PTTL" => Reply::Int(ttl.min(0)),
        Reply::List(items) => {
            let mut items: Vec<_> = items.into_iter().map(|item| normalized(command, item)).collect();
            match &*command[0] {
                "KEYS" | "SMEMBERS" => items.sort(),
                "HGETALL" => items.as_chunks_mut::<2>().0.sort(),
                _ => {}
            }
            Reply::List(items)
        }
        other => other,
    }
}

/// Returns the commands that run `commands` atomically: as they are, as a script, or as a transaction.
pub(super) fn wrapped(commands: &[Command], is_script: bool) -> Vec<Command> {
    let expanded = commands.iter().map(|command| command.iter().map(|word| expand(word)).collect::<Command>());
    match commands {
        [_] => expanded.collect(),
        _ if is_script => {
            let arguments = expanded.flat_map(|command| [command.len().to_string()].into_iter().chain(command));
            vec![["EVAL", SCRIPT, "0"].map(str::to_owned).into_iter().chain(arguments).collect()]
        }
        _ => [vec!["MULTI".to_owned()]].into_iter().chain(expanded).chain([vec!["EXEC".to_owned()]]).collect(),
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
