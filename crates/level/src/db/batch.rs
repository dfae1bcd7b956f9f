//! Batches of changes.

use crate::{
    api::{Expiry, KeyRange, Step, Transaction},
    db::{Sublevel, Typed},
};

/// A list of writes that [`Level::write`](crate::Level::write) applies atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    steps: Vec<Step>,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Sets a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut WriteBatch {
        self.push_step(Step::put(key, value))
    }

    /// Sets a key with a TTL (a [`Duration`](std::time::Duration)) or a [`Lease`](crate::Lease).
    pub fn put_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expiry: impl Into<Expiry>,
    ) -> &mut WriteBatch {
        self.push_step(Step::put_with(key, value, expiry))
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn del(&mut self, key: impl AsRef<[u8]>) -> &mut WriteBatch {
        self.push_step(Step::del(key))
    }

    /// Deletes all keys in `range`, including those set earlier in this batch.
    pub fn del_range(&mut self, range: impl Into<KeyRange>) -> &mut WriteBatch {
        self.push_step(Step::clear(range))
    }

    /// Adds to a 64-bit decimal integer. A missing key counts as 0.
    pub fn increment(&mut self, key: impl AsRef<[u8]>, by: i64) -> &mut WriteBatch {
        self.push_step(Step::increment(key, by))
    }

    /// Returns a typed view that writes to `sublevel` through this batch.
    pub fn sublevel<K, V>(&mut self, sublevel: &Sublevel<K, V>) -> Typed<&mut WriteBatch, K, V> {
        Typed::new(self, sublevel)
    }

    /// Empties the batch.
    pub fn clear(&mut self) -> &mut WriteBatch {
        self.steps.clear();
        self
    }

    /// Returns the number of writes in the batch.
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns `true` if the batch is empty.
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

/// Converts the batch to an unconditional transaction.
impl From<WriteBatch> for Transaction {
    fn from(batch: WriteBatch) -> Transaction {
        Transaction { then: batch.into_steps(), ..Transaction::default() }
    }
}
