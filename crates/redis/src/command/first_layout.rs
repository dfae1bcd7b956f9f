//! Blind writes, for clusters without procedures.
//!
//! Older nodes update hot keys with such writes, and an optimistic procedure could never commit between them. If the
//! store rejects one of these writes, the command runs as a procedure.

use std::iter;

use bytes::Bytes;
use coracle_kv::{Expiry, KeyRange, Step, StepResult, collections::Score};

use super::{
    Arguments, Spec,
    direct::{self, Context, Write, Written},
};
use crate::{
    data::{Kind, Layout, keys},
    error,
    resp::Reply,
    score,
};

/// Returns the write for a request, if it has one.
pub(crate) fn find(spec: &Spec, request: &[Bytes], context: &Context<'_>, layout: Layout) -> Option<Write> {
    let mut args = Arguments::of(spec, request);
    let kind = match spec.name {
        "incr" | "decr" | "incrby" | "decrby" => {
            let (key, by) = direct::increment(args, context)?;
            return Some(Write::plain(vec![Step::Increment(key, by)], direct::sum));
        }
        "hset" | "hmset" | "hdel" | "hincrby" => Kind::Hash,
        "lpush" | "rpush" | "lpop" | "rpop" | "ltrim" => Kind::List,
        "sadd" | "srem" => Kind::Set,
        "zadd" | "zrem" => Kind::SortedSet,
        _ => return None,
    };
    let key = context.key(args.next()?).filter(|_| layout == Layout::First)?;
    Target { prefix: keys::first_layout_prefix(kind, &key).into(), kind, key }.write(args)
}

/// The collection that a command changes.
struct Target {
    kind: Kind,
    key: Bytes,
    prefix: Bytes,
}

impl Target {
    fn write(&self, mut args: Arguments<'_>) -> Option<Write> {
        let command = args.command;
        let prefix = || self.prefix.clone();
        let row = |name: &Bytes| Bytes::from([&self.prefix[..], name].concat());
        let rank = |name: &Bytes, score| Step::Rank { ranking: prefix(), name: name.clone(), score };
        let trim = |first, last, values| [Step::Trim { list: prefix(), first, last, values }];
        let count = |test: fn(&StepResult) -> bool| {
            move |it: Written| Reply::count(it.results.iter().filter(|it| test(it)).count())
        };
        let was_absent = count(|result| matches!(result, StepResult::Removed(0) | StepResult::Value(None)));
        let was_present = count(|result| matches!(result, StepResult::Removed(1) | StepResult::Value(Some(_))));
        Some(match command {
            "hset" | "hmset" => {
                // The deletion shows whether the field existed, without returning its value.
                let set = |[field, value]: &[Bytes; 2]| {
                    [
                        Step::Delete(row(field)),
                        Step::Put { key: row(field), value: value.clone(), expiry: Expiry::Never },
                    ]
                };
                let reply = move |written| if command == "hset" { was_absent(written) } else { Reply::OK };
                self.add(args.pairs().ok()?.iter().flat_map(set), reply)
            }
            "hincrby" => self.add([Step::Increment(row(args.next()?), args.integer().ok()?)], direct::sum),
            "lpush" | "rpush" => {
                let push =
                    |value: &Bytes| Step::Push { list: prefix(), value: value.clone(), front: command == "lpush" };
                self.add(args.rest().iter().map(push), direct::sum)
            }
            "lpop" | "rpop" => self.pop(args, trim)?,
            "ltrim" => self.remove(trim(args.integer().ok()?, args.integer().ok()?, false), |_| Reply::OK),
            "sadd" => {
                // An existing member is not written again, which would break a `WATCH`.
                let add =
                    |member| Step::Create { key: row(member), value: Bytes::new(), elements: KeyRange::new("".."") };
                self.add(args.rest().iter().map(add), was_absent)
            }
            "zadd" => {
                // An option fails to parse as a score, so the command falls back to a procedure.
                let add = |[score, name]: &[Bytes; 2]| Some(rank(name, Some(Score::new(score::parse(score).ok()?))));
                self.add(args.pairs().ok()?.iter().map(add).collect::<Option<Vec<Step>>>()?, was_absent)
            }
            "zrem" => self.remove(args.rest().iter().map(|name| rank(name, None)), was_present),
            _ => self.remove(args.rest().iter().map(|name| Step::Delete(row(name))), was_present),
        })
    }

    fn pop(&self, mut args: Arguments<'_>, trim: impl Fn(i64, i64, bool) -> [Step; 1]) -> Option<Write> {
        let is_left = args.command == "lpop";
        let has_count = !args.is_empty();
        let count = if has_count { args.integer().ok().filter(|count| *count >= 0 && args.is_empty())? } else { 1 };
        let steps = if is_left { trim(count, -1, true) } else { trim(0, -1 - count, true) };
        Some(self.remove(steps, move |mut written| match written.results.pop() {
            Some(StepResult::Elements(mut popped)) if !has_count => Reply::value(popped.pop()),
            Some(StepResult::Elements(popped)) if is_left => Reply::values(popped),
            Some(StepResult::Elements(popped)) => Reply::values(popped.into_iter().rev()),
            _ if has_count => Reply::NullArray,
            _ => Reply::Null,
        }))
    }

    /// Creates the collection if necessary, and executes steps. `reply` receives their results.
    fn add(
        &self,
        steps: impl IntoIterator<Item = Step>,
        reply: impl FnOnce(Written) -> Reply + Send + 'static,
    ) -> Write {
        let kind = self.kind;
        let elements = KeyRange::prefix(&self.prefix);
        let create = Step::Create { key: self.key.clone(), value: kind.marker(), elements };
        Write::transaction(Vec::new(), iter::once(create).chain(steps).collect(), move |mut written| {
            take_existence(kind, &mut written).map_or_else(error::wrong_type, |_| reply(written))
        })
    }

    /// Executes steps, and deletes the collection if it is empty. `reply` receives their results if it existed.
    fn remove(
        &self,
        steps: impl IntoIterator<Item = Step>,
        reply: impl FnOnce(Written) -> Reply + Send + 'static,
    ) -> Write {
        let kind = self.kind;
        let elements = KeyRange::prefix(&self.prefix);
        let delete = Step::DeleteEmpty { key: self.key.clone(), value: kind.marker(), elements };
        let steps = iter::once(Step::Get(self.key.clone())).chain(steps).chain([delete]);
        Write::transaction(Vec::new(), steps.collect(), move |mut written| {
            let Some(exists) = take_existence(kind, &mut written) else { return error::wrong_type() };
            // Without a marker, the steps have only found an earlier collection's leftover rows.
            written.results.truncate(if exists { written.results.len().saturating_sub(1) } else { 0 });
            reply(written)
        })
    }
}

/// Removes the first result, which is the key's previous value. Returns whether the collection existed, or `None` if
/// the key has another type.
fn take_existence(kind: Kind, written: &mut Written) -> Option<bool> {
    match written.results.drain(..written.results.len().min(1)).next() {
        Some(StepResult::Value(Some(old))) => (Kind::of(&old.value) == Some(kind)).then_some(true),
        _ => Some(false),
    }
}
