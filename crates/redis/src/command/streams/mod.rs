//! Stream commands.

mod groups;
mod info;
mod pending;
mod read;
mod references;

use std::ops::RangeInclusive;

pub(crate) use self::read::consumer_group;
use self::references::Policy;
use super::{Arguments, Flags, Keys, Outcome, Spec, lists::or_unlimited};
use crate::{
    data::{
        Db, Failure, Result,
        stream::{BATCH_LEN, Entry, Id, Retention, Stream},
    },
    error::{self, SHOWN_BYTES},
    resp::Reply,
};

const AFTER_SUBCOMMAND: Keys = Keys::Range(2, 2, 1);
const AFTER_STREAMS: Keys = Keys::Found((0, 0, 0), read::key_positions);

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("xadd", -5, Keys::ONE, xadd),
    Spec::write("xtrim", -4, Keys::ONE, xtrim),
    Spec::write("xdel", -3, Keys::ONE, xdel),
    Spec::write("xdelex", -5, Keys::ONE, references::delete),
    Spec::write("xackdel", -6, Keys::ONE, references::delete),
    Spec::write("xnack", -7, Keys::ONE, pending::xnack),
    Spec::write("xsetid", -3, Keys::ONE, xsetid),
    Spec::read("xlen", 2, Keys::ONE, xlen),
    Spec::read("xrange", -4, Keys::ONE, xrange),
    Spec::read("xrevrange", -4, Keys::ONE, xrange),
    Spec::read("xread", -4, AFTER_STREAMS, read::xread).with(Flags::BLOCKING),
    Spec::read(read::XREAD_AGAIN, -4, AFTER_STREAMS, read::xread).with(Flags::BLOCKING).with(Flags::INTERNAL),
    Spec::write("xreadgroup", -7, AFTER_STREAMS, read::xread).with(Flags::BLOCKING),
    Spec::write(read::XREADGROUP_AGAIN, -7, AFTER_STREAMS, read::xread).with(Flags::BLOCKING).with(Flags::INTERNAL),
    Spec::write("xgroup", -2, AFTER_SUBCOMMAND, groups::xgroup).with_subcommands(groups::SUBCOMMANDS),
    Spec::write("xack", -4, Keys::ONE, pending::xack),
    Spec::read("xpending", -3, Keys::ONE, pending::xpending),
    Spec::write("xclaim", -6, Keys::ONE, pending::xclaim),
    Spec::write("xautoclaim", -6, Keys::ONE, pending::xautoclaim),
    Spec::read("xinfo", -2, AFTER_SUBCOMMAND, info::xinfo).with_subcommands(info::SUBCOMMANDS),
];

const NO_SUCH_KEY: &str = "ERR no such key";

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct TrimOptions {
    retention: Option<Retention>,
    is_approximate: bool,
    limit: Option<u64>,
    no_mkstream: bool,
    policy: Policy,
}

impl TrimOptions {
    /// Consumes the options, stopping at the first other word.
    fn parse(args: &mut Arguments<'_>) -> Result<TrimOptions> {
        let mut options = TrimOptions::default();
        loop {
            let has_value = args.len() > 1;
            let by_len = args.len() > 1 && args.accept("MAXLEN");
            if by_len || has_value && args.accept("MINID") {
                if options.retention.is_some() {
                    return fail("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
                }
                options.is_approximate = args.len() > 1 && !args.accept("=") && args.accept("~");
                options.retention = Some(match by_len {
                    true => Retention::MaxLen(unsigned(args, "ERR The MAXLEN argument must be >= 0.")?),
                    false => Retention::MinId(strict_id(args.word()?)?),
                });
            } else if has_value && args.accept("LIMIT") {
                options.limit = Some(unsigned(args, "ERR The LIMIT argument must be >= 0.")?);
            } else if args.command == "xadd" && args.accept("NOMKSTREAM") {
                options.no_mkstream = true;
            } else if let Some(policy) = Policy::accept(args) {
                options.policy = policy;
            } else {
                return Ok(options);
            }
        }
    }

    fn check(&self, needs_retention: bool) -> Result<()> {
        match (self.retention, self.limit) {
            (None, Some(1..)) => fail("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"),
            (None, _) if needs_retention => fail("ERR syntax error, XTRIM must be called with a trimming strategy"),
            (_, Some(_)) if !self.is_approximate => {
                fail("ERR syntax error, LIMIT cannot be used without the special ~ option")
            }
            _ => Ok(()),
        }
    }

    /// Trims a stream, and returns the number of removed entries.
    fn apply(&self, db: &mut Db<'_>, stream: &mut Stream) -> Result<u64> {
        let Some(retention) = self.retention else { return Ok(0) };
        let limit = self.is_approximate.then(|| or_unlimited(self.limit.unwrap_or(100 * BATCH_LEN)));
        let removed = match self.policy {
            Policy::KeepReferences => stream.trim(db, retention, limit)?,
            policy => policy.trim(db, stream, retention, limit.unwrap_or(u64::MAX))?,
        };
        if removed > 0 {
            db.notify(b't', "xtrim", stream.key());
        }
        Ok(removed)
    }
}

/// The ID that `XADD` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewId {
    Any,
    AtMillis(u64),
    Exactly(Id),
}

impl NewId {
    fn parse(word: &[u8]) -> Result<NewId> {
        Ok(match word.strip_suffix(b"-*") {
            _ if word == b"*" => NewId::Any,
            Some(millis) if !millis.contains(&b'-') => NewId::AtMillis(strict_id(millis)?.millis()),
            _ => NewId::Exactly(strict_id(word)?),
        })
    }

    fn after(self, db: &Db<'_>, last: Id) -> Result<Id> {
        let Some(next) = last.next() else {
            return fail("ERR The stream has exhausted the last possible ID, unable to add more items");
        };
        match self {
            NewId::Any => Ok(next.max(Id::new(db.unix_millis()?.unsigned_abs(), 0))),
            NewId::AtMillis(millis) if millis >= next.millis() => Ok(next.max(Id::new(millis, 0))),
            NewId::Exactly(id) if id >= next => Ok(id),
            _ => fail("ERR The ID specified in XADD is equal or smaller than the target stream top item"),
        }
    }
}

fn xadd(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let options = TrimOptions::parse(&mut args)?;
    let id = args.next().map(|word| NewId::parse(word)).transpose()?;
    options.check(false)?;
    let (Some(id), pairs @ [_, ..]) = (id, args.pairs()?) else { return Err(error::wrong_number("xadd").into()) };
    if id == NewId::Exactly(Id::MIN) {
        return fail("ERR The ID specified in XADD must be greater than 0-0");
    }
    let mut stream = match Stream::open(db, key)? {
        Some(stream) => stream,
        None if options.no_mkstream => return Ok(Reply::Null),
        None => Stream::create(db, key)?,
    };
    let id = id.after(db, stream.meta.last_id)?;
    stream.append(db, id, pairs.as_flattened())?;
    db.notify(b't', "xadd", key);
    options.apply(db, &mut stream)?;
    stream.save(db)?;
    Ok(id_reply(id))
}

fn xtrim(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let options = TrimOptions::parse(&mut args)?;
    args.end()?;
    options.check(true)?;
    let Some(mut stream) = Stream::open(db, key)? else { return Ok(Reply::Integer(0)) };
    let removed = options.apply(db, &mut stream)?;
    if removed > 0 {
        stream.save(db)?;
    }
    Ok(Reply::count(removed))
}

fn xdel(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some(mut stream) = Stream::open(db, args.word()?)? else { return Ok(Reply::Integer(0)) };
    let mut deleted = 0;
    for word in args.rest() {
        deleted += i64::from(stream.delete(db, strict_id(word)?)?);
    }
    if deleted > 0 {
        db.notify(b't', "xdel", stream.key());
        stream.save(db)?;
    }
    Ok(Reply::Integer(deleted))
}

fn xsetid(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let id = strict_id(args.word()?)?;
    let mut entries_added = None;
    let mut max_deleted_id = Id::MIN;
    while let Some(option) = args.option() {
        match &*option {
            "ENTRIESADDED" => entries_added = Some(unsigned(&mut args, "ERR entries_added must be positive")?),
            "MAXDELETEDID" => max_deleted_id = strict_id(args.word()?)?,
            _ => return Err(error::syntax().into()),
        }
        if id < max_deleted_id {
            return fail("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
        }
    }
    let Some(mut stream) = Stream::open(db, key)? else { return fail(NO_SUCH_KEY) };
    if id < stream.end_id(db, true)? {
        return fail("ERR The ID specified in XSETID is smaller than the target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return fail("ERR The entries_added specified in XSETID is smaller than the target stream length");
    }
    stream.set_last_id(id);
    stream.meta.entries_added = entries_added.unwrap_or(stream.meta.entries_added);
    if max_deleted_id > Id::MIN {
        stream.meta.max_deleted_id = max_deleted_id;
    }
    db.notify(b't', "xsetid", key);
    stream.save(db)?;
    Ok(Reply::OK)
}

fn xlen(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(Stream::open(db, args.word()?)?.map_or(0, |stream| stream.len())))
}

/// Executes `XRANGE` and `XREVRANGE`.
fn xrange(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let first = args.word()?;
    let second = args.word()?;
    let reverse = args.command == "xrevrange";
    let ids = if reverse { interval(second, first) } else { interval(first, second) }?;
    let mut count = u64::MAX;
    while args.accept("COUNT") {
        count = clamped(args.integer()?);
    }
    args.end()?;
    Ok(match Stream::open(db, key)? {
        None => Reply::Array(Vec::new()),
        Some(_) if count == 0 => Reply::NullArray,
        Some(stream) => entries_reply(stream.range(db, ids, reverse, count)?),
    })
}

fn fail<T>(error: &'static str) -> Result<T> {
    Err(Reply::error(error).into())
}

/// Parses a non-negative integer.
fn unsigned(args: &mut Arguments<'_>, error_if_negative: &'static str) -> Result<u64> {
    u64::try_from(args.integer()?).or_else(|_| fail(error_if_negative))
}

/// Returns a count, or 0 if it is negative.
fn clamped(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}

fn invalid_id() -> Failure {
    Reply::error("ERR Invalid stream ID specified as stream command argument").into()
}

/// Parses an ID that cannot be `-` or `+`.
fn strict_id(word: &[u8]) -> Result<Id> {
    Id::parse(word, 0).ok_or_else(invalid_id)
}

/// Parses a count, and that many IDs.
fn counted_ids(args: &mut Arguments<'_>) -> Result<Vec<Id>> {
    let count = args.at_least(1, "ERR Number of IDs must be a positive integer")?;
    if count > args.len() as u64 {
        return fail("ERR The `numids` parameter must match the number of arguments");
    }
    args.take(count as usize)?.iter().map(|word| strict_id(word)).collect()
}

/// Parses an ID that can also be `-` or `+`.
fn any_id(word: &[u8], default_sequence: u64) -> Result<Id> {
    match word {
        b"-" => Ok(Id::MIN),
        b"+" => Ok(Id::MAX),
        word => Id::parse(word, default_sequence).ok_or_else(invalid_id),
    }
}

/// Parses range bounds. A leading `(` makes a bound exclusive.
fn interval(start: &[u8], end: &[u8]) -> Result<RangeInclusive<Id>> {
    let bound = |word: &[u8], sequence, inwards: fn(Id) -> Option<Id>, error| match word.strip_prefix(b"(") {
        Some(word) => inwards(Id::parse(word, sequence).ok_or_else(invalid_id)?).map_or_else(|| fail(error), Ok),
        None => any_id(word, sequence),
    };
    let start = bound(start, 0, Id::next, "ERR invalid start ID for the interval")?;
    Ok(start..=bound(end, u64::MAX, Id::previous, "ERR invalid end ID for the interval")?)
}

fn id_reply(id: Id) -> Reply {
    Reply::Bulk(id.to_string().into())
}

fn entry_reply(Entry { id, words }: Entry) -> Reply {
    Reply::Array(vec![id_reply(id), Reply::values(words)])
}

fn entries_reply(entries: Vec<Entry>) -> Reply {
    Reply::Array(entries.into_iter().map(entry_reply).collect())
}

/// Truncates a word for an error message.
fn shown(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(8 * SHOWN_BYTES)]).into_owned()
}

/// Returns the error for a missing stream or group.
fn no_key_or_group(key: &[u8], group: &[u8], context: &str) -> Failure {
    Reply::error(format!("NOGROUP No such key '{}' or consumer group '{}'{context}", shown(key), shown(group))).into()
}

/// Returns the error for a missing group.
fn no_group(key: &[u8], group: &[u8]) -> Failure {
    Reply::error(format!("NOGROUP No such consumer group '{}' for key name '{}'", shown(group), shown(key))).into()
}
