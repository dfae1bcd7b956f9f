//! Effect of a transaction on the state: rows, history for pinned revisions, expiry, remembered deletions, and changes
//! for watchers.

use bytes::Bytes;
use coracle_storage::{KvOp, Result};

use super::{
    LevelMachine, format,
    head::{KeyExpiry, ValueHead},
    layout,
    transaction::{self, Changes},
};
use crate::api::{Change, Revision, Value, collection};

/// Origin of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A transaction that is a single put.
    Put,
    /// Another transaction.
    Steps,
    /// A transaction that reads ranges of keys. All changes of earlier entries are in the store.
    Ranges,
    /// The end of keys and leases. All changes of earlier entries are in the store.
    Expiry,
    /// Garbage collection, which watchers do not see. All changes of earlier entries are in the store.
    Garbage,
}

impl LevelMachine {
    /// Adds the changes of the entry at `index` to the batch. Returns whether there are any.
    pub(super) fn commit(&mut self, index: u64, changes: Changes, cause: Cause) -> Result<bool> {
        if self.is_any_pinned {
            self.keep_history(index, &changes, cause)?;
        }
        let mut seen = Vec::new();
        let mut is_changed = false;
        let has_collections = self.format >= format::PROCEDURES;
        for (row, change) in changes {
            let Some(after) = change.after else { continue };
            if change.before.is_none() && after.is_none() {
                continue;
            }
            is_changed = true;
            let (key, head) = (layout::user_key(&row), after.as_ref().map(|(head, _)| *head));
            self.record(&row, change.before, head);
            if let Some(version) = change.before.and_then(|before| before.collection)
                && has_collections
                && !change.is_released
                && head.is_none_or(|head| head.collection != Some(version))
                && let Some(owner) = collection::owner(key)
            {
                self.garbage.add(owner, version, &mut self.batch);
            }
            let expiry = |head: Option<ValueHead>| head.map_or(KeyExpiry::Never, |head| head.expiry);
            self.expiry.set_key(key, expiry(change.before), expiry(head), &mut self.batch);
            let has_expired = change.before.is_some_and(|head| head.is_expired(self.expiry.expired_at()));
            let cause = if has_expired && after.is_none() && cause != Cause::Garbage { Cause::Expiry } else { cause };
            if self.history.is_enabled() {
                self.journal(index, key, change.before, after.is_some(), cause);
            }
            if self.changes.is_on() && cause != Cause::Garbage {
                match &after {
                    Some((head, _)) if cause == Cause::Put => self.changes.put(head.created, head.version),
                    _ => seen.push(seen_change(&row, after.as_ref(), cause)),
                }
            }
            // Elements would push all other keys out of the ring, and their head shows that they have changed.
            if after.is_none() && self.format >= format::UPDATES && !(has_collections && collection::is_element(key)) {
                self.deletions.add(index, row.slice(1..));
            }
            self.batch.set(row, after.map(|(_, bytes)| bytes));
        }
        if !seen.is_empty() {
            self.changes.list(seen);
        }
        Ok(is_changed)
    }

    /// Updates the totals after a change to the current value in `row`. `None` stands for an absent key.
    pub(super) fn record(&mut self, row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
        self.size.record(row, before, after);
        self.key_counts.record(row, before, after);
        self.garbage.record(row, before, after);
    }

    /// Returns whether a pinned revision shows a value that `modified` wrote and that the entry at `index` replaces.
    pub(super) fn is_needed(&self, modified: Revision, index: u64) -> bool {
        self.is_any_pinned && self.pins.is_needed(modified.0, index)
    }

    /// Keeps the replaced values that pinned revisions or the history show.
    ///
    /// The history of a cleared range may be large. It is written in several batches before the entry's own batch.
    /// Readers ignore such a row as long as the current value exists, and an entry that is executed again after a crash
    /// writes the same rows.
    fn keep_history(&mut self, index: u64, changes: &Changes, cause: Cause) -> Result<()> {
        let is_split = matches!(cause, Cause::Ranges | Cause::Expiry | Cause::Garbage);
        let (mut part, mut bytes) = (Vec::new(), 0);
        for (row, change) in changes.iter() {
            let Some(before) = change.before.filter(|_| change.after.is_some()) else { continue };
            if !self.is_needed(before.modified, index) {
                continue;
            }
            let history = layout::history_key(layout::user_key(row), index);
            let before = transaction::current(&*self.kv, &self.batch, row, |it| it.map(Bytes::copy_from_slice))?;
            if !self.history.is_enabled() {
                self.sweep.row_added();
            }
            match before {
                Some(before) if is_split => {
                    bytes += history.len() + before.len();
                    part.push(KvOp::Put(history, before));
                }
                before => self.batch.set(history, before),
            }
            if bytes >= self.options.write_bytes_max {
                bytes = 0;
                let _guard = self.pins.lock_write();
                self.kv.write(std::mem::take(&mut part), self.applied)?;
            }
        }
        for op in part {
            if let KvOp::Put(row, value) = op {
                self.batch.set(row, Some(value));
            }
        }
        Ok(())
    }
}

/// Returns a change in the form that watchers receive.
fn seen_change(row: &Bytes, after: Option<&(ValueHead, Bytes)>, cause: Cause) -> Change {
    let key = row.slice(1..);
    match after {
        Some((head, bytes)) => {
            let ValueHead { created, modified, version, .. } = *head;
            Change::Put { key, value: Value { value: bytes.slice(head.len()..), created, modified, version } }
        }
        None if cause == Cause::Expiry => Change::Expired { key },
        None => Change::Deleted { key },
    }
}
