//! Writes a [`Plan`] in conditional transactions.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, KeyRange, Level, ReadAt, Result, Snapshot, Step, Transaction, internal::Backoff,
    store::KvExt,
};
use tokio::{
    time::{Instant, sleep},
    try_join,
};

use super::{
    Located, Name, Problem, Size,
    plan::{Change, Plan},
};
use crate::{
    copy::Destination,
    data::{
        Head, Kind, Placement,
        hash::{ALARMS, TIMERS},
        keys, list, new_head,
        placement::{ELEMENT, INDEX},
    },
};

/// Maximum number of changes per transaction, and the size at which a transaction is full.
const PART_MAX: (usize, usize) = (2000, 1 << 20);
/// Time after which a repair stops retrying, if writers keep interrupting it.
const RETRY_TIME: Duration = Duration::from_secs(10);
/// Initial and maximum backoff between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(20));
/// The shortest TTL that the store accepts.
const TTL_MIN: Duration = Duration::from_millis(1);

/// The result of [`repair`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repair {
    /// The problems whose remedies were applied. Empty if a client has replaced the collection meanwhile.
    pub repaired: Vec<Problem>,
    /// The problems that remain, because they have no remedy or because clients kept modifying the collection.
    pub remaining: Vec<Problem>,
    /// The number of rows that were written, moved or deleted, excluding the head.
    pub changed_rows: u64,
}

/// Checks a collection again, and rebuilds its head and index from its rows. This deletes no element.
///
/// Clients may keep writing. A write to the collection makes the repair start over, for up to ten seconds. A large
/// repair takes several transactions, and can be rerun if it is interrupted.
///
/// # Errors
/// Any store error. The user must be allowed to write all keys.
pub async fn repair(db: &Level, name: &Name) -> Result<Repair> {
    let key = keys::stored(name.database, &name.key);
    let mut repair = Repair::default();
    let deadline = Instant::now() + RETRY_TIME;
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let snapshot = db.snapshot().await?;
        let located = snapshot.get(&key).await?.and_then(|value| Located::new(key.clone(), value));
        let Some(located) = located else { return Ok(repair) };
        let plan = located.plan(&snapshot, true).await?;
        if plan.problems.iter().all(|problem| problem.remedy.is_none()) {
            return Ok(Repair { remaining: plan.problems, ..repair });
        }
        if write(db, &located, &plan, &snapshot, &mut repair.changed_rows).await? {
            return Ok(Repair { repaired: plan.problems, ..repair });
        }
        if Instant::now() >= deadline {
            return Ok(Repair { remaining: plan.problems, ..repair });
        }
        drop(snapshot);
        sleep(backoff.next_pause()).await;
    }
}

/// Writes a plan that was read from `snapshot`. Returns `false` if the collection has changed since.
async fn write(db: &Level, located: &Located, plan: &Plan, snapshot: &Snapshot, changed: &mut u64) -> Result<bool> {
    let key = &located.key;
    let mut revision = snapshot.revision();
    let Some(placement) = located.placement() else { return Ok(false) };
    // A marker's rows are all in one place.
    let elements = placement.locate(&[ELEMENT]);
    let (mut read, mut ttls) =
        try_join!(db.kv().get_many(ReadAt::Revision(revision), vec![key.clone()]), snapshot.times_to_live([key]))?;
    let Some(mut modified) = read.value.pop().flatten().map(|found| found.modified) else { return Ok(false) };
    // The gRPC API cannot preserve a deadline. With the remaining TTL, the key expires slightly later, never earlier.
    let expiry = ttls.pop().flatten().flatten().map_or(Expiry::Never, |ttl| Expiry::After(ttl.max(TTL_MIN)));
    let mut head = located.head.clone();
    // From cluster format 9 on, any change replaces a marker with a head.
    if head.is_none() && Destination::probe(db, key).await?.is_versioned {
        head = Some(new_head(located.kind, true));
    }
    let mut rest = &plan.changes[..];
    loop {
        // Every change to a collection rewrites its head, but not its marker.
        let mut conditions = vec![Condition::RevisionIs(key.clone(), modified)];
        conditions.extend(head.is_none().then(|| Condition::Unchanged(KeyRange::prefix(&elements), revision)));
        let (mut then, count) = steps(&placement, rest);
        rest = &rest[count..];
        let size = plan.interim.as_ref().filter(|_| !rest.is_empty()).unwrap_or(&plan.size);
        let value = head.as_ref().map_or_else(
            || located.kind.marker(),
            |head| {
                let (Size { len, extra }, has_index) = (size.clone(), plan.has_index);
                Head { stamp: fastrand::u64(..), len, has_index, extra, ..head.clone() }.encode()
            },
        );
        if size.len == 0 && located.kind != Kind::Stream {
            then.push(Step::Delete(key.clone()));
        } else {
            then.push(Step::Put { key: key.clone(), value, expiry });
            if located.head.is_none() && located.has_summary() {
                then.push(step(elements.clone(), head.is_none().then(|| summary(located.kind, size))));
            }
        }
        if plan.needs_timer {
            // The leader sets the real alarm when this one expires.
            let alarm = [ALARMS, key].concat().into();
            let expiry = Expiry::After(TTL_MIN);
            then.extend([
                step([TIMERS, key].concat().into(), Some(Bytes::new())),
                Step::Put { key: alarm, value: Bytes::new(), expiry },
            ]);
        }
        match db.transact(Transaction { conditions, then, otherwise: Vec::new() }).await {
            Ok(outcome) if outcome.succeeded() => (revision, modified) = (outcome.revision, outcome.revision),
            Ok(_) => return Ok(false),
            // The cluster has switched to format 9.
            Err(Error::Rejected(_)) if head.is_none() => return Ok(false),
            Err(error) => return Err(error),
        }
        *changed += count as u64;
        if rest.is_empty() {
            return Ok(true);
        }
    }
}

/// Returns the steps for as many changes as fit in a transaction, and the number of those changes.
fn steps(placement: &Placement, changes: &[Change]) -> (Vec<Step>, usize) {
    let locate = |tag: u8, suffix: &[u8]| placement.locate(&[&[tag], suffix].concat());
    let mut steps = Vec::new();
    let mut count = 0;
    let mut bytes = 0;
    for change in changes.iter().take(PART_MAX.0) {
        let (key, value) = match change {
            Change::Element(row, value) => (locate(ELEMENT, row), value.clone()),
            // A collection with a marker has no index, and its plan adds none.
            Change::Index(row, value) => (locate(INDEX, row), value.clone()),
            Change::Move { from, to, value } => {
                steps.push(step(locate(ELEMENT, from), None));
                (locate(ELEMENT, to), Some(value.clone()))
            }
        };
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        steps.push(step(key, value));
        count += 1;
        if bytes >= PART_MAX.1 {
            break;
        }
    }
    (steps, count)
}

fn step(key: Bytes, value: Option<Bytes>) -> Step {
    match value {
        Some(value) => Step::Put { key, value, expiry: Expiry::Never },
        None => Step::Delete(key),
    }
}

/// Returns the row in which the first layout keeps a list's positions or a sorted set's size.
fn summary(kind: Kind, size: &Size) -> Bytes {
    let first = list::first_position(&size.extra);
    match kind {
        Kind::List => [first, first.saturating_add_unsigned(size.len)].map(list::suffix).concat().into(),
        _ => size.len.to_string().into(),
    }
}
