//! Commands that copy or move a value to another key.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_level::{Expiry, KeyRange};

use super::{first_keys, flush::check_unshared, in_database};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Collection, Db, Object, Result, hash,
        keys::{self, DATABASES},
    },
    error,
    resp::Reply,
};

/// Maximum number of keys in each database that `SWAPDB` exchanges.
const SWAPPED_KEYS_MAX: usize = 10_000;
const SAME_KEY: &str = "ERR source and destination objects are the same";

/// A key in a database.
type Place<'a> = (u32, &'a Bytes);

fn exists(db: &mut Db<'_>, (database, key): Place<'_>) -> Result<bool> {
    in_database(db, database, |db| db.exists(key))
}

fn notify(db: &mut Db<'_>, event: &'static str, (database, key): Place<'_>) -> Result<()> {
    in_database(db, database, |db| {
        db.notify(b'g', event, key);
        Ok(())
    })
}

/// Overwrites a key with the source key's value and expiry, if the source exists. If the source will be deleted, a
/// large collection keeps its rows.
fn duplicate(db: &mut Db<'_>, from: Place<'_>, (database, key): Place<'_>, is_move: bool) -> Result<()> {
    let source = in_database(db, from.0, |db| Ok(db.object(from.1)?.zip(db.expiry(from.1)?)))?;
    in_database(db, database, |db| match source {
        None => Ok(()),
        Some((Object::String(value), expiry)) => db.set_string(key, value, expiry),
        Some((Object::Collection(mut collection), expiry)) => {
            if !(is_move && collection.move_head(db, key, expiry)?) {
                let target = Collection::create(db, collection.kind(), key)?;
                collection.copy_to(db, target)?;
                if expiry != Expiry::Never && db.exists(key)? {
                    db.set_expiry(key, expiry)?;
                }
            }
            hash::after_copy(db, key)
        }
    })
}

fn relocate(db: &mut Db<'_>, from: Place<'_>, to: Place<'_>) -> Result<()> {
    duplicate(db, from, to, true)?;
    in_database(db, from.0, |db| db.delete(from.1)).map(drop)
}

pub(super) fn rename(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let from = (db.database(), args.word()?);
    let to = (db.database(), args.word()?);
    let replaces = args.command == "rename";
    if !exists(db, from)? {
        return Err(Reply::error("ERR no such key").into());
    }
    if !replaces && exists(db, to)? {
        return Ok(false.into());
    }
    if from != to {
        relocate(db, from, to)?;
        notify(db, "rename_from", from)?;
        notify(db, "rename_to", to)?;
    }
    Ok(if replaces { Reply::OK } else { true.into() })
}

pub(super) fn copy(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let from = (db.database(), args.word()?);
    let mut to = (db.database(), args.word()?);
    let mut replaces = false;
    while let Some(option) = args.option() {
        match &*option {
            "REPLACE" => replaces = true,
            "DB" => to.0 = args.database()?,
            _ => return Err(error::syntax().into()),
        }
    }
    if from == to {
        return Err(Reply::error(SAME_KEY).into());
    }
    if !exists(db, from)? || !replaces && exists(db, to)? {
        return Ok(false.into());
    }
    duplicate(db, from, to, false)?;
    notify(db, "copy_to", to)?;
    Ok(true.into())
}

pub(super) fn move_key(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let from = (db.database(), key);
    let to = (args.database()?, key);
    if from == to {
        return Err(Reply::error(SAME_KEY).into());
    }
    if !exists(db, from)? || exists(db, to)? {
        return Ok(false.into());
    }
    relocate(db, from, to)?;
    notify(db, "move_from", from)?;
    notify(db, "move_to", to)?;
    Ok(true.into())
}

pub(super) fn swapdb(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let mut numbers = args;
    numbers.integer_or("ERR invalid first DB index")?;
    numbers.integer_or("ERR invalid second DB index")?;
    let one = args.database()?;
    let other = args.database()?;
    if one == other {
        return Ok(Reply::OK);
    }
    let mut names = BTreeSet::new();
    for database in [one, other] {
        db.check_access(&keys::stored(database, &Bytes::new()), true)?;
        check_unshared(db, database)?;
        let found = in_database(db, database, |db| first_keys(db, KeyRange::all(), SWAPPED_KEYS_MAX + 1))?;
        if found.len() > SWAPPED_KEYS_MAX {
            let problem = format!("ERR database {database} is too large to swap: maximum {SWAPPED_KEYS_MAX} keys");
            return Err(Reply::refusal(problem).into());
        }
        names.extend(found);
    }
    for name in &names {
        // No client can select the spare database, and it is empty again before the command ends.
        let [one, other, spare] = [one, other, DATABASES].map(|database| (database, name));
        match (exists(db, one)?, exists(db, other)?) {
            (true, true) => {
                relocate(db, one, spare)?;
                relocate(db, other, one)?;
                relocate(db, spare, other)?;
            }
            (true, false) => relocate(db, one, other)?,
            (false, _) => relocate(db, other, one)?,
        }
    }
    Ok(Reply::OK)
}
