//! Set commands. Each member is a row suffix, with an empty value.

pub(super) mod random;

use std::collections::HashSet;

use bytes::Bytes;
use coracle_level::Expiry;

use super::{Arguments, Keys, Outcome, Spec, lists::NOT_POSITIVE};
use crate::{
    cpu,
    data::{Collection, Db, Kind, Result},
    error, number,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("sadd", -3, Keys::ONE, sadd),
    Spec::read("scard", 2, Keys::ONE, scard),
    Spec::read("sdiff", -2, Keys::ALL, combine),
    Spec::write("sdiffstore", -3, Keys::ALL, store),
    Spec::read("sinter", -2, Keys::ALL, combine),
    Spec::read("sintercard", -3, Keys::Counted(1), sintercard),
    Spec::write("sinterstore", -3, Keys::ALL, store),
    Spec::read("sismember", 3, Keys::ONE, sismember),
    Spec::read("smembers", 2, Keys::ONE, combine),
    Spec::read("smismember", -3, Keys::ONE, smismember),
    Spec::write("smove", 4, Keys::TWO, smove),
    Spec::write("spop", -2, Keys::ONE, spop),
    Spec::read("srandmember", -2, Keys::ONE, srandmember),
    Spec::write("srem", -3, Keys::ONE, srem),
    Spec::read("sunion", -2, Keys::ALL, combine),
    Spec::write("sunionstore", -3, Keys::ALL, store),
];

/// Redis returns integer sets up to this size in numeric order, which applications come to rely on.
pub(super) const ORDERED_LEN_MAX: usize = 512;

/// Size above which popped members do not fit in a log entry, so `SPOP` writes a new set, whose rows can be staged.
const POPPED_BYTES_MAX: usize = 2 << 20;

fn open(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Collection>> {
    Collection::open(db, Kind::Set, key)
}

fn save(db: &mut Db<'_>, set: Collection, event: &'static str) -> Result<()> {
    db.notify(b's', event, set.name());
    set.save(db)
}

fn contains(db: &mut Db<'_>, set: &Collection, encoded: &[u8]) -> Result<bool> {
    db.spend(cpu::ITEM + encoded.len())?;
    Ok(set.elements().get(db, encoded)?.is_some())
}

/// Adds a member. Returns whether it is new.
fn add(db: &mut Db<'_>, set: &mut Collection, member: &Bytes) -> Result<bool> {
    let encoded = Collection::encode_name(member);
    let is_new = !contains(db, set, &encoded)?;
    if is_new {
        set.add_name(db, member, &encoded)?;
        set.elements().put(db, &encoded, Bytes::new())?;
    }
    Ok(is_new)
}

/// Removes a member. Returns whether it existed.
fn remove(db: &mut Db<'_>, set: &mut Collection, member: &Bytes) -> Result<bool> {
    let encoded = Collection::encode_name(member);
    let exists = contains(db, set, &encoded)?;
    if exists {
        set.elements().delete(db, &encoded)?;
        set.remove_name(db, &encoded)?;
    }
    Ok(exists)
}

fn sadd(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let mut set = Collection::open_or_create(db, Kind::Set, args.word()?)?;
    let mut added = 0;
    for member in args.rest() {
        added += i64::from(add(db, &mut set, member)?);
    }
    if added > 0 {
        save(db, set, "sadd")?;
    }
    Ok(Reply::Integer(added))
}

fn srem(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some(mut set) = open(db, args.word()?)? else { return Ok(Reply::Integer(0)) };
    let mut removed = 0;
    for member in args.rest() {
        removed += i64::from(remove(db, &mut set, member)?);
    }
    if removed > 0 {
        save(db, set, "srem")?;
    }
    Ok(Reply::Integer(removed))
}

fn smove(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let from = args.word()?;
    let to = args.word()?;
    let member = args.word()?;
    let Some(mut source) = open(db, from)? else { return Ok(false.into()) };
    if from == to {
        return is_member(db, Some(&source), member);
    }
    let target = open(db, to)?;
    if !remove(db, &mut source, member)? {
        return Ok(false.into());
    }
    save(db, source, "srem")?;
    let mut target = target.map_or_else(|| Collection::create(db, Kind::Set, to), Ok)?;
    if add(db, &mut target, member)? {
        save(db, target, "sadd")?;
    }
    Ok(true.into())
}

fn scard(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(open(db, args.word()?)?.map_or(Ok(0), |mut set| set.len(db))?))
}

fn is_member(db: &mut Db<'_>, set: Option<&Collection>, member: &Bytes) -> Outcome {
    Ok(set.map_or(Ok(false), |set| contains(db, set, &Collection::encode_name(member)))?.into())
}

fn sismember(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let set = open(db, args.word()?)?;
    is_member(db, set.as_ref(), args.word()?)
}

fn smismember(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let set = open(db, args.word()?)?;
    Ok(Reply::Array(args.rest().iter().map(|member| is_member(db, set.as_ref(), member)).collect::<Result<_>>()?))
}

/// Returns random members, as [`random::sample`] does.
fn sample(db: &mut Db<'_>, set: &mut Collection, count: i64) -> Result<Vec<Bytes>> {
    let len = set.len(db)?;
    let rows = random::sample(db, set.elements(), len, count)?;
    rows.into_iter().map(|(encoded, _)| set.decode_name(db, encoded)).collect()
}

fn srandmember(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let count = if args.len() == 1 { Some(random::parse_count(&mut args)?) } else { None };
    args.end()?;
    let mut members = open(db, key)?.map_or(Ok(Vec::new()), |mut set| sample(db, &mut set, count.unwrap_or(1)))?;
    Ok(if count.is_some() { Reply::values(members) } else { Reply::value(members.pop()) })
}

fn spop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let count = if args.len() == 1 { Some(args.at_least(0, NOT_POSITIVE)?) } else { None };
    args.end()?;
    let mut members = Vec::new();
    if let Some(mut set) = open(db, key)?.filter(|_| count != Some(0)) {
        members = sample(db, &mut set, count.map_or(1, u64::cast_signed))?;
        if count.is_some() && members.len() as u64 == set.len(db)? {
            // An empty replacement deletes the key without a write for each member.
            set = Collection::create(db, Kind::Set, key)?;
        } else if count.is_some() && members.iter().map(|member| 8 + member.len()).sum::<usize>() > POPPED_BYTES_MAX {
            let expiry = db.expiry(key)?;
            let popped = HashSet::<&Bytes>::from_iter(&members);
            let rest = self::members(db, &set, (&[], false))?;
            let mut set = Collection::create(db, Kind::Set, key)?;
            rest.iter().filter(|it| !popped.contains(it)).try_for_each(|it| add(db, &mut set, it).map(drop))?;
            save(db, set, "spop")?;
            expiry.filter(|it| *it != Expiry::Never).map_or(Ok(()), |expiry| db.set_expiry(key, expiry))?;
            return Ok(set_reply(members));
        } else {
            members.iter().try_for_each(|member| remove(db, &mut set, member).map(drop))?;
        }
        save(db, set, "spop")?;
    }
    Ok(if count.is_some() { set_reply(members) } else { Reply::value(members.pop()) })
}

fn set_reply(mut members: Vec<Bytes>) -> Reply {
    if members.len() <= ORDERED_LEN_MAX && members.iter().all(|member| number::integer(member).is_some()) {
        members.sort_by_cached_key(|member| number::integer(member));
    }
    Reply::Set(members.into_iter().map(Reply::Bulk).collect())
}

/// Opens all sets, so that a key of another type is an error even if the result does not depend on it.
fn open_all(db: &mut Db<'_>, keys: &[Bytes]) -> Result<Vec<Option<Collection>>> {
    keys.iter().map(|key| open(db, key)).collect()
}

/// Passes the encoded members of `set` to `visit` until it returns `false`. If `is_common`, visits only members that
/// are in all `others`; otherwise only members that are in none.
fn filter(
    db: &mut Db<'_>,
    set: &Collection,
    (others, is_common): (&[Collection], bool),
    mut visit: impl FnMut(&mut Db<'_>, Bytes) -> Result<bool>,
) -> Result<()> {
    let mut scan = set.scan();
    'members: while let Some((encoded, _)) = scan.next(db)? {
        for other in others {
            if contains(db, other, &encoded)? != is_common {
                continue 'members;
            }
        }
        if !visit(db, encoded)? {
            break;
        }
    }
    Ok(())
}

/// Returns the sets to intersect, the smallest first, or none if a key is absent.
fn by_size(db: &mut Db<'_>, sets: Vec<Option<Collection>>) -> Result<Vec<Collection>> {
    let sets = sets.into_iter().collect::<Option<Vec<_>>>().unwrap_or_default();
    let mut sized = sets.into_iter().map(|mut set| Ok((set.len(db)?, set))).collect::<Result<Vec<_>>>()?;
    sized.sort_by_key(|(len, _)| *len);
    Ok(sized.into_iter().map(|(_, set)| set).collect())
}

/// Returns the members of `set` that pass [`filter`].
fn members(db: &mut Db<'_>, set: &Collection, test: (&[Collection], bool)) -> Result<Vec<Bytes>> {
    let mut members = Vec::new();
    filter(db, set, test, |db, encoded| {
        db.keep(2 * size_of::<Reply>() + set.name().len() + encoded.len())?;
        members.push(set.decode_name(db, encoded)?);
        Ok(true)
    })?;
    Ok(members)
}

/// Returns the intersection, union or difference of the remaining keys, depending on the command.
fn combined(db: &mut Db<'_>, mut args: Arguments<'_>) -> Result<Vec<Bytes>> {
    let sets = open_all(db, args.rest())?;
    if args.command.starts_with("sunion") {
        let mut union = Vec::new();
        let mut seen = HashSet::new();
        for set in sets.iter().flatten() {
            union.extend(members(db, set, (&[], false))?.into_iter().filter(|member| seen.insert(member.clone())));
        }
        return Ok(union);
    }
    let is_common = args.command.starts_with("sinter");
    let sets = match sets.first() {
        Some(Some(_)) if is_common => by_size(db, sets)?,
        Some(Some(_)) => sets.into_iter().flatten().collect(),
        _ => Vec::new(),
    };
    sets.split_first().map_or(Ok(Vec::new()), |(first, others)| members(db, first, (others, is_common)))
}

/// `SINTER`, `SUNION`, `SDIFF` and `SMEMBERS`, which is the difference of a single set.
fn combine(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(set_reply(combined(db, args)?))
}

/// `SINTERSTORE`, `SUNIONSTORE` and `SDIFFSTORE`.
fn store(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let members = combined(db, args)?;
    let mut set = Collection::create(db, Kind::Set, key)?;
    members.iter().try_for_each(|member| add(db, &mut set, member).map(drop))?;
    if !members.is_empty() {
        db.notify(b's', args.command, key);
    }
    set.save(db)?;
    Ok(Reply::count(members.len()))
}

fn sintercard(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let count = usize::try_from(args.at_least(1, "ERR numkeys should be greater than 0")?).unwrap_or(usize::MAX);
    let keys = args.take(count).map_err(|_| Reply::error("ERR Number of keys can't be greater than number of args"))?;
    let mut limit = 0;
    let mut common = 0;
    while !args.is_empty() {
        if !args.accept("limit") {
            return Err(error::syntax().into());
        }
        limit = args.at_least(0, "ERR LIMIT can't be negative")?;
    }
    let sets = open_all(db, keys)?;
    if let Some((smallest, others)) = by_size(db, sets)?.split_first() {
        filter(db, smallest, (others, true), |_, _| {
            common += 1;
            Ok(common != limit)
        })?;
    }
    Ok(Reply::count(common))
}
