//! `SORT` and `SORT_RO`.

use std::{cmp::Ordering, ops::Range};

use bytes::Bytes;

use super::{Arguments, Keys, Outcome, Spec};
use crate::{
    cpu,
    data::{
        Collection, Db, Kind, Object, Result,
        hash::Hash,
        list::{End, List},
        sorted_set::SortedSet,
    },
    error, number,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] =
    &[Spec::write("sort", -2, Keys::Found((1, 1, 1), key_positions), sort), Spec::read("sort_ro", -2, Keys::ONE, sort)];

fn key_positions(request: &[Bytes]) -> Vec<usize> {
    let mut at = 2;
    let mut store = None;
    while at + 1 < request.len() {
        match &*request[at].to_ascii_uppercase() {
            b"LIMIT" => at += 2,
            b"BY" | b"GET" => at += 1,
            b"STORE" => {
                at += 1;
                store = Some(at);
            }
            _ => {}
        }
        at += 1;
    }
    [1].into_iter().chain(store).collect()
}

#[derive(Default)]
struct Options<'a> {
    is_descending: bool,
    is_alpha: bool,
    /// The offset and the count.
    limit: Option<(i64, i64)>,
    by: Option<&'a Bytes>,
    /// Whether a `BY` pattern without `*` has disabled sorting.
    is_unsorted: bool,
    gets: Vec<&'a Bytes>,
    store: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(mut args: Arguments<'a>) -> Result<Options<'a>> {
        let mut options = Options::default();
        while let Some(option) = args.option() {
            match (&*option, args.len()) {
                ("ASC" | "DESC", _) => options.is_descending = option == "DESC",
                ("ALPHA", _) => options.is_alpha = true,
                ("LIMIT", 2..) => options.limit = Some((args.integer()?, args.integer()?)),
                ("STORE", 1..) if args.command == "sort" => options.store = args.next(),
                ("GET", 1..) => options.gets.extend(args.next()),
                ("BY", 1..) => {
                    options.by = args.next();
                    options.is_unsorted |= options.by.is_some_and(|pattern| !pattern.contains(&b'*'));
                }
                _ => return Err(error::syntax().into()),
            }
        }
        Ok(options)
    }

    /// Returns the positions that `LIMIT` selects among `len`.
    fn selected(&self, len: u64) -> Range<u64> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = offset.max(0).unsigned_abs().min(len);
        start..u64::try_from(count).map_or(len, |count| start.saturating_add(count).min(len))
    }
}

fn sort(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let options = Options::parse(args)?;
    let elements = match db.object(key)? {
        None => Vec::new(),
        Some(Object::Collection(collection)) => select(db, collection, &options)?,
        Some(Object::String(_)) => return Err(error::wrong_type().into()),
    };
    let mut values = Vec::new();
    for element in elements {
        for pattern in &options.gets {
            values.push(look_up(db, pattern, &element)?);
        }
        values.extend(options.gets.is_empty().then_some(Some(element)));
    }
    let Some(target) = options.store else { return Ok(Reply::Array(values.into_iter().map(Reply::value).collect())) };
    let count = values.len();
    let mut list = List::create(db, target)?;
    values.into_iter().try_for_each(|value| list.push(db, End::Right, value.unwrap_or_default()))?;
    if count > 0 {
        db.notify(b'l', "sortstore", target);
    }
    list.save(db)?;
    Ok(Reply::count(count))
}

/// Returns the elements that `LIMIT` selects, in order.
fn select(db: &mut Db<'_>, mut collection: Collection, options: &Options<'_>) -> Result<Vec<Bytes>> {
    let kind = collection.kind();
    let len = collection.len(db)?;
    let selected = options.selected(len);
    let reverse = options.is_unsorted && options.is_descending;
    let read = if options.is_unsorted { selected.clone() } else { 0..len };
    let elements = match kind {
        Kind::List if reverse => List::new(db, collection)?.range(db, len - read.end..len - read.start, End::Right)?,
        Kind::List => List::new(db, collection)?.range(db, read, End::Left)?,
        Kind::SortedSet => {
            SortedSet::new(db, collection)?.slice(db, read, reverse)?.into_iter().map(|(name, _)| name).collect()
        }
        Kind::Set => {
            // A set has no order of its own, so Redis sorts it only where the result must be reproducible.
            let is_reproducible = db.is_nested || options.store.is_some();
            let mut scan = if is_reproducible { collection.elements().scan(.., reverse) } else { collection.scan() };
            scan.skip(db, read.start)?;
            let rows = scan.take(db, usize::try_from(read.end - read.start).unwrap_or(usize::MAX))?;
            rows.into_iter().map(|(name, _)| collection.decode_name(db, name)).collect::<Result<_>>()?
        }
        Kind::Hash | Kind::Stream => return Err(error::wrong_type().into()),
    };
    if options.is_unsorted {
        return Ok(elements);
    }
    let sorted = order(db, elements, options)?.into_iter();
    Ok(sorted.take(selected.end as usize).skip(selected.start as usize).collect())
}

fn order(db: &mut Db<'_>, elements: Vec<Bytes>, options: &Options<'_>) -> Result<Vec<Bytes>> {
    db.spend(elements.len().saturating_mul(4 * cpu::ITEM))?;
    let mut weighted = Vec::with_capacity(elements.len());
    for element in elements {
        let weight = options.by.map_or(Ok(Some(element.clone())), |pattern| look_up(db, pattern, &element))?;
        weighted.push(match weight {
            weight if options.is_alpha => (0.0, weight, element),
            Some(text) if !text.is_empty() => {
                let invalid = || Reply::error("ERR One or more scores can't be converted into double");
                (number::float(text.trim_ascii_start()).ok_or_else(invalid)?, None, element)
            }
            _ => (0.0, None, element),
        });
    }
    weighted.sort_by(|one, other| {
        let by_name = || if options.is_alpha { one.1.cmp(&other.1) } else { one.2.cmp(&other.2) };
        let ascending = one.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal).then_with(by_name);
        if options.is_descending { ascending.reverse() } else { ascending }
    });
    Ok(weighted.into_iter().map(|(.., element)| element).collect())
}

/// Returns the string or hash field that a pattern such as `user:*->name` names for an element.
fn look_up(db: &mut Db<'_>, pattern: &Bytes, element: &Bytes) -> Result<Option<Bytes>> {
    db.keep(size_of::<Reply>() + pattern.len() + element.len())?;
    if pattern == "#" {
        return Ok(Some(element.clone()));
    }
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(None) };
    let rest = pattern.slice(star + 1..);
    let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
    let key = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat().into();
    let value = match (db.object(&key)?, arrow) {
        (Some(Object::String(value)), None) => Some(value),
        (Some(Object::Collection(hash)), Some(at)) if hash.kind() == Kind::Hash => {
            Hash::new(db, hash)?.get(db, &rest.slice(at + 2..))?
        }
        _ => None,
    };
    db.keep(value.as_ref().map_or(0, Bytes::len))?;
    Ok(value)
}
