//! The scripts that `EVALSHA` finds.
//!
//! | Key after `!redis!f` | Value |
//! |---|---|
//! | `t` | The [`Totals`], which change along with any other row |
//! | `s`, digest | The script's [`Entry`], which is all that a repeated call reads |
//! | `b`, digest | Its source code |
//! | `q`, queue, position | Its digest |
//!
//! A script stays in the node's local cache if its command cannot write, or if the quota leaves no room for it.

use bytes::Bytes;
use coracle_level::{Error, KeyRange, procedure::Margin};
use serde::{Deserialize, Serialize};

use super::{decode, encode, read, rows};
use crate::{
    data::{Db, Failure, Result},
    resp::Reply,
    script::{Digest, Owner, Scripts},
};

const TOTALS: u8 = b't';
const ENTRIES: u8 = b's';
const SOURCES: u8 = b'b';
const QUEUES: u8 = b'q';

/// Room that replicating a script requires besides its source, for its other rows and its first writes.
const SPARE_BYTES: u64 = 4 << 10;

/// An eviction queue, oldest first. `EVAL` cannot evict scripts added by `SCRIPT LOAD`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Queue {
    Evaluated,
    Loaded,
}

impl Queue {
    /// Returns the queue's maximum script count and total size.
    fn capacity(self) -> (u64, u64) {
        match self {
            Queue::Evaluated => (500, 32 << 20),
            Queue::Loaded => (2500, 64 << 20),
        }
    }

    /// Returns the margin above the quota that the queue's scripts may fill. Only `SCRIPT LOAD` promises to keep one.
    fn margin(self) -> Margin {
        match self {
            Queue::Evaluated => Margin::None,
            Queue::Loaded => Margin::Half,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Totals {
    /// Number of times that all scripts were flushed.
    flushes: u64,
    next_position: u64,
    /// The number and total size of each queue's scripts.
    queues: [(u64, u64); 2],
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Entry {
    queue: Queue,
    position: u64,
    bytes: u64,
    owner: Owner,
}

impl Entry {
    fn place(&self) -> Vec<u8> {
        [&[self.queue as u8][..], &self.position.to_be_bytes()].concat()
    }
}

/// A script that exists.
pub(super) enum Script {
    Replicated(Digest),
    Local(Bytes),
}

impl Script {
    pub(super) fn source(self, db: &mut Db<'_>) -> Result<Bytes> {
        match self {
            Script::Replicated(digest) => rows(SOURCES).get(db, &digest.0)?.ok_or_else(Failure::inconsistent),
            Script::Local(source) => Ok(source),
        }
    }
}

/// Reads replicated rows. Returns `None` if the store hides them from the user.
fn replicated<T>(db: &mut Db<'_>, read: impl FnOnce(&mut Db<'_>) -> Result<T>) -> Result<Option<T>> {
    match read(db) {
        Err(Failure::Store(Error::PermissionDenied(_))) => Ok(None),
        result => result.map(Some),
    }
}

fn totals(db: &mut Db<'_>) -> Result<Option<Totals>> {
    replicated(db, |db| read(db, TOTALS, b"").map(Option::unwrap_or_default))
}

fn entry(db: &mut Db<'_>, digest: Digest) -> Result<Option<Entry>> {
    replicated(db, |db| rows(ENTRIES).get(db, &digest.0))?.flatten().as_deref().map(decode).transpose()
}

pub(super) fn find(db: &mut Db<'_>, scripts: &Scripts, digest: Digest) -> Result<Option<Script>> {
    if entry(db, digest)?.is_some() {
        return Ok(Some(Script::Replicated(digest)));
    }
    let flushes = totals(db)?.unwrap_or_default().flushes;
    Ok(scripts.local.get(digest, flushes).map(Script::Local))
}

/// Registers a script. Without a queue, it is not replicated.
pub(super) fn add(
    db: &mut Db<'_>,
    scripts: &Scripts,
    digest: Digest,
    source: &[u8],
    queue: Option<Queue>,
) -> Result<()> {
    let fits = |queue: &Queue| source.len() as u64 + SPARE_BYTES <= (db.settings().room)(queue.margin());
    let sender = Owner::of(db.settings().user);
    let queue = queue.filter(|it| !db.settings().is_read_only && fits(it));
    let is_covered =
        |known: Entry| queue.is_none_or(|queue| queue <= known.queue && known.owner.shared_with(sender) == known.owner);
    if entry(db, digest)?.is_some_and(is_covered) {
        return Ok(());
    }
    let (mut totals, queue) = match (totals(db)?, queue) {
        (Some(totals), Some(queue)) => (totals, queue),
        (totals, _) => {
            scripts.local.add(digest, source, sender, totals.unwrap_or_default().flushes);
            return Ok(());
        }
    };
    let mut new = Entry { queue, position: totals.next_position, bytes: source.len() as u64, owner: sender };
    if let Some(old) = entry(db, digest)? {
        (new.queue, new.owner) = (queue.max(old.queue), old.owner.shared_with(sender));
        totals.remove(db, digest, old)?;
    }
    totals.make_room(db, &new, sender)?;
    rows(ENTRIES).put(db, &digest.0, encode(&new)?)?;
    rows(SOURCES).put(db, &digest.0, source.to_vec())?;
    rows(QUEUES).put(db, &new.place(), digest.0.to_vec())?;
    totals.next_position = totals.next_position.wrapping_add(1);
    rows(TOTALS).put(db, b"", encode(&totals)?)
}

/// Removes all scripts if the user may write all keys. Any other writer removes only its own scripts.
pub(super) fn flush(db: &mut Db<'_>, scripts: &Scripts) -> Result<()> {
    db.settings().user.map_or(Ok(()), |user| user.check_writer())?;
    let user = Owner::of(db.settings().user);
    scripts.local.flush(user);
    let Some(mut totals) = totals(db)? else { return Ok(()) };
    for (name, row) in rows(ENTRIES).scan(KeyRange::all(), false).take(db, usize::MAX)? {
        let entry: Entry = decode(&row)?;
        if user.may_flush(entry.owner) {
            totals.remove(db, digest(&name)?, entry)?;
        }
    }
    totals.flushes = totals.flushes.wrapping_add((user == Owner::Everyone).into());
    rows(TOTALS).put(db, b"", encode(&totals)?)
}

fn digest(bytes: &[u8]) -> Result<Digest> {
    bytes.try_into().map(Digest).map_err(|_| super::damaged())
}

impl Totals {
    fn remove(&mut self, db: &mut Db<'_>, digest: Digest, entry: Entry) -> Result<()> {
        let (count, bytes) = &mut self.queues[entry.queue as usize];
        (*count, *bytes) = (count.saturating_sub(1), bytes.saturating_sub(entry.bytes));
        rows(ENTRIES).delete(db, &digest.0)?;
        rows(SOURCES).delete(db, &digest.0)?;
        rows(QUEUES).delete(db, &entry.place())
    }

    /// Evicts scripts until a new one fits, and adds it to the totals. A user cannot evict other users' loaded scripts
    /// unless it may also flush them.
    fn make_room(&mut self, db: &mut Db<'_>, new: &Entry, sender: Owner) -> Result<()> {
        let (count_max, bytes_max) = new.queue.capacity();
        let mut oldest = rows(QUEUES).scan(KeyRange::prefix([new.queue as u8]), false).expecting(1);
        loop {
            let (count, bytes) = &mut self.queues[new.queue as usize];
            if *count < count_max && bytes.saturating_add(new.bytes) <= bytes_max {
                (*count, *bytes) = (*count + 1, *bytes + new.bytes);
                return Ok(());
            }
            let Some((_, victim)) = oldest.next(db)? else {
                if sender == Owner::Everyone || new.queue == Queue::Evaluated {
                    return Err(Failure::inconsistent());
                }
                return Err(Reply::refusal("ERR other users have loaded too many scripts; use EVAL").into());
            };
            let victim = digest(&victim)?;
            let entry = entry(db, victim)?.ok_or_else(Failure::inconsistent)?;
            if new.queue == Queue::Evaluated || sender.may_flush(entry.owner) {
                self.remove(db, victim, entry)?;
            }
        }
    }
}
