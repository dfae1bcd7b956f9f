//! Commands on the members of sorted sets.

use std::{collections::BTreeMap, iter, ops::Bound};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    KeyRange, Step, StepResult,
    collections::{Ranked, RankingKeys, Score},
};

use super::{
    args::Arguments,
    collections::{create, is_wrong_type, read_elements},
    lists::positive,
};
use crate::{
    attempt::{Attempt, members_len},
    command::Parsed,
    error,
    layout::Kind,
    node::Node,
    resp::Reply,
    score,
    work::{Failure, Procedure, Work, Write, Written},
};

pub(super) const ZSET: Kind = Kind::SortedSet;

/// Returns the prefix of a sorted set's ranking in the store.
pub(super) fn ranking(key: &[u8]) -> Bytes {
    ZSET.elements_prefix(key).into()
}

/// Returns the name of the element that has the score of a member.
fn member(name: &[u8]) -> Bytes {
    RankingKeys(b"").member(name)
}

/// Returns the reply with the scores in the values of members.
fn score_of(value: Option<Bytes>) -> Reply {
    score::reply(value.and_then(|value| Score::decode(&value)))
}

/// Options of ZADD.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AddOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    /// Whether the reply also counts members with a new score.
    ch: bool,
    /// Whether the score is added to the old one.
    incr: bool,
}

impl AddOptions {
    /// Sets the option with this name. Returns whether there is one.
    fn set(&mut self, name: &[u8]) -> bool {
        let option = match &*name.to_ascii_uppercase() {
            b"NX" => &mut self.nx,
            b"XX" => &mut self.xx,
            b"GT" => &mut self.gt,
            b"LT" => &mut self.lt,
            b"CH" => &mut self.ch,
            b"INCR" => &mut self.incr,
            _ => return false,
        };
        *option = true;
        true
    }

    fn check(self, members: usize) -> Result<(), Reply> {
        let AddOptions { nx, xx, gt, lt, incr, .. } = self;
        if nx && xx {
            return Err(Reply::error("ERR XX and NX options at the same time are not compatible"));
        }
        if [nx, gt, lt].into_iter().filter(|option| *option).count() > 1 {
            return Err(Reply::error("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if incr && members > 1 {
            return Err(Reply::error("ERR INCR option supports a single increment-element pair"));
        }
        Ok(())
    }

    /// Returns the new score of a member, or `None` if the options exclude a change.
    fn apply(self, old: Option<Score>, score: Score) -> Result<Option<Score>, Reply> {
        let Some(old) = old else { return Ok((!self.xx).then_some(score)) };
        if self.nx {
            return Ok(None);
        }
        let new = if self.incr { Score::new(old.get() + score.get()) } else { score };
        if new.get().is_nan() {
            return Err(Reply::error("ERR resulting score is not a number (NaN)"));
        }
        let is_excluded = self.gt && new <= old || self.lt && new >= old;
        Ok((!is_excluded).then_some(new))
    }
}

/// ZADD with options that depend on the present scores, and ZINCRBY.
struct Add {
    key: Bytes,
    options: AddOptions,
    members: Vec<(Bytes, Score)>,
}

#[async_trait]
impl Procedure for Add {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let ranking = ranking(&self.key);
        let names: Vec<Bytes> = self.members.iter().map(|(name, _)| member(name)).collect();
        let found = attempt.named(ZSET, &self.key, &names).await?;
        let exists = found.is_some();
        let stored = found.into_iter().flatten().chain(iter::repeat(None));
        // Old and new scores. A member may be repeated.
        let mut scores = BTreeMap::new();
        let (mut added, mut changed, mut last) = (0, 0, None);
        for ((name, score), stored) in self.members.iter().zip(stored) {
            let stored = stored.and_then(|value| Score::decode(&value));
            let (_, now) = scores.entry(name).or_insert((stored, stored));
            last = self.options.apply(*now, *score)?;
            if let Some(new) = last {
                added += usize::from(now.is_none());
                changed += usize::from(now.is_some_and(|old| old != new));
                *now = Some(new);
            }
        }
        if added > 0 {
            // Only new members need their number, which other clients change at the same time.
            let len = if exists { members_len(attempt.value(&ranking).await?) } else { 0 };
            if !exists {
                attempt.begin(ZSET, &self.key);
            }
            attempt.set_members_len(&ranking, len, len + added as i64);
        }
        for (name, (old, new)) in scores {
            attempt.set_score(&ranking, name, old, new);
        }
        Ok(match self.options {
            AddOptions { incr: true, .. } => score::reply(last),
            AddOptions { ch: true, .. } => Reply::count(added + changed),
            _ => Reply::count(added),
        })
    }
}

pub(super) fn zadd(_: &Node, mut args: Arguments) -> Parsed {
    let (key, words, mut options) = (args.key()?, args.rest(), AddOptions::default());
    let count = words.iter().take_while(|word| options.set(word)).count();
    let pairs = words[count..].chunks_exact(2);
    if pairs.len() == 0 || !pairs.remainder().is_empty() {
        return Err(error::syntax());
    }
    options.check(pairs.len())?;
    let member = |pair: &[Bytes]| Ok((pair[1].clone(), score::parse(&pair[0])?));
    let members = pairs.map(member).collect::<Result<Vec<(Bytes, Score)>, Reply>>()?;
    if options != (AddOptions { ch: options.ch, ..AddOptions::default() }) {
        return Ok(Work::procedure(Add { key, options, members }));
    }
    let ranking = ranking(&key);
    let rank = |(name, score): &(Bytes, Score)| {
        let (ranking, name) = (ranking.clone(), name.clone());
        Step::Rank { ranking, name, score: Some(*score) }
    };
    let then = iter::once(create(ZSET, &key)).chain(members.iter().map(rank)).collect();
    let reply = move |written: Written| {
        if is_wrong_type(ZSET, &written) {
            return error::wrong_type();
        }
        let is_counted = |(result, (_, score)): &(&StepResult, &(Bytes, Score))| match result {
            StepResult::Value(Some(old)) => options.ch && old.value != score.encode(),
            _ => true,
        };
        Reply::count(written.results.iter().skip(1).zip(&members).filter(is_counted).count())
    };
    Ok(Write::steps(then, reply).into())
}

pub(super) fn zincrby(_: &Node, mut args: Arguments) -> Parsed {
    let (key, by, name) = (args.key()?, args.word()?, args.word()?);
    let options = AddOptions { incr: true, ..AddOptions::default() };
    Ok(Work::procedure(Add { key, options, members: vec![(name, score::parse(&by)?)] }))
}

pub(super) fn zrem(_: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    let ranking = ranking(&key);
    let remove = |name| Step::Rank { ranking: ranking.clone(), name, score: None };
    let steps = args.rest().into_iter().map(remove).collect();
    Ok(remove_with(key, steps, |results| {
        Reply::count(results.iter().filter(|result| matches!(result, StepResult::Value(Some(_)))).count())
    }))
}

/// Returns a write that removes members, and the set with its last one. `reply` receives the results of `steps`, or
/// none if the set is absent.
fn remove_with(key: Bytes, steps: Vec<Step>, reply: impl FnOnce(Vec<StepResult>) -> Reply + Send + 'static) -> Work {
    let count = steps.len();
    let mut then = vec![Step::Get(key.clone())];
    then.extend(steps);
    then.push(Step::DeleteEmpty { value: ZSET.marker(), elements: ZSET.elements(&key), key });
    let reply = move |written: Written| {
        if is_wrong_type(ZSET, &written) {
            return error::wrong_type();
        }
        // Members of an earlier set do not count.
        let count = if written.first_value().is_some() { count } else { 0 };
        reply(written.results.into_iter().skip(1).take(count).collect())
    };
    Write::steps(then, reply).into()
}

/// ZREMRANGEBYSCORE and ZREMRANGEBYRANK.
pub(super) fn zremrange(_: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    let members = if args.command == "zremrangebyrank" {
        Ranked::Ranks(args.integer()?, args.integer()?)
    } else {
        let (from, to) = score::bounds(&args.word()?, &args.word()?)?;
        Ranked::Scores(from, to)
    };
    let steps = vec![Step::Unrank { ranking: ranking(&key), members, values: false }];
    Ok(remove_with(key, steps, |results| match results.first() {
        Some(StepResult::Removed(count)) => Reply::Integer(*count as i64),
        _ => Reply::Integer(0),
    }))
}

/// ZPOPMIN and ZPOPMAX.
pub(super) fn zpop(_: &Node, mut args: Arguments) -> Parsed {
    let (key, is_max) = (args.key()?, args.command == "zpopmax");
    let count = args.next().map(|count| positive(&count));
    args.end()?;
    let count = count.transpose()?;
    let members = match (count.unwrap_or(1), is_max) {
        // No rank is between these two.
        (0, _) => Ranked::Ranks(1, 0),
        (count, false) => Ranked::Ranks(0, count - 1),
        (count, true) => Ranked::Ranks(-count, -1),
    };
    let steps = vec![Step::Unrank { ranking: ranking(&key), members, values: true }];
    Ok(remove_with(key, steps, move |results| {
        let Some(StepResult::Members(mut members)) = results.into_iter().next() else {
            return Reply::Array(Vec::new());
        };
        if is_max {
            members.reverse();
        }
        let pairs = members.into_iter().map(|(name, score)| (Reply::Bulk(name), score::reply(Some(score))));
        if count.is_some() {
            return Reply::Pairs(pairs.collect());
        }
        // The only member is no array of its own.
        Reply::Array(pairs.flat_map(<[Reply; 2]>::from).collect())
    }))
}

pub(super) fn zscore(_: &Node, mut args: Arguments) -> Parsed {
    let (key, name) = (args.key()?, args.word()?);
    Ok(read_elements(ZSET, key, &[member(&name)], |values| score_of(values.into_iter().next().flatten())))
}

pub(super) fn zmscore(_: &Node, mut args: Arguments) -> Parsed {
    let key = args.key()?;
    let names: Vec<Bytes> = args.rest().iter().map(|name| member(name)).collect();
    Ok(read_elements(ZSET, key, &names, |values| Reply::Array(values.into_iter().map(score_of).collect())))
}

pub(super) fn zcard(_: &Node, mut args: Arguments) -> Parsed {
    let len = |values: Vec<Option<Bytes>>| Reply::Integer(members_len(values.into_iter().next().flatten()));
    Ok(read_elements(ZSET, args.key()?, &[Bytes::new()], len))
}

/// ZCOUNT.
struct Count {
    key: Bytes,
    entries: KeyRange,
}

#[async_trait]
impl Procedure for Count {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let exists = attempt.is_kind(ZSET, &self.key).await?;
        Ok(Reply::count(if exists { attempt.rows_len(self.entries.clone()).await? } else { 0 }))
    }
}

pub(super) fn zcount(_: &Node, mut args: Arguments) -> Parsed {
    let (key, min, max) = (args.key()?, args.word()?, args.word()?);
    let (from, to) = score::bounds(&min, &max)?;
    let entries = RankingKeys(&ranking(&key)).entries(from, to);
    Ok(Work::procedure(Count { key, entries }))
}

/// ZRANK and ZREVRANK.
struct Rank {
    key: Bytes,
    name: Bytes,
    is_reverse: bool,
}

#[async_trait]
impl Procedure for Rank {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        attempt.pin().await?;
        let value = attempt.element(ZSET, &self.key, &member(&self.name)).await?;
        let Some(score) = value.and_then(|value| Score::decode(&value)) else { return Ok(Reply::Null) };
        let ranking = ranking(&self.key);
        let keys = RankingKeys(&ranking);
        let mut others = keys.entries(Bound::Unbounded, Bound::Unbounded);
        let entry = Bound::Excluded(keys.entry(score, &self.name));
        *(if self.is_reverse { &mut others.from } else { &mut others.to }) = entry;
        Ok(Reply::count(attempt.rows_len(others).await?))
    }
}

pub(super) fn zrank(_: &Node, mut args: Arguments) -> Parsed {
    let is_reverse = args.command == "zrevrank";
    Ok(Work::procedure(Rank { key: args.key()?, name: args.word()?, is_reverse }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_decide_about_the_new_score() {
        let score = Score::new;
        let options = |text: &str| {
            let mut options = AddOptions::default();
            assert!(text.split(' ').all(|name| name.is_empty() || options.set(name.as_bytes())));
            options
        };
        for (text, old, expected) in [
            ("", None, Some(5.0)),
            ("", Some(7.0), Some(5.0)),
            ("NX", Some(7.0), None),
            ("xx", None, None),
            ("XX", Some(7.0), Some(5.0)),
            ("GT", None, Some(5.0)),
            ("GT", Some(7.0), None),
            ("GT", Some(5.0), None),
            ("LT CH", Some(7.0), Some(5.0)),
            ("INCR", Some(7.0), Some(12.0)),
            ("LT INCR", Some(7.0), None),
        ] {
            let new = options(text).apply(old.map(score), score(5.0));
            assert_eq!(new, Ok(expected.map(score)), "{text} {old:?}");
        }
        let infinite = options("INCR").apply(Some(score(f64::INFINITY)), score(f64::NEG_INFINITY));
        assert!(infinite.is_err());
    }
}
