//! `DUMP`, which serializes a value in Redis's format.

use bytes::Bytes;
use coracle_rdb::{self as rdb, Value};

use super::run_command;
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Failure, Kind, Result,
        hash::Hash,
        list::{End, List},
        sorted_set::SortedSet,
        stream::{Group, Id, Stream},
    },
    resp::Reply,
};

pub(super) fn dump(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let Some(stored) = db.value(key)? else { return Ok(Reply::Null) };
    let value = match Kind::of(&stored) {
        None => Some(Value::String(stored)),
        Some(Kind::List) => list(db, key)?,
        Some(Kind::Set) => set(db, key)?,
        Some(Kind::SortedSet) => sorted_set(db, key)?,
        Some(Kind::Hash) => hash(db, key)?,
        Some(Kind::Stream) => stream(db, key)?,
    };
    let Some(payload) = value.map(|value| value.dump()) else { return Ok(Reply::Null) };
    db.keep(payload.len())?;
    Ok(Reply::Bulk(payload.into()))
}

fn list(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Value>> {
    List::open(db, key)?.map(|list| list.range(db, 0..list.len(), End::Left).map(Value::List)).transpose()
}

fn set(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Value>> {
    let Reply::Set(members) = run_command(db, &["smembers".into(), key.clone()])? else {
        return Err(Failure::inconsistent());
    };
    let name = |member| if let Reply::Bulk(name) = member { Ok(name) } else { Err(Failure::inconsistent()) };
    Ok(Some(Value::Set(members.into_iter().map(name).collect::<Result<_>>()?)))
}

fn sorted_set(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Value>> {
    let Some(set) = SortedSet::open(db, key)? else { return Ok(None) };
    // Redis loads a sorted set fastest from its highest score down.
    let members = set.slice(db, 0..set.len(), true)?;
    Ok(Some(Value::SortedSet(members.into_iter().map(|(name, score)| (name, score.get())).collect())))
}

/// Returns `None` if all fields have expired.
fn hash(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Value>> {
    let Some(hash) = Hash::open(db, key)? else { return Ok(None) };
    let mut fields = Vec::new();
    for (name, value) in hash.all(db)? {
        let expires_at = match hash.deadline(db, &name)? {
            Some(deadline) => {
                Some(db.probable_unix_millis()?.saturating_add(db.time_until(deadline)?.as_millis() as i64))
            }
            None => None,
        };
        fields.push(rdb::Field { name, value, expires_at });
    }
    Ok((!fields.is_empty()).then_some(Value::Hash(fields)))
}

fn stream(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Value>> {
    let Some(stream) = Stream::open(db, key)? else { return Ok(None) };
    let entries = stream.range(db, Id::MIN..=Id::MAX, false, u64::MAX)?;
    let entries = entries.into_iter().map(|entry| rdb::Entry { id: id(entry.id), words: entry.words }).collect();
    let state = rdb::StreamState {
        last_id: id(stream.meta.last_id),
        max_deleted_id: id(stream.meta.max_deleted_id),
        entries_added: stream.meta.entries_added,
        groups: stream.groups(db)?.iter().map(|it| group(db, it)).collect::<Result<_>>()?,
    };
    Ok(Some(Value::Stream(entries, state)))
}

fn group(db: &mut Db<'_>, group: &Group) -> Result<rdb::Group> {
    let consumers = group.consumers(db)?;
    let mut pending = Vec::new();
    let mut scan = group.scan_pending(None, Id::MIN..=Id::MAX, false, u64::MAX);
    while let Some(entry) = scan.next(db)? {
        db.keep(size_of::<rdb::Pending>())?;
        let consumer = consumers.binary_search_by(|(name, _)| name.cmp(&entry.consumer));
        pending.push(rdb::Pending {
            id: id(entry.id),
            consumer: consumer.map_err(|_| Failure::inconsistent())?,
            delivered_at: entry.delivered_at,
            deliveries: entry.deliveries,
        });
    }
    Ok(rdb::Group {
        name: group.name.clone(),
        last_id: id(group.state.last_id),
        entries_read: group.state.entries_read,
        consumers: consumers.into_iter().map(|(name, it)| rdb::Consumer { name, seen_at: it.seen_at }).collect(),
        pending,
    })
}

fn id(id: Id) -> rdb::Id {
    rdb::Id(id.millis(), id.sequence())
}
