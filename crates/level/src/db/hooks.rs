//! Hooks that run before and after a handle's writes.

use std::{cmp::Reverse, fmt, marker::PhantomData, mem, sync::Arc};

use bytes::Bytes;
use coracle_kv::{Error, Limits, Result, Revision, Step, copy, limits::within};

use super::WriteBatch;
use crate::db::codec::{Codec, Encode, KeyCodec, encode_after, strip_prefix};

/// Maximum recursion depth for hooks that add writes, which trigger further hooks.
const DEPTH_MAX: usize = 16;

/// A write that is about to be sent, as seen by a [`Level::before_write`](crate::Level::before_write) or
/// [`Sublevel::before_write`](crate::Sublevel::before_write) hook.
#[derive(Debug)]
pub struct PendingWrite<'a, K = Bytes, V = Bytes> {
    step: &'a mut Step,
    prefix: &'a [u8],
    codecs: PhantomData<fn() -> (K, V)>,
}

impl<K: KeyCodec, V: Codec> PendingWrite<'_, K, V> {
    /// Returns the key.
    ///
    /// # Errors
    /// [`Error::Codec`] if the key belongs to a nested sublevel and does not decode as this sublevel's key type.
    pub fn key(&self) -> Result<K::Item> {
        let key =
            self.step.written_key().ok_or_else(|| Error::Codec("the step does not write a single key".to_owned()))?;
        K::decode(strip_prefix(key, self.prefix)?)
    }

    /// Returns the new value, or `None` if the write is not a put.
    ///
    /// # Errors
    /// Same as [`PendingWrite::key`].
    pub fn value(&self) -> Result<Option<V::Item>> {
        match &*self.step {
            Step::Put { value, .. } => V::decode(value.clone()).map(Some),
            _ => Ok(None),
        }
    }

    /// Replaces the key. This has no effect on the keys that [`Sublevel::clear`](crate::Sublevel::clear) deletes.
    ///
    /// # Errors
    /// [`Error::Codec`] if the key cannot be encoded.
    pub fn set_key(&mut self, new: impl Encode<K>) -> Result<()> {
        if let Step::Put { key, .. }
        | Step::Delete(key)
        | Step::Increment(key, _)
        | Step::Expire { key, .. }
        | Step::Create { key, .. }
        | Step::DeleteEmpty { key, .. } = self.step
        {
            *key = encode_after::<K>(self.prefix, &new)?;
        }
        Ok(())
    }

    /// Replaces the value, if the write is a put.
    ///
    /// # Errors
    /// [`Error::Codec`] if the value cannot be encoded.
    pub fn set_value(&mut self, new: impl Encode<V>) -> Result<()> {
        if let Step::Put { value, .. } = self.step {
            *value = encode_after::<V>(b"", &new)?;
        }
        Ok(())
    }

    /// Returns the write as a step, including its full key and expiry.
    pub fn step(&self) -> &Step {
        self.step
    }
}

/// A committed write, as seen by a [`Level::after_write`](crate::Level::after_write) hook.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The write's revision.
    pub revision: Revision,
    /// The steps in order, with full keys. A range delete is a single [`Step::Clear`].
    pub steps: Vec<Step>,
}

type BeforeWrite = dyn Fn(&mut Step, &mut WriteBatch) -> Result<()> + Send + Sync;
type AfterWrite = dyn Fn(&Written) + Send + Sync;

/// A hook, identified by its address. Handles share the hooks that they inherit.
struct Hook {
    /// The hook applies to keys with this prefix. Empty for a `Level`'s hook.
    prefix: Bytes,
    action: Action,
}

enum Action {
    Before(Box<BeforeWrite>),
    After(Box<AfterWrite>),
}

impl Hook {
    fn is_before(&self) -> bool {
        matches!(self.action, Action::Before(_))
    }

    fn covers(&self, step: &Step) -> bool {
        match step {
            Step::Clear { range, .. } if !self.is_before() => {
                range.start().unwrap_or_default().starts_with(&self.prefix)
            }
            step => step.written_key().is_some_and(|key| key.starts_with(&self.prefix)),
        }
    }
}

/// Hooks in execution order: from the innermost sublevel outwards, then in the order they were added. The list is
/// immutable, so a write without hooks costs a single check.
#[derive(Clone, Default)]
pub(crate) struct Hooks(Option<Arc<[Arc<Hook>]>>);

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks").field("len", &self.iter().count()).finish()
    }
}

impl PartialEq for Hooks {
    fn eq(&self, other: &Hooks) -> bool {
        self.iter().map(Arc::as_ptr).eq(other.iter().map(Arc::as_ptr))
    }
}

impl Eq for Hooks {}

impl Hooks {
    fn new(mut hooks: Vec<Arc<Hook>>) -> Hooks {
        hooks.sort_by_key(|hook| Reverse(hook.prefix.len()));
        Hooks((!hooks.is_empty()).then(|| hooks.into()))
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Hook>> {
        self.0.iter().flat_map(|hooks| hooks.iter())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn has_before(&self) -> bool {
        self.iter().any(|hook| hook.is_before())
    }

    /// Returns whether any `before_write` hook belongs to a sublevel rather than to the whole store.
    pub(super) fn has_sublevel_before(&self) -> bool {
        self.iter().any(|hook| hook.is_before() && !hook.prefix.is_empty())
    }

    /// Returns a copy with an added hook that runs before each write under `prefix`.
    pub(super) fn with_before<K: KeyCodec, V: Codec>(
        &self,
        prefix: &[u8],
        hook: impl Fn(&mut PendingWrite<'_, K, V>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Hooks {
        let owned = copy(prefix);
        let hook = move |step: &mut Step, batch: &mut WriteBatch| {
            hook(&mut PendingWrite { step, prefix: &owned, codecs: PhantomData }, batch)
        };
        self.with(prefix, Action::Before(Box::new(hook)))
    }

    /// Returns a copy with an added hook that runs after writes under `prefix`.
    pub(super) fn with_after(&self, prefix: &[u8], hook: impl Fn(&Written) + Send + Sync + 'static) -> Hooks {
        self.with(prefix, Action::After(Box::new(hook)))
    }

    fn with(&self, prefix: &[u8], action: Action) -> Hooks {
        Hooks::new(self.iter().cloned().chain([Arc::new(Hook { prefix: copy(prefix), action })]).collect())
    }

    /// Merges two lists, without duplicates.
    pub(super) fn union(self, other: &Hooks) -> Hooks {
        if self.is_empty() {
            return other.clone();
        }
        let mut missing = other.iter().filter(|hook| !self.iter().any(|own| Arc::ptr_eq(own, hook))).peekable();
        if missing.peek().is_none() { self.clone() } else { Hooks::new(self.iter().chain(missing).cloned().collect()) }
    }

    /// Returns the hooks that come after the `before_write` hooks with a prefix of at least `len` bytes.
    fn outside(&self, len: usize) -> Hooks {
        Hooks::new(self.iter().filter(|hook| !hook.is_before() || hook.prefix.len() < len).cloned().collect())
    }
}

/// A step, and the hooks that have yet to run for it.
pub(super) type HookedStep = (Step, Hooks);

/// Runs the sublevels' `before_write` hooks, and appends the steps that they add.
pub(super) fn run_sublevel_hooks(steps: &mut Vec<HookedStep>) -> Result<()> {
    run_before(steps, 1)
}

/// Runs all remaining `before_write` hooks, and appends the steps that they add.
pub(super) fn run_all_hooks(steps: &mut Vec<HookedStep>) -> Result<()> {
    run_before(steps, 0)
}

/// Runs the `before_write` hooks with a prefix of at least `len_min` bytes.
///
/// An added step passes through its target sublevel's hooks, and through those further out than the hook that added it.
/// A hook therefore does not see its own handle's additions.
fn run_before(steps: &mut Vec<HookedStep>, len_min: usize) -> Result<()> {
    let given = steps.len();
    let mut depth = 0;
    let mut round = 0..given;
    while !round.is_empty() {
        within("hook_depth_max", DEPTH_MAX, depth)?;
        for at in round.clone() {
            let hooks = mem::take(&mut steps[at].1);
            for hook in hooks.iter().filter(|hook| hook.prefix.len() >= len_min) {
                let step = &mut steps[at].0;
                let mut added = WriteBatch::deferring();
                match &hook.action {
                    Action::Before(run) if hook.covers(step) => run(step, &mut added)?,
                    _ => continue,
                }
                let inherited = hooks.outside(hook.prefix.len());
                steps.extend(added.into_hooked_steps().map(|(step, own)| (step, own.union(&inherited))));
                // Hooks that each add several writes would exhaust memory long before the depth limit.
                within("batch_ops_max", Limits::CEILING.batch_ops_max, steps.len() - given)?;
            }
            steps[at].1 = hooks.outside(len_min);
        }
        (round, depth) = (round.end..steps.len(), depth + 1);
    }
    Ok(())
}

/// One write's `after_write` hooks, each with the steps that it covers.
#[derive(Default)]
pub(super) struct AfterHooks(Vec<(Arc<Hook>, Vec<Step>)>);

impl AfterHooks {
    /// Collects the hooks for steps whose `before_write` hooks have all run.
    pub(super) fn new(steps: &[HookedStep]) -> AfterHooks {
        let mut calls: Vec<(Arc<Hook>, Vec<Step>)> = Vec::new();
        for (step, hooks) in steps {
            for hook in hooks.iter().filter(|hook| hook.covers(step)) {
                match calls.iter_mut().find(|(known, _)| Arc::ptr_eq(known, hook)) {
                    Some((_, covered)) => covered.push(step.clone()),
                    None => calls.push((hook.clone(), vec![step.clone()])),
                }
            }
        }
        calls.sort_by_key(|(hook, _)| Reverse(hook.prefix.len()));
        AfterHooks(calls)
    }

    pub(super) fn run(self, revision: Revision) {
        for (hook, steps) in self.0 {
            if let Action::After(run) = &hook.action {
                run(&Written { revision, steps });
            }
        }
    }
}
