//! Functions that run before and after the writes of a handle.

use std::{marker::PhantomData, ops::Bound, sync::Arc};

use bytes::Bytes;

use super::WriteBatch;
use crate::{
    api::{Error, Result, Revision, Step, copy},
    db::codec::{Codec, Encode, KeyCodec, encode_after, strip_prefix},
};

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

    /// Replaces the key.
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

/// Hooks of a handle, and of the handles that it was opened from. They never change, so a write without hooks costs one
/// comparison.
#[derive(Clone, Default)]
pub(crate) struct Hooks(Option<Arc<Layer>>);

/// Hooks of one handle.
#[derive(Clone)]
struct Layer {
    /// Prefix of the handle's keys.
    prefix: Bytes,
    before: Vec<Arc<BeforeWrite>>,
    after: Vec<Arc<AfterWrite>>,
    parent: Hooks,
}

impl Hooks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns these hooks with another one that runs before each write to a key with `prefix`.
    pub(crate) fn with_before<K: KeyCodec, V: Codec>(
        &self,
        prefix: &[u8],
        hook: impl Fn(&mut PendingWrite<'_, K, V>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Hooks {
        let mut layer = self.layer(prefix);
        let prefix = layer.prefix.clone();
        layer.before.push(Arc::new(move |step, batch| {
            hook(&mut PendingWrite { step, prefix: &prefix, codecs: PhantomData }, batch)
        }));
        Hooks(Some(Arc::new(layer)))
    }

    /// Returns these hooks with another one that runs after writes to keys with `prefix`.
    pub(crate) fn with_after(&self, prefix: &[u8], hook: impl Fn(&Written) + Send + Sync + 'static) -> Hooks {
        let mut layer = self.layer(prefix);
        layer.after.push(Arc::new(hook));
        Hooks(Some(Arc::new(layer)))
    }

    /// Returns a copy of the handle's own layer, or a new one above those of its parents.
    fn layer(&self, prefix: &[u8]) -> Layer {
        match &self.0 {
            Some(layer) if layer.prefix == prefix => Layer::clone(layer),
            _ => Layer { prefix: copy(prefix), before: Vec::new(), after: Vec::new(), parent: self.clone() },
        }
    }

    /// Returns the layers from the handle to the outermost parent.
    fn layers(&self) -> impl Iterator<Item = &Layer> {
        std::iter::successors(self.0.as_deref(), |layer| layer.parent.0.as_deref())
    }

    /// Runs the hooks before a write. Returns the steps to write, with those that the hooks have changed and added.
    ///
    /// A hook does not see the steps that hooks of the same handle add.
    pub(super) fn before(&self, mut steps: Vec<Step>) -> Result<Vec<Step>> {
        for layer in self.layers() {
            let mut added = WriteBatch::new();
            for step in steps.iter_mut() {
                for hook in &layer.before {
                    if step.written_key().is_some_and(|key| key.starts_with(&layer.prefix)) {
                        hook(step, &mut added)?;
                    }
                }
            }
            steps.append(&mut added.into_steps());
        }
        Ok(steps)
    }

    /// Runs the hooks after a write.
    pub(super) fn after(&self, revision: Revision, steps: &[Step]) {
        for layer in self.layers().filter(|layer| !layer.after.is_empty()) {
            let is_inside = |step: &&Step| match step {
                Step::Clear { range, .. } => match &range.from {
                    Bound::Included(from) | Bound::Excluded(from) => from.starts_with(&layer.prefix),
                    Bound::Unbounded => layer.prefix.is_empty(),
                },
                step => step.written_key().is_some_and(|key| key.starts_with(&layer.prefix)),
            };
            let written = Written { revision, steps: steps.iter().filter(is_inside).cloned().collect() };
            if !written.steps.is_empty() {
                layer.after.iter().for_each(|hook| hook(&written));
            }
        }
    }
}
