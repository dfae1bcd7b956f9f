//! Commits a transaction to the state: rows, old versions for pinned revisions, expiry, deletion tracking and watch
//! events.

use coracle_core::ClusterFormat::V0_1_1;
use coracle_storage::Result;

use super::{
    LevelMachine,
    head::{KeyExpiry, ValueHead},
    layout,
    past::KeyChange,
    transaction::Changes,
};

/// The origin of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A single-put transaction.
    Put,
    /// Any other transaction.
    Steps,
    /// A transaction that reads key ranges. All earlier entries are in the store.
    Ranges,
    /// Key expiry, or a lease that has expired or was revoked. All earlier entries are in the store.
    Expiry,
    /// Garbage collection, which watchers do not see. All earlier entries are in the store.
    Garbage,
}

impl LevelMachine {
    /// Adds the changes made by the entry at `index` to the batch. Returns whether there are any.
    pub(super) fn commit(&mut self, index: u64, changes: Changes, cause: Cause) -> Result<bool> {
        // A cleared range's old values may be too large for one batch.
        let is_large = matches!(cause, Cause::Ranges | Cause::Expiry | Cause::Garbage);
        let split = is_large.then_some((self.options.write_bytes_max, self.applied));
        self.past.keep_replaced(&*self.kv, index, &changes, split, &mut self.batch)?;
        self.reclaim_changed(&changes)?;
        let hidden: Vec<_> = changes.hidden().cloned().collect();
        let is_hiding = !hidden.is_empty();
        if is_hiding {
            self.past.hidden.add(index, hidden);
        }
        let mut is_changed = is_hiding;
        for (row, change) in changes {
            let Some(after) = change.after else { continue };
            if change.before.is_none() && after.is_none() {
                continue;
            }
            is_changed = true;
            let key = layout::user_key(&row);
            let head = after.as_ref().map(|(head, _)| *head);
            self.record(&row, change.before, head);
            if !change.is_released {
                self.end_collection(key, change.before, head);
            }
            let expiry = |head: Option<ValueHead>| head.map_or(KeyExpiry::Never, |head| head.expiry);
            self.expiry.set_key(key, expiry(change.before), expiry(head), &mut self.batch);
            let has_expired = change.before.is_some_and(|head| head.is_expired(self.expiry.expired_at()));
            let cause = if has_expired && after.is_none() && cause != Cause::Garbage { Cause::Expiry } else { cause };
            // Elements would evict all other keys from the deletion ring, and their head already shows the change.
            let tracks_deletion = after.is_none() && self.format >= V0_1_1 && !self.is_element(key);
            let recorded = KeyChange { row: &row, before: change.before, after: after.as_ref(), cause };
            self.past.record(index, self.expiry.time(), &recorded, tracks_deletion, &mut self.batch);
            self.batch.set(row, after.map(|(_, bytes)| bytes));
        }
        if is_hiding {
            self.finish_hiding(index);
        }
        self.past.end_commit();
        Ok(is_changed)
    }
}
