//! `FLUSHDB` and `FLUSHALL`.
//!
//! A flush that does not fit into one entry continues in steps, in key order. It stops at the key that was last when it
//! reached the database, so it terminates even if other clients keep writing.

use std::ops::{Bound, Range};

use bytes::Bytes;
use coracle_level::KeyRange;

use super::{in_database, outermost};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Block, Db, Failure, Kind, Result,
        keys::{self, DATABASES},
    },
    error,
    resp::Reply,
};

/// The internal command for a later step: `first-database last-database next-key last-key`.
pub(super) const RESUME: &str = "coracle.flush";

/// The size of the only step in a transaction or script.
const ONLY_STEP: Step = Step { keys: 100_000, key_bytes: 16 << 20, value_bytes: 64 << 20 };
/// The size of the first step otherwise. Its lease check also counts keys written meanwhile against `checked_keys_max`.
const FIRST_STEP: Step = Step { keys: 80_000, ..ONLY_STEP };
/// The size of each later step, which also fits into an ordinary transaction.
const SMALL_STEP: Step = Step { keys: 5_000, key_bytes: 1 << 20, value_bytes: 16 << 20 };

/// A step's remaining deletion budget.
struct Step {
    keys: usize,
    key_bytes: usize,
    /// An entry reads each value up to three times, within `read_bytes_max`.
    value_bytes: usize,
}

/// Returns the databases that a request flushes, or `None` if it is not a valid flush.
pub(crate) fn flushed_databases(request: &[Bytes], selected: u32) -> Option<Range<u32>> {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let (command, options) = request.split_first()?;
    databases(is(command, "flushall"), options, selected).filter(|_| is(command, "flushall") || is(command, "flushdb"))
}

fn databases(is_all: bool, options: &[Bytes], selected: u32) -> Option<Range<u32>> {
    let is_mode = |word: &Bytes| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    (options.len() <= 1 && options.iter().all(is_mode)).then_some(if is_all {
        0..DATABASES
    } else {
        selected..selected + 1
    })
}

pub(super) fn flush(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let databases = databases(args.command == "flushall", args.rest(), db.database()).ok_or_else(error::syntax)?;
    db.check_access(&keys::stored(databases.start, &Bytes::new()), true)?;
    let step = match (db.is_nested, db.settings().is_portable) {
        (true, _) => ONLY_STEP,
        (false, false) => FIRST_STEP,
        (false, true) => SMALL_STEP,
    };
    run(db, databases, KeyRange::all(), step)
}

pub(super) fn resume(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let databases = args.database()?..args.database()? + 1;
    let range = KeyRange::new::<&Bytes>(args.word()?..=args.word()?);
    run(db, databases, range, SMALL_STEP)
}

/// Fails if emptying a database would delete locks or etcd's data.
pub(super) fn check_unshared(db: &mut Db<'_>, database: u32) -> Result<()> {
    if database != 0 {
        return Ok(());
    }
    // Only an attempt that may scan has pinned its revision. A key that gets a lease after that is a conflict.
    in_database(db, database, |db| db.keys(KeyRange::all(), false))?;
    (db.settings().flush_refusal)()?.map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Deletes `range` in the first database, and everything in the others.
fn run(db: &mut Db<'_>, databases: Range<u32>, mut range: KeyRange, mut step: Step) -> Outcome {
    check_unshared(db, databases.start)?;
    for database in databases.clone() {
        let rest = in_database(db, database, |db| erase(db, range.clone(), &mut step))?;
        if !db.is_nested {
            // A flush in steps is not atomic anyway, and must not wait for other clients to stop writing.
            db.ignore_scans();
            if database == 0 {
                if let Some([next, _]) = &rest {
                    range.to = Bound::Excluded(next.clone());
                }
                db.require_unleased(range);
            }
        }
        let Some([next, last]) = rest else {
            range = KeyRange::all();
            continue;
        };
        if db.is_nested {
            let Step { keys, key_bytes, value_bytes } = ONLY_STEP;
            return Err(Failure::Command(Reply::refusal(format!(
                "ERR too many keys to flush in a transaction or script: maximum {keys} keys or {key_bytes} bytes, with \
                 {value_bytes} bytes of values; send the command on its own"
            ))));
        }
        let [first, end] = [database, databases.end - 1].map(|database| Bytes::from(database.to_string()));
        let request = Some(vec![Bytes::from_static(RESUME.as_bytes()), first, end, next, last]);
        let block = Block { kind: Kind::List, keys: Vec::new(), timeout: None, request };
        return Err(Failure::Blocked(Box::new(block), Reply::OK));
    }
    Ok(Reply::OK)
}

/// Deletes a range in the selected database. If the step's budget runs out, returns the first and last key that remain.
fn erase(db: &mut Db<'_>, range: KeyRange, step: &mut Step) -> Result<Option<[Bytes; 2]>> {
    let mut scan = db.keys(range.clone(), false)?;
    while let Some((key, value)) = scan.next(db)? {
        if step.keys == 0 || step.key_bytes == 0 || step.value_bytes == 0 {
            let last = match range.to {
                Bound::Included(last) => last,
                _ => outermost(db, range, true)?.unwrap_or_else(|| key.clone()),
            };
            return Ok(Some([key, last]));
        }
        db.erase(&key)?;
        (step.keys, step.key_bytes) = (step.keys - 1, step.key_bytes.saturating_sub(key.len()));
        step.value_bytes = step.value_bytes.saturating_sub(value.len());
    }
    Ok(None)
}
