//! Commands on sets.

use std::{collections::BTreeSet, iter, mem, ops::Bound};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Expiry, KeyRange, Step, StepResult};

use super::{
    args::{Arguments, checked_key},
    collections::{create, is_wrong_type, read_elements, remove},
    scan::random_below,
};
use crate::{
    attempt::Attempt,
    command::Parsed,
    error,
    layout::Kind,
    node::Node,
    resp::Reply,
    work::{Failure, Procedure, Work, Write, Written},
};

const SET: Kind = Kind::Set;

/// Maximum number of members among which SPOP chooses.
const CHOICE: u32 = 1000;

pub(super) fn sadd(_: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    // A member that exists is not written, so that watches of the set stay valid.
    let add = |member: Bytes| {
        let nothing = KeyRange { from: Bound::Included(Bytes::new()), to: Bound::Excluded(Bytes::new()) };
        Step::Create { key: SET.element(&key, &member), value: Bytes::new(), elements: nothing }
    };
    let then = iter::once(create(SET, &key)).chain(args.rest().into_iter().map(add)).collect();
    let reply = |written: Written| match written {
        written if is_wrong_type(SET, &written) => error::wrong_type(),
        written => Reply::count(written.results.iter().skip(1).filter(|it| **it == StepResult::Value(None)).count()),
    };
    Ok(Write::steps(then, reply).into())
}

pub(super) fn srem(_: &Node, mut args: Arguments) -> Parsed {
    let (key, members) = (args.key()?, args.rest());
    Ok(remove(SET, key, &members))
}

pub(super) fn sismember(_: &Node, mut args: Arguments) -> Parsed {
    let (key, member) = (args.key()?, args.word()?);
    Ok(read_elements(SET, key, &[member], |values| values.iter().any(Option::is_some).into()))
}

pub(super) fn smismember(_: &Node, mut args: Arguments) -> Parsed {
    let (key, members) = (args.key()?, args.rest());
    let reply =
        |values: Vec<Option<Bytes>>| Reply::Array(values.into_iter().map(|value| value.is_some().into()).collect());
    Ok(read_elements(SET, key, &members, reply))
}

/// HLEN and SCARD.
struct Len(Kind, Bytes);

#[async_trait]
impl Procedure for Len {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        Ok(Reply::count(attempt.len(self.0, &self.1).await?))
    }
}

pub(super) fn len(_: &Node, mut args: Arguments) -> Parsed {
    let kind = if args.command == "hlen" { Kind::Hash } else { SET };
    Ok(Work::procedure(Len(kind, args.key()?)))
}

/// SPOP.
struct Pop {
    key: Bytes,
    count: Option<usize>,
}

#[async_trait]
impl Procedure for Pop {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        if !attempt.is_kind(SET, &self.key).await? {
            return Ok(if self.count.is_some() { Reply::Set(Vec::new()) } else { Reply::Null });
        }
        let count = self.count.unwrap_or(1);
        let members = if count <= CHOICE as usize && !attempt.has_writes() {
            // Only the removed members have to stay the same until the commit. Other clients can change the rest of the
            // set.
            attempt.some_elements(SET, &self.key, CHOICE).await?
        } else {
            attempt.elements(SET, &self.key).await?.into_iter().map(|(member, _)| member).collect()
        };
        let members = choose(members, count);
        let elements: Vec<Bytes> = members.iter().map(|member| SET.element(&self.key, member)).collect();
        attempt.values(&elements).await?;
        elements.iter().for_each(|element| attempt.delete(element));
        attempt.delete_empty(SET, &self.key).await?;
        Ok(match self.count {
            None => Reply::value(members.into_iter().next()),
            Some(_) => Reply::Set(members.into_iter().map(Reply::Bulk).collect()),
        })
    }
}

pub(super) fn spop(_: &Node, mut args: Arguments) -> Parsed {
    let (key, mut count) = (args.key()?, None);
    if args.len() > 0 {
        let number = usize::try_from(args.integer()?);
        count = Some(number.map_err(|_| Reply::error("ERR value is out of range, must be positive"))?);
    }
    args.end()?;
    Ok(Work::procedure(Pop { key, count }))
}

/// Returns different items at random, at most `count`.
fn choose<T>(mut items: Vec<T>, count: usize) -> Vec<T> {
    let count = count.min(items.len());
    for at in 0..count {
        let other = at + random_below(items.len() - at);
        items.swap(at, other);
    }
    items.truncate(count);
    items
}

/// Returns items at random. A negative count permits repetitions.
fn random<T: Clone>(items: Vec<T>, count: i64) -> Vec<T> {
    match usize::try_from(count) {
        Ok(count) => choose(items, count),
        Err(_) if items.is_empty() => items,
        Err(_) => (0..count.unsigned_abs()).map(|_| items[random_below(items.len())].clone()).collect(),
    }
}

/// SRANDMEMBER.
struct RandomMembers {
    key: Bytes,
    count: Option<i64>,
}

#[async_trait]
impl Procedure for RandomMembers {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let members = attempt.elements(SET, &self.key).await?.into_iter();
        let members: Vec<Bytes> = members.map(|(member, _)| member).collect();
        let Some(count) = self.count else { return Ok(Reply::value(random(members, 1).pop())) };
        if count < 0 {
            let longest = members.iter().map(Bytes::len).max().unwrap_or(0);
            let repeated = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
            attempt.keep(repeated.saturating_mul(mem::size_of::<Reply>() + longest)).await?;
        }
        Ok(Reply::values(random(members, count)))
    }
}

pub(super) fn srandmember(_: &Node, mut args: Arguments) -> Parsed {
    let (key, mut count) = (args.key()?, None);
    if args.len() > 0 {
        count = Some(args.integer()?);
    }
    args.end()?;
    if count == Some(i64::MIN) {
        let max = i64::MAX;
        return Err(Reply::error(format!("ERR value is out of range, value must between -{max} and {max}")));
    }
    Ok(Work::procedure(RandomMembers { key, count }))
}

struct Move {
    from: Bytes,
    to: Bytes,
    member: Bytes,
}

#[async_trait]
impl Procedure for Move {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let Move { from, to, member } = self;
        attempt.pin().await?;
        if !attempt.is_kind(SET, from).await? {
            return Ok(false.into());
        }
        attempt.is_kind(SET, to).await?;
        if attempt.element(SET, from, member).await?.is_none() {
            return Ok(false.into());
        }
        if from != to {
            attempt.delete(&SET.element(from, member));
            attempt.delete_empty(SET, from).await?;
            attempt.create(SET, to).await?;
            attempt.put(&SET.element(to, member), Bytes::new(), Expiry::Never);
        }
        Ok(true.into())
    }
}

pub(super) fn smove(_: &Node, mut args: Arguments) -> Parsed {
    let (from, to, member) = (args.key()?, args.key()?, args.word()?);
    Ok(Work::procedure(Move { from, to, member }))
}

/// Operation on several sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Intersection,
    Union,
    Difference,
}

impl Operation {
    /// Combines a result with another set, in time proportional to the other set's size.
    fn apply(self, result: &mut BTreeSet<Bytes>, other: impl Iterator<Item = Bytes>) {
        match self {
            Operation::Intersection => *result = other.filter(|member| result.contains(member)).collect(),
            Operation::Union => result.extend(other),
            Operation::Difference => other.for_each(|member| drop(result.take(&member))),
        }
    }
}

/// SMEMBERS, SINTER, SUNION, SDIFF, and their relatives that store or count the result.
struct Combine {
    operation: Operation,
    keys: Vec<Bytes>,
    output: Output,
}

/// Use of the resulting set.
enum Output {
    Members,
    /// Store the result.
    Key(Bytes),
    /// Count up to a limit.
    Count(usize),
}

#[async_trait]
impl Procedure for Combine {
    fn is_read(&self) -> bool {
        !matches!(self.output, Output::Key(_))
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        if self.keys.len() > 1 {
            attempt.pin().await?;
        }
        let mut members = BTreeSet::new();
        for (at, key) in self.keys.iter().enumerate() {
            let other = attempt.elements(SET, key).await?.into_iter().map(|(member, _)| member);
            if at == 0 { members = other.collect() } else { self.operation.apply(&mut members, other) }
        }
        let count = members.len();
        Ok(match &self.output {
            Output::Members => Reply::Set(members.into_iter().map(Reply::Bulk).collect()),
            Output::Count(limit) => Reply::count(count.min(*limit)),
            Output::Key(key) => {
                let elements = members.into_iter().map(|member| (member, Bytes::new())).collect();
                attempt.replace(SET, key, elements, Expiry::Never).await?;
                Reply::count(count)
            }
        })
    }
}

pub(super) fn combine(_: &Node, mut args: Arguments) -> Parsed {
    let operation = match args.command {
        "sinter" | "sinterstore" => Operation::Intersection,
        "sunion" | "sunionstore" => Operation::Union,
        // The difference of a single set is the set.
        _ => Operation::Difference,
    };
    let output = if args.command.ends_with("store") { Output::Key(args.key()?) } else { Output::Members };
    Ok(Work::procedure(Combine { operation, keys: args.keys()?, output }))
}

pub(super) fn sintercard(_: &Node, mut args: Arguments) -> Parsed {
    let count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
    let count = count.ok_or_else(|| Reply::error("ERR numkeys should be greater than 0"))?;
    if count > args.len() {
        return Err(Reply::error("ERR Number of keys can't be greater than number of args"));
    }
    let keys = (0..count).map(|_| args.word().and_then(checked_key)).collect::<Result<_, Reply>>()?;
    let mut limit = 0;
    if let Some(option) = args.option() {
        if option != "LIMIT" {
            return Err(error::syntax());
        }
        limit = usize::try_from(args.integer()?).map_err(|_| Reply::error("ERR LIMIT can't be negative"))?;
    }
    args.end()?;
    let output = Output::Count(if limit == 0 { usize::MAX } else { limit });
    Ok(Work::procedure(Combine { operation: Operation::Intersection, keys, output }))
}
