//! Commands that read, count or remove a range of ranks, scores or names.

use std::ops::Range;

use bytes::Bytes;

use super::{members_reply, store};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Result,
        sorted_set::{Member, NameCut, SortedSet, Span},
    },
    error, number,
    resp::Reply,
    score,
};

/// The property by which a command selects members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

impl By {
    /// Returns the property implied by a command name.
    fn of(command: &str) -> By {
        match command {
            "zrangebyscore" | "zrevrangebyscore" | "zremrangebyscore" | "zcount" => By::Score,
            "zrangebylex" | "zrevrangebylex" | "zremrangebylex" | "zlexcount" => By::Name,
            _ => By::Rank,
        }
    }
}

enum Selection {
    /// The first and the last rank. Negative ranks count from the end.
    Ranks(i64, i64),
    Span(Span),
}

impl Selection {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Result<Selection> {
        if by != By::Rank {
            return span(by, min, max).map(Selection::Span);
        }
        let ranks = number::integer(min).zip(number::integer(max));
        let (first, last) = ranks.ok_or_else(|| Reply::error(error::NOT_AN_INTEGER))?;
        Ok(Selection::Ranks(first, last))
    }
}

/// Parses a range of scores or names.
fn span(by: By, min: &Bytes, max: &Bytes) -> Result<Span> {
    if by == By::Score {
        let (min, max) = score::bounds(min, max)?;
        return Ok(Span::scores(min, max));
    }
    let cut = |word: &Bytes, is_max: bool| match (&word[..], is_max) {
        (b"-", _) => Ok(NameCut::Lowest),
        (b"+", _) => Ok(NameCut::Highest),
        ([b'[', ..], false) | ([b'(', ..], true) => Ok(NameCut::Before(word.slice(1..))),
        ([b'[' | b'(', ..], _) => Ok(NameCut::After(word.slice(1..))),
        _ => Err(Reply::error("ERR min or max not valid string range item")),
    };
    Ok(Span::names(cut(min, false)?, cut(max, true)?))
}

/// Returns the ranks from `first` to `last` that a set has.
fn ranks(set: &SortedSet, first: i64, last: i64) -> Range<u64> {
    let len = set.len();
    let start = u64::try_from(first).unwrap_or_else(|_| len.saturating_add_signed(first));
    let end = u64::try_from(last).map_or_else(|_| (len + 1).saturating_add_signed(last), |last| last + 1);
    start..end.min(len)
}

/// The arguments to `ZRANGE` and its variants.
struct Query<'a> {
    key: &'a Bytes,
    selection: Selection,
    reverse: bool,
    offset: i64,
    /// The maximum number of members, unless it is negative.
    count: i64,
    with_scores: bool,
}

impl<'a> Query<'a> {
    fn parse(mut args: Arguments<'a>) -> Result<Query<'a>> {
        let mut by = By::of(args.command);
        let mut reverse = args.command.starts_with("zrev");
        let is_store = args.command == "zrangestore";
        let is_general = matches!(args.command, "zrange" | "zrangestore");
        let key = args.word()?;
        let first = args.word()?;
        let second = args.word()?;
        let mut offset = 0;
        let mut count = -1;
        let mut with_scores = false;
        while let Some(option) = args.option() {
            match &*option {
                "WITHSCORES" if !is_store => with_scores = true,
                "LIMIT" if args.len() >= 2 => (offset, count) = (args.integer()?, args.integer()?),
                "REV" if is_general && !reverse => reverse = true,
                "BYSCORE" if is_general && by == By::Rank => by = By::Score,
                "BYLEX" if is_general && by == By::Rank => by = By::Name,
                _ => return Err(error::syntax().into()),
            }
        }
        if by == By::Rank && count != -1 {
            let error = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
            return Err(Reply::error(error).into());
        }
        if by == By::Name && with_scores {
            return Err(Reply::error("ERR syntax error, WITHSCORES not supported in combination with BYLEX").into());
        }
        let (min, max) = if reverse && by != By::Rank { (second, first) } else { (first, second) };
        Ok(Query { key, selection: Selection::parse(by, min, max)?, reverse, offset, count, with_scores })
    }

    fn run(&self, db: &mut Db<'_>) -> Result<Vec<Member>> {
        let Some(set) = SortedSet::open(db, self.key)? else { return Ok(Vec::new()) };
        let count = u64::try_from(self.count).unwrap_or(u64::MAX);
        match (&self.selection, u64::try_from(self.offset)) {
            (Selection::Ranks(first, last), _) => set.slice(db, ranks(&set, *first, *last), self.reverse),
            (Selection::Span(span), Ok(offset)) => set.scan(db, span, self.reverse, offset, count)?.take(db, count),
            // Redis finds nothing after a negative offset.
            (Selection::Span(_), Err(_)) => Ok(Vec::new()),
        }
    }
}

/// Executes `ZRANGE` and its older forms.
pub(super) fn zrange(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let query = Query::parse(args)?;
    Ok(members_reply(query.run(db)?, query.with_scores))
}

pub(super) fn zrangestore(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let target = args.word()?;
    let members = Query::parse(args)?.run(db)?;
    store(db, target, members, "zrangestore")
}

/// Executes `ZCOUNT` and `ZLEXCOUNT`.
pub(super) fn zcount(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let span = span(By::of(args.command), args.word()?, args.word()?)?;
    Ok(Reply::count(SortedSet::open(db, key)?.map_or(Ok(0), |set| set.count(db, &span))?))
}

/// Executes `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub(super) fn zremrange(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let selection = Selection::parse(By::of(args.command), args.word()?, args.word()?)?;
    let Some(mut set) = SortedSet::open(db, key)? else { return Ok(Reply::Integer(0)) };
    let removed = match selection {
        Selection::Ranks(first, last) => set.remove_ranks(db, ranks(&set, first, last))?,
        Selection::Span(span) => set.remove_span(db, &span)?,
    };
    if removed > 0 {
        db.notify(b'z', args.command, key);
        set.save(db)?;
    }
    Ok(Reply::count(removed))
}
