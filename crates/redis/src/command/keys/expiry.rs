//! `EXPIRE`, `TTL` and related commands.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::Expiry;

use crate::{
    command::{Arguments, Outcome, Unit},
    data::{self, Db, Result},
    error,
    resp::Reply,
};

/// The time at which a client wants a key to expire, in milliseconds.
#[derive(Clone, Copy)]
pub(in crate::command) enum Deadline {
    After(i64),
    /// A Unix time.
    At(i64),
}

impl Deadline {
    /// Interprets the time of `EX`, `PX`, `EXAT` or `PXAT`. Returns `None` if it overflows.
    pub(in crate::command) fn new(option: &str, time: i64) -> Option<Deadline> {
        let millis = if option.starts_with('P') { Unit::Milliseconds } else { Unit::Seconds }.millis(time)?;
        if option.ends_with("AT") {
            return Some(Deadline::At(millis));
        }
        millis.checked_add(data::unix_millis()).map(|_| Deadline::After(millis))
    }

    /// Returns the TTL in the same form as [`Db::time_to_live`].
    fn ttl(self, db: &Db<'_>) -> Result<i64> {
        Ok(match self {
            Deadline::After(ttl) => ttl,
            Deadline::At(end) if db.has_passed(end)? => 0,
            Deadline::At(end) => millis(db.time_until(db.deadline_at(end)?)?),
        })
    }

    /// Returns the expiry for the store, or `None` if the deadline is in the past.
    pub(in crate::command) fn expiry(self, db: &Db<'_>) -> Result<Option<Expiry>> {
        Ok(match self {
            Deadline::After(ttl) => {
                (ttl > 0).then(|| db.expiry_after(Duration::from_millis(ttl.unsigned_abs()))).transpose()?
            }
            Deadline::At(end) if db.has_passed(end)? => None,
            Deadline::At(end) => Some(Expiry::At(db.deadline_at(end)?)),
        })
    }

    /// Sets an existing key's expiry, or deletes the key if the deadline is in the past.
    pub(in crate::command) fn apply(self, db: &mut Db<'_>, key: &Bytes) -> Result<()> {
        let Some(expiry) = self.expiry(db)? else { return super::delete(db, key).map(drop) };
        db.notify(b'g', "expire", key);
        db.set_expiry(key, expiry)
    }
}

/// Removes a key's expiry. Returns whether it had one.
pub(in crate::command) fn remove(db: &mut Db<'_>, key: &Bytes) -> Result<bool> {
    let expires = db.expiry(key)?.is_some_and(|expiry| expiry != Expiry::Never);
    if expires {
        db.set_expiry(key, Expiry::Never)?;
        db.notify(b'g', "persist", key);
    }
    Ok(expires)
}

fn millis(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX)
}

pub(super) fn ttl(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let unit = if args.command.starts_with('p') { Unit::Milliseconds } else { Unit::Seconds };
    Ok(Reply::Integer(match db.time_to_live(args.word()?)? {
        None => -2,
        Some(None) => -1,
        Some(Some(ttl)) => {
            let start = if args.command.ends_with("time") { db.probable_unix_millis()? } else { 0 };
            unit.rounded(start.saturating_add(millis(ttl)))
        }
    }))
}

pub(super) fn expire(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let mut time = args;
    args.word()?;
    let mut nx = false;
    let mut xx = false;
    let mut gt = false;
    let mut lt = false;
    for word in args.rest() {
        match &*word.to_ascii_uppercase() {
            b"NX" => nx = true,
            b"XX" => xx = true,
            b"GT" => gt = true,
            b"LT" => lt = true,
            _ => {
                let word = error::shown(word);
                return Err(Reply::error(format!("ERR Unsupported option {word}")).into());
            }
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible").into());
    }
    if gt && lt {
        return Err(Reply::error("ERR GT and LT options at the same time are not compatible").into());
    }
    let option = match args.command {
        "expire" => "EX",
        "pexpire" => "PX",
        "expireat" => "EXAT",
        _ => "PXAT",
    };
    let deadline = Deadline::new(option, time.integer()?).ok_or_else(|| error::invalid_expiry(args.command))?;
    if !db.exists(key)? {
        return Ok(false.into());
    }
    if nx || xx || gt || lt {
        // The new TTL comes first, because reading the leader's clock can advance the time that both refer to.
        let new = deadline.ttl(db)?;
        let old = db.time_to_live(key)?.flatten().map(millis);
        // A key without an expiry counts as the last to expire.
        if old.map_or(xx || gt, |old| nx || gt && new <= old || lt && new >= old) {
            return Ok(false.into());
        }
    }
    deadline.apply(db, key)?;
    Ok(true.into())
}
