//! Batches of changes.

use super::steps::{copy, plain_ops};
use crate::{Expiry, KeyRange, Op, Step, Sublevel, Transaction, Txn, Typed};

/// Changes that take effect together or not at all, in order. [`Level::write`](crate::Level::write) commits them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    ops: Vec<Op>,
    /// All changes, once there is one that is no [`Op`]. `ops` is empty then.
    steps: Vec<Step>,
}

impl WriteBatch {
    /// Returns an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Sets a key.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut WriteBatch {
        self.push(Op::Put { key: copy(key), value: copy(value) })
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
        self.push(Op::Delete { key: copy(key) })
    }

    /// Removes all keys in `range`, those that the batch itself has set before included.
    pub fn del_range(&mut self, range: impl Into<KeyRange>) -> &mut WriteBatch {
        self.push_step(Step::clear(range))
    }

    /// Adds to a 64-bit decimal integer. An absent key counts as 0.
    pub fn increment(&mut self, key: impl AsRef<[u8]>, by: i64) -> &mut WriteBatch {
        self.push(Op::Increment { key: copy(key), by })
    }

    /// Returns the batch with the keys and values of a sublevel.
    pub fn sublevel<K, V>(&mut self, sublevel: &Sublevel<K, V>) -> Typed<&mut WriteBatch, K, V> {
        Typed::new(self, sublevel)
    }

    /// Removes all changes from the batch.
    pub fn clear(&mut self) -> &mut WriteBatch {
        self.ops.clear();
        self.steps.clear();
        self
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.ops.len() + self.steps.len()
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a batch with a single change.
    pub(super) fn single(op: Op) -> WriteBatch {
        WriteBatch { ops: vec![op], steps: Vec::new() }
    }

    fn push(&mut self, op: Op) -> &mut WriteBatch {
        if self.steps.is_empty() {
            self.ops.push(op);
        } else {
            self.steps.push(op.into());
        }
        self
    }

    pub(super) fn push_step(&mut self, step: Step) -> &mut WriteBatch {
        self.steps.extend(self.ops.drain(..).map(Step::from));
        self.steps.push(step);
        self
    }

    pub(super) fn into_steps(self) -> Vec<Step> {
        if self.steps.is_empty() { self.ops.into_iter().map(Step::from).collect() } else { self.steps }
    }

    /// Returns the changes as operations that every cluster supports. Otherwise returns them as steps.
    pub(super) fn into_ops(self) -> Result<Vec<Op>, Vec<Step>> {
        if self.steps.is_empty() { Ok(self.ops) } else { plain_ops(self.steps) }
    }
}

/// For [`Kv::commit`](crate::Kv::commit). A batch with [`put_with`](WriteBatch::put_with) or [`del_range`](WriteBatch::del_range) needs a [`Transaction`] instead.
///
/// # Panics
/// If the batch has such a change: a [`Txn`] without it would lose the expiry, or keep the keys.
impl From<WriteBatch> for Txn {
    fn from(batch: WriteBatch) -> Txn {
        match batch.into_ops() {
            Ok(ops) => Txn { ops },
            Err(_) => panic!("a batch with an expiry or a range is no `Txn`: convert it to a `Transaction`"),
        }
    }
}

/// Returns a transaction without conditions that makes the changes.
impl From<WriteBatch> for Transaction {
    fn from(batch: WriteBatch) -> Transaction {
        Transaction { then: batch.into_steps(), ..Transaction::default() }
    }
}
