//! Commands on strings.

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Condition, Error, Expiry, Step, StepResult, store::Limits, wire::Op};

use super::args::{Arguments, Unit, checked_key, checked_value};
use crate::{
    attempt::Attempt,
    command::Parsed,
    error,
    layout::Kind,
    node::Node,
    number,
    resp::Reply,
    work::{Failure, Procedure, Work, Write, Written},
};

/// Maximum length of a string, as in Redis. The store permits less.
const STRING_BYTES_MAX: usize = 512 << 20;

/// Returns the reply with a string.
fn string(value: Option<Bytes>) -> Reply {
    match value {
        Some(value) if Kind::of(&value).is_some() => error::wrong_type(),
        value => Reply::value(value),
    }
}

/// Returns a read of one string, which makes its reply from the value.
fn read_string(key: Bytes, reply: impl FnOnce(&[u8]) -> Reply + Send + 'static) -> Work {
    Work::read(vec![key], |values| match values.into_iter().next().flatten() {
        Some(value) if Kind::of(&value).is_some() => error::wrong_type(),
        value => reply(&value.unwrap_or_default()),
    })
}

pub(super) fn get(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::read(vec![args.key()?], |values| string(values.into_iter().next().flatten())))
}

pub(super) fn mget(_: &Node, mut args: Arguments) -> Parsed {
    let value = |value: Option<Bytes>| Reply::value(value.filter(|value| Kind::of(value).is_none()));
    Ok(Work::read(args.keys()?, move |values| Reply::Array(values.into_iter().map(value).collect())))
}

pub(super) fn strlen(_: &Node, mut args: Arguments) -> Parsed {
    Ok(read_string(args.key()?, |value| Reply::count(value.len())))
}

pub(super) fn getrange(_: &Node, mut args: Arguments) -> Parsed {
    let (key, first, last) = (args.key()?, args.integer()?, args.integer()?);
    Ok(read_string(key, move |value| Reply::copy(range(value, first, last))))
}

/// Returns the bytes from the first to the last position. Negative positions count from the end.
fn range(value: &[u8], first: i64, last: i64) -> &[u8] {
    let len = value.len() as i64;
    let position = |at: i64| if at < 0 { (len + at).max(0) } else { at };
    let (begin, end) = (position(first), position(last).min(len - 1));
    // Two positions before the beginning stand for nothing only in this order.
    let is_reversed = first < 0 && last < 0 && first > last;
    if is_reversed || begin > end { &[] } else { &value[begin as usize..=end as usize] }
}

/// Condition of SET.
enum SetIf {
    Absent,
    Exists,
    /// The key has this value.
    Equals(Bytes),
}

pub(super) fn set(_: &Node, mut args: Arguments) -> Parsed {
    let (key, value) = (args.key()?, args.value()?);
    let (mut condition, mut expiry, mut returns_old) = (None, ExpiryOption::default(), false);
    while let Some(option) = args.option() {
        match &*option {
            "NX" if matches!(condition, None | Some(SetIf::Absent)) => condition = Some(SetIf::Absent),
            "XX" if matches!(condition, None | Some(SetIf::Exists)) => condition = Some(SetIf::Exists),
            "IFEQ" if condition.is_none() => condition = Some(SetIf::Equals(args.word()?)),
            "GET" => returns_old = true,
            "NX" | "XX" | "IFEQ" | "PERSIST" => return Err(error::syntax()),
            _ => expiry.set(option, &mut args)?,
        }
    }
    let expiry = expiry.parse(args.command)?;
    if returns_old {
        return Ok(Work::procedure(SetAndGet { key, value, condition, expiry }));
    }
    let condition = condition.map(|condition| match condition {
        SetIf::Absent => Condition::Absent(key.clone()),
        SetIf::Exists => Condition::Exists(key.clone()),
        SetIf::Equals(value) => Condition::ValueIs(key.clone(), value),
    });
    if condition.is_none() && expiry == Expiry::Never {
        return Ok(Write::plain(vec![Op::Put { key, value }], |_| Reply::OK).into());
    }
    let put = Step::Put { key, value, expiry };
    let reply = |written: Written| if written.held { Reply::OK } else { Reply::Null };
    Ok(Write::conditional(condition.into_iter().collect(), vec![put], reply).into())
}

/// Name of an option such as EX, and its time. If a client repeats the option, the last time counts.
#[derive(Default)]
struct ExpiryOption(Option<(String, Bytes)>);

impl ExpiryOption {
    /// Takes the time of an option from the next word. Two different options exclude each other.
    fn set(&mut self, option: String, args: &mut Arguments) -> Result<(), Reply> {
        let time = match &*option {
            "EX" | "PX" | "EXAT" | "PXAT" => args.word()?,
            "KEEPTTL" | "PERSIST" => Bytes::new(),
            _ => return Err(error::syntax()),
        };
        if self.0.replace((option.clone(), time)).is_some_and(|(before, _)| before != option) {
            return Err(error::syntax());
        }
        Ok(())
    }

    /// Returns the expiry of the key in a command.
    fn parse(self, command: &'static str) -> Result<Expiry, Reply> {
        let Some((option, time)) = self.0 else { return Ok(Expiry::Never) };
        let mut time = Arguments::new(command, vec![time].into_iter());
        match &*option {
            "EX" => time.time_to_live(Unit::Seconds),
            "PX" => time.time_to_live(Unit::Milliseconds),
            "EXAT" => time.expiry_time(Unit::Seconds),
            "PXAT" => time.expiry_time(Unit::Milliseconds),
            "KEEPTTL" => Ok(Expiry::Keep),
            _ => Ok(Expiry::Never),
        }
    }
}

/// SET with the option GET.
struct SetAndGet {
    key: Bytes,
    value: Bytes,
    condition: Option<SetIf>,
    expiry: Expiry,
}

#[async_trait]
impl Procedure for SetAndGet {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let old = attempt.string(&self.key).await?;
        let is_set = match &self.condition {
            None => true,
            Some(SetIf::Absent) => old.is_none(),
            Some(SetIf::Exists) => old.is_some(),
            Some(SetIf::Equals(value)) => old.as_ref() == Some(value),
        };
        if is_set {
            attempt.put(&self.key, self.value.clone(), self.expiry);
        }
        Ok(Reply::value(old))
    }
}

pub(super) fn getset(_: &Node, mut args: Arguments) -> Parsed {
    let (key, value) = (args.key()?, args.value()?);
    Ok(Work::procedure(SetAndGet { key, value, condition: None, expiry: Expiry::Never }))
}

pub(super) fn setnx(_: &Node, mut args: Arguments) -> Parsed {
    let (key, value) = (args.key()?, args.value()?);
    let put = Step::Put { key: key.clone(), value, expiry: Expiry::Never };
    Ok(Write::conditional(vec![Condition::Absent(key)], vec![put], |written| written.held.into()).into())
}

pub(super) fn setex(_: &Node, mut args: Arguments) -> Parsed {
    let unit = if args.command == "setex" { Unit::Seconds } else { Unit::Milliseconds };
    let (key, expiry, value) = (args.key()?, args.time_to_live(unit)?, args.value()?);
    Ok(Write::steps(vec![Step::Put { key, value, expiry }], |_| Reply::OK).into())
}

pub(super) fn mset(_: &Node, mut args: Arguments) -> Parsed {
    let put = |(key, value)| Ok(Op::Put { key: checked_key(key)?, value: checked_value(value)? });
    let ops = args.pairs()?.into_iter().map(put).collect::<Result<_, Reply>>()?;
    Ok(Write::plain(ops, |_| Reply::OK).into())
}

pub(super) fn msetnx(_: &Node, mut args: Arguments) -> Parsed {
    let (mut conditions, mut then) = (Vec::new(), Vec::new());
    for (key, value) in args.pairs()? {
        let (key, value) = (checked_key(key)?, checked_value(value)?);
        conditions.push(Condition::Absent(key.clone()));
        then.push(Step::Put { key, value, expiry: Expiry::Never });
    }
    Ok(Write::conditional(conditions, then, |written| written.held.into()).into())
}

/// Removes a key if it has a value, for example the lock of a client.
pub(super) fn delifeq(_: &Node, mut args: Arguments) -> Parsed {
    let (key, value) = (args.key()?, args.word()?);
    let conditions = vec![Condition::ValueIs(key.clone(), value)];
    Ok(Write::conditional(conditions, vec![Step::Delete(key)], |written| written.held.into()).into())
}

pub(super) fn delex(node: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    match (args.option().as_deref(), args.next()) {
        (None, _) => Ok(Write::steps(vec![Step::Delete(key)], |written| Reply::Integer(written.removed())).into()),
        (Some("IFEQ"), Some(value)) if args.len() == 0 => {
            delifeq(node, Arguments::new("delex", vec![key, value].into_iter()))
        }
        _ => Err(error::syntax()),
    }
}

/// GETDEL, and GETEX with a new expiry.
struct GetAnd {
    key: Bytes,
    /// The new expiry, or `None` to remove the key. An absent key hides an invalid one, as in Redis.
    expiry: Option<Result<Expiry, Reply>>,
}

#[async_trait]
impl Procedure for GetAnd {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let Some(value) = attempt.string(&self.key).await? else { return Ok(Reply::Null) };
        match &self.expiry {
            Some(expiry) => attempt.expire(&self.key, expiry.clone()?),
            None => attempt.delete(&self.key),
        }
        Ok(Reply::Bulk(value))
    }
}

pub(super) fn getdel(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(GetAnd { key: args.key()?, expiry: None }))
}

pub(super) fn getex(node: &Node, mut args: Arguments) -> Parsed {
    if args.len() == 1 {
        return get(node, args);
    }
    let (key, mut expiry) = (args.key()?, ExpiryOption::default());
    while let Some(option) = args.option() {
        if option == "KEEPTTL" {
            return Err(error::syntax());
        }
        expiry.set(option, &mut args)?;
    }
    Ok(Work::procedure(GetAnd { key, expiry: Some(expiry.parse(args.command)) }))
}

/// APPEND and SETRANGE.
struct Overwrite {
    key: Bytes,
    /// First position of the new bytes, or `None` for the end of the string.
    offset: Option<usize>,
    bytes: Bytes,
}

#[async_trait]
impl Procedure for Overwrite {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let old = attempt.string(&self.key).await?.unwrap_or_default();
        let begin = self.offset.unwrap_or(old.len());
        let len = old.len().max(begin + self.bytes.len());
        if self.bytes.is_empty() && self.offset.is_some() {
            return Ok(Reply::count(old.len()));
        }
        let max = Limits::CEILING.value_bytes_max;
        if len > max {
            let limit = "value_bytes_max".to_owned();
            return Err(Error::LimitExceeded { limit, max: max as u64, got: len as u64 }.into());
        }
        let mut new = old.to_vec();
        new.resize(len, 0);
        new[begin..begin + self.bytes.len()].copy_from_slice(&self.bytes);
        attempt.put(&self.key, checked_value(new.into())?, Expiry::Keep);
        Ok(Reply::count(len))
    }
}

pub(super) fn append(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(Overwrite { key: args.key()?, offset: None, bytes: args.word()? }))
}

pub(super) fn setrange(_: &Node, mut args: Arguments) -> Parsed {
    let (key, offset, bytes) = (args.key()?, args.integer()?, args.word()?);
    let offset = usize::try_from(offset).map_err(|_| Reply::error("ERR offset is out of range"))?;
    if offset.saturating_add(bytes.len()) > STRING_BYTES_MAX {
        return Err(Reply::error("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    Ok(Work::procedure(Overwrite { key, offset: Some(offset), bytes }))
}

pub(super) fn incr(_: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    let by = match args.command {
        "incr" => 1,
        "decr" => -1,
        "incrby" => args.integer()?,
        _ => args.integer()?.checked_neg().ok_or_else(|| Reply::error("ERR decrement would overflow"))?,
    };
    let increment = Op::Increment { key: key.clone(), by };
    Ok(Write::plain(vec![increment], sum).with_diagnosis(IncrementError(key)).into())
}

/// Returns the reply with the result of an increment.
pub(super) fn sum(written: Written) -> Reply {
    match written.results.last() {
        Some(StepResult::Integer(sum)) => Reply::Integer(*sum),
        _ => Reply::error("ERR unexpected response to an increment"),
    }
}

/// Finds the reason why a string was not incremented.
struct IncrementError(Bytes);

#[async_trait]
impl Procedure for IncrementError {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let value = attempt.string(&self.0).await?;
        let is_integer = value.is_some_and(|value| number::integer(&value).is_some());
        Ok(Reply::error(if is_integer { error::OVERFLOW } else { error::NOT_AN_INTEGER }))
    }
}

struct IncrementByFloat {
    key: Bytes,
    by: Bytes,
}

#[async_trait]
impl Procedure for IncrementByFloat {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let old = attempt.string(&self.key).await?.unwrap_or_else(|| Bytes::from_static(b"0"));
        let sum = number::add_floats(&old, &self.by).map_err(|invalid| match invalid {
            Some(_) => Reply::error(error::NOT_A_FLOAT),
            None => Reply::error("ERR increment would produce NaN or Infinity"),
        })?;
        attempt.put(&self.key, sum.clone(), Expiry::Keep);
        Ok(Reply::copy(sum))
    }
}

pub(super) fn incrbyfloat(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::procedure(IncrementByFloat { key: args.key()?, by: args.word()? }))
}

#[cfg(test)]
mod tests {
    use super::range;

    #[test]
    fn positions_count_from_both_ends() {
        for (first, last, expected) in [
            (0, -1, "abc"),
            (-2, -1, "bc"),
            (1, 100, "bc"),
            (-100, 100, "abc"),
            (2, 1, ""),
            (5, 9, ""),
            (0, -100, "a"),
            (-1, -2, ""),
            (i64::MIN, i64::MAX, "abc"),
        ] {
            assert_eq!(range(b"abc", first, last), expected.as_bytes(), "{first} {last}");
        }
        assert_eq!(range(b"", 0, -1), b"");
    }
}
