//! String commands. The most common forms also have a [direct](super::direct) path.

mod lcs;

use bytes::Bytes;
use coracle_level::{Expiry, store::Limits};

use super::{
    Arguments, Keys, Outcome, Spec,
    keys::expiry::{self, Deadline},
};
use crate::{
    data::{Db, Kind, Result},
    error, number,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::read("get", 2, Keys::ONE, get),
    Spec::read("mget", -2, Keys::ALL, mget),
    Spec::read("strlen", 2, Keys::ONE, strlen),
    Spec::read("getrange", 4, Keys::ONE, getrange),
    Spec::read("substr", 4, Keys::ONE, getrange),
    Spec::read("lcs", -3, Keys::TWO, lcs::lcs),
    Spec::write("set", -3, Keys::ONE, set),
    Spec::write("setnx", 3, Keys::ONE, msetnx),
    Spec::write("setex", 4, Keys::ONE, setex),
    Spec::write("psetex", 4, Keys::ONE, setex),
    Spec::write("getset", 3, Keys::ONE, getset),
    Spec::write("getdel", 2, Keys::ONE, getdel),
    Spec::write("getex", -2, Keys::ONE, getex),
    Spec::write("mset", -3, Keys::Range(1, -1, 2), mset),
    Spec::write("msetnx", -3, Keys::Range(1, -1, 2), msetnx),
    Spec::write("delifeq", 3, Keys::ONE, delifeq),
    Spec::write("delex", -2, Keys::ONE, delex),
    Spec::write("append", 3, Keys::ONE, append),
    Spec::write("setrange", 4, Keys::ONE, setrange),
    Spec::write("incr", 2, Keys::ONE, incr),
    Spec::write("decr", 2, Keys::ONE, incr),
    Spec::write("incrby", 3, Keys::ONE, incr),
    Spec::write("decrby", 3, Keys::ONE, incr),
    Spec::write("incrbyfloat", 3, Keys::ONE, incrbyfloat),
];

/// Redis's maximum string length. The store's limit is lower.
const REDIS_BYTES_MAX: usize = 512 << 20;

/// Returns a copy of `value`, zero-padded to at least `len` bytes. Fails if no store would accept that size.
pub(super) fn padded(db: &mut Db<'_>, value: &[u8], len: usize) -> Result<Vec<u8>> {
    let len = len.max(value.len());
    if len > REDIS_BYTES_MAX {
        return Err(Reply::error("ERR string exceeds maximum allowed size (proto-max-bulk-len)").into());
    }
    error::check_size("string", len, Limits::CEILING.value_bytes_max)?;
    db.keep(len)?;
    let mut copy = vec![0; len];
    copy[..value.len()].copy_from_slice(value);
    Ok(copy)
}

/// Resolves an inclusive range in a string of `len` bytes or bits. Negative positions count from the end.
pub(super) fn positions(len: usize, first: i64, last: i64) -> std::ops::Range<usize> {
    let position = |at: i64| if at < 0 { (len as i64 + at).max(0) as usize } else { at as usize };
    let end = position(last).saturating_add(1).min(len);
    position(first).min(end)..end
}

fn get(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::value(db.string(args.word()?)?))
}

fn mget(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let mut values = Vec::with_capacity(args.len());
    for key in args.rest() {
        let value = db.value(key)?.filter(|value| Kind::of(value).is_none());
        db.keep(value.as_ref().map_or(0, Bytes::len))?;
        values.push(Reply::value(value));
    }
    Ok(Reply::Array(values))
}

fn strlen(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(db.string(args.word()?)?.map_or(0, |value| value.len())))
}

fn getrange(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let value = db.string(key)?.unwrap_or_default();
    // Two positions before the start of the string yield an empty range only in this order.
    let is_reversed = last < first && first < 0;
    Ok(Reply::Bulk(if is_reversed { Bytes::new() } else { value.slice(positions(value.len(), first, last)) }))
}

/// A condition on a key's current value.
#[derive(Clone, Copy)]
enum Condition<'a> {
    Absent,
    Exists,
    Equals(&'a Bytes),
    Differs(&'a Bytes),
}

impl Condition<'_> {
    fn holds(self, db: &mut Db<'_>, key: &Bytes) -> Result<bool> {
        Ok(match self {
            Condition::Absent => !db.exists(key)?,
            Condition::Exists => db.exists(key)?,
            Condition::Equals(value) => db.string(key)?.as_ref() == Some(value),
            Condition::Differs(value) => db.string(key)?.as_ref() != Some(value),
        })
    }
}

/// An option such as `EX`, with its time. If a client repeats the option, the last value wins.
#[derive(Default)]
struct ExpiryOption<'a> {
    name: String,
    time: Option<&'a Bytes>,
}

impl<'a> ExpiryOption<'a> {
    /// Accepts an option with a time, or `plain`, which has none. Different options are mutually exclusive.
    fn set(&mut self, name: String, plain: &str, args: &mut Arguments<'a>) -> Result<()> {
        let has_time = matches!(&*name, "EX" | "PX" | "EXAT" | "PXAT");
        if !has_time && name != plain || !self.name.is_empty() && self.name != name {
            return Err(error::syntax().into());
        }
        *self = ExpiryOption { name, time: if has_time { Some(args.word()?) } else { None } };
        Ok(())
    }

    fn deadline(&self, command: &str) -> Result<Option<Deadline>> {
        self.time.map(|time| positive_deadline(command, &self.name, time)).transpose()
    }
}

/// Parses the time argument for an option such as `EX`.
fn positive_deadline(command: &str, option: &str, time: &[u8]) -> Result<Deadline> {
    let time = number::integer(time).ok_or_else(|| Reply::error(error::NOT_AN_INTEGER))?;
    Ok(Deadline::new(option, time).filter(|_| time > 0).ok_or_else(|| error::invalid_expiry(command))?)
}

/// Replaces a key without reading it. Without a deadline, its expiry is `otherwise`.
fn put(db: &mut Db<'_>, key: &Bytes, value: &Bytes, deadline: Option<Deadline>, otherwise: Expiry) -> Result<()> {
    db.notify(b'$', "set", key);
    let Some(deadline) = deadline else { return db.set_string(key, value.clone(), otherwise) };
    db.notify(b'g', "expire", key);
    if let Some(expiry) = deadline.expiry(db)? {
        return db.set_string(key, value.clone(), expiry);
    }
    db.notify(b'g', "del", key);
    db.erase(key)
}

fn set(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let value = args.word()?;
    let mut condition = None;
    let mut expiry = ExpiryOption::default();
    let mut returns_old = false;
    while let Some(option) = args.option() {
        match (&*option, condition) {
            ("NX", None | Some(Condition::Absent)) => condition = Some(Condition::Absent),
            ("XX", None | Some(Condition::Exists)) => condition = Some(Condition::Exists),
            ("IFEQ", None) => condition = Some(Condition::Equals(args.word()?)),
            ("IFNE", None) => condition = Some(Condition::Differs(args.word()?)),
            ("GET", _) => returns_old = true,
            _ => expiry.set(option, "KEEPTTL", &mut args)?,
        }
    }
    let deadline = expiry.deadline(args.command)?;
    let old = if returns_old { db.string(key)? } else { None };
    let holds = condition.map_or(Ok(true), |condition| condition.holds(db, key))?;
    if holds {
        put(db, key, value, deadline, if expiry.name == "KEEPTTL" { Expiry::Keep } else { Expiry::Never })?;
    }
    Ok(if holds && !returns_old { Reply::OK } else { Reply::value(old) })
}

fn setex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let time = args.word()?;
    let value = args.word()?;
    let deadline = positive_deadline(args.command, if args.command == "setex" { "EX" } else { "PX" }, time)?;
    put(db, key, value, Some(deadline), Expiry::Never)?;
    Ok(Reply::OK)
}

fn getset(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let old = db.string(key)?;
    put(db, key, args.word()?, None, Expiry::Never)?;
    Ok(Reply::value(old))
}

fn getdel(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let old = db.string(key)?;
    super::keys::delete(db, key)?;
    Ok(Reply::value(old))
}

fn getex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let mut option = ExpiryOption::default();
    while let Some(name) = args.option() {
        option.set(name, "PERSIST", &mut args)?;
    }
    // As in Redis, an absent key hides an invalid time.
    let Some(value) = db.string(key)? else { return Ok(Reply::Null) };
    if let Some(deadline) = option.deadline(args.command)? {
        deadline.apply(db, key)?;
    } else if option.name == "PERSIST" {
        expiry::remove(db, key)?;
    }
    Ok(Reply::Bulk(value))
}

fn mset(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    for [key, value] in args.pairs()? {
        put(db, key, value, None, Expiry::Never)?;
    }
    Ok(Reply::OK)
}

fn msetnx(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    for [key, _] in { args }.pairs()? {
        if db.exists(key)? {
            return Ok(false.into());
        }
    }
    mset(db, args).map(|_| true.into())
}

fn delifeq(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    Ok((Condition::Equals(args.word()?).holds(db, key)? && super::keys::delete(db, key)?).into())
}

fn delex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let condition = match args.option().as_deref() {
        None => Condition::Exists,
        Some("IFEQ") => Condition::Equals(args.word()?),
        Some("IFNE") => Condition::Differs(args.word()?),
        Some(_) => return Err(error::syntax().into()),
    };
    args.end()?;
    Ok((condition.holds(db, key)? && super::keys::delete(db, key)?).into())
}

fn append(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let bytes = args.word()?;
    let old = db.string(key)?.unwrap_or_default();
    overwrite(db, "append", key, &old, old.len(), bytes)
}

fn setrange(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let offset = args.integer()?;
    let bytes = args.word()?;
    let offset = usize::try_from(offset).map_err(|_| Reply::error("ERR offset is out of range"))?;
    let old = db.string(key)?.unwrap_or_default();
    if bytes.is_empty() { Ok(Reply::count(old.len())) } else { overwrite(db, "setrange", key, &old, offset, bytes) }
}

fn overwrite(db: &mut Db<'_>, event: &'static str, key: &Bytes, old: &[u8], offset: usize, bytes: &[u8]) -> Outcome {
    let end = offset.saturating_add(bytes.len());
    let mut new = padded(db, old, end)?;
    new[offset..end].copy_from_slice(bytes);
    let len = new.len();
    db.set_string(key, new, Expiry::Keep)?;
    db.notify(b'$', event, key);
    Ok(Reply::count(len))
}

fn incr(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let by = match args.command {
        "incr" => 1,
        "decr" => -1,
        "incrby" => args.integer()?,
        _ => args.integer()?.checked_neg().ok_or_else(|| Reply::error("ERR decrement would overflow"))?,
    };
    let old = db.string(key)?.map_or(Some(0), |value| number::integer(&value));
    let old = old.ok_or_else(|| Reply::error(error::NOT_AN_INTEGER))?;
    let sum = old.checked_add(by).ok_or_else(|| Reply::error(error::OVERFLOW))?;
    db.set_string(key, sum.to_string(), Expiry::Keep)?;
    db.notify(b'$', "incrby", key);
    Ok(Reply::Integer(sum))
}

fn incrbyfloat(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let old = db.string(key)?.unwrap_or_else(|| Bytes::from_static(b"0"));
    db.spend(old.len())?;
    let sum = Bytes::from(number::add_floats(&old, args.word()?).map_err(|invalid| match invalid {
        Some(_) => Reply::error(error::NOT_A_FLOAT),
        None => Reply::error("ERR increment would produce NaN or Infinity"),
    })?);
    db.set_string(key, sum.clone(), Expiry::Keep)?;
    db.notify(b'$', "incrbyfloat", key);
    Ok(Reply::Bulk(sum))
}
