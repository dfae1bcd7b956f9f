//! Commands that list, acknowledge and claim pending entries.

use bytes::Bytes;

use super::{clamped, counted_ids, entry_reply, fail, id_reply, interval, no_key_or_group, shown, strict_id, unsigned};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Result,
        stream::{Group, Id, Pending, Stream},
    },
    error, number,
    resp::Reply,
};

/// Approximate reply size per pending entry, excluding the consumer name.
pub(super) const PENDING_BYTES: usize = 256;
/// Number of pending entries that `XAUTOCLAIM` examines per entry that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;

fn find(db: &mut Db<'_>, key: &Bytes, name: &Bytes) -> Result<Option<(Stream, Group)>> {
    let Some(stream) = Stream::open(db, key)? else { return Ok(None) };
    Ok(stream.group(db, name)?.map(|group| (stream, group)))
}

fn require(db: &mut Db<'_>, key: &Bytes, name: &Bytes) -> Result<(Stream, Group)> {
    find(db, key, name)?.ok_or_else(|| no_key_or_group(key, name, ""))
}

pub(super) fn xack(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some((stream, mut group)) = find(db, args.word()?, args.word()?)? else { return Ok(Reply::Integer(0)) };
    let mut acknowledged = 0;
    for word in args.rest() {
        if let Some(pending) = group.pending(db, strict_id(word)?)? {
            group.acknowledge(db, &pending)?;
            acknowledged += 1;
        }
    }
    group.save(db, stream)?;
    Ok(Reply::Integer(acknowledged))
}

/// Executes `XNACK`. A released entry belongs to a consumer with an empty name, and has been idle since 1970.
pub(super) fn xnack(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let (stream, mut group) = require(db, args.word()?, args.word()?)?;
    let adjust: fn(u64) -> u64 = match args.option().as_deref() {
        Some("SILENT") => |deliveries| deliveries.saturating_sub(1),
        Some("FAIL") => |deliveries| deliveries,
        Some("FATAL") => |_| i64::MAX.unsigned_abs(),
        _ => return fail("ERR mode must be SILENT, FAIL, or FATAL"),
    };
    let mut ids = None;
    let mut deliveries = None;
    let mut is_forced = false;
    while let Some(option) = args.option() {
        match &*option {
            "IDS" => ids = Some(counted_ids(&mut args)?),
            "RETRYCOUNT" => deliveries = Some(unsigned(&mut args, "ERR Invalid RETRYCOUNT value, must be >= 0")?),
            "FORCE" => is_forced = true,
            _ => return Err(error::syntax().into()),
        }
    }
    let mut released = 0;
    for id in ids.ok_or_else(error::syntax)? {
        let old = group.pending(db, id)?;
        if old.is_some() || is_forced && stream.contains(db, id)? {
            let deliveries = deliveries.unwrap_or_else(|| adjust(old.as_ref().map_or(0, |old| old.deliveries)));
            let pending = Pending { id, consumer: Bytes::new(), delivered_at: 0, deliveries };
            db.without_events(|db| group.see(db, &stream, &pending.consumer, db.unix_millis()?))?;
            group.assign(db, &pending, old.as_ref().map(|old| &old.consumer))?;
            released += 1;
        }
    }
    group.save(db, stream)?;
    Ok(Reply::Integer(released))
}

pub(super) fn xpending(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let name = args.word()?;
    match args.len() {
        0 => return require(db, key, name).and_then(|(_, group)| summary(db, &group)),
        3..=6 => {}
        _ => return Err(error::syntax().into()),
    }
    let min_idle = if args.accept("IDLE") { args.integer()? } else { 0 };
    let start = args.word()?;
    let end = args.word()?;
    let count = clamped(args.integer()?);
    let ids = interval(start, end)?;
    let consumer = args.next();
    let (_, group) = require(db, key, name)?;
    let mut scan = group.scan_pending(consumer, ids, false, count);
    let now = db.unix_millis()?;
    let mut found = Vec::new();
    while (found.len() as u64) < count
        && let Some(pending) = scan.next(db)?
    {
        let idle = pending.idle(now);
        if idle >= min_idle {
            db.keep(PENDING_BYTES + pending.consumer.len())?;
            let Pending { id, consumer, deliveries, .. } = pending;
            let fields = vec![id_reply(id), Reply::Bulk(consumer), Reply::Integer(idle), Reply::count(deliveries)];
            found.push(Reply::Array(fields));
        }
    }
    Ok(Reply::Array(found))
}

fn summary(db: &mut Db<'_>, group: &Group) -> Outcome {
    if group.state.pending == 0 {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Null, Reply::Null, Reply::NullArray]));
    }
    let mut end = |reverse| -> Outcome {
        let pending = group.scan_pending(None, Id::MIN..=Id::MAX, reverse, 1).next(db)?;
        Ok(pending.map_or(Reply::Null, |pending| id_reply(pending.id)))
    };
    let first = end(false)?;
    let last = end(true)?;
    let consumers = group.consumers(db)?.into_iter().filter(|(_, consumer)| consumer.pending > 0);
    let consumers = consumers.map(|(name, consumer)| Reply::values([name, consumer.pending.to_string().into()]));
    Ok(Reply::Array(vec![Reply::count(group.state.pending), first, last, Reply::Array(consumers.collect())]))
}

/// The terms on which a consumer takes over pending entries.
struct Claim<'a> {
    consumer: &'a Bytes,
    now: i64,
    min_idle: i64,
    delivered_at: i64,
    /// The new delivery count, or `None` to use the default increment.
    deliveries: Option<u64>,
    just_id: bool,
}

/// The result of claiming one entry.
enum Claimed {
    Taken(Reply),
    /// The entry was delivered too recently.
    Busy,
    /// The entry was deleted from the stream, so it is no longer pending.
    Deleted,
}

impl<'a> Claim<'a> {
    /// Consumes the consumer and the minimum idle time.
    fn parse(db: &Db<'_>, args: &mut Arguments<'a>, invalid_time: &'static str) -> Result<Claim<'a>> {
        let consumer = args.word()?;
        let min_idle = args.integer_or(invalid_time)?;
        let now = db.unix_millis()?;
        Ok(Claim { consumer, now, min_idle, delivered_at: now, deliveries: None, just_id: false })
    }

    /// Claims an entry. Without an `old` state, the entry becomes pending.
    fn take(
        &self,
        db: &mut Db<'_>,
        stream: &Stream,
        group: &mut Group,
        id: Id,
        old: Option<Pending>,
    ) -> Result<Claimed> {
        let is_busy = old.as_ref().is_some_and(|old| old.idle(self.now) < self.min_idle);
        let reply = match is_busy || self.just_id {
            true => stream.contains(db, id)?.then(|| id_reply(id)),
            false => stream.entry(db, id)?.map(entry_reply),
        };
        let Some(reply) = reply else {
            return old.map_or(Ok(()), |old| group.acknowledge(db, &old)).map(|()| Claimed::Deleted);
        };
        if is_busy {
            return Ok(Claimed::Busy);
        }
        let deliveries = old.as_ref().map_or(1, |old| old.deliveries).saturating_add((!self.just_id).into());
        let consumer = self.consumer.clone();
        let deliveries = self.deliveries.unwrap_or(deliveries);
        let pending = Pending { id, consumer, delivered_at: self.delivered_at, deliveries };
        group.see(db, stream, self.consumer, self.now)?;
        group.set_active(self.consumer, self.now);
        group.assign(db, &pending, old.as_ref().map(|old| &old.consumer))?;
        Ok(Claimed::Taken(reply))
    }
}

pub(super) fn xclaim(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let (stream, mut group) = require(db, args.word()?, args.word()?)?;
    let mut claim = Claim::parse(db, &mut args, "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<Id> = args.peek().iter().map_while(|word| Id::parse(word, 0)).collect();
    args.take(ids.len())?;
    let mut is_forced = false;
    let mut last_id = Id::MIN;
    let mut time = claim.now;
    while let Some(option) = args.next() {
        match (&*option.to_ascii_uppercase(), args.is_empty()) {
            (b"FORCE", _) => is_forced = true,
            (b"JUSTID", _) => claim.just_id = true,
            (b"IDLE", false) => {
                time = claim.now.saturating_sub(args.integer_or("ERR Invalid IDLE option argument for XCLAIM")?);
            }
            (b"TIME", false) => time = args.integer_or("ERR Invalid TIME option argument for XCLAIM")?,
            (b"RETRYCOUNT", false) => {
                let count = args.integer_or("ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                claim.deliveries = u64::try_from(count).ok();
            }
            (b"LASTID", false) => last_id = strict_id(args.word()?)?,
            _ => return Err(Reply::error(format!("ERR Unrecognized XCLAIM option '{}'", shown(option))).into()),
        }
    }
    // The client's clock may be ahead, which is no reason to fail.
    if (0..claim.now).contains(&time) {
        claim.delivered_at = time;
    }
    if last_id > group.state.last_id {
        group.set_position(last_id, None);
    }
    let mut claimed = Vec::new();
    for id in ids {
        let pending = group.pending(db, id)?;
        if (pending.is_some() || is_forced)
            && let Claimed::Taken(reply) = claim.take(db, &stream, &mut group, id, pending)?
        {
            claimed.push(reply);
        }
    }
    group.save(db, stream)?;
    Ok(Reply::Array(claimed))
}

pub(super) fn xautoclaim(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let name = args.word()?;
    let mut claim = Claim::parse(db, &mut args, "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let ids = interval(args.word()?, b"+")?;
    let mut count = 100;
    while let Some(option) = args.option() {
        match &*option {
            "COUNT" => match number::integer(args.word()?) {
                Some(given) if (1..=i64::MAX / 16).contains(&given) => count = given.unsigned_abs(),
                _ => return fail("ERR COUNT must be > 0"),
            },
            "JUSTID" => claim.just_id = true,
            _ => return Err(error::syntax().into()),
        }
    }
    let (stream, mut group) = require(db, key, name)?;
    let mut scan = group.scan_pending(None, ids, false, count + 1);
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut attempts = count * ATTEMPTS_PER_CLAIM;
    let cursor = loop {
        let Some(pending) = scan.next(db)? else { break Id::MIN };
        let id = pending.id;
        if attempts == 0 || (claimed.len() + deleted.len()) as u64 == count {
            break id;
        }
        attempts -= 1;
        match claim.take(db, &stream, &mut group, id, Some(pending))? {
            Claimed::Taken(reply) => claimed.push(reply),
            Claimed::Deleted => deleted.push(id_reply(id)),
            Claimed::Busy => {}
        }
    };
    group.save(db, stream)?;
    Ok(Reply::Array(vec![id_reply(cursor), Reply::Array(claimed), Reply::Array(deleted)]))
}
