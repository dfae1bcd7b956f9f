//! Commands on keys of any type.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Expiry, Step, StepResult};

use super::args::{Arguments, Unit, unix_millis};
use crate::{
    attempt::Attempt,
    command::Parsed,
    error,
    layout::Kind,
    node::Node,
    resp::Reply,
    work::{Failure, Procedure, Work, Write, Written, after},
};

pub(super) fn del(_: &Node, mut args: Arguments) -> Parsed {
    let then = args.keys()?.into_iter().map(Step::Delete).collect();
    Ok(Write::steps(then, |written| Reply::Integer(written.removed())).into())
}

/// EXISTS with several keys, whose values may be too large for one answer of the store.
struct Exists(Vec<Bytes>);

#[async_trait]
impl Procedure for Exists {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        Ok(Reply::count(attempt.count(&self.0).await?))
    }
}

pub(super) fn exists(_: &Node, mut args: Arguments) -> Parsed {
    let keys = args.keys()?;
    if keys.len() > 1 {
        return Ok(Work::procedure(Exists(keys)));
    }
    Ok(Work::read(keys, |values| Reply::count(values.iter().flatten().count())))
}

pub(super) fn type_of(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::read(vec![args.key()?], |values| match values.first() {
        Some(Some(value)) => Reply::Status(Kind::of(value).map_or("string", Kind::name)),
        _ => Reply::Status("none"),
    }))
}

/// TTL, PTTL, EXPIRETIME and PEXPIRETIME.
struct TimeToLive {
    key: Bytes,
    unit: Unit,
    /// Whether the reply is a Unix time.
    is_absolute: bool,
}

#[async_trait]
impl Procedure for TimeToLive {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        Ok(Reply::Integer(match attempt.time_to_live(&self.key).await? {
            None => -2,
            Some(None) => -1,
            Some(Some(ttl)) => {
                let begin = if self.is_absolute { attempt.unix_millis() } else { 0 };
                self.unit.rounded(begin.saturating_add(i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX)))
            }
        }))
    }
}

pub(super) fn ttl(_: &Node, mut args: Arguments) -> Parsed {
    let unit = if args.command.starts_with('p') { Unit::Milliseconds } else { Unit::Seconds };
    let is_absolute = args.command.ends_with("time");
    Ok(Work::procedure(TimeToLive { key: args.key()?, unit, is_absolute }))
}

/// Milliseconds by which the end of a key can differ from the one that a client has set, because the time of the log
/// advances in steps.
const DEADLINE_MILLIS: i64 = 200;

/// Options of EXPIRE.
#[derive(Clone, Copy, Debug, Default)]
struct ExpireIf {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl ExpireIf {
    fn parse(args: &mut Arguments) -> Result<ExpireIf, Reply> {
        let mut options = ExpireIf::default();
        while let Some(word) = args.next() {
            match &*word.to_ascii_uppercase() {
                b"NX" => options.nx = true,
                b"XX" => options.xx = true,
                b"GT" => options.gt = true,
                b"LT" => options.lt = true,
                _ => return Err(Reply::error(format!("ERR Unsupported option {}", word.escape_ascii()))),
            }
        }
        let ExpireIf { nx, xx, gt, lt } = options;
        if nx && (xx || gt || lt) {
            return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if gt && lt {
            return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(options)
    }

    /// Returns whether a key that ends at `old` can end at `new`, both in milliseconds. A key without an expiry ends
    /// last.
    fn permits(self, old: Option<i64>, new: i64) -> bool {
        let last = old.unwrap_or(i64::MAX);
        let is_rejected = self.nx && old.is_some()
            || self.xx && old.is_none()
            || self.gt && new <= last.saturating_add(DEADLINE_MILLIS)
            || self.lt && new >= last.saturating_sub(DEADLINE_MILLIS);
        !is_rejected
    }
}

/// EXPIRE with options.
struct Expire {
    key: Bytes,
    /// New end as a Unix time in milliseconds. The key is removed if that has passed.
    end: i64,
    options: ExpireIf,
}

#[async_trait]
impl Procedure for Expire {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let Some(old) = attempt.time_to_live(&self.key).await? else { return Ok(false.into()) };
        let now = attempt.unix_millis();
        let old = old.map(|ttl| now.saturating_add(i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX)));
        if !self.options.permits(old, self.end) {
            return Ok(false.into());
        }
        match expiry(self.end.saturating_sub(unix_millis())) {
            Some(expiry) => attempt.expire(&self.key, expiry),
            None => attempt.delete(&self.key),
        }
        Ok(true.into())
    }
}

/// Returns the expiry after a time in milliseconds, or `None` if the time has passed.
fn expiry(ttl: i64) -> Option<Expiry> {
    let millis = u64::try_from(ttl).ok().filter(|ttl| *ttl > 0)?;
    Some(after(Duration::from_millis(millis)))
}

pub(super) fn expire(_: &Node, mut args: Arguments) -> Parsed {
    let unit = if args.command.starts_with('p') { Unit::Milliseconds } else { Unit::Seconds };
    let (key, time) = (args.key()?, args.integer()?);
    let options = ExpireIf::parse(&mut args)?;
    let invalid = || error::invalid_expiry(args.command);
    let time = unit.millis(time).ok_or_else(invalid)?;
    let now = unix_millis();
    let is_absolute = args.command.ends_with("at");
    let end = if is_absolute { time } else { time.checked_add(now).ok_or_else(invalid)? };
    if options.nx || options.xx || options.gt || options.lt {
        return Ok(Work::procedure(Expire { key, end, options }));
    }
    // A single step also works on a key that other clients change all the time.
    let step = match expiry(end.saturating_sub(now)) {
        Some(expiry) => Step::Expire { key, expiry },
        None => Step::Delete(key),
    };
    Ok(Write::steps(vec![step], changed).into())
}

/// Returns 1 if the only step has found its key.
fn changed(written: Written) -> Reply {
    matches!(written.results.first(), Some(StepResult::Found(true) | StepResult::Removed(1))).into()
}

struct Persist(Bytes);

#[async_trait]
impl Procedure for Persist {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let expires = attempt.time_to_live(&self.0).await?.flatten().is_some();
        if expires {
            attempt.expire(&self.0, Expiry::Never);
        }
        Ok(expires.into())
    }
}

pub(super) fn persist(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(Persist(args.key()?)))
}

/// RENAME, RENAMENX and COPY.
struct CopyKey {
    from: Bytes,
    to: Bytes,
    /// Whether the old key disappears.
    is_move: bool,
    /// Whether an existing key may be replaced.
    replaces: bool,
    /// Reply for an absent key.
    absent: Reply,
    /// Reply after success.
    done: Reply,
}

#[async_trait]
impl Procedure for CopyKey {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let CopyKey { from, to, .. } = self;
        let Some(value) = attempt.value(from).await? else { return Ok(self.absent.clone()) };
        if !self.replaces && attempt.value(to).await?.is_some() {
            return Ok(false.into());
        }
        if from == to {
            return Ok(self.done.clone());
        }
        let expiry = attempt.expiry(from).await?.unwrap_or_default();
        match Kind::of(&value) {
            None => attempt.put(to, value, expiry),
            Some(kind) => {
                let elements = attempt.elements(kind, from).await?;
                attempt.replace(kind, to, elements, expiry).await?;
            }
        }
        if self.is_move {
            attempt.delete(from);
        }
        Ok(self.done.clone())
    }
}

pub(super) fn rename(_: &Node, mut args: Arguments) -> Parsed {
    let replaces = args.command == "rename";
    let done = if replaces { Reply::OK } else { true.into() };
    let (from, to, absent) = (args.key()?, args.key()?, Reply::error("ERR no such key"));
    Ok(Work::procedure(CopyKey { from, to, is_move: true, replaces, absent, done }))
}

pub(super) fn copy(_: &Node, mut args: Arguments) -> Parsed {
    let (from, to, mut replaces) = (args.key()?, args.key()?, false);
    while let Some(option) = args.option() {
        match &*option {
            "REPLACE" => replaces = true,
            "DB" if args.integer()? == 0 => {}
            "DB" => return Err(Reply::refusal("ERR DB index is out of range")),
            _ => return Err(error::syntax()),
        }
    }
    if from == to {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    Ok(Work::procedure(CopyKey { from, to, is_move: false, replaces, absent: false.into(), done: true.into() }))
}
