//! Sends the history's commands through the native API, and converts the responses to the model's replies.

use bytes::Bytes;
use coracle::level::{
    Condition, Error, KeyRange, LeaseId, Level, Result, Step, StepResult, Transaction,
    history::{LEASE_EXISTS, RangeQuery},
};

use super::{
    model::{Command, lease_ttl},
    runs::{compress, expand},
    value::{int, list, ok},
};
use crate::{clients::Reply, shape::millis};

/// Runs commands atomically. With `is_optimistic`, the client runs them itself if it can.
pub(super) async fn run(db: &Level, commands: &[Command], is_optimistic: bool) -> Result<Vec<Reply>> {
    if is_optimistic
        && commands.iter().all(|command| ["GET", "RANGE", "SET", "GETSET", "GETDEL"].contains(&&*command[0]))
    {
        return run_optimistically(db, commands).await;
    }
    if let [command] = commands
        && let Some(reply) = run_alone(db, command).await?
    {
        return Ok(vec![reply]);
    }
    let mut transaction = Transaction::default();
    commands.iter().for_each(|command| add(&mut transaction, command));
    let outcome = db.transact(transaction).await?;
    if !outcome.succeeded() {
        return Ok(vec![int(0)]);
    }
    let mut results = outcome.results.into_iter();
    let reply = |command: &Command| match (&*command[0], (command[0] != "IF").then(|| results.next()).flatten()) {
        ("IF", _) => int(1),
        ("GET", Some(StepResult::Value(found))) => value(found.map(|it| it.value)),
        ("GETSET" | "GETDEL", Some(StepResult::Value(found))) => (results.next(), value(found.map(|it| it.value))).1,
        ("COUNT", Some(StepResult::Range(page))) => int(page.count as usize),
        (_, Some(StepResult::Range(page))) => rows(page.records.into_iter().map(|it| (it.key, it.value.value))),
        (_, Some(StepResult::Removed(keys))) => int(keys as usize),
        (_, Some(StepResult::Integer(sum))) => Reply::Int(sum),
        (_, Some(StepResult::Done)) => ok(),
        (_, other) => Reply::Error(format!("{other:?}")),
    };
    Ok(commands.iter().map(reply).collect())
}

pub(super) fn value(found: Option<Bytes>) -> Reply {
    Reply::optional(found.map(compress))
}

pub(super) fn rows(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Reply {
    list(rows.into_iter().flat_map(<[_; 2]>::from).map(compress))
}

fn add(transaction: &mut Transaction, command: &Command) {
    let key = &command[1];
    let last = expand(&command[command.len() - 1]);
    let query = RangeQuery::new(KeyRange::prefix(key));
    let steps = match &*command[0] {
        "IF" => return transaction.conditions.push(Condition::value_is(key, last)),
        "GET" => vec![Step::get(key)],
        "RANGE" => vec![Step::Range(query.into())],
        "COUNT" => vec![Step::Range(RangeQuery { count: true, values: false, ..query }.into())],
        "SET" => vec![Step::put(key, last)],
        "PSETEX" => vec![Step::put_with(key, last, millis(command[2].parse().expect("a TTL")))],
        "GETSET" => vec![Step::get(key), Step::put(key, last)],
        "GETDEL" => vec![Step::get(key), Step::del(key)],
        "DEL" => vec![Step::del(key)],
        "CLEAR" => vec![Step::clear(query.range)],
        "INCR" => vec![Step::increment(key, 1)],
        _ => panic!("the native API lacks {command:?}"),
    };
    transaction.then.extend(steps);
}

/// Returns `None` if the command needs a transaction.
async fn run_alone(db: &Level, command: &Command) -> Result<Option<Reply>> {
    let key = &command[1];
    let id = || LeaseId(command[command.len() - 1].parse().expect("a lease ID"));
    Ok(Some(match &*command[0] {
        "GET" => value(db.get(key).await?),
        "RANGE" => rows(db.prefix(key).collect_all().await?),
        "COUNT" => int(db.count(KeyRange::prefix(key)).await? as usize),
        "SET" => db.put(key, expand(&command[2])).await.map(|_| ok())?,
        "INCR" => Reply::Int(db.increment(key, 1).await?),
        "GRANT" => match db.grant_with_id(id(), millis(lease_ttl(id().0))).await {
            Err(Error::Rejected(reason)) if reason == LEASE_EXISTS => int(0),
            granted => granted.map(|_| int(1))?,
        },
        "ATTACH" => db.put_with(key, expand(&command[2]), id()).await.map(|_| ok())?,
        "REVOKE" => db.lease(id()).await?.ok_or(Error::LeaseExpired(id()))?.revoke().await.map(|_| ok())?,
        "LEASED" => match db.lease(id()).await? {
            Some(lease) => lease.status().await?.map_or(Reply::Nil, |status| list(status.keys)),
            None => Reply::Nil,
        },
        _ => return Ok(None),
    }))
}

async fn run_optimistically(db: &Level, commands: &[Command]) -> Result<Vec<Reply>> {
    db.transaction(|attempt| async move {
        let mut replies = Vec::new();
        for command in commands {
            let key = &command[1];
            replies.push(match &*command[0] {
                "RANGE" => rows(attempt.scan(KeyRange::prefix(key)).await?),
                "SET" => ok(),
                _ => value(attempt.get(key).await?),
            });
            match &*command[0] {
                "SET" | "GETSET" => attempt.put(key, expand(&command[2])),
                "GETDEL" => attempt.del(key),
                _ => {}
            }
        }
        Ok(replies)
    })
    .await
}
