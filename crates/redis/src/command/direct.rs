//! The most common string commands as single store requests, which bypass the executor.
//!
//! Only the common forms are recognized. Any other request, valid or not, runs as a procedure.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, Revision, Step, StepResult, Transaction,
    procedure::CollectionHead,
    store::{Answer, Call, WriteRequest, WriteResponse},
};

use super::{Arguments, Services, Spec, Unit, channels};
use crate::{
    data::{self, Kind, keys},
    error, number,
    resp::Reply,
};

/// Maximum number of keys in a direct request. A procedure can handle more keys than a store transaction.
const KEYS_MAX: usize = 1000;

pub(crate) enum Direct {
    Read(Read),
    Write(Write),
}

/// Reads keys at one revision.
pub(crate) struct Read {
    pub(crate) keys: Vec<Bytes>,
    /// Builds the reply from the values, which are in the same order as `keys`.
    pub(crate) reply: fn(Vec<Option<Bytes>>) -> Reply,
}

/// A write that takes one log entry and no prior read.
pub(crate) struct Write {
    pub(crate) call: Call,
    pub(crate) reply: Box<dyn FnOnce(Written) -> Reply + Send>,
}

/// The result of a [`Write`].
pub(crate) struct Written {
    /// Whether the conditions held.
    pub(crate) held: bool,
    /// The step results. A plain write returns only the integer results.
    pub(crate) results: Vec<StepResult>,
    pub(crate) revision: Revision,
}

impl Write {
    /// Executes steps, discarding all results except those of increments.
    pub(super) fn plain(steps: Vec<Step>, reply: impl FnOnce(Written) -> Reply + Send + 'static) -> Write {
        Write { call: Call::write(steps, None), reply: Box::new(reply) }
    }

    /// Executes steps if the conditions hold.
    pub(super) fn transaction(
        conditions: Vec<Condition>,
        then: Vec<Step>,
        reply: impl FnOnce(Written) -> Reply + Send + 'static,
    ) -> Write {
        let update = WriteRequest::Transaction(Transaction { conditions, then, otherwise: Vec::new() });
        Write { call: Call::Update { update, once: None }, reply: Box::new(reply) }
    }
}

impl Written {
    /// Returns the number of removed keys.
    pub(super) fn removed(&self) -> u64 {
        self.results.iter().map(|result| if let StepResult::Removed(keys) = result { *keys } else { 0 }).sum()
    }
}

impl TryFrom<Answer> for Written {
    type Error = Error;

    fn try_from(answer: Answer) -> Result<Written, Error> {
        match answer {
            Answer::Committed(committed) => {
                let results = committed.integers.into_iter().map(StepResult::Integer).collect();
                Ok(Written { held: true, results, revision: committed.revision })
            }
            Answer::Updated(WriteResponse::Transaction(outcome)) => {
                Ok(Written { held: outcome.held, results: outcome.results, revision: outcome.revision })
            }
            Answer::Updated(WriteResponse::Completed(revision, _)) => {
                Ok(Written { held: true, results: Vec::new(), revision })
            }
            _ => Err(Error::Unknown("unexpected response type from the store".to_owned())),
        }
    }
}

/// The connection on which a request has arrived.
pub(crate) struct Context<'a> {
    pub(crate) services: &'a Services,
    pub(crate) database: u32,
    /// Whether the store has a replica in this process, which [`Step::TryIncrement`] requires.
    pub(crate) has_executor: bool,
    /// Returns whether direct writes to a store key keep procedures from committing.
    pub(crate) is_contended: &'a dyn Fn(&Bytes) -> bool,
    /// Returns whether the client may write an internal row above the quota.
    pub(crate) may_use_margin: &'a dyn Fn(&[u8]) -> bool,
}

impl Context<'_> {
    pub(super) fn key(&self, name: &Bytes) -> Option<Bytes> {
        (!keys::is_reserved(name)).then(|| keys::stored(self.database, name))
    }

    /// Only procedures record keyspace events under Redis's names.
    pub(super) fn written_key(&self, name: &Bytes) -> Option<Bytes> {
        self.key(name).filter(|key| !(self.is_contended)(key) && !self.services.hub.has_events())
    }

    fn put(&self, name: &Bytes, value: &Bytes, expiry: Expiry) -> Option<Step> {
        let is_string = Kind::of(value).is_none() && CollectionHead::parse(value).is_none();
        Some(Step::Put { key: self.written_key(name).filter(|_| is_string)?, value: value.clone(), expiry })
    }
}

/// Returns a request's direct form, if it has one.
pub(crate) fn find(spec: &Spec, request: &[Bytes], context: &Context<'_>) -> Option<Direct> {
    let mut args = Some(Arguments::of(spec, request)).filter(|args| args.len() <= KEYS_MAX)?;
    let ok = |_| Reply::OK;
    Some(Direct::Write(match spec.name {
        "get" | "mget" => {
            let keys = args.rest().iter().map(|name| context.key(name)).collect::<Option<_>>()?;
            return Some(Direct::Read(Read { keys, reply: if spec.name == "get" { get } else { mget } }));
        }
        "set" => set(args, context)?,
        "setex" | "psetex" => {
            let unit = if spec.name == "setex" { Unit::Seconds } else { Unit::Milliseconds };
            let name = args.next()?;
            let expiry = time_to_live(&mut args, unit)?;
            Write::plain(vec![context.put(name, args.next()?, expiry)?], ok)
        }
        "mset" => {
            let puts = args.pairs().ok()?.iter().map(|[name, value]| context.put(name, value, Expiry::Never));
            Write::plain(puts.collect::<Option<_>>()?, ok)
        }
        "del" | "unlink" => {
            let deletes = args.rest().iter().map(|name| context.written_key(name).map(Step::Delete));
            Write::transaction(Vec::new(), deletes.collect::<Option<_>>()?, |written| Reply::count(written.removed()))
        }
        "incr" | "decr" | "incrby" | "decrby" if context.has_executor => {
            let (key, by) = increment(args, context)?;
            Write::transaction(Vec::new(), vec![Step::TryIncrement(key, by)], sum)
        }
        "publish" | "spublish" => channels::publish_directly(args, context)?,
        _ => return None,
    }))
}

/// Returns the write for an increment on a store without an executor, where a procedure would starve on a hot key. If
/// the store rejects it, the command must run as a procedure to find the right error.
pub(crate) fn blind_increment(spec: &Spec, request: &[Bytes], context: &Context<'_>) -> Option<Write> {
    let args = matches!(spec.name, "incr" | "decr" | "incrby" | "decrby").then(|| Arguments::of(spec, request))?;
    let (key, by) = increment(args, context)?;
    Some(Write::plain(vec![Step::Increment(key, by)], sum))
}

fn get(mut values: Vec<Option<Bytes>>) -> Reply {
    match values.pop().flatten() {
        Some(value) if Kind::of(&value).is_some() => error::wrong_type(),
        value => Reply::value(value),
    }
}

fn mget(values: Vec<Option<Bytes>>) -> Reply {
    Reply::Array(values.into_iter().map(|value| Reply::value(value.filter(|it| Kind::of(it).is_none()))).collect())
}

fn set(mut args: Arguments<'_>, context: &Context<'_>) -> Option<Write> {
    let name = args.next()?;
    let value = args.next()?;
    let mut conditions = Vec::new();
    let mut expiry = None;
    while let Some(option) = args.option() {
        match &*option {
            "NX" if conditions.is_empty() => conditions.push(Condition::Absent(context.key(name)?)),
            "XX" if conditions.is_empty() => conditions.push(Condition::Exists(context.key(name)?)),
            "EX" if expiry.is_none() => expiry = Some(time_to_live(&mut args, Unit::Seconds)?),
            "PX" if expiry.is_none() => expiry = Some(time_to_live(&mut args, Unit::Milliseconds)?),
            _ => return None,
        }
    }
    let put = vec![context.put(name, value, expiry.unwrap_or_default())?];
    let reply = |written: Written| if written.held { Reply::OK } else { Reply::Null };
    Some(if conditions.is_empty() { Write::plain(put, reply) } else { Write::transaction(conditions, put, reply) })
}

/// Parses a positive TTL that the store accepts as a duration.
fn time_to_live(args: &mut Arguments<'_>, unit: Unit) -> Option<Expiry> {
    let millis = unit.millis(args.integer().ok()?).filter(|millis| *millis > 0)?;
    let ttl = Duration::from_millis(millis.unsigned_abs());
    (ttl <= data::RELATIVE_TTL_MAX).then_some(Expiry::After(ttl))
}

/// Returns the store key and the amount for `INCR` and its variants.
pub(super) fn increment(mut args: Arguments<'_>, context: &Context<'_>) -> Option<(Bytes, i64)> {
    let key = context.written_key(args.next()?)?;
    let amount = if args.is_empty() { 1 } else { args.integer().ok()? };
    Some((key, if args.command.starts_with("incr") { amount } else { amount.checked_neg()? }))
}

/// Returns the reply for an increment in the last step.
pub(super) fn sum(written: Written) -> Reply {
    match written.results.last() {
        Some(StepResult::Integer(sum)) => Reply::Integer(*sum),
        Some(StepResult::Value(Some(old))) if Kind::of(&old.value).is_some() => error::wrong_type(),
        Some(StepResult::Value(Some(old))) if number::integer(&old.value).is_some() => Reply::error(error::OVERFLOW),
        _ => Reply::error(error::NOT_AN_INTEGER),
    }
}
