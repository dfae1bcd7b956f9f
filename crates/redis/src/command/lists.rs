//! List commands.

use std::{slice, time::Duration};

use bytes::Bytes;

use super::{Arguments, Flags, Keys, Outcome, Spec};
use crate::{
    data::{
        Db, Failure, Kind, Result,
        list::{End, List},
    },
    error,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("blmove", 6, Keys::TWO, blmove).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::write("blmpop", -5, Keys::Counted(2), blmpop).with(Flags::BLOCKING),
    Spec::write("blpop", -3, Keys::BUT_LAST, blpop).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::write("brpop", -3, Keys::BUT_LAST, blpop).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::write("brpoplpush", 4, Keys::TWO, blmove).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::read("lindex", 3, Keys::ONE, lindex),
    Spec::write("linsert", 5, Keys::ONE, linsert),
    Spec::read("llen", 2, Keys::ONE, llen),
    Spec::write("lmove", 5, Keys::TWO, lmove),
    Spec::write("lmovem", -5, Keys::TWO, lmovem),
    Spec::write("lmpop", -4, Keys::Counted(1), lmpop),
    Spec::write("lpop", -2, Keys::ONE, pop),
    Spec::read("lpos", -3, Keys::ONE, lpos),
    Spec::write("lpush", -3, Keys::ONE, push),
    Spec::write("lpushx", -3, Keys::ONE, push),
    Spec::read("lrange", 4, Keys::ONE, lrange),
    Spec::write("lrem", 4, Keys::ONE, lrem),
    Spec::write("lset", 4, Keys::ONE, lset),
    Spec::write("ltrim", 4, Keys::ONE, ltrim),
    Spec::write("rpop", -2, Keys::ONE, pop),
    Spec::write("rpoplpush", 3, Keys::TWO, lmove),
    Spec::write("rpush", -3, Keys::ONE, push),
    Spec::write("rpushx", -3, Keys::ONE, push),
];

/// The error for an invalid count in `LPOP` or `SPOP`.
pub(super) const NOT_POSITIVE: &str = "ERR value is out of range, must be positive";
const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                         negative to start from the end of the list";

/// Returns the list end implied by a command name such as `LPUSH` or `BRPOP`.
fn named_end(command: &str) -> End {
    if command.trim_start_matches('b').starts_with('l') { End::Left } else { End::Right }
}

fn parse_end(args: &mut Arguments<'_>) -> Result<End> {
    if args.accept("left") {
        Ok(End::Left)
    } else if args.accept("right") {
        Ok(End::Right)
    } else {
        Err(error::syntax().into())
    }
}

fn push_event(end: End) -> &'static str {
    if end == End::Left { "lpush" } else { "rpush" }
}

fn pop_event(end: End) -> &'static str {
    if end == End::Left { "lpop" } else { "rpop" }
}

fn save(db: &mut Db<'_>, list: List, event: &'static str) -> Result<()> {
    db.notify(b'l', event, list.name());
    list.save(db)
}

/// `LPUSH` and `RPUSH`, and their `X` variants, which require an existing list.
fn push(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let end = named_end(args.command);
    let mut list = match List::open(db, key)? {
        Some(list) => list,
        None if args.command.ends_with('x') => return Ok(Reply::Integer(0)),
        None => List::create(db, key)?,
    };
    args.rest().iter().try_for_each(|element| list.push(db, end, element.clone()))?;
    let len = list.len();
    save(db, list, push_event(end))?;
    Ok(Reply::count(len))
}

/// `LPOP` and `RPOP`.
fn pop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let end = named_end(args.command);
    let count = match args.len() {
        0 => None,
        1 => Some(args.at_least(0, NOT_POSITIVE)?),
        _ => return Err(error::wrong_number(args.command).into()),
    };
    match (List::open(db, key)?, count) {
        (None, None) => Ok(Reply::Null),
        (None, Some(_)) => Ok(Reply::NullArray),
        (Some(_), Some(0)) => Ok(Reply::Array(Vec::new())),
        (Some(list), count) => take(db, list, end, count),
    }
}

/// Pops one element, or an array of elements if a count is given.
fn take(db: &mut Db<'_>, mut list: List, end: End, count: Option<u64>) -> Outcome {
    let reply = match count {
        None => Reply::value(list.pop(db, end)?),
        Some(count) => Reply::values(list.pop_many(db, end, count)?),
    };
    save(db, list, pop_event(end))?;
    Ok(reply)
}

/// Like [`take`], but prepends the list's key to the reply.
fn take_named(db: &mut Db<'_>, list: List, end: End, count: Option<u64>) -> Outcome {
    Ok(Reply::Array(vec![Reply::Bulk(list.name().clone()), take(db, list, end, count)?]))
}

/// Returns the first list from which a blocking command may pop, or blocks.
fn ready(db: &mut Db<'_>, keys: &[Bytes], timeout: Option<Duration>, otherwise: Reply) -> Result<List> {
    while let Some(collection) = db.first_ready(Kind::List, keys)? {
        let list = List::new(db, collection)?;
        if list.len() > 0 {
            return Ok(list);
        }
        // In the first layout, an interrupted `FLUSHDB` can leave a marker without elements.
        list.save(db)?;
    }
    Err(Failure::Blocked(db.block(Kind::List, keys, timeout)?, otherwise))
}

/// `BLPOP` and `BRPOP`.
fn blpop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let keys = args.take(args.len().saturating_sub(1))?;
    let list = ready(db, keys, args.timeout()?, Reply::NullArray)?;
    take_named(db, list, named_end(args.command), None)
}

/// Parses the keys, direction and count for `LMPOP`.
fn parse_lmpop<'a>(mut args: Arguments<'a>) -> Result<(&'a [Bytes], End, u64)> {
    let keys = args.counted_keys()?;
    let end = parse_end(&mut args)?;
    let count = if args.accept("count") { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
    args.end()?;
    Ok((keys, end, count))
}

fn lmpop(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let (keys, end, count) = parse_lmpop(args)?;
    for key in keys {
        if let Some(list) = List::open(db, key)?.filter(|list| list.len() > 0) {
            return take_named(db, list, end, Some(count));
        }
    }
    Ok(Reply::NullArray)
}

fn blmpop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    // Redis reports an invalid timeout last.
    let timeout = args.timeout();
    let (keys, end, count) = parse_lmpop(args)?;
    let list = ready(db, keys, timeout?, Reply::NullArray)?;
    take_named(db, list, end, Some(count))
}

/// Parses the directions for `LMOVE`, or returns the fixed directions for `RPOPLPUSH`.
fn parse_ends(args: &mut Arguments<'_>) -> Result<(End, End)> {
    if args.command.ends_with("rpoplpush") {
        Ok((End::Right, End::Left))
    } else {
        Ok((parse_end(args)?, parse_end(args)?))
    }
}

/// `LMOVE` and `RPOPLPUSH`.
fn lmove(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let source = args.word()?;
    let target = args.word()?;
    let ends = parse_ends(&mut args)?;
    List::open(db, source)?.map_or(Ok(Reply::Null), |source| move_element(db, source, target, ends))
}

/// `BLMOVE` and `BRPOPLPUSH`.
fn blmove(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let source = args.word()?;
    let target = args.word()?;
    let ends = parse_ends(&mut args)?;
    let otherwise = if db.is_nested { Reply::Null } else { Reply::NullArray };
    let source = ready(db, slice::from_ref(source), args.timeout()?, otherwise)?;
    move_element(db, source, target, ends)
}

fn move_element(db: &mut Db<'_>, mut source: List, target: &Bytes, (from, to): (End, End)) -> Outcome {
    let Some(element) = source.pop(db, from)? else { return Ok(Reply::Null) };
    push_moved(db, source, target, (from, to), slice::from_ref(&element))?;
    Ok(Reply::Bulk(element))
}

/// Pushes the elements that were popped from `source`, and saves both lists.
fn push_moved(
    db: &mut Db<'_>,
    mut source: List,
    target: &Bytes,
    (from, to): (End, End),
    moved: &[Bytes],
) -> Result<()> {
    if source.name() == target {
        moved.iter().try_for_each(|element| source.push(db, to, element.clone()))?;
        db.notify(b'l', push_event(to), target);
    } else {
        let mut target = List::open_or_create(db, target)?;
        moved.iter().try_for_each(|element| target.push(db, to, element.clone()))?;
        save(db, target, push_event(to))?;
    }
    save(db, source, pop_event(from))
}

/// Moves several elements. All are popped before the first is pushed, even within one list.
fn lmovem(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let source = args.word()?;
    let target = args.word()?;
    let (from, to) = parse_ends(&mut args)?;
    let is_exact = args.accept("exactly");
    let has_count = is_exact || args.accept("count");
    let count = if has_count { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
    let keeps_order = has_count && !args.accept("obo");
    if keeps_order && !args.accept("bulk") {
        return Err(error::syntax().into());
    }
    args.end()?;
    let needed = if is_exact { count } else { 1 };
    let Some(mut source) = List::open(db, source)?.filter(|list| list.len() >= needed) else {
        return Ok(Reply::NullArray);
    };
    let mut moved = Vec::new();
    while (moved.len() as u64) < count
        && let Some(element) = source.pop(db, from)?
    {
        db.keep(size_of::<Reply>() + element.len())?;
        moved.push(element);
    }
    if keeps_order && from == to {
        moved.reverse();
    }
    push_moved(db, source, target, (from, to), &moved)?;
    if to == End::Left {
        moved.reverse();
    }
    Ok(Reply::values(moved))
}

fn llen(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(List::open(db, args.word()?)?.map_or(0, |list| list.len())))
}

fn lindex(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some(list) = List::open(db, args.word()?)? else { return Ok(Reply::Null) };
    Ok(Reply::value(list.index(args.integer()?).map(|index| list.get(db, index)).transpose()?))
}

fn lrange(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let Some(list) = List::open(db, key)? else { return Ok(Reply::Array(Vec::new())) };
    Ok(Reply::values(list.range(db, list.indexes(first, last), End::Left)?))
}

fn lset(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let list = List::open(db, args.word()?)?.ok_or_else(|| Reply::error("ERR no such key"))?;
    let index = list.index(args.integer()?).ok_or_else(|| Reply::error("ERR index out of range"))?;
    list.set(db, index, args.word()?.clone())?;
    save(db, list, "lset")?;
    Ok(Reply::OK)
}

fn ltrim(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let first = args.integer()?;
    let last = args.integer()?;
    if let Some(mut list) = List::open(db, key)? {
        list.trim(db, list.indexes(first, last))?;
        // Redis counts this as a change even if it removes nothing.
        save(db, list, "ltrim")?;
    }
    Ok(Reply::OK)
}

/// A search for equal elements.
struct Search {
    from: End,
    /// Number of matches to skip.
    skipped: u64,
    matches_max: u64,
    compared_max: u64,
}

impl Search {
    const FIRST: Search = Search { from: End::Left, skipped: 0, matches_max: 1, compared_max: u64::MAX };

    /// Returns the matching indexes with their row suffixes, in search order.
    fn run(mut self, db: &mut Db<'_>, list: &List, wanted: &Bytes) -> Result<Vec<(u64, Bytes)>> {
        let len = list.len();
        let compared = self.compared_max.min(list.len());
        let indexes = if self.from == End::Left { 0..compared } else { len - compared..len };
        let mut scan = list.scan(db, indexes, self.from)?;
        let mut found = Vec::new();
        let mut offset = 0;
        while (found.len() as u64) < self.matches_max {
            let (others, row) = scan.find(db, wanted, compared - offset)?;
            offset += others;
            let Some(row) = row else {
                return if offset == compared { Ok(found) } else { Err(Failure::inconsistent()) };
            };
            if let Some(skipped) = self.skipped.checked_sub(1) {
                self.skipped = skipped;
            } else {
                db.keep(2 * size_of::<Reply>() + row.len())?;
                found.push((if self.from == End::Left { offset } else { len - 1 - offset }, row));
            }
            offset += 1;
        }
        Ok(found)
    }
}

/// Converts a limit where zero means unlimited.
pub(super) fn or_unlimited(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

fn lpos(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let element = args.word()?;
    let mut search = Search::FIRST;
    let mut has_count = false;
    while let Some(option) = args.option() {
        match &*option {
            "RANK" => {
                let rank = args.integer()?;
                search.skipped = rank.unsigned_abs().checked_sub(1).ok_or_else(|| Reply::error(ZERO_RANK))?;
                search.from = if rank < 0 { End::Right } else { End::Left };
            }
            "COUNT" => {
                search.matches_max = or_unlimited(args.at_least(0, "ERR COUNT can't be negative")?);
                has_count = true;
            }
            "MAXLEN" => search.compared_max = or_unlimited(args.at_least(0, "ERR MAXLEN can't be negative")?),
            _ => return Err(error::syntax().into()),
        }
    }
    let found = List::open(db, key)?.map_or(Ok(Vec::new()), |list| search.run(db, &list, element))?;
    let mut found = found.into_iter().map(|(index, _)| Reply::count(index));
    Ok(if has_count { Reply::Array(found.collect()) } else { found.next().unwrap_or(Reply::Null) })
}

fn linsert(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let is_after = args.accept("after");
    if !is_after && !args.accept("before") {
        return Err(error::syntax().into());
    }
    let Some(mut list) = List::open(db, key)? else { return Ok(Reply::Integer(0)) };
    let Some((pivot, _)) = Search::FIRST.run(db, &list, args.word()?)?.pop() else { return Ok(Reply::Integer(-1)) };
    list.insert(db, pivot + u64::from(is_after), args.word()?.clone())?;
    let len = list.len();
    save(db, list, "linsert")?;
    Ok(Reply::count(len))
}

fn lrem(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let count = args.integer()?;
    let element = args.word()?;
    let Some(mut list) = List::open(db, key)? else { return Ok(Reply::Integer(0)) };
    let from = if count < 0 { End::Right } else { End::Left };
    let search = Search { from, matches_max: or_unlimited(count.unsigned_abs()), ..Search::FIRST };
    let mut found = search.run(db, &list, element)?;
    let removed = Reply::count(found.len());
    if !found.is_empty() {
        found.sort_unstable();
        list.remove(db, found)?;
        save(db, list, "lrem")?;
    }
    Ok(removed)
}
