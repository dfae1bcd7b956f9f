//! Batches of changes.

use crate::{Expiry, KeyRange, Step, Sublevel, Transaction, Txn, Typed};

/// Changes that take effect together or not at all, in order. [`Level::write`](crate::Level::write) commits them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    steps: Vec<Step>,
}

impl WriteBatch {
    /// Returns an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Sets a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut WriteBatch {
        self.push_step(Step::put(key, value))
    }

    /// Sets a key that expires: after a [`Duration`](std::time::Duration), or with a [`Lease`](crate::Lease).
    pub fn put_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expiry: impl Into<Expiry>,
    ) -> &mut WriteBatch {
        self.push_step(Step::put_with(key, value, expiry))
    }

    /// Removes a key. Removing an absent key is not an error.
    pub fn del(&mut self, key: impl AsRef<[u8]>) -> &mut WriteBatch {
        self.push_step(Step::del(key))
    }

    /// Removes all keys in `range`, those that the batch itself has set before included.
    pub fn del_range(&mut self, range: impl Into<KeyRange>) -> &mut WriteBatch {
        self.push_step(Step::clear(range))
    }

    /// Adds to a 64-bit decimal integer. An absent key counts as 0.
    pub fn increment(&mut self, key: impl AsRef<[u8]>, by: i64) -> &mut WriteBatch {
        self.push_step(Step::increment(key, by))
    }

    /// Returns the batch with the keys and values of a sublevel.
    pub fn sublevel<K, V>(&mut self, sublevel: &Sublevel<K, V>) -> Typed<&mut WriteBatch, K, V> {
        Typed::new(self, sublevel)
    }

    /// Removes all changes from the batch.
    pub fn clear(&mut self) -> &mut WriteBatch {
        self.steps.clear();
        self
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub(super) fn push_step(&mut self, step: Step) -> &mut WriteBatch {
        self.steps.push(step);
        self
    }

    pub(super) fn into_steps(self) -> Vec<Step> {
        self.steps
    }
}

/// For [`Kv::commit`](crate::Kv::commit). A batch with [`put_with`](WriteBatch::put_with) or [`del_range`](WriteBatch::del_range) needs a [`Transaction`] instead.
///
/// # Panics
/// If the batch has such a change: a [`Txn`] without it would lose the expiry, or keep the keys.
impl From<WriteBatch> for Txn {
    fn from(batch: WriteBatch) -> Txn {
        Txn::from_plain(batch.steps)
    }
}

/// Returns a transaction without conditions that makes the changes.
impl From<WriteBatch> for Transaction {
    fn from(batch: WriteBatch) -> Transaction {
        Transaction { then: batch.into_steps(), ..Transaction::default() }
    }
}
