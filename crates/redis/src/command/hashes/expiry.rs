//! The hash commands with a `FIELDS` argument, most of which set or read field deadlines.

use std::time::Duration;

use bytes::Bytes;

use super::{kept, save};
use crate::{
    command::{Arguments, Outcome, Unit},
    data::{self, Db, Result, hash::Hash},
    error,
    resp::Reply,
};

/// The latest deadline that Redis accepts, as a Unix time in milliseconds.
const UNIX_MILLIS_MAX: i64 = (1 << 48) - 1;
const NO_FIELD: Reply = Reply::Integer(-2);
const NO_DEADLINE: Reply = Reply::Integer(-1);
const NO_FIELDS_ARGUMENT: &str = "ERR Mandatory argument FIELDS is missing or not at the right position";
const INVALID_COUNT: &str = "ERR Number of fields must be a positive integer";
const INVALID_COUNT_EX: &str = "ERR invalid number of fields";

/// A change to a field's deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Keep,
    Persist,
    /// The field expires at this log time.
    Expire(Duration),
    /// The new deadline has passed.
    Delete,
}

impl Change {
    /// Parses a TTL, or with `is_absolute` a Unix time.
    fn parse(db: &Db<'_>, args: &mut Arguments<'_>, unit: Unit, is_absolute: bool) -> Result<Change> {
        let time = args.integer()?;
        if time < 0 {
            return Err(Reply::error("ERR invalid expire time, must be >= 0").into());
        }
        let millis = unit.millis(time);
        let start = if is_absolute { 0 } else { data::unix_millis() };
        let millis = millis.filter(|millis| *millis <= UNIX_MILLIS_MAX - start);
        let millis = millis.ok_or_else(|| error::invalid_expiry(args.command))?;
        if millis == 0 || (is_absolute && db.has_passed(millis)?) {
            return Ok(Change::Delete);
        }
        let ttl = Duration::from_millis(millis.unsigned_abs());
        Ok(Change::Expire(if is_absolute { db.deadline_at(millis)? } else { db.deadline_after(ttl)? }))
    }

    /// Parses the time after an option such as `PXAT`. Returns `None` for any other option.
    fn parse_option(db: &Db<'_>, args: &mut Arguments<'_>, option: &str) -> Result<Option<Change>> {
        let unit = match option {
            "EX" | "EXAT" => Unit::Seconds,
            "PX" | "PXAT" => Unit::Milliseconds,
            _ => return Ok(None),
        };
        Change::parse(db, args, unit, option.ends_with("AT")).map(Some)
    }

    /// Applies the change to an existing field. Returns whether anything changed.
    fn apply(self, db: &mut Db<'_>, hash: &mut Hash, field: &Bytes) -> Result<bool> {
        match self {
            Change::Keep => Ok(false),
            Change::Persist => Ok(hash.set_deadline(db, field, None)?.is_some()),
            Change::Expire(deadline) => hash.set_deadline(db, field, Some(deadline)).map(|_| true),
            Change::Delete => hash.remove(db, field).map(|_| true),
        }
    }

    fn event(self) -> &'static str {
        match self {
            Change::Keep | Change::Persist => "hpersist",
            Change::Expire(_) => "hexpire",
            Change::Delete => "hdel",
        }
    }
}

/// Returns the time unit implied by a command name such as `HPTTL`.
fn named_unit(command: &str) -> Unit {
    if command.starts_with("hp") { Unit::Milliseconds } else { Unit::Seconds }
}

/// Parses `FIELDS numfields field...`. `invalid` is the error for a bad `numfields`.
fn parse_fields<'a>(mut args: Arguments<'a>, invalid: &'static str) -> Result<&'a [Bytes]> {
    if !args.accept("fields") {
        return Err(Reply::error(NO_FIELDS_ARGUMENT).into());
    }
    if args.at_least(1, invalid)? != args.len() as u64 {
        return Err(Reply::error("ERR The `numfields` parameter must match the number of arguments").into());
    }
    Ok(args.rest())
}

/// Applies a change to each field that exists, and returns an array with one reply per requested field.
///
/// `visit` receives a field with its value, and returns the reply and whether it has changed the hash.
fn change_each(
    db: &mut Db<'_>,
    hash: Option<Hash>,
    fields: &[Bytes],
    (change, absent): (Change, Reply),
    mut visit: impl FnMut(&mut Db<'_>, &mut Hash, &Bytes, Bytes) -> Result<(Reply, bool)>,
) -> Outcome {
    let Some(mut hash) = hash else { return Ok(Reply::Array(vec![absent; fields.len()])) };
    let mut replies = Vec::with_capacity(fields.len());
    let mut has_changed = false;
    for field in fields {
        let (reply, is_changed) = match hash.get(db, field)? {
            Some(value) => visit(db, &mut hash, field, value)?,
            None => (absent.clone(), false),
        };
        replies.push(reply);
        has_changed |= is_changed;
    }
    if has_changed {
        save(db, hash, change.event())?;
    }
    Ok(Reply::Array(replies))
}

/// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` and `HPEXPIREAT`.
pub(super) fn hexpire(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    let command = args.command;
    let change = Change::parse(db, &mut args, named_unit(command), command.ends_with("at"))?;
    let condition = ["nx", "xx", "gt", "lt"].into_iter().find(|condition| args.accept(condition));
    let fields = parse_fields(args, "ERR Parameter `numFields` should be greater than 0")?;
    let (new, done) = if let Change::Expire(deadline) = change { (deadline, 1) } else { (Duration::ZERO, 2) };
    change_each(db, hash, fields, (change, NO_FIELD), |db, hash, field, _| {
        let holds = match condition {
            None => true,
            Some("nx") => hash.deadline(db, field)?.is_none(),
            Some("xx") => hash.deadline(db, field)?.is_some(),
            Some("gt") => hash.deadline(db, field)?.is_some_and(|old| new > old),
            Some(_) => hash.deadline(db, field)?.is_none_or(|old| new < old),
        };
        let is_changed = holds && change.apply(db, hash, field)?;
        Ok((Reply::Integer(if is_changed { done } else { 0 }), is_changed))
    })
}

pub(super) fn hpersist(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    let fields = parse_fields(args, INVALID_COUNT)?;
    change_each(db, hash, fields, (Change::Persist, NO_FIELD), |db, hash, field, _| {
        let is_changed = Change::Persist.apply(db, hash, field)?;
        Ok((if is_changed { Reply::Integer(1) } else { NO_DEADLINE }, is_changed))
    })
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME`.
pub(super) fn httl(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    let fields = parse_fields(args, INVALID_COUNT)?;
    let start = if args.command.ends_with("time") { db.probable_unix_millis()?.unsigned_abs() } else { 0 };
    let unit_millis = if named_unit(args.command) == Unit::Seconds { 1000 } else { 1 };
    change_each(db, hash, fields, (Change::Keep, NO_FIELD), |db, hash, field, _| {
        let Some(deadline) = hash.deadline(db, field)? else { return Ok((NO_DEADLINE, false)) };
        let millis = db.time_until(deadline)?.as_millis() + u128::from(start);
        Ok((Reply::count(millis.div_ceil(unit_millis)), false))
    })
}

/// Returns the fields' values, and applies a change to them.
fn get_and_change(db: &mut Db<'_>, hash: Option<Hash>, fields: &[Bytes], change: Change) -> Outcome {
    change_each(db, hash, fields, (change, Reply::Null), |db, hash, field, value| {
        Ok((kept(db, Some(value))?, change.apply(db, hash, field)?))
    })
}

pub(super) fn hgetdel(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    get_and_change(db, hash, parse_fields(args, INVALID_COUNT)?, Change::Delete)
}

pub(super) fn hgetex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    let change = match ["EX", "PX", "EXAT", "PXAT", "PERSIST"].into_iter().find(|option| args.accept(option)) {
        Some(option) => Change::parse_option(db, &mut args, option)?.unwrap_or(Change::Persist),
        None => Change::Keep,
    };
    get_and_change(db, hash, parse_fields(args, INVALID_COUNT_EX)?, change)
}

/// Parses the `HSETEX` options up to and including `FIELDS`. Returns the existence condition (all fields or none), and
/// the change.
fn parse_hsetex_options(db: &Db<'_>, args: &mut Arguments<'_>) -> Result<(Option<bool>, Change)> {
    let mut must_exist = None;
    let mut change = None;
    let only_one = |options: &str| Reply::error(format!("ERR Only one of {options} arguments can be specified"));
    while !args.accept("fields") {
        let word = args.next().ok_or_else(|| Reply::error(NO_FIELDS_ARGUMENT))?;
        let word = error::shown(word);
        match &*word.to_ascii_uppercase() {
            "FXX" | "FNX" if must_exist.is_some() => return Err(only_one("FXX or FNX").into()),
            option @ ("FXX" | "FNX") => must_exist = Some(option == "FXX"),
            "EX" | "PX" | "EXAT" | "PXAT" | "KEEPTTL" if change.is_some() => {
                return Err(only_one("EX, PX, EXAT, PXAT or KEEPTTL").into());
            }
            "KEEPTTL" => change = Some(Change::Keep),
            option => {
                let unknown = || Reply::error(format!("ERR unknown argument: {word}"));
                change = Some(Change::parse_option(db, args, option)?.ok_or_else(unknown)?);
            }
        }
    }
    Ok((must_exist, change.unwrap_or(Change::Persist)))
}

pub(super) fn hsetex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let (must_exist, change) = parse_hsetex_options(db, &mut args)?;
    let count = args.at_least(1, INVALID_COUNT_EX)?;
    let pairs = args.pairs()?;
    if count != pairs.len() as u64 {
        return Err(error::wrong_number(args.command).into());
    }
    let mut hash = Hash::open_or_create(db, key)?;
    for [field, _] in if must_exist.is_some() { pairs } else { &[] } {
        if Some(hash.get(db, field)?.is_some()) != must_exist {
            return Ok(false.into());
        }
    }
    for [field, value] in pairs {
        hash.update(db, field, value.clone())?;
        change.apply(db, &mut hash, field)?;
    }
    db.notify(b'h', "hset", key);
    if matches!(change, Change::Expire(_) | Change::Delete) {
        db.notify(b'h', change.event(), key);
    }
    hash.save(db)?;
    Ok(true.into())
}
