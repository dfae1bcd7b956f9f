//! ZRANGE and its relatives, which return a part of a sorted set.

use std::ops::Bound;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    KeyRange,
    collections::{Ranked, RankingKeys, Score},
};

use super::{
    args::Arguments,
    sorted_sets::{ZSET, ranking},
};
use crate::{
    attempt::Attempt,
    command::Parsed,
    error,
    node::Node,
    number,
    resp::Reply,
    score,
    work::{Failure, Procedure, Work},
};

/// Property by which a command selects members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

/// Members that a command returns.
enum Selection {
    Ranks(i64, i64),
    /// Range of the entries, which have the order of the scores.
    Entries(KeyRange),
    /// Range of the members' keys, which have the order of the names.
    Names(KeyRange),
}

struct Range {
    key: Bytes,
    selection: Selection,
    is_reverse: bool,
    /// Number of selected members to skip, and maximum number to return.
    limit: (usize, usize),
    with_scores: bool,
}

#[async_trait]
impl Procedure for Range {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        if !attempt.is_kind(ZSET, &self.key).await? {
            return Ok(Reply::Array(Vec::new()));
        }
        let ranking = ranking(&self.key);
        let keys = RankingKeys(&ranking);
        let members: Vec<(Bytes, Score)> = match &self.selection {
            Selection::Ranks(first, last) if self.is_reverse => {
                let mut members = attempt.ranked(&ranking, Ranked::Ranks(-1 - *last, -1 - *first)).await?;
                members.reverse();
                members
            }
            Selection::Ranks(first, last) => attempt.ranked(&ranking, Ranked::Ranks(*first, *last)).await?,
            Selection::Entries(range) => {
                let rows = self.rows(attempt, range).await?;
                rows.into_iter().filter_map(|(row, _)| keys.parse_entry(&row)).collect()
            }
            Selection::Names(range) => {
                let prefix = keys.member(b"").len();
                let member = |(row, value): (Bytes, Bytes)| Some((row.slice(prefix..), Score::decode(&value)?));
                self.rows(attempt, range).await?.into_iter().filter_map(member).collect()
            }
        };
        if self.with_scores {
            let pair = |(name, score)| (Reply::Bulk(name), score::reply(Some(score)));
            return Ok(Reply::Pairs(members.into_iter().map(pair).collect()));
        }
        Ok(Reply::values(members.into_iter().map(|(name, _)| name)))
    }
}

impl Range {
    async fn rows(&self, attempt: &mut Attempt, range: &KeyRange) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let (skip, take) = self.limit;
        let mut rows = attempt.rows(range, self.is_reverse, skip.saturating_add(take)).await?;
        rows.drain(..skip.min(rows.len()));
        Ok(rows)
    }
}

pub(super) fn zrange(_: &Node, mut args: Arguments) -> Parsed {
    let (mut by, mut is_reverse) = match args.command {
        "zrangebyscore" => (Some(By::Score), Some(false)),
        "zrevrangebyscore" => (Some(By::Score), Some(true)),
        "zrangebylex" => (Some(By::Name), Some(false)),
        "zrevrangebylex" => (Some(By::Name), Some(true)),
        "zrevrange" => (Some(By::Rank), Some(true)),
        _ => (None, None),
    };
    let (key, first, second) = (args.key()?, args.word()?, args.word()?);
    let (mut limit, mut with_scores) = ((0, -1), false);
    while let Some(option) = args.option() {
        match &*option {
            "WITHSCORES" => with_scores = true,
            "LIMIT" if args.len() >= 2 => limit = (args.integer()?, args.integer()?),
            "REV" if is_reverse.is_none() => is_reverse = Some(true),
            "BYSCORE" if by.is_none() => by = Some(By::Score),
            "BYLEX" if by.is_none() => by = Some(By::Name),
            _ => return Err(error::syntax()),
        }
    }
    let (by, is_reverse) = (by.unwrap_or(By::Rank), is_reverse.unwrap_or(false));
    if by == By::Rank && limit.1 != -1 {
        return Err(Reply::error(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == By::Name && with_scores {
        return Err(Reply::error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    // A reverse range begins with its maximum.
    let (min, max) = if is_reverse { (&second, &first) } else { (&first, &second) };
    let prefix = ranking(&key);
    let selection = match by {
        By::Rank => Selection::Ranks(rank(&first)?, rank(&second)?),
        By::Score => {
            let (from, to) = score::bounds(min, max)?;
            Selection::Entries(RankingKeys(&prefix).entries(from, to))
        }
        By::Name => {
            let range = names(RankingKeys(&prefix), min, max);
            Selection::Names(range.ok_or_else(|| Reply::error("ERR min or max not valid string range item"))?)
        }
    };
    let limit = match (usize::try_from(limit.0), usize::try_from(limit.1)) {
        // Redis finds nothing after a negative offset.
        (Err(_), _) => (0, 0),
        (Ok(skip), take) => (skip, take.unwrap_or(usize::MAX)),
    };
    Ok(Work::procedure(Range { key, selection, is_reverse, limit, with_scores }))
}

fn rank(word: &[u8]) -> Result<i64, Reply> {
    number::integer(word).ok_or_else(|| Reply::error(error::NOT_AN_INTEGER))
}

/// Returns the range of the members whose names are between two bounds, such as `[a`, `(a`, `-` and `+`. Returns `None`
/// if a bound is invalid.
fn names(keys: RankingKeys<'_>, min: &[u8], max: &[u8]) -> Option<KeyRange> {
    let all = KeyRange::prefix(keys.member(b""));
    let end = match all.to {
        Bound::Excluded(end) | Bound::Included(end) => end,
        Bound::Unbounded => return None,
    };
    let bound = |word: &[u8]| match word {
        b"-" => Some(Bound::Excluded(keys.member(b""))),
        b"+" => Some(Bound::Excluded(end.clone())),
        [b'[', name @ ..] => Some(Bound::Included(keys.member(name))),
        [b'(', name @ ..] => Some(Bound::Excluded(keys.member(name))),
        _ => None,
    };
    // The lowest bound includes a member with an empty name.
    let from = if min == b"-" { all.from } else { bound(min)? };
    Some(KeyRange { from, to: bound(max)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_of_names_select_their_members() {
        let keys = RankingKeys(b"z");
        let selected = |min: &str, max: &str| {
            let range = names(keys, min.as_bytes(), max.as_bytes())?;
            let is_inside = |name: &&str| range.contains(&keys.member(name.as_bytes()));
            Some(["", "a", "b", "ba"].into_iter().filter(is_inside).collect::<Vec<_>>().join(" "))
        };
        for (min, max, expected) in [
            ("-", "+", Some(" a b ba")),
            ("[a", "[b", Some("a b")),
            ("(a", "(ba", Some("b")),
            ("+", "-", Some("")),
            ("-", "-", Some("")),
            ("a", "+", None),
            ("[a", "b", None),
            ("", "+", None),
        ] {
            assert_eq!(selected(min, max).as_deref(), expected, "{min} {max}");
        }
    }
}
