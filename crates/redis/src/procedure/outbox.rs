//! Turns an executed procedure into log entries.
//!
//! Its visible effects are always one entry (C23). If they are too large, the rows for newly created collections are
//! staged in earlier entries, since they are invisible until their head is written.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, Result,
    auth::UserId,
    internal::simulator::limit,
    procedure::{CollectionHead, Effect, Effects, Expected, GUARDS, Margin, fingerprint, split_versioned},
    store::{Kv, KvExt, WriteRequest, WriteResponse},
};

use super::message::{self, Message, TicketKey};
use crate::{blocker::Blocker, data::Changes, internal::probes};

/// Approximate size of a row in an entry, besides its key and value.
const ROW_BYTES: usize = 40;
/// Time after which the store removes an uncommitted procedure's staged rows.
const GUARD_TTL: Duration = Duration::from_secs(600);

/// Proposes entries one at a time, and blocks until each is applied.
pub(super) struct Outbox<'a> {
    pub(super) kv: &'a dyn Kv,
    pub(super) blocker: &'a Blocker,
}

impl Outbox<'_> {
    /// Sends a large reply to the client's node.
    pub(super) fn send_reply(&self, key: TicketKey, attempt: u64, reply: &Bytes) -> Result<()> {
        reply.chunks(entry_bytes()).try_for_each(|part| {
            let part = message::encode(&Message::Part(key, attempt, reply.slice_ref(part)));
            self.blocker.block_on(self.kv.update(WriteRequest::Signal(part), None)).map(drop)
        })
    }

    /// Stages a large procedure's new collection rows in earlier entries, and removes them from `changes`. Small
    /// collections stay, unless the procedure `is_oversized` with them.
    pub(super) fn stage(&self, changes: &mut Changes, is_oversized: bool) -> Result<()> {
        if changes.created.is_empty()
            || !is_oversized && changes.writes.iter().map(size).sum::<usize>() <= entry_bytes()
        {
            return Ok(());
        }
        // If a later part is refused, the earlier ones stay until their guard expires.
        let margin = changes.margin.min(Margin::Half);
        let mut part = Part::default();
        for ((key, version), rows) in take_new_rows(changes, if is_oversized { 0 } else { entry_bytes() / 8 }) {
            let guard = Bytes::from([GUARDS, &key].concat());
            let mut rows = rows.into_iter().peekable();
            let mut written = None;
            let mut number = 0_u64;
            while rows.peek().is_some() {
                if part.bytes >= entry_bytes() {
                    self.write(mem::take(&mut part), margin)?;
                }
                while let Some(row) = rows.next_if(|_| part.bytes < entry_bytes()) {
                    part.push(row);
                }
                number += 1;
                let value = CollectionHead { version, body: &number.to_be_bytes() }.encode();
                // Each of a collection's parts depends on the previous one.
                let state = Expected { key: guard.clone(), value: Some(fingerprint(&value)), expiry: None };
                part.expected.extend(written.replace(state));
                part.push((guard.clone(), Effect::Put(value, Expiry::After(GUARD_TTL))));
            }
            changes.writes.push((guard, Effect::Release));
            changes.expected.extend(written);
        }
        if part.writes.is_empty() { Ok(()) } else { self.write(part, margin) }
    }

    fn write(&self, Part { writes, expected, .. }: Part, margin: Margin) -> Result<()> {
        let effects = Effects {
            author: UserId::PROGRAM,
            expected,
            conditions: Vec::new(),
            writes,
            patches: Vec::new(),
            reply: Bytes::new(),
            is_announced: false,
        };
        let update = WriteRequest::Effects(Box::new(effects.within(margin)));
        match self.blocker.block_on(self.kv.update(update, None))? {
            WriteResponse::Completed(..) => {
                probes::ROWS_STAGED.widen();
                Ok(())
            }
            _ => Err(Error::Conflict),
        }
    }
}

type Writes = Vec<(Bytes, Effect)>;

/// An entry with staged rows and their guards.
#[derive(Default)]
struct Part {
    writes: Writes,
    expected: Vec<Expected>,
    bytes: usize,
}

impl Part {
    fn push(&mut self, write: (Bytes, Effect)) {
        self.bytes += size(&write);
        self.writes.push(write);
    }
}

/// Removes the rows of each new collection that has at least `bytes_min`, and returns them by key and version.
fn take_new_rows(changes: &mut Changes, bytes_min: usize) -> BTreeMap<(Bytes, u64), Writes> {
    let owner = |row: &Bytes| split_versioned(row).map(|(key, version)| (row.slice_ref(key), version));
    let head = |(key, effect): &(Bytes, Effect)| match effect {
        Effect::Put(value, _) => Some((key.clone(), CollectionHead::parse(value)?.version)),
        _ => None,
    };
    let created = BTreeSet::from_iter(changes.created.iter().filter_map(owner));
    let heads = changes.writes.iter().filter_map(head).filter(|head| created.contains(head));
    let mut sizes = BTreeMap::from_iter(heads.map(|head| (head, 0)));
    for write in &changes.writes {
        if let Some(bytes) = owner(&write.0).and_then(|owner| sizes.get_mut(&owner)) {
            *bytes += size(write);
        }
    }
    let mut taken = BTreeMap::<_, Writes>::new();
    for write in mem::take(&mut changes.writes) {
        match owner(&write.0).filter(|owner| sizes.get(owner).is_some_and(|bytes| *bytes >= bytes_min)) {
            Some(owner) => taken.entry(owner).or_default().push(write),
            None => changes.writes.push(write),
        }
    }
    taken
}

/// Returns the size above which an entry is split, if possible.
fn entry_bytes() -> usize {
    limit(2 << 20, 8 << 10)
}

/// Returns a write's approximate cost within an entry.
pub(super) fn size((key, effect): &(Bytes, Effect)) -> usize {
    ROW_BYTES + key.len() + if let Effect::Put(value, _) = effect { value.len() } else { 0 }
}

/// Returns whether an entry was rejected for its content, so that rerunning the procedure would not help.
pub(super) fn is_final(error: &Error) -> bool {
    match error {
        Error::LimitExceeded { limit, .. } => !limit.starts_with("session_"),
        error => {
            matches!(error, Error::PermissionDenied(_) | Error::Rejected(_) | Error::Unsupported(_) | Error::LowSpace)
        }
    }
}

/// Returns whether an error from staging rows or sending a reply becomes the procedure's outcome.
pub(super) fn is_refusal(error: &Error) -> bool {
    is_final(error) || matches!(error, Error::QuotaExceeded { .. })
}

/// Converts any other such error. The procedure had no effect, whether or not that entry committed.
pub(super) fn as_unavailable(error: &Error) -> Error {
    Error::Unavailable(match error {
        Error::Unknown(_) | Error::SessionExpired(_) => "the large command was interrupted, and had no effect".into(),
        error => error.to_string(),
    })
}
