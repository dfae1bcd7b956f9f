//! Commands on keys of any type, and on whole databases.

mod copy;
mod dump;
pub(super) mod expiry;
mod flush;
mod object;
mod restore;

use bytes::Bytes;
use coracle_level::KeyRange;

pub(crate) use self::flush::flushed_databases;
use super::{Arguments, Flags, Keys, Outcome, Run, Spec};
use crate::{
    data::{Db, Failure, Kind, Result},
    glob::Pattern,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("del", -2, Keys::ALL, del),
    Spec::write("unlink", -2, Keys::ALL, del),
    Spec::read("exists", -2, Keys::ALL, exists),
    Spec::read("touch", -2, Keys::ALL, exists),
    Spec::read("type", 2, Keys::ONE, type_of),
    Spec::read("keys", 2, Keys::None, keys),
    Spec::read("randomkey", 1, Keys::None, randomkey),
    Spec::read("dbsize", 1, Keys::None, |db, _| Ok(Reply::count(db.key_count()?))),
    Spec::read("ttl", 2, Keys::ONE, expiry::ttl),
    Spec::read("pttl", 2, Keys::ONE, expiry::ttl),
    Spec::read("expiretime", 2, Keys::ONE, expiry::ttl),
    Spec::read("pexpiretime", 2, Keys::ONE, expiry::ttl),
    Spec::write("expire", -3, Keys::ONE, expiry::expire),
    Spec::write("pexpire", -3, Keys::ONE, expiry::expire),
    Spec::write("expireat", -3, Keys::ONE, expiry::expire),
    Spec::write("pexpireat", -3, Keys::ONE, expiry::expire),
    Spec::write("persist", 2, Keys::ONE, |db, mut args| Ok(expiry::remove(db, args.word()?)?.into())),
    Spec::write("rename", 3, Keys::TWO, copy::rename),
    Spec::write("renamenx", 3, Keys::TWO, copy::rename),
    Spec::write("copy", -3, Keys::TWO, copy::copy),
    Spec::write("move", 3, Keys::ONE, copy::move_key),
    Spec::read("dump", 2, Keys::ONE, dump::dump),
    Spec::write("restore", -4, Keys::ONE, restore::restore),
    Spec::write("restore-asking", -4, Keys::ONE, restore::restore),
    Spec::write("swapdb", 3, Keys::None, copy::swapdb),
    Spec::write("flushdb", -1, Keys::None, flush::flush).with(Flags::BLOCKING),
    Spec::write("flushall", -1, Keys::None, flush::flush).with(Flags::BLOCKING),
    Spec::write(flush::RESUME, 5, Keys::None, flush::resume).with(Flags::BLOCKING).with(Flags::INTERNAL),
    Spec::read("object", -2, Keys::Found((0, 0, 0), object::key_position), object::object)
        .with_subcommands(object::OBJECT),
    Spec::read("memory", -2, Keys::Found((0, 0, 0), object::key_position), object::memory)
        .with_subcommands(object::MEMORY),
];

/// Number of keys among which `RANDOMKEY` chooses uniformly.
const RANDOM_CHOICES: usize = 32;
/// Maximum number of times that `RANDOMKEY` narrows its range.
const RANDOM_STEPS_MAX: usize = 16;

/// Deletes a key and emits a `del` event. Returns whether it existed.
pub(super) fn delete(db: &mut Db<'_>, key: &Bytes) -> Result<bool> {
    let existed = db.delete(key)?;
    if existed {
        db.notify(b'g', "del", key);
    }
    Ok(existed)
}

/// Returns the name that `TYPE` reports for a [value](Db::value).
pub(super) fn type_name(value: &[u8]) -> &'static str {
    Kind::of(value).map_or("string", Kind::name)
}

/// Calls `run` with another database selected.
fn in_database<'a, T>(db: &mut Db<'a>, database: u32, run: impl FnOnce(&mut Db<'a>) -> Result<T>) -> Result<T> {
    let selected = db.database();
    db.select(database);
    let result = run(db);
    db.select(selected);
    result
}

/// Runs another command as part of this one. Sets have no type of their own, so only their commands know their layout.
fn run_command(db: &mut Db<'_>, request: &[Bytes]) -> Outcome {
    match request.first().and_then(|name| Spec::named(name)) {
        Some(spec @ Spec { run: Run::Data(run), .. }) => run(db, Arguments::of(spec, request)),
        _ => Err(Failure::inconsistent()),
    }
}

/// Returns the first key in a range, or the last.
fn outermost(db: &mut Db<'_>, range: KeyRange, reverse: bool) -> Result<Option<Bytes>> {
    Ok(db.keys(range, reverse)?.expecting(1).next(db)?.map(|(key, _)| key))
}

/// Returns the first keys in a range.
fn first_keys(db: &mut Db<'_>, range: KeyRange, limit: usize) -> Result<Vec<Bytes>> {
    let mut scan = db.keys(range, false)?.expecting(limit);
    let mut keys = Vec::new();
    while keys.len() < limit
        && let Some((key, _)) = scan.next(db)?
    {
        db.keep(size_of::<Bytes>() + key.len())?;
        keys.push(key);
    }
    Ok(keys)
}

fn del(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    args.rest().iter().map(|key| delete(db, key).map(i64::from)).sum::<Result<_>>().map(Reply::Integer)
}

fn exists(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    args.rest().iter().map(|key| db.exists(key).map(i64::from)).sum::<Result<_>>().map(Reply::Integer)
}

fn type_of(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::status(db.value(args.word()?)?.map_or("none", |value| type_name(&value))))
}

fn keys(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let pattern = Pattern::new(args.word()?)?;
    let mut scan = db.keys(KeyRange::prefix(pattern.prefix()), false)?;
    let mut keys = Vec::new();
    while let Some((key, _)) = scan.next(db)? {
        db.spend(pattern.cost().of(&key))?;
        if pattern.matches(&key) {
            db.keep(size_of::<Reply>() + key.len())?;
            keys.push(Reply::Bulk(key));
        }
    }
    Ok(Reply::Array(keys))
}

/// Follows random branches through the key trie until few keys remain.
fn randomkey(db: &mut Db<'_>, _: Arguments<'_>) -> Outcome {
    let mut range = KeyRange::all();
    let mut choices = Vec::new();
    for _ in 0..RANDOM_STEPS_MAX {
        let keys = first_keys(db, range.clone(), RANDOM_CHOICES + 1)?;
        if keys.is_empty() {
            break;
        }
        choices = keys;
        let Some(last) = outermost(db, range.clone(), true)?.filter(|_| choices.len() > RANDOM_CHOICES) else { break };
        let fork = choices[0].iter().zip(&last).take_while(|(one, other)| one == other).count();
        // The first key may be a prefix of all others, and then lies on no branch.
        if choices[0].len() == fork && fastrand::usize(..RANDOM_CHOICES) == 0 {
            return Ok(Reply::Bulk(choices.swap_remove(0)));
        }
        let low = choices.iter().find_map(|key| key.get(fork));
        let high = last.get(fork);
        let Some((low, high)) = low.zip(high).filter(|(low, high)| low <= high) else { break };
        range.from = KeyRange::prefix([&last[..fork], &[fastrand::u8(*low..=*high)]].concat()).from;
        let Some(found) = outermost(db, range, false)? else { break };
        range = KeyRange::prefix(found.get(..=fork).unwrap_or(&found));
    }
    Ok(Reply::value(fastrand::choice(choices)))
}
