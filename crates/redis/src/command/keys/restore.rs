//! `RESTORE`, which creates a key from a value in Redis's format.

use bytes::Bytes;
use coracle_level::{Expiry, collections::Score};
use coracle_rdb::{self as rdb, Item, Limits, Payload};

use super::{expiry::Deadline, run_command};
use crate::{
    command::{Arguments, Outcome},
    cpu,
    data::{
        Db, Failure, Result,
        hash::Hash,
        list::{End, List},
        sorted_set::SortedSet,
        stream::{Id, Pending, Stream},
    },
    error,
    resp::Reply,
};

/// Bounds on what a compressed payload can expand to. No value that fits into a request uncompressed exceeds them.
const LIMITS: Limits = Limits { string_bytes_max: 9 << 20, groups_bytes_max: 32 << 20 };
const BAD_FORMAT: &str = "ERR Bad data format";

impl From<rdb::Error> for Failure {
    fn from(error: rdb::Error) -> Failure {
        Failure::Command(match error {
            rdb::Error::Checksum | rdb::Error::Version(_) => {
                Reply::error("ERR DUMP payload version or checksum are wrong")
            }
            rdb::Error::TooLarge(problem) => Reply::refusal(format!("ERR {problem}")),
            _ => Reply::error(BAD_FORMAT),
        })
    }
}

fn bad_format<T>() -> Result<T> {
    Err(Reply::error(BAD_FORMAT).into())
}

/// Returns whether the options include `REPLACE` and `ABSTTL`. `IDLETIME` and `FREQ` matter only for eviction.
fn parse_options(mut args: Arguments<'_>) -> Result<(bool, bool)> {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut has_idle_time = false;
    let mut has_frequency = false;
    while let Some(option) = args.option() {
        match &*option {
            "REPLACE" => replaces = true,
            "ABSTTL" => is_absolute = true,
            "IDLETIME" if !has_frequency => match args.integer()? {
                0.. => has_idle_time = true,
                _ => return Err(Reply::error("ERR Invalid IDLETIME value, must be >= 0").into()),
            },
            "FREQ" if !has_idle_time => match args.integer()? {
                0..=255 => has_frequency = true,
                _ => return Err(Reply::error("ERR Invalid FREQ value, must be >= 0 and <= 255").into()),
            },
            _ => return Err(error::syntax().into()),
        }
    }
    Ok((replaces, is_absolute))
}

pub(super) fn restore(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let mut ttl = args;
    let (payload, (replaces, is_absolute)) = (&args.take(2)?[1], parse_options(args)?);
    if !replaces && db.exists(key)? {
        return Err(Reply::error("BUSYKEY Target key name already exists.").into());
    }
    let expiry = match ttl.integer()? {
        ..0 => return Err(Reply::error("ERR Invalid TTL value, must be >= 0").into()),
        0 => Some(Expiry::Never),
        time => if is_absolute { Deadline::At(time) } else { Deadline::After(time) }.expiry(db)?,
    };
    let payload = Payload::open(payload, LIMITS)?;
    let existed = db.delete(key)?;
    db.without_events(|db| create(db, key, payload))?;
    match expiry {
        Some(expiry) if db.exists(key)? => {
            if expiry != Expiry::Never {
                db.set_expiry(key, expiry)?;
            }
            db.notify(b'g', "restore", key);
        }
        // The key or all its fields have expired.
        _ => {
            db.delete(key)?;
            if existed {
                db.notify(b'g', "del", key);
            }
        }
    }
    Ok(Reply::OK)
}

/// Calls `add` with each item. A value without items is malformed.
fn each(db: &mut Db<'_>, payload: Payload<'_>, mut add: impl FnMut(&mut Db<'_>, Item) -> Result<()>) -> Result<()> {
    let mut is_empty = true;
    payload.read(|item| {
        let bytes = match &item {
            Item::Element(name) | Item::Member(name, _) => name.len(),
            Item::Field(field) => field.name.len() + field.value.len(),
            Item::Entry(entry) => entry.words.iter().map(|word| size_of_val(word) + word.len()).sum(),
            Item::State(_) => 0,
        };
        is_empty = false;
        db.spend(cpu::ITEM)?;
        db.keep(size_of::<Bytes>() + bytes)?;
        add(db, item)
    })?;
    if is_empty { bad_format() } else { Ok(()) }
}

fn create(db: &mut Db<'_>, key: &Bytes, payload: Payload<'_>) -> Result<()> {
    match payload.kind() {
        rdb::Kind::String => each(db, payload, |db, item| match item {
            Item::Element(value) => db.set_string(key, value, Expiry::Never),
            _ => bad_format(),
        }),
        rdb::Kind::List => {
            let mut list = List::create(db, key)?;
            each(db, payload, |db, item| match item {
                Item::Element(element) => list.push(db, End::Right, element),
                _ => bad_format(),
            })?;
            list.save(db)
        }
        rdb::Kind::Set => {
            let mut request = vec!["sadd".into(), key.clone()];
            each(db, payload, |_, item| {
                let Item::Element(member) = item else { return bad_format() };
                request.push(member);
                Ok(())
            })?;
            if run_command(db, &request)? == Reply::count(request.len() - 2) { Ok(()) } else { bad_format() }
        }
        rdb::Kind::SortedSet => {
            let mut set = SortedSet::create(db, key)?;
            each(db, payload, |db, item| match item {
                Item::Member(name, score) if set.score(db, &name)?.is_none() => {
                    set.put(db, &name, None, Score::new(score))
                }
                _ => bad_format(),
            })?;
            set.save(db)
        }
        rdb::Kind::Hash => create_hash(db, key, payload),
        rdb::Kind::Stream => create_stream(db, key, payload),
    }
}

fn create_hash(db: &mut Db<'_>, key: &Bytes, payload: Payload<'_>) -> Result<()> {
    let mut hash = Hash::open_or_create(db, key)?;
    each(db, payload, |db, item| {
        let Item::Field(rdb::Field { name, value, expires_at }) = item else { return bad_format() };
        if let Some(end) = expires_at
            && db.has_passed(end)?
        {
            return Ok(());
        }
        if !hash.set(db, &name, value)? {
            return bad_format();
        }
        let deadline = expires_at.map(|end| db.deadline_at(end)).transpose()?;
        hash.set_deadline(db, &name, deadline).map(drop)
    })?;
    hash.save(db)
}

fn create_stream(db: &mut Db<'_>, key: &Bytes, payload: Payload<'_>) -> Result<()> {
    let mut stream = Stream::create(db, key)?;
    let mut state = rdb::StreamState::default();
    each(db, payload, |db, item| {
        match item {
            Item::Entry(entry) => stream.append(db, id(entry.id), &entry.words)?,
            Item::State(last) => state = last,
            _ => return bad_format(),
        }
        Ok(())
    })?;
    stream.set_last_id(id(state.last_id));
    (stream.meta.max_deleted_id, stream.meta.entries_added) = (id(state.max_deleted_id), state.entries_added);
    stream.save(db)?;
    state.groups.iter().try_for_each(|group| create_group(db, key, group))
}

fn create_group(db: &mut Db<'_>, key: &Bytes, source: &rdb::Group) -> Result<()> {
    let mut stream = Stream::open(db, key)?.ok_or_else(Failure::inconsistent)?;
    if stream.group(db, &source.name)?.is_some() {
        return bad_format();
    }
    let mut group = stream.create_group(&source.name);
    group.set_position(id(source.last_id), source.entries_read);
    for consumer in &source.consumers {
        if group.consumer(db, &consumer.name)?.is_some() {
            return bad_format();
        }
        group.see(db, &stream, &consumer.name, consumer.seen_at)?;
        group.set_active(&consumer.name, consumer.seen_at);
    }
    for &rdb::Pending { id: entry, consumer, delivered_at, deliveries } in &source.pending {
        let consumer = source.consumers[consumer].name.clone();
        group.assign(db, &Pending { id: id(entry), consumer, delivered_at, deliveries }, None)?;
    }
    group.save(db, stream)
}

fn id(rdb::Id(millis, sequence): rdb::Id) -> Id {
    Id::new(millis, sequence)
}
