//! Encodes a batch of requests as a transaction, and interprets its replies.

use std::mem;

use bytes::Bytes;
use coracle::level::procedure::CollectionHead;
use redis::Value;

use super::connection::{Connection, Request, encode, error_text, select};
use crate::common::exit::{Code, Failure, Outcome};

/// Commands that a target accepts if the source did, unless it rejects their whole transaction.
const PLAIN_COMMANDS: &str = "decr decrby del geoadd getdel getset hdel hincrby hmset hpersist hpexpireat hset hsetnx \
    incr incrby linsert lmove lpop lpush lpushx lrem lset ltrim mset msetnx persist pexpireat pfadd rename rpop \
    rpoplpush rpush rpushx sadd sdiffstore set setnx sinterstore smove srem sunionstore unlink xack xdel xsetid zadd \
    zincrby zpopmax zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore";
/// A cluster's limit for the names of consumers and their groups.
const NAME_BYTES_MAX: usize = 16 << 10;

/// The result of sending a batch once.
pub(super) enum Attempt {
    /// The batch was applied, with one reply per request.
    Applied(Vec<Value>),
    /// The batch had no effect, because of this error reply.
    Refused(String),
    /// The batch may have been applied, or may still be.
    Unknown(Failure),
}

/// The replies that a batch awaits.
pub(super) struct Pending {
    /// For each command, whether it is a request rather than an inserted `SELECT`.
    is_request: Vec<bool>,
}

/// Encodes requests, each with its database. There must be at least one, and a single request needs no transaction.
pub(super) fn encode_batch(requests: &[(u64, &Request)]) -> (Vec<u8>, Pending) {
    let mut selected = requests[0].0;
    let mut out = encode(&select(selected));
    let mut is_request = Vec::new();
    if requests.len() > 1 {
        out.extend(encode(&request!["MULTI"]));
    }
    for &(database, request) in requests {
        if mem::replace(&mut selected, database) != database {
            out.extend(encode(&select(database)));
            is_request.push(false);
        }
        out.extend(encode(request));
        is_request.push(true);
    }
    if requests.len() > 1 {
        out.extend(encode(&request!["EXEC"]));
    }
    (out, Pending { is_request })
}

impl Pending {
    pub(super) fn receive(self, connection: &mut Connection) -> Outcome<Attempt> {
        let len = self.is_request.len();
        // `SELECT`, `MULTI` and each queued command are answered first.
        let leading = if len > 1 { 2 + len } else { 1 };
        let errors: Outcome<Vec<_>> = (0..leading).map(|_| connection.receive().map(|it| error_text(&it))).collect();
        let (errors, reply) = match errors.and_then(|errors| Ok((errors, connection.receive()?))) {
            Ok(received) => received,
            Err(failure) => return Ok(Attempt::Unknown(failure)),
        };
        // After a failed `SELECT` or `MULTI`, the commands run in another database or one by one, unless they fail too.
        if let Some(error) = errors.iter().take(2).flatten().next() {
            let had_no_effect = errors.iter().skip(1).all(Option::is_some) && error_text(&reply).is_some();
            if had_no_effect && connection.is_transient(error) {
                return Ok(Attempt::Refused(error.clone()));
            }
            return Err(connection.server.refused(if errors[0].is_some() { b"SELECT" } else { b"MULTI" }, error));
        }
        Ok(match (error_text(&reply), reply) {
            (Some(error), _) => match connection.server.refused(b"a write", &error) {
                failure if failure.code == Code::Unknown => Attempt::Unknown(failure),
                // `EXECABORT` does not name its cause.
                _ => Attempt::Refused(
                    errors.into_iter().flatten().find(|it| connection.is_transient(it)).unwrap_or(error),
                ),
            },
            (None, reply) if len == 1 => Attempt::Applied(vec![reply]),
            (None, Value::Array(replies)) if replies.len() == len => Attempt::Applied(
                replies.into_iter().zip(self.is_request).filter_map(|(reply, keep)| keep.then_some(reply)).collect(),
            ),
            (None, Value::Nil) => {
                Attempt::Unknown(Failure::new(Code::Unavailable, "another client has modified the checkpoint key"))
            }
            _ => return Err(connection.unexpected(b"EXEC")),
        })
    }
}

/// Returns whether a request has certainly succeeded if its transaction was applied. The limits for keys, values and
/// log entries fail the whole transaction, whereas unknown options and reserved words fail only their command.
pub(super) fn succeeds_with_transaction(request: &[Bytes]) -> bool {
    let is_reserved = |word: &Bytes| {
        word.starts_with(b"!redis!") || word.starts_with(b"\0redis ") || CollectionHead::parse(word).is_some()
    };
    let has_word = |wanted: &[u8]| request.iter().any(|word| word.eq_ignore_ascii_case(wanted));
    let is_supported = match &*String::from_utf8_lossy(&request[0]).to_ascii_lowercase() {
        "xadd" | "xtrim" => !has_word(b"ACKED") && !has_word(b"DELREF"),
        "restore" | "xclaim" | "xgroup" => request.iter().all(|word| word.len() <= NAME_BYTES_MAX),
        name => PLAIN_COMMANDS.split(' ').any(|plain| plain == name),
    };
    is_supported && !request.iter().any(is_reserved)
}
