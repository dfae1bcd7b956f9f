//! Commands that remove the members with the lowest or highest scores.

use bytes::Bytes;

use super::{member_reply, members_reply};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Failure, Kind, Result,
        sorted_set::{Member, SortedSet},
    },
    error,
    resp::Reply,
};

fn pop(db: &mut Db<'_>, mut set: SortedSet, is_max: bool, count: u64) -> Result<Vec<Member>> {
    let members = set.slice(db, 0..count, is_max)?;
    if !members.is_empty() {
        set.remove_consecutive(db, &members)?;
        db.notify(b'z', if is_max { "zpopmax" } else { "zpopmin" }, set.key());
        set.save(db)?;
    }
    Ok(members)
}

/// Executes `ZPOPMIN` and `ZPOPMAX`.
pub(super) fn zpop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let count = match args.len() {
        0 => None,
        1 => Some(args.at_least(0, "ERR value is out of range, must be positive")?),
        _ => return Err(error::syntax().into()),
    };
    let Some(set) = SortedSet::open(db, key)? else { return Ok(Reply::Array(Vec::new())) };
    let members = pop(db, set, args.command == "zpopmax", count.unwrap_or(1))?;
    Ok(match count {
        Some(_) => members_reply(members, true),
        None => Reply::Array(members.into_iter().flat_map(member_reply).collect()),
    })
}

/// Executes `BZPOPMIN` and `BZPOPMAX`.
pub(super) fn bzpop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let keys = args.take(args.len().saturating_sub(1))?;
    let set = ready(db, keys, args)?;
    let key = Reply::Bulk(set.key().clone());
    let member = pop(db, set, args.command == "bzpopmax", 1)?.pop().ok_or_else(Failure::inconsistent)?;
    Ok(Reply::Array([key].into_iter().chain(member_reply(member)).collect()))
}

/// Opens the first set from which the client may pop, or blocks for the timeout in the next argument.
fn ready(db: &mut Db<'_>, keys: &[Bytes], mut timeout: Arguments<'_>) -> Result<SortedSet> {
    let timeout = timeout.timeout()?;
    match db.first_ready(Kind::SortedSet, keys)? {
        Some(collection) => SortedSet::new(db, collection),
        None => Err(Failure::Blocked(db.block(Kind::SortedSet, keys, timeout)?, Reply::NullArray)),
    }
}

/// The arguments that `ZMPOP` and `BZMPOP` share.
struct MultiPop<'a> {
    keys: &'a [Bytes],
    is_max: bool,
    count: u64,
}

impl<'a> MultiPop<'a> {
    fn parse(mut args: Arguments<'a>) -> Result<MultiPop<'a>> {
        let keys = args.counted_keys()?;
        let is_max = args.accept("MAX");
        if !is_max && !args.accept("MIN") {
            return Err(error::syntax().into());
        }
        let count = if args.accept("COUNT") { args.at_least(1, "ERR count should be greater than 0")? } else { 1 };
        args.end()?;
        Ok(MultiPop { keys, is_max, count })
    }

    fn pop(&self, db: &mut Db<'_>, set: SortedSet) -> Outcome {
        let key = Reply::Bulk(set.key().clone());
        let members = pop(db, set, self.is_max, self.count)?.into_iter();
        let members = members.map(|member| Reply::Array(member_reply(member).into())).collect();
        Ok(Reply::Array(vec![key, Reply::Array(members)]))
    }
}

pub(super) fn zmpop(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let request = MultiPop::parse(args)?;
    for key in request.keys {
        if let Some(set) = SortedSet::open(db, key)? {
            return request.pop(db, set);
        }
    }
    Ok(Reply::NullArray)
}

pub(super) fn bzmpop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    // Redis checks the timeout last.
    let timeout = args;
    args.next();
    let request = MultiPop::parse(args)?;
    let set = ready(db, request.keys, timeout)?;
    request.pop(db, set)
}
