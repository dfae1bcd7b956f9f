//! Hash commands.

mod expiry;

use bytes::Bytes;

use super::{Arguments, Keys, Outcome, Spec, sets::random};
use crate::{
    data::{Db, Result, hash::Hash},
    error, number,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("hdel", -3, Keys::ONE, hdel),
    Spec::read("hexists", 3, Keys::ONE, hexists),
    Spec::write("hexpire", -6, Keys::ONE, expiry::hexpire),
    Spec::write("hexpireat", -6, Keys::ONE, expiry::hexpire),
    Spec::read("hexpiretime", -5, Keys::ONE, expiry::httl),
    Spec::read("hget", 3, Keys::ONE, hget),
    Spec::read("hgetall", 2, Keys::ONE, hgetall),
    Spec::write("hgetdel", -5, Keys::ONE, expiry::hgetdel),
    Spec::write("hgetex", -5, Keys::ONE, expiry::hgetex),
    Spec::write("hincrby", 4, Keys::ONE, hincrby),
    Spec::write("hincrbyfloat", 4, Keys::ONE, hincrbyfloat),
    Spec::read("hkeys", 2, Keys::ONE, hgetall),
    Spec::read("hlen", 2, Keys::ONE, hlen),
    Spec::read("hmget", -3, Keys::ONE, hmget),
    Spec::write("hmset", -4, Keys::ONE, hset),
    Spec::write("hpersist", -5, Keys::ONE, expiry::hpersist),
    Spec::write("hpexpire", -6, Keys::ONE, expiry::hexpire),
    Spec::write("hpexpireat", -6, Keys::ONE, expiry::hexpire),
    Spec::read("hpexpiretime", -5, Keys::ONE, expiry::httl),
    Spec::read("hpttl", -5, Keys::ONE, expiry::httl),
    Spec::read("hrandfield", -2, Keys::ONE, hrandfield),
    Spec::write("hset", -4, Keys::ONE, hset),
    Spec::write("hsetex", -6, Keys::ONE, expiry::hsetex),
    Spec::write("hsetnx", 4, Keys::ONE, hsetnx),
    Spec::read("hstrlen", 3, Keys::ONE, hstrlen),
    Spec::read("httl", -5, Keys::ONE, expiry::httl),
    Spec::read("hvals", 2, Keys::ONE, hgetall),
];

fn save(db: &mut Db<'_>, hash: Hash, event: &'static str) -> Result<()> {
    db.notify(b'h', event, hash.collection().name());
    hash.save(db)
}

/// `HSET` and `HMSET`.
fn hset(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let pairs = args.pairs()?;
    let mut hash = Hash::open_or_create(db, key)?;
    let mut added = 0;
    for [field, value] in pairs {
        added += i64::from(hash.set(db, field, value.clone())?);
    }
    save(db, hash, "hset")?;
    Ok(if args.command == "hmset" { Reply::OK } else { Reply::Integer(added) })
}

fn hsetnx(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let mut hash = Hash::open_or_create(db, args.word()?)?;
    let field = args.word()?;
    let is_new = hash.get(db, field)?.is_none();
    if is_new {
        hash.set(db, field, args.word()?.clone())?;
        save(db, hash, "hset")?;
    }
    Ok(is_new.into())
}

fn hdel(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some(mut hash) = Hash::open(db, args.word()?)? else { return Ok(Reply::Integer(0)) };
    let mut removed = 0;
    for field in args.rest() {
        removed += i64::from(hash.remove(db, field)?.is_some());
    }
    if removed > 0 {
        save(db, hash, "hdel")?;
    }
    Ok(Reply::Integer(removed))
}

fn hincrby(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let field = args.word()?;
    let by = args.integer()?;
    let mut hash = Hash::open_or_create(db, key)?;
    let old = hash.get(db, field)?.map_or(Some(0), |old| number::integer(&old));
    let old = old.ok_or_else(|| Reply::error("ERR hash value is not an integer"))?;
    let sum = old.checked_add(by).ok_or_else(|| Reply::error(error::OVERFLOW))?;
    hash.update(db, field, sum.to_string().into())?;
    save(db, hash, "hincrby")?;
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let field = args.word()?;
    let by = args.word()?;
    if number::float(by).ok_or_else(|| Reply::error(error::NOT_A_FLOAT))?.is_infinite() {
        return Err(Reply::error("ERR value is NaN or Infinity").into());
    }
    let mut hash = Hash::open_or_create(db, key)?;
    let sum = number::add_floats(hash.get(db, field)?.as_deref().unwrap_or(b"0"), by).map_err(|invalid| {
        Reply::error(match invalid {
            Some(_) => "ERR hash value is not a float",
            None => "ERR increment would produce NaN or Infinity",
        })
    })?;
    let sum = Bytes::from(sum);
    hash.update(db, field, sum.clone())?;
    save(db, hash, "hincrbyfloat")?;
    Ok(Reply::Bulk(sum))
}

/// Reads the field that follows the key.
fn value(db: &mut Db<'_>, mut args: Arguments<'_>) -> Result<Option<Bytes>> {
    let key = args.word()?;
    let field = args.word()?;
    Hash::open(db, key)?.map_or(Ok(None), |hash| hash.get(db, field))
}

fn hget(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(Reply::value(value(db, args)?))
}

fn hexists(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(value(db, args)?.is_some().into())
}

fn hstrlen(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(value(db, args)?.map_or(0, |value| value.len())))
}

/// Wraps a value for use in a larger reply, and accounts for its memory.
fn kept(db: &mut Db<'_>, value: Option<Bytes>) -> Outcome {
    db.keep(value.as_ref().map_or(0, Bytes::len))?;
    Ok(Reply::value(value))
}

fn hmget(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let hash = Hash::open(db, args.word()?)?;
    let get = |field| hash.as_ref().map_or(Ok(None), |hash| hash.get(db, field)).and_then(|value| kept(db, value));
    Ok(Reply::Array(args.rest().iter().map(get).collect::<Result<_>>()?))
}

fn hlen(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(Reply::count(Hash::open(db, args.word()?)?.map_or(Ok(0), |mut hash| hash.len(db))?))
}

fn pair((field, value): (Bytes, Bytes)) -> (Reply, Reply) {
    (Reply::Bulk(field), Reply::Bulk(value))
}

/// `HGETALL`, `HKEYS` and `HVALS`.
fn hgetall(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let fields = Hash::open(db, args.word()?)?.map_or(Ok(Vec::new()), |hash| hash.all(db))?.into_iter();
    Ok(match args.command {
        "hkeys" => Reply::values(fields.map(|(field, _)| field)),
        "hvals" => Reply::values(fields.map(|(_, value)| value)),
        _ => Reply::Map(fields.map(pair).collect()),
    })
}

fn hrandfield(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let count = if args.is_empty() { None } else { Some(random::parse_count(&mut args)?) };
    let has_values = args.accept("withvalues");
    args.end()?;
    if has_values && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(Reply::error("ERR value is out of range").into());
    }
    let mut fields = Hash::open(db, key)?.map_or(Ok(Vec::new()), |hash| sample(db, hash, count.unwrap_or(1)))?;
    Ok(match count {
        None => Reply::value(fields.pop().map(|(field, _)| field)),
        Some(_) if has_values => Reply::Pairs(fields.into_iter().map(pair).collect()),
        Some(_) => Reply::values(fields.into_iter().map(|(field, _)| field)),
    })
}

/// Returns random fields with their values, as [`random::sample`] does.
fn sample(db: &mut Db<'_>, mut hash: Hash, count: i64) -> Result<Vec<(Bytes, Bytes)>> {
    let len = hash.len(db)?;
    let collection = hash.collection();
    let rows = if hash.has_due_fields() {
        let mut scan = collection.elements().scan(.., false);
        random::sample_uniformly(db, |db| hash.next(db, &mut scan), len, count)?
    } else {
        random::sample(db, collection.elements(), len, count)?
    };
    rows.into_iter().map(|(encoded, value)| Ok((collection.decode_name(db, encoded)?, value))).collect()
}
