//! `XREAD` and `XREADGROUP`.

use std::time::Duration;

use bytes::Bytes;

use super::{clamped, entries_reply, entry_reply, fail, id_reply, no_key_or_group, or_unlimited, strict_id};
use crate::{
    command::{Arguments, Outcome, find_accepted},
    data::{
        Db, Failure, Kind, Result,
        stream::{Group, Id, Pending, Stream},
    },
    error,
    resp::Reply,
};

/// The commands that a blocked client runs when it wakes. They treat a key that was deleted or replaced differently,
/// and reply with only one stream.
pub(super) const XREAD_AGAIN: &str = "xread-blocked";
pub(super) const XREADGROUP_AGAIN: &str = "xreadgroup-blocked";

/// Maximum number of entries for a client that has been blocked and gives no count, as in Redis.
const BLOCKED_COUNT: u64 = 1000;
/// Approximate reply size per deleted entry.
const DELETED_BYTES: usize = 128;

/// Returns the key positions in a request.
pub(super) fn key_positions(request: &[Bytes]) -> Vec<usize> {
    let mut at = 1;
    while let Some(word) = request.get(at) {
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        at += if is("GROUP") { 3 } else { 1 };
        if is("STREAMS") {
            return (at..at + (request.len() - at) / 2).collect();
        }
    }
    Vec::new()
}

/// Returns the group in a valid `XREADGROUP` request.
pub(crate) fn consumer_group(request: &[Bytes]) -> Option<&Bytes> {
    let spec = find_accepted(request).ok().filter(|spec| spec.name == "xreadgroup")?;
    Read::parse(Arguments::of(spec, request)).ok()?.reader.map(|(group, _)| group)
}

#[derive(Default)]
struct Read<'a> {
    /// The group's and the consumer's names.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    /// The maximum number of entries from each stream, or 0 for no limit.
    count: u64,
    /// The timeout, if the command may block.
    block: Option<Option<Duration>>,
    no_ack: bool,
    has_blocked: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl<'a> Read<'a> {
    fn parse(mut args: Arguments<'a>) -> Result<Read<'a>> {
        let has_group = matches!(args.command, "xreadgroup" | XREADGROUP_AGAIN);
        let mut read = Read { has_blocked: matches!(args.command, XREAD_AGAIN | XREADGROUP_AGAIN), ..Read::default() };
        loop {
            match args.option().as_deref() {
                Some("BLOCK") => {
                    let millis = args.integer_or("ERR timeout is not an integer or out of range")?;
                    let Ok(millis) = u64::try_from(millis) else { return fail("ERR timeout is negative") };
                    read.block = Some((millis > 0).then(|| Duration::from_millis(millis)));
                }
                Some("COUNT") => read.count = clamped(args.integer()?),
                Some("GROUP") if has_group => read.reader = Some((args.word()?, args.word()?)),
                Some("NOACK") if has_group => read.no_ack = true,
                Some("GROUP") if args.len() >= 2 => {
                    return fail("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.");
                }
                Some("NOACK") => {
                    return fail("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.");
                }
                Some("STREAMS") if !args.is_empty() => break,
                _ => return Err(error::syntax().into()),
            }
        }
        (read.keys, read.ids) = args.peek().split_at(args.len() / 2);
        if read.keys.len() != read.ids.len() {
            return fail("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.");
        }
        if has_group && read.reader.is_none() {
            return fail("ERR Missing GROUP option for XREADGROUP");
        }
        read.count = if read.count == 0 && read.has_blocked { BLOCKED_COUNT } else { or_unlimited(read.count) };
        Ok(read)
    }

    /// Opens a stream. For a client that has been blocked, a key of another type is absent.
    fn open(&self, db: &mut Db<'_>, key: &Bytes) -> Result<Option<Stream>> {
        if self.has_blocked && db.value(key)?.is_some_and(|value| Kind::of(&value) != Some(Kind::Stream)) {
            return Ok(None);
        }
        Stream::open(db, key)
    }

    /// Reads a stream for `XREAD`. If there is nothing, `id` becomes the ID after which to wait.
    fn read_alone(&self, db: &mut Db<'_>, key: &Bytes, id: &mut Bytes) -> Result<Option<Reply>> {
        let stream = self.open(db, key)?;
        let (start, is_last) = match &id[..] {
            b">" => {
                return fail(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> \
                     option.",
                );
            }
            b"$" | b"+" => {
                let start = (id[0] == b'+').then_some(Id::MIN);
                *id = stream.as_ref().map_or(Id::MIN, |stream| stream.meta.last_id).to_string().into();
                (start, true)
            }
            id => (strict_id(id)?.next(), false),
        };
        let (Some(stream), Some(start)) = (stream, start) else { return Ok(None) };
        let entries = stream.range(db, start..=Id::MAX, is_last, if is_last { 1 } else { self.count })?;
        Ok((!entries.is_empty()).then(|| entries_reply(entries)))
    }

    /// Reads a stream for `XREADGROUP`. If there is nothing, it writes nothing.
    fn read_in_group(&self, db: &mut Db<'_>, key: &Bytes, id: &[u8], names: (&Bytes, &Bytes)) -> Result<Option<Reply>> {
        let (stream, (name, consumer)) = (self.open(db, key)?, names);
        let group = stream.as_ref().map_or(Ok(None), |stream| stream.group(db, name))?;
        let (stream, mut group) = match (stream, group) {
            (Some(stream), Some(group)) => (stream, group),
            _ if !self.has_blocked => return Err(no_key_or_group(key, name, " in XREADGROUP with GROUP option")),
            (None, _) => return fail("UNBLOCKED the stream key no longer exists"),
            (_, None) => return fail("NOGROUP the consumer group this client was blocked on no longer exists"),
        };
        let after = match id {
            b"$" => {
                return fail(
                    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                     consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just \
                     return an empty result set.",
                );
            }
            b">" => Id::MAX,
            id => strict_id(id)?,
        };
        let reply = match after.next() {
            Some(start) => Some(self.redeliver(db, &stream, &mut group, consumer, start)?),
            None => self.deliver(db, &stream, &mut group, consumer)?,
        };
        group.save(db, stream)?;
        Ok(reply)
    }

    /// Delivers entries that are new to the group.
    fn deliver(&self, db: &mut Db<'_>, stream: &Stream, group: &mut Group, consumer: &Bytes) -> Result<Option<Reply>> {
        let Some(start) = group.state.last_id.next() else { return Ok(None) };
        let entries = stream.range(db, start..=Id::MAX, false, self.count)?;
        let Some(last) = entries.last() else { return Ok(None) };
        group.advance(db, stream, entries.len() as u64, last.id)?;
        let now = db.unix_millis()?;
        let has_pending = group.state.pending > 0;
        group.see(db, stream, consumer, now)?;
        group.set_active(consumer, now);
        if !self.no_ack {
            for id in entries.iter().map(|entry| entry.id) {
                // `XGROUP SETID` and `XCLAIM` can leave pending entries ahead of the group.
                let owner = if has_pending { group.pending(db, id)?.map(|pending| pending.consumer) } else { None };
                let pending = Pending { id, consumer: consumer.clone(), delivered_at: now, deliveries: 1 };
                group.assign(db, &pending, owner.as_ref())?;
            }
        }
        Ok(Some(entries_reply(entries)))
    }

    /// Delivers a consumer's pending entries again.
    fn redeliver(&self, db: &mut Db<'_>, stream: &Stream, group: &mut Group, consumer: &Bytes, start: Id) -> Outcome {
        let now = db.unix_millis()?;
        let mut entries = Vec::new();
        group.see(db, stream, consumer, now)?;
        let mut scan = group.scan_pending(Some(consumer), start..=Id::MAX, false, self.count);
        while (entries.len() as u64) < self.count
            && let Some(pending) = scan.next(db)?
        {
            entries.push(match stream.entry(db, pending.id)? {
                Some(entry) => {
                    let deliveries = pending.deliveries.saturating_add(1);
                    group.assign(db, &Pending { delivered_at: now, deliveries, ..pending }, Some(consumer))?;
                    entry_reply(entry)
                }
                None => {
                    db.keep(DELETED_BYTES)?;
                    Reply::Array(vec![id_reply(pending.id), Reply::NullArray])
                }
            });
        }
        Ok(Reply::Array(entries))
    }
}

/// Executes `XREAD` and `XREADGROUP`.
pub(super) fn xread(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    let read = Read::parse(args)?;
    let mut ids = read.ids.to_vec();
    let mut found = Vec::new();
    for (key, id) in read.keys.iter().zip(&mut ids) {
        let entries = match read.reader {
            Some(names) => read.read_in_group(db, key, id, names)?,
            None => read.read_alone(db, key, id)?,
        };
        found.extend(entries.map(|entries| (Reply::Bulk(key.clone()), entries)));
        if read.has_blocked && !found.is_empty() {
            break;
        }
    }
    if !found.is_empty() {
        return Ok(Reply::NestedMap(found));
    }
    let Some(timeout) = read.block else { return Ok(Reply::NullArray) };
    let mut block = db.block(Kind::Stream, read.keys, timeout)?;
    if !read.has_blocked {
        let name = Bytes::from(if read.reader.is_some() { XREADGROUP_AGAIN } else { XREAD_AGAIN });
        block.request = Some([&[name], &args.peek()[..args.len() - ids.len()], &ids].concat());
    }
    Err(Failure::Blocked(block, Reply::NullArray))
}
