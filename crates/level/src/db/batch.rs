//! Atomic write batches.

use std::iter;

use coracle_kv::{Expiry, KeyRange, Result, Step, Transaction};

use super::hooks::{self, AfterHooks, HookedStep, Hooks};
use crate::db::{Sublevel, Typed};

/// A list of writes that [`Level::write`](crate::Level::write) applies atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    steps: Vec<Step>,
    /// Hooks that have yet to run for each step, up to the last step that has any.
    hooks: Vec<Hooks>,
    /// Steps added by hooks. They are applied last, so that the application's steps keep their result positions.
    added: Vec<HookedStep>,
    /// Whether sublevel hooks wait until the batch is consumed, instead of running as each step is pushed.
    defers_hooks: bool,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    pub(super) fn from_steps(steps: Vec<Step>) -> WriteBatch {
        WriteBatch { steps, ..WriteBatch::default() }
    }

    /// Creates a batch that runs no hooks until it is consumed.
    pub(super) fn deferring() -> WriteBatch {
        WriteBatch { defers_hooks: true, ..WriteBatch::default() }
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

    /// Deletes all keys in `range`, including those set earlier in this batch. No `before_write` hook runs for them.
    pub fn del_range(&mut self, range: impl Into<KeyRange>) -> &mut WriteBatch {
        self.push_step(Step::clear(range))
    }

    /// Adds to a 64-bit decimal integer. A missing key counts as 0.
    pub fn increment(&mut self, key: impl AsRef<[u8]>, by: i64) -> &mut WriteBatch {
        self.push_step(Step::increment(key, by))
    }

    /// Returns a typed view that writes to `sublevel` through this batch.
    ///
    /// The sublevel's [`before_write`](Sublevel::before_write) hooks run as each write is added to the batch.
    pub fn sublevel<K, V>(&mut self, sublevel: &Sublevel<K, V>) -> Typed<&mut WriteBatch, K, V> {
        Typed::new(self, sublevel)
    }

    /// Empties the batch.
    pub fn clear(&mut self) -> &mut WriteBatch {
        self.steps.clear();
        self.hooks.clear();
        self.added.clear();
        self
    }

    /// Returns the number of writes in the batch, not counting those added by hooks.
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns `true` if the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    fn push_step(&mut self, step: Step) -> &mut WriteBatch {
        self.steps.push(step);
        self
    }

    /// Adds a step that was written through a sublevel with `hooks`. On an error, the batch is unchanged.
    ///
    /// The sublevel's own hooks run now, so that their effects survive a conversion to a [`Transaction`]. Those that it
    /// inherited from a `Level` wait for the write, because the `Level` that sends it usually has them too.
    pub(super) fn push_hooked(&mut self, step: Step, hooks: &Hooks) -> Result<()> {
        let mut hooked = (step, hooks.clone());
        if hooks.has_before() && !self.defers_hooks {
            let mut steps = vec![hooked];
            hooks::run_sublevel_hooks(&mut steps)?;
            hooked = steps.remove(0);
            self.added.append(&mut steps);
        }
        let (step, hooks) = hooked;
        if !hooks.is_empty() {
            self.hooks.resize(self.steps.len(), Hooks::default());
            self.hooks.push(hooks);
        }
        self.steps.push(step);
        Ok(())
    }

    pub(super) fn into_hooked_steps(self) -> impl Iterator<Item = HookedStep> {
        let hooks = self.hooks.into_iter().chain(iter::repeat_with(Hooks::default));
        self.steps.into_iter().zip(hooks).chain(self.added)
    }

    /// Runs the remaining `before_write` hooks, including the sending handle's. Returns the steps to send, and the
    /// hooks to run after the commit.
    pub(super) fn prepare(self, sender: &Hooks) -> Result<(Vec<Step>, AfterHooks)> {
        if sender.is_empty() && self.hooks.is_empty() && self.added.is_empty() {
            return Ok((self.steps, AfterHooks::default()));
        }
        let mut steps = self.into_hooked_steps().map(|(step, hooks)| (step, hooks.union(sender))).collect();
        hooks::run_all_hooks(&mut steps)?;
        let after = AfterHooks::new(&steps);
        Ok((steps.into_iter().map(|(step, _)| step).collect(), after))
    }
}

/// Converts the batch to an unconditional transaction.
///
/// The transaction includes changes made by the sublevels' `before_write` hooks, but cannot carry other hooks: the
/// sublevels' `after_write` hooks do not run, and a `Level`'s hooks run only if that `Level` executes the transaction.
/// [`Level::write_if`](crate::Level::write_if) runs them all.
impl From<WriteBatch> for Transaction {
    fn from(batch: WriteBatch) -> Transaction {
        Transaction { then: batch.into_hooked_steps().map(|(step, _)| step).collect(), ..Transaction::default() }
    }
}
