//! Turns an executed procedure into log entries.
//!
//! Its visible effects are always one entry (C23). If they are too large, the rows for newly created collections are
//! staged in earlier entries, since they are invisible until their head is written.

use std::time::Duration;

use bytes::Bytes;
use coracle_kv::{
    Error, Expiry, Result,
    auth::UserId,
    internal::simulation::limit,
    procedure::{CollectionHead, Effect, Effects, Expected, GUARDS, Margin, elements_prefix, fingerprint},
    store::{Kv, WriteRequest, WriteResponse},
};
use tokio::runtime::Handle;

use super::message::{self, Message, TicketKey};
use crate::data::Changes;

/// Approximate size of a row in an entry, besides its key and value.
const ROW_BYTES: usize = 40;
/// Time after which the store removes an uncommitted procedure's staged rows.
const GUARD_TTL: Duration = Duration::from_secs(600);

/// Proposes entries one at a time, and blocks until each is applied.
pub(super) struct Outbox<'a> {
    pub(super) kv: &'a dyn Kv,
    pub(super) runtime: &'a Handle,
}

impl Outbox<'_> {
    /// Sends a large reply to the client's node.
    pub(super) fn send_reply(&self, key: TicketKey, attempt: u64, reply: &Bytes) -> Result<()> {
        reply.chunks(entry_bytes()).try_for_each(|part| {
            let part = message::encode(&Message::Part(key, attempt, reply.slice_ref(part)));
            self.runtime.block_on(self.kv.update(WriteRequest::Signal(part), None)).map(drop)
        })
    }

    /// Stages a large procedure's new collection rows in earlier entries, and removes them from `changes`.
    pub(super) fn stage(&self, changes: &mut Changes) -> Result<()> {
        if changes.created.is_empty() || changes.writes.iter().map(size).sum::<usize>() <= entry_bytes() {
            return Ok(());
        }
        let head = |(key, effect): &(Bytes, Effect)| match effect {
            Effect::Put(value, _) => Some((key.clone(), CollectionHead::parse(value)?.version)),
            _ => None,
        };
        for (key, version) in changes.writes.iter().filter_map(head).collect::<Vec<_>>() {
            let prefix = elements_prefix(&key, version);
            if !changes.created.iter().any(|created| created.starts_with(&prefix)) {
                continue;
            }
            let is_row = |(row, _): &(Bytes, Effect)| row.starts_with(&prefix);
            if changes.writes.iter().filter(|write| is_row(write)).map(size).sum::<usize>() >= entry_bytes() / 8 {
                let rows = changes.writes.extract_if(.., |write| is_row(write)).collect();
                // If a later part is refused, the earlier ones stay until their guard expires.
                let margin = changes.margin.min(Margin::Half);
                let guard = self.write_guarded([GUARDS, &key].concat().into(), version, rows, margin)?;
                changes.writes.push((guard.key.clone(), Effect::Release));
                changes.expected.push(guard);
            }
        }
        Ok(())
    }

    /// Writes rows in parts, each of which depends on the previous one. Returns the guard's final state.
    fn write_guarded(
        &self,
        guard: Bytes,
        version: u64,
        rows: Vec<(Bytes, Effect)>,
        margin: Margin,
    ) -> Result<Expected> {
        let (mut rows, mut expected, mut part) = (rows.into_iter().peekable(), None, 0_u64);
        loop {
            let (mut writes, mut bytes) = (Vec::new(), 0);
            while let Some(row) = rows.next_if(|_| bytes < entry_bytes()) {
                bytes += size(&row);
                writes.push(row);
            }
            part += 1;
            let value = CollectionHead { version, body: &part.to_be_bytes() }.encode();
            let written = Expected { key: guard.clone(), value: Some(fingerprint(&value)), expiry: None };
            writes.push((guard.clone(), Effect::Put(value, Expiry::After(GUARD_TTL))));
            let (author, conditions, reply) = (UserId::PROGRAM, Vec::new(), Bytes::new());
            let effects = Effects {
                author,
                expected: Vec::from_iter(expected),
                conditions,
                writes,
                patches: Vec::new(),
                reply,
                is_announced: false,
            };
            let update = WriteRequest::Effects(Box::new(effects.within(margin)));
            match self.runtime.block_on(self.kv.update(update, None))? {
                WriteResponse::Completed(..) if rows.peek().is_none() => return Ok(written),
                WriteResponse::Completed(..) => expected = Some(written),
                _ => return Err(Error::Conflict),
            }
        }
    }
}

/// Returns the size above which an entry is split, if possible.
fn entry_bytes() -> usize {
    limit(2 << 20, 8 << 10)
}

/// Returns a write's approximate cost within an entry.
pub(super) fn size((key, effect): &(Bytes, Effect)) -> usize {
    ROW_BYTES + key.len() + if let Effect::Put(value, _) = effect { value.len() } else { 0 }
}
