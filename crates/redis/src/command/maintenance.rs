//! Internal commands that the [sweeper](crate::sweeper) runs.
//!
//! Each takes store keys, does a bounded amount of work, and returns the number of keys that it finished. They are
//! idempotent and check the current state themselves, so a spurious run is harmless.

use bytes::Bytes;
use coracle_level::{
    Expiry,
    internal::simulator::limit,
    procedure::{CollectionHead, Effect, elements_prefix, split_claim},
};

use super::{Arguments, Flags, Keys, Outcome, Spec};
use crate::{
    cpu,
    data::{Collection, Db, Failure, Head, Kind, Result, Rows, hash, keys, sorted_set::SortedSet},
    error,
    internal::probes,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("!settle", -2, Keys::None, settle).with(Flags::INTERNAL),
    Spec::write("!sweep", -3, Keys::None, sweep).with(Flags::INTERNAL),
    Spec::write("!wake", -2, Keys::None, wake).with(Flags::INTERNAL),
];

/// [Cost](cpu) after which a command returns, so that clients do not wait long and its writes fit in one entry.
const COST_MAX: usize = cpu::BUDGET / 2;
/// Number of rows that one step deletes or moves.
const SETTLED_ROWS: u64 = if cfg!(test) { 10 } else { 1000 };

/// Calls `finish` for each key until it returns `false` or the command reaches its cost limit.
fn for_each_key(
    db: &mut Db<'_>,
    keys: &[Bytes],
    mut finish: impl FnMut(&mut Db<'_>, &Bytes) -> Result<bool>,
) -> Outcome {
    let start = db.spent();
    let mut finished = 0;
    for key in keys {
        if db.spent() - start >= COST_MAX || !finish(db, key)? {
            break;
        }
        finished += 1;
    }
    Ok(Reply::Integer(finished))
}

/// Selects a store key's database, and opens its collection.
fn open(db: &mut Db<'_>, kind: Kind, key: &Bytes) -> Result<Option<Collection>> {
    let Some((database, name)) = keys::named(key).filter(|(_, name)| !keys::is_reserved(name)) else { return Ok(None) };
    db.select(database);
    Collection::open(db, kind, &name)
}

/// Saves a collection unchanged, which gives it a head and any index that it lacks.
fn complete(db: &mut Db<'_>, kind: Kind, key: &Bytes) -> Result<()> {
    match open(db, kind, key)? {
        Some(set) if kind == Kind::SortedSet => SortedSet::new(db, set)?.save(db),
        Some(collection) => collection.save(db),
        None => Ok(()),
    }
}

/// `!wake key...`: purges expired hash fields, and renews or removes the keys' timers.
fn wake(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    for_each_key(db, args.rest(), |db, key| {
        match db.read_row(key)?.as_ref().and_then(Head::decode) {
            Some(Head { kind: Kind::Hash, .. }) => {
                if let Some(collection) = open(db, Kind::Hash, key)? {
                    let has_more = hash::purge(db, collection)?;
                    probes::FIELDS_PURGED.widen();
                    return Ok(!has_more);
                }
            }
            // `coracle load` leaves a timer with a large set from an old dump.
            Some(Head { kind: Kind::SortedSet, has_index: false, .. }) => complete(db, Kind::SortedSet, key)?,
            _ => {}
        }
        hash::stop_timer(db, key).map(|()| true)
    })
}

/// `!settle claim...`: takes one step for each claim's collection, and deletes the claims that are no longer needed.
fn settle(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    for_each_key(db, args.rest(), |db, row| {
        let (Some(claim), Some((claimed, version))) = (db.read_row(row)?, split_claim(row)) else { return Ok(true) };
        let claimed = row.slice_ref(claimed);
        let mut is_needed = false;
        let key = claim.slice_ref(CollectionHead::parse(&claim).map_or(&[], |claim| claim.body));
        if let Some(head) = db.read_row(&key)?.as_ref().and_then(Head::decode).filter(|it| it.version == version) {
            mark_swept(db)?;
            let mut collection = open(db, head.kind, &key)?.ok_or_else(Failure::inconsistent)?;
            let has_changed = collection.settle(db, limit(SETTLED_ROWS, 2))?;
            is_needed = collection.needs_claim(&claimed);
            if has_changed {
                collection.save(db)?;
                probes::ROWS_SETTLED.widen();
            }
        } else {
            probes::CLAIM_ORPHANED.reach();
            if !(db.settings().has_same_roles)(&claimed, &key) && !has_version(db, &claimed, version)? {
                // Without the claim, the former key's roles would cover the rows until they are garbage-collected.
                is_needed = !delete_rows(db, &Rows::internal(elements_prefix(&claimed, version)))?;
            }
        }
        if !is_needed {
            db.write_row(row.clone(), Effect::Delete)?;
        }
        Ok(true)
    })
}

fn has_version(db: &mut Db<'_>, key: &Bytes, version: u64) -> Result<bool> {
    Ok(db.read_row(key)?.as_deref().and_then(CollectionHead::parse).is_some_and(|head| head.version == version))
}

/// Tells keyspace subscribers that the procedure changes nothing for clients.
fn mark_swept(db: &mut Db<'_>) -> Result<()> {
    db.write_row(Bytes::from_static(keys::SWEPT), Effect::Put(Bytes::new(), Expiry::Never))
}

/// `!sweep type key...`: converts first-layout collections, and deletes the rows that nothing uses.
fn sweep(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let kind = Kind::FIRST_LAYOUT.into_iter().find(|kind| args.accept(kind.name())).ok_or_else(error::syntax)?;
    for_each_key(db, args.rest(), |db, key| match db.read_row(key)? {
        Some(value) if value == kind.marker() => complete(db, kind, key).and_then(|()| begin_moving(db, kind, key)),
        Some(value) if Head::decode(&value).is_some_and(|head| head.kind == kind && head.is_in_place) => {
            begin_moving(db, kind, key)
        }
        _ => delete_rows(db, &Rows::internal(keys::first_layout_prefix(kind, key))),
    })
}

/// Leaves a converted collection's rows to `!settle`, if the cluster format permits. Returns `true`.
fn begin_moving(db: &mut Db<'_>, kind: Kind, key: &Bytes) -> Result<bool> {
    if let Some(mut collection) = open(db, kind, key)?
        && collection.begin_conversion(db)?
    {
        collection.save(db)?;
    }
    Ok(true)
}

/// Deletes some rows. Returns whether none remain.
fn delete_rows(db: &mut Db<'_>, rows: &Rows) -> Result<bool> {
    let mut scan = rows.scan(.., false);
    let mut cost = 0;
    mark_swept(db)?;
    while cost < COST_MAX {
        let Some((suffix, value)) = scan.next(db)? else { return Ok(true) };
        rows.delete(db, &suffix)?;
        cost += 4 * cpu::ITEM + suffix.len() + value.len();
    }
    Ok(false)
}
