//! Unions, intersections and differences of sorted sets and sets.

use std::collections::{HashMap, hash_map::Entry};

use bytes::Bytes;
use coracle_level::collections::Score;

use super::{MEMBER_BYTES, members_reply, store};
use crate::{
    command::{Arguments, Outcome},
    cpu,
    data::{
        Collection, Db, Kind, Object, Result,
        sorted_set::{Member, SortedSet, Span},
    },
    error, number,
    resp::Reply,
};

enum Source {
    Absent,
    /// A set, whose members have the score 1.
    Set(Collection),
    Sorted(SortedSet),
}

struct Input {
    source: Source,
    len: u64,
    weight: f64,
    /// Whether all members count as having the score 1.
    ignores_scores: bool,
}

impl Input {
    fn open(db: &mut Db<'_>, key: &Bytes) -> Result<Input> {
        let (len, source) = match db.object(key)? {
            None => (0, Source::Absent),
            Some(Object::Collection(mut set)) if set.kind() == Kind::Set => (set.len(db)?, Source::Set(set)),
            Some(Object::Collection(mut set)) if set.kind() == Kind::SortedSet => {
                (set.len(db)?, Source::Sorted(SortedSet::new(db, set)?))
            }
            Some(_) => return Err(error::wrong_type().into()),
        };
        Ok(Input { source, len, weight: 1.0, ignores_scores: false })
    }

    fn weighted(&self, score: Score) -> f64 {
        if self.ignores_scores { self.weight } else { score.get() * self.weight }
    }

    /// Returns a member's weighted score.
    fn score(&self, db: &mut Db<'_>, name: &Bytes) -> Result<Option<f64>> {
        db.spend(cpu::ITEM + name.len())?;
        Ok(match &self.source {
            Source::Absent => None,
            Source::Set(set) => set.elements().get(db, &Collection::encode_name(name))?.map(|_| self.weight),
            Source::Sorted(set) => set.score(db, name)?.map(|score| self.weighted(score)),
        })
    }

    /// Passes each member and its weighted score to `visit`, until that returns `false`.
    fn each(&self, db: &mut Db<'_>, mut visit: impl FnMut(&mut Db<'_>, Bytes, f64) -> Result<bool>) -> Result<()> {
        match &self.source {
            Source::Absent => {}
            Source::Set(set) => {
                let mut scan = set.elements().scan(.., false);
                while let Some((name, _)) = scan.next(db)? {
                    let name = set.decode_name(db, name)?;
                    if !visit(db, name, self.weight)? {
                        break;
                    }
                }
            }
            Source::Sorted(set) => {
                let mut members = set.scan(db, &Span::ALL, false, 0, self.len)?;
                while let Some((name, score)) = members.next(db)?
                    && visit(db, name, zero_if_nan(self.weighted(score)))?
                {}
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Aggregate::Sum => zero_if_nan(total + score),
            Aggregate::Min => total.min(score),
            Aggregate::Max => total.max(score),
        }
    }
}

/// Maps NaN, such as infinity times zero, to 0, as Redis does.
fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    Union,
    Intersection,
    Difference,
}

struct Operation {
    operator: Operator,
    /// At least one input. Unless the order matters, the smallest comes first.
    inputs: Vec<Input>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The count at which `ZINTERCARD` stops, or 0.
    limit: u64,
}

impl Operation {
    fn parse(db: &mut Db<'_>, mut args: Arguments<'_>) -> Result<Operation> {
        let command = args.command;
        let is_count = args.command == "zintercard";
        let operator = match command {
            "zunion" | "zunionstore" => Operator::Union,
            "zdiff" | "zdiffstore" => Operator::Difference,
            _ => Operator::Intersection,
        };
        let Ok(count @ 1..) = usize::try_from(args.integer()?) else {
            return Err(Reply::error(format!("ERR at least 1 input key is needed for '{command}' command")).into());
        };
        let inputs = args.take(count)?.iter().map(|key| Input::open(db, key)).collect::<Result<_>>()?;
        let mut operation = Operation { operator, inputs, aggregate: Aggregate::Sum, with_scores: false, limit: 0 };
        let combines_scores = operator != Operator::Difference && !is_count;
        while let Some(option) = args.option() {
            match &*option {
                "WEIGHTS" if combines_scores => {
                    for (input, word) in operation.inputs.iter_mut().zip(args.take(count)?) {
                        let weight = number::float(word);
                        input.weight = weight.ok_or_else(|| Reply::error("ERR weight value is not a float"))?;
                    }
                }
                "AGGREGATE" if combines_scores => {
                    let name = args.option();
                    let is_counting = name.as_deref() == Some("COUNT");
                    operation.inputs.iter_mut().for_each(|input| input.ignores_scores = is_counting);
                    operation.aggregate = match name.as_deref() {
                        Some("SUM" | "COUNT") => Aggregate::Sum,
                        Some("MIN") => Aggregate::Min,
                        Some("MAX") => Aggregate::Max,
                        _ => return Err(error::syntax().into()),
                    }
                }
                "WITHSCORES" if !is_count && !command.ends_with("store") => operation.with_scores = true,
                "LIMIT" if is_count => operation.limit = args.at_least(0, "ERR LIMIT can't be negative")?,
                _ => return Err(error::syntax().into()),
            }
        }
        // This does not speed up a union, but makes its sums round as in Redis.
        if operator != Operator::Difference {
            operation.inputs.sort_by_key(|input| input.len);
        }
        Ok(operation)
    }

    /// Returns the resulting score for a member from the first input, if it belongs to the intersection or difference.
    fn filter(&self, db: &mut Db<'_>, name: &Bytes, mut total: f64) -> Result<Option<f64>> {
        for input in &self.inputs[1..] {
            match (self.operator, input.score(db, name)?) {
                (Operator::Difference, None) => {}
                (Operator::Difference, Some(_)) | (_, None) => return Ok(None),
                (_, Some(score)) => total = self.aggregate.apply(total, score),
            }
        }
        Ok(Some(total))
    }

    /// Returns the result in order.
    fn members(&self, db: &mut Db<'_>) -> Result<Vec<Member>> {
        let is_union = self.operator == Operator::Union;
        let mut scores = HashMap::new();
        for input in if is_union { &self.inputs[..] } else { &self.inputs[..1] } {
            input.each(db, |db, name, score| {
                let score = if is_union { Some(score) } else { self.filter(db, &name, score)? };
                let Some(score) = score else { return Ok(true) };
                match scores.entry(name) {
                    Entry::Occupied(mut total) => *total.get_mut() = self.aggregate.apply(*total.get(), score),
                    Entry::Vacant(entry) => {
                        db.keep(MEMBER_BYTES + entry.key().len())?;
                        entry.insert(score);
                    }
                }
                Ok(true)
            })?;
        }
        db.spend(scores.len().saturating_mul(cpu::ITEM))?;
        let mut members: Vec<Member> = scores.into_iter().map(|(name, score)| (name, Score::new(score))).collect();
        members.sort_unstable_by(|one, other| (one.1, &one.0).cmp(&(other.1, &other.0)));
        Ok(members)
    }
}

/// Executes `ZUNION`, `ZINTER` and `ZDIFF`.
pub(super) fn combine(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let operation = Operation::parse(db, args)?;
    Ok(members_reply(operation.members(db)?, operation.with_scores))
}

/// Executes `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`.
pub(super) fn combine_and_store(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let target = args.word()?;
    let members = Operation::parse(db, args)?.members(db)?;
    store(db, target, members, args.command)
}

pub(super) fn zintercard(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let operation = Operation::parse(db, args)?;
    let mut count = 0;
    operation.inputs[0].each(db, |db, name, score| {
        count += u64::from(operation.filter(db, &name, score)?.is_some());
        Ok(operation.limit == 0 || count < operation.limit)
    })?;
    Ok(Reply::count(count))
}
