//! Scripts of EVAL, in a part of Lua that is enough for locks and rate limits.
//!
//! A script is a procedure like any other command: it runs again if another client has changed what it has read.

mod cache;
mod lex;
mod parse;
mod run;
mod sha1;
mod value;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::auth::User;

pub(crate) use self::cache::Scripts;
use self::{
    parse::Statement,
    run::{Stop, WORK_MAX},
    value::Value,
};
use crate::{
    attempt::Attempt,
    command::{self, Arguments, Parsed, checked_key, unknown_subcommand, wrong_number},
    cpu, error,
    node::Node,
    resp::Reply,
    work::{Failure, Procedure, Work},
};

/// Maximum number of commands that a script executes.
const CALLS_MAX: usize = 200;
/// Maximum size of a script's reply.
const REPLY_BYTES_MAX: usize = 16 << 20;
/// Work after which a script starts over on a blocking thread. Locks and rate limiters need far less.
const QUICK_WORK: usize = 200_000;

struct Script {
    script: Arc<[Statement]>,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
}

#[async_trait]
impl Procedure for Script {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let before = attempt.savepoint();
        let reply = self.execute(attempt).await?;
        // After an error that Redis would also raise, earlier writes stay, as they do there.
        if matches!(reply, Reply::Refusal(_)) {
            attempt.roll_back(before);
        }
        Ok(reply)
    }
}

impl Script {
    async fn execute(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let (mut replies, mut work) = (Vec::new(), WORK_MAX);
        loop {
            let request = match self.interpret(&replies, &mut work).await {
                Ok(value) => return Ok(into_reply(value).await),
                Err(Stop::Error(error)) => return Ok(Reply::error(error)),
                Err(Stop::Refusal(error)) => return Ok(Reply::refusal(error)),
                Err(Stop::OutOfWork) => return Ok(Reply::refusal("ERR script failed: execution limit exceeded")),
                Err(Stop::Call(request)) => request,
            };
            if replies.len() == CALLS_MAX {
                return Ok(Reply::refusal(format!("ERR too many commands in a script, maximum {CALLS_MAX}")));
            }
            let name = request.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
            let is_forbidden = name.starts_with(b"eval") || name == b"script";
            match if is_forbidden { command::not_in_script() } else { attempt.call(request).await? } {
                // `redis.pcall` must not catch this: the script was not written to expect it.
                refusal @ Reply::Refusal(_) => return Ok(refusal),
                reply => replies.push(Value::from(&reply)),
            }
        }
    }

    /// Runs the script up to its next call, and subtracts that work from `work`.
    async fn interpret(&self, replies: &[Value], work: &mut usize) -> Result<Value, Stop> {
        cpu::spend(cpu::ITEM * (self.keys.len() + self.arguments.len())).await;
        let quick = QUICK_WORK.min(*work);
        let mut left = quick;
        let result = run::run(&self.script, &self.keys, &self.arguments, replies, &mut left);
        if !matches!(result, Err(Stop::OutOfWork)) {
            *work -= quick - left;
            cpu::charge(quick - left);
            return result;
        }
        cpu::spend(WORK_MAX).await;
        run::run(&self.script, &self.keys, &self.arguments, replies, work)
    }
}

/// Converts a script's result, unless it is too large.
async fn into_reply(value: Value) -> Reply {
    let bytes = value.reply_bytes();
    if let Err(refusal) = error::check_size("script reply", bytes, REPLY_BYTES_MAX) {
        return refusal;
    }
    cpu::spend(2 * bytes).await;
    value.into_reply()
}

/// Returns the work of a script, whose keys and arguments follow.
fn script(script: Arc<[Statement]>, mut args: Arguments) -> Parsed {
    let count = args.integer()?;
    let count = usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    if count > args.len() {
        return Err(Reply::error("ERR Number of keys can't be greater than number of args"));
    }
    let keys = (0..count).map(|_| args.word().and_then(checked_key)).collect::<Result<_, Reply>>()?;
    Ok(Work::procedure(Script { script, keys, arguments: args.rest() }))
}

fn user(node: &Node) -> Result<Arc<User>, Reply> {
    node.user().map_err(|error| error::from_store(&error))
}

pub(crate) fn eval(node: &Node, mut args: Arguments) -> Parsed {
    let (_, code) = node.scripts.add(&*user(node)?, &args.word()?)?;
    script(code, args)
}

pub(crate) fn evalsha(node: &Node, mut args: Arguments) -> Parsed {
    let hash = String::from_utf8_lossy(&args.word()?).to_ascii_lowercase();
    let found = node.scripts.get(&hash);
    script(found.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."))?, args)
}

/// SCRIPT LOAD, EXISTS and FLUSH.
pub(crate) fn manage(node: &Node, mut args: Arguments) -> Parsed {
    let name = args.word()?;
    Ok(Work::Reply(match (&*name.to_ascii_uppercase(), args.len()) {
        (b"LOAD", 1) => Reply::copy(node.scripts.add(&*user(node)?, &args.word()?)?.0),
        (b"EXISTS", 1..) => {
            let exists = |hash: Bytes| {
                let hash = String::from_utf8_lossy(&hash).to_ascii_lowercase();
                node.scripts.get(&hash).is_some().into()
            };
            Reply::Array(args.rest().into_iter().map(exists).collect())
        }
        (b"FLUSH", 0..=1) if matches!(args.option().as_deref(), None | Some("SYNC" | "ASYNC")) => {
            node.scripts.flush(&*user(node)?)?;
            Reply::OK
        }
        (b"FLUSH", _) => return Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
        (b"LOAD" | b"EXISTS", _) => {
            return Err(wrong_number(&format!("script|{}", String::from_utf8_lossy(&name).to_ascii_lowercase())));
        }
        _ => return Err(unknown_subcommand(&name, "SCRIPT")),
    }))
}
