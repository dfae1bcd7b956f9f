//! `OBJECT` and `MEMORY`, which describe values in terms of Redis's data structures.

use bytes::Bytes;

use crate::{
    command::{
        Arguments, Outcome,
        subcommand::{self, Subcommand},
    },
    data::{Collection, Db, Kind, Object, Result},
    error, number,
    resp::Reply,
};

/// Approximate per-row metadata overhead in the store.
const ROW_OVERHEAD: u64 = 32;

pub(super) const OBJECT: &[Subcommand] = &[
    ("ENCODING", 3, "<key>", "Return the encoding that Redis would use for the value."),
    ("FREQ", 3, "<key>", "Fail, because Coracle never evicts keys."),
    ("IDLETIME", 3, "<key>", "Return 0, because Coracle does not record reads."),
    ("REFCOUNT", 3, "<key>", "Return 1."),
];

pub(super) const MEMORY: &[Subcommand] = &[
    ("DOCTOR", 2, "", "Accepted for compatibility."),
    ("MALLOC-STATS", 2, "", "Accepted for compatibility."),
    ("PURGE", 2, "", "Accepted for compatibility."),
    ("STATS", 2, "", "Return the number of keys in the selected database."),
    (
        "USAGE",
        -3,
        "<key> [SAMPLES <count>]",
        "Estimate the stored size of a key from <count> rows (default: 5; 0 reads all).",
    ),
];

pub(super) fn key_position(request: &[Bytes]) -> Vec<usize> {
    if request.len() > 2 { vec![2] } else { Vec::new() }
}

pub(super) fn object(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let name = subcommand::parse(&mut args, OBJECT)?;
    let key = args.word()?;
    let Some(object) = db.object(key)? else { return Ok(Reply::Null) };
    Ok(match (name, object) {
        ("ENCODING", Object::String(value)) if number::integer(&value).is_some() => Reply::copy("int"),
        ("ENCODING", Object::String(value)) => Reply::copy(if value.len() <= 44 { "embstr" } else { "raw" }),
        ("ENCODING", Object::Collection(collection)) => Reply::copy(encoding(db, collection)?),
        ("FREQ", _) => Reply::error(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
             switching between policies at runtime LRU and LFU data will take some time to adjust.",
        ),
        _ => Reply::from(name == "REFCOUNT"),
    })
}

/// Returns the encoding that Redis 7.0 chooses for a new collection with these elements, in its default configuration.
fn encoding(db: &mut Db<'_>, mut collection: Collection) -> Result<&'static str> {
    type Fits = fn(&[u8], &[u8]) -> bool;
    let (small, large, len_max, fits): (_, _, _, Fits) = match collection.kind() {
        Kind::List => return Ok("quicklist"),
        Kind::Stream => return Ok("stream"),
        Kind::Hash => ("listpack", "hashtable", 128, |field, value| field.len().max(value.len()) <= 64),
        Kind::Set => ("intset", "hashtable", 512, |member, _| number::integer(member).is_some()),
        Kind::SortedSet => ("listpack", "skiplist", 128, |row, _| !row.starts_with(b"m") || row.len() <= 1 + 64),
    };
    if collection.len(db)? > len_max {
        return Ok(large);
    }
    let mut scan = collection.elements().scan(.., false);
    while let Some((row, value)) = scan.next(db)? {
        if !fits(&row, &value) {
            return Ok(large);
        }
    }
    Ok(small)
}

pub(super) fn memory(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    Ok(match subcommand::parse(&mut args, MEMORY)? {
        "USAGE" => return usage(db, args),
        "DOCTOR" => Reply::Text("Coracle has no memory advice. See INFO memory.".to_owned()),
        "MALLOC-STATS" => Reply::Text("Stats not supported for the current allocator".to_owned()),
        "STATS" => Reply::map([("keys.count", Reply::count(db.key_count()?))]),
        _ => Reply::OK,
    })
}

fn usage(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let mut samples = 5;
    while args.accept("SAMPLES") {
        samples = u64::try_from(args.integer()?).map_err(|_| error::syntax())?;
    }
    args.end()?;
    let row_bytes = |bytes: usize| ROW_OVERHEAD + (key.len() + bytes) as u64;
    let mut collection = match db.object(key)? {
        None => return Ok(Reply::Null),
        Some(Object::String(value)) => return Ok(Reply::count(row_bytes(value.len()))),
        Some(Object::Collection(collection)) => collection,
    };
    // A sorted set stores each member twice: by name and by score.
    let rows = collection.len(db)?.saturating_mul(if collection.kind() == Kind::SortedSet { 2 } else { 1 });
    let mut scan = collection.elements().scan(.., false);
    let mut sampled = 0;
    let mut bytes = 0;
    while (samples == 0 || sampled < samples)
        && let Some((row, value)) = scan.next(db)?
    {
        (sampled, bytes) = (sampled + 1, bytes + row_bytes(row.len() + value.len()));
    }
    let elements = u128::from(bytes) * u128::from(rows) / u128::from(sampled.max(1));
    Ok(Reply::count(elements + u128::from(row_bytes(collection.extra().len()))))
}
