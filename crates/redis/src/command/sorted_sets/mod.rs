//! Sorted set commands.

mod algebra;
mod pops;
mod ranges;

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_level::collections::Score;

use super::{Arguments, Flags, Keys, Outcome, Spec, keys, sets::random};
use crate::{
    data::{
        Db, Result,
        sorted_set::{Member, SortedSet},
    },
    error,
    resp::Reply,
    score,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("zadd", -4, Keys::ONE, zadd),
    Spec::write("zincrby", 4, Keys::ONE, zadd),
    Spec::write("zrem", -3, Keys::ONE, zrem),
    Spec::read("zcard", 2, Keys::ONE, zcard),
    Spec::read("zscore", 3, Keys::ONE, zscore),
    Spec::read("zmscore", -3, Keys::ONE, zmscore),
    Spec::read("zrank", -3, Keys::ONE, zrank),
    Spec::read("zrevrank", -3, Keys::ONE, zrank),
    Spec::read("zrandmember", -2, Keys::ONE, zrandmember),
    Spec::read("zcount", 4, Keys::ONE, ranges::zcount),
    Spec::read("zlexcount", 4, Keys::ONE, ranges::zcount),
    Spec::read("zrange", -4, Keys::ONE, ranges::zrange),
    Spec::read("zrevrange", -4, Keys::ONE, ranges::zrange),
    Spec::read("zrangebyscore", -4, Keys::ONE, ranges::zrange),
    Spec::read("zrevrangebyscore", -4, Keys::ONE, ranges::zrange),
    Spec::read("zrangebylex", -4, Keys::ONE, ranges::zrange),
    Spec::read("zrevrangebylex", -4, Keys::ONE, ranges::zrange),
    Spec::write("zrangestore", -5, Keys::TWO, ranges::zrangestore),
    Spec::write("zremrangebyrank", 4, Keys::ONE, ranges::zremrange),
    Spec::write("zremrangebyscore", 4, Keys::ONE, ranges::zremrange),
    Spec::write("zremrangebylex", 4, Keys::ONE, ranges::zremrange),
    Spec::write("zpopmin", -2, Keys::ONE, pops::zpop),
    Spec::write("zpopmax", -2, Keys::ONE, pops::zpop),
    Spec::write("zmpop", -4, Keys::Counted(1), pops::zmpop),
    Spec::write("bzpopmin", -3, Keys::BUT_LAST, pops::bzpop).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::write("bzpopmax", -3, Keys::BUT_LAST, pops::bzpop).with(Flags::BLOCKING).with(Flags::NO_SCRIPT),
    Spec::write("bzmpop", -5, Keys::Counted(2), pops::bzmpop).with(Flags::BLOCKING),
    Spec::read("zunion", -3, Keys::Counted(1), algebra::combine),
    Spec::read("zinter", -3, Keys::Counted(1), algebra::combine),
    Spec::read("zdiff", -3, Keys::Counted(1), algebra::combine),
    Spec::read("zintercard", -3, Keys::Counted(1), algebra::zintercard),
    Spec::write("zunionstore", -4, Keys::OneAndCounted, algebra::combine_and_store),
    Spec::write("zinterstore", -4, Keys::OneAndCounted, algebra::combine_and_store),
    Spec::write("zdiffstore", -4, Keys::OneAndCounted, algebra::combine_and_store),
];

/// Approximate memory overhead per member in a result, excluding its name.
pub(super) const MEMBER_BYTES: usize = 96;

/// The options of `ZADD`.
#[derive(Clone, Copy, Default)]
pub(super) struct AddOptions {
    pub(super) nx: bool,
    pub(super) xx: bool,
    gt: bool,
    lt: bool,
    /// Whether the reply also counts members with a new score.
    ch: bool,
    /// Whether the score is added to the old one.
    incr: bool,
}

impl AddOptions {
    /// Consumes the leading options. `GEOADD` has no score-related options.
    pub(super) fn parse(args: &mut Arguments<'_>) -> AddOptions {
        let mut options = AddOptions { incr: args.command == "zincrby", ..AddOptions::default() };
        let known = if args.command == "geoadd" { 3 } else { 6 };
        loop {
            let AddOptions { nx, xx, ch, gt, lt, incr } = &mut options;
            let flags = [("NX", nx), ("XX", xx), ("CH", ch), ("GT", gt), ("LT", lt), ("INCR", incr)];
            let Some((_, flag)) = flags.into_iter().take(known).find(|(name, _)| args.accept(name)) else { break };
            *flag = true;
        }
        options
    }

    fn check(self, members: usize) -> Result<()> {
        let AddOptions { nx, xx, gt, lt, incr, .. } = self;
        let error = if nx && xx {
            "ERR XX and NX options at the same time are not compatible"
        } else if [nx, gt, lt].into_iter().filter(|option| *option).count() > 1 {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if incr && members > 1 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok(());
        };
        Err(Reply::error(error).into())
    }

    /// Returns a member's new score, or `None` if the options exclude a change.
    fn apply(self, old: Option<f64>, score: f64) -> Result<Option<f64>> {
        let Some(old) = old else { return Ok((!self.xx).then_some(score)) };
        if self.nx {
            return Ok(None);
        }
        let new = if self.incr { old + score } else { score };
        if new.is_nan() {
            return Err(Reply::error("ERR resulting score is not a number (NaN)").into());
        }
        let is_excluded = self.gt && new <= old || self.lt && new >= old;
        Ok((!is_excluded).then_some(new))
    }
}

/// Executes `ZADD` and `ZINCRBY`.
fn zadd(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let options = AddOptions::parse(&mut args);
    let (pairs @ [_, ..], []) = args.rest().as_chunks() else { return Err(error::syntax().into()) };
    options.check(pairs.len())?;
    let members = pairs.iter().map(|[score, name]| Ok((name, score::parse(score)?))).collect::<Result<Vec<_>>>()?;
    add(db, key, options, &members)
}

/// Adds or updates members, and returns the reply of `ZADD`.
pub(super) fn add(db: &mut Db<'_>, key: &Bytes, options: AddOptions, members: &[(&Bytes, f64)]) -> Outcome {
    let mut set = SortedSet::open(db, key)?.map_or_else(|| SortedSet::create(db, key), Ok)?;
    let mut added = 0;
    let mut changed = 0;
    let mut last = None;
    for (name, score) in members {
        let old = set.score(db, name)?;
        last = options.apply(old.map(Score::get), *score)?;
        if let Some(new) = last.map(Score::new).filter(|new| old != Some(*new)) {
            set.put(db, name, old, new)?;
            (added, changed) = (added + usize::from(old.is_none()), changed + 1);
        }
    }
    if changed > 0 {
        db.notify(b'z', if options.incr { "zincr" } else { "zadd" }, key);
        set.save(db)?;
    }
    Ok(match last {
        _ if !options.incr => Reply::count(if options.ch { changed } else { added }),
        Some(zero) if zero == 0.0 && zero.is_sign_negative() => Reply::Double("-0".to_owned()),
        last => score::reply(last.map(Score::new)),
    })
}

fn zrem(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let Some(mut set) = SortedSet::open(db, key)? else { return Ok(Reply::Integer(0)) };
    let mut removed = 0;
    for name in args.rest() {
        if let Some(score) = set.score(db, name)? {
            set.remove(db, name, score)?;
            removed += 1;
        }
    }
    if removed > 0 {
        db.notify(b'z', "zrem", key);
        set.save(db)?;
    }
    Ok(Reply::Integer(removed))
}

fn zcard(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(SortedSet::open(db, args.word()?)?.map_or(0, |set| set.len())))
}

/// Returns the score of each name that follows the key.
pub(super) fn scores(db: &mut Db<'_>, mut args: Arguments<'_>) -> Result<Vec<Option<Score>>> {
    let set = SortedSet::open(db, args.word()?)?;
    args.rest().iter().map(|name| set.as_ref().map_or(Ok(None), |set| set.score(db, name))).collect()
}

fn zscore(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(score::reply(scores(db, args)?.pop().flatten()))
}

fn zmscore(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(Reply::Array(scores(db, args)?.into_iter().map(score::reply).collect()))
}

/// Executes `ZRANK` and `ZREVRANK`.
fn zrank(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    if args.len() > 3 {
        return Err(error::wrong_number(args.command).into());
    }
    let key = args.word()?;
    let name = args.word()?;
    let with_score = args.accept("WITHSCORE");
    args.end()?;
    let absent = if with_score { Reply::NullArray } else { Reply::Null };
    let Some(set) = SortedSet::open(db, key)? else { return Ok(absent) };
    let Some(score) = set.score(db, name)? else { return Ok(absent) };
    let rank = Reply::count(set.rank(db, name, score, args.command == "zrevrank")?);
    Ok(if with_score { Reply::Array(vec![rank, score::reply(Some(score))]) } else { rank })
}

fn zrandmember(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    if args.is_empty() {
        let Some(set) = SortedSet::open(db, key)? else { return Ok(Reply::Null) };
        return Ok(Reply::value(sample(db, &set, 1, true)?.pop().map(|(name, _)| name)));
    }
    let count = random::parse_count(&mut args)?;
    let with_scores = args.accept("WITHSCORES");
    args.end()?;
    if with_scores && count.abs() > i64::MAX / 2 {
        return Err(Reply::error("ERR value is out of range").into());
    }
    let Some(set) = SortedSet::open(db, key)? else { return Ok(Reply::Array(Vec::new())) };
    Ok(members_reply(sample(db, &set, count.unsigned_abs(), count < 0)?, with_scores))
}

/// Returns members that are chosen uniformly at random.
fn sample(db: &mut Db<'_>, set: &SortedSet, count: u64, may_repeat: bool) -> Result<Vec<Member>> {
    let len = set.len();
    if len == 0 || !may_repeat && count >= len {
        return set.slice(db, 0..len, false);
    }
    db.keep(usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(MEMBER_BYTES))?;
    let mut ranks: Vec<u64> = if may_repeat {
        (0..count).map(|_| fastrand::u64(..len)).collect()
    } else {
        // Floyd's algorithm draws each rank once.
        let mut ranks = BTreeSet::new();
        for max in len - count..len {
            if !ranks.insert(fastrand::u64(..=max)) {
                ranks.insert(max);
            }
        }
        ranks.into_iter().collect()
    };
    ranks.sort_unstable();
    let mut members = set.select(db, &ranks)?;
    fastrand::shuffle(&mut members);
    Ok(members)
}

/// Replaces a key with a sorted set of distinct members, or deletes it if there are none. Replies with the member
/// count.
pub(super) fn store(db: &mut Db<'_>, key: &Bytes, members: Vec<Member>, event: &'static str) -> Outcome {
    let count = Reply::count(members.len());
    if members.is_empty() {
        keys::delete(db, key)?;
        return Ok(count);
    }
    let mut set = SortedSet::create(db, key)?;
    for (name, score) in members {
        set.put(db, &name, None, score)?;
    }
    set.save(db)?;
    db.notify(b'z', event, key);
    Ok(count)
}

fn member_reply((name, score): Member) -> [Reply; 2] {
    [Reply::Bulk(name), score::reply(Some(score))]
}

fn members_reply(members: Vec<Member>, with_scores: bool) -> Reply {
    if with_scores {
        Reply::Pairs(members.into_iter().map(|member| member_reply(member).into()).collect())
    } else {
        Reply::values(members.into_iter().map(|(name, _)| name))
    }
}
