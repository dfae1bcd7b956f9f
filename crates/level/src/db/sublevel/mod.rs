//! Sublevels: namespaces with typed keys and values.

mod path;
mod typed;
mod watch;

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_kv::{Expiry, ReadAt, Result, Revision};

pub use self::{
    path::SublevelPath,
    typed::Typed,
    watch::{SublevelChange, SublevelChanges, SublevelWatch},
};

use self::typed::{decode_all, encode_all};
use crate::db::{
    Clear, Hooks, Level, PendingWrite, Scan, WriteBatch, Written,
    codec::{Codec, Counter, Encode, EncodeRange, KeyCodec, encode_after, strip_prefix},
};

/// A namespace within a store, with key codec `K` and value codec `V`. Created by [`Level::sublevel`].
///
/// Keys use abstract-level's layout: `!name!key`, or `!outer!!inner!key` when nested.
/// A nested sublevel's keys are therefore also part of its parent.
pub struct Sublevel<K = Bytes, V = Bytes> {
    pub(super) level: Level,
    pub(crate) prefix: Bytes,
    path: Arc<[String]>,
    codecs: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for Sublevel<K, V> {
    fn clone(&self) -> Sublevel<K, V> {
        self.with_level(self.level.clone())
    }
}

impl<K, V> fmt::Debug for Sublevel<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sublevel").field("path", &self.path).finish_non_exhaustive()
    }
}

impl<K, V> Sublevel<K, V> {
    /// Opens a sublevel under `parent`, which is given as its prefix and path.
    pub(crate) fn open(level: Level, parent: (&[u8], &[String]), path: &SublevelPath) -> Result<Sublevel<K, V>> {
        let (prefix, names) = parent;
        let mut prefix = prefix.to_vec();
        path.append_prefix(&mut prefix)?;
        let path = names.iter().cloned().chain(path.names().map(str::to_owned)).collect();
        Ok(Sublevel { level, prefix: prefix.into(), path, codecs: PhantomData })
    }

    fn with_level(&self, level: Level) -> Sublevel<K, V> {
        Sublevel { level, prefix: self.prefix.clone(), path: self.path.clone(), codecs: PhantomData }
    }

    fn with_hooks(self, hooks: Hooks) -> Sublevel<K, V> {
        let level = Level { hooks, reader: self.level.reader.clone() };
        Sublevel { level, ..self }
    }

    /// Returns the sublevel's path, outermost name first.
    pub fn path(&self) -> &[String] {
        &self.path
    }

    /// Returns the prefix shared by all keys in the sublevel.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Opens a nested sublevel.
    ///
    /// # Errors
    /// Same as [`Level::sublevel`].
    pub fn sublevel<L: KeyCodec, W: Codec>(&self, path: impl Into<SublevelPath>) -> Result<Sublevel<L, W>> {
        Sublevel::open(self.level.clone(), (&self.prefix, &self.path), &path.into())
    }

    /// Returns a handle whose default read consistency is `at`, like [`Level::reading_at`].
    #[must_use]
    pub fn reading_at(&self, at: ReadAt) -> Sublevel<K, V> {
        self.with_level(self.level.reading_at(at))
    }
}

/// Besides the errors listed, any of these methods can fail with [`Error::Codec`](crate::Error::Codec).
impl<K: KeyCodec, V: Codec> Sublevel<K, V> {
    /// Encodes a full key, including the prefix, for use in a [`Condition`](crate::Condition) or [`Step`](crate::Step).
    /// A write to the raw key does not run the sublevel's hooks.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the key cannot be encoded.
    pub fn encode_key(&self, key: impl Encode<K>) -> Result<Bytes> {
        encode_after::<K>(&self.prefix, &key)
    }

    /// Encodes a value.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the value cannot be encoded.
    pub fn encode_value(&self, value: impl Encode<V>) -> Result<Bytes> {
        encode_after::<V>(b"", &value)
    }

    /// Decodes a full key, including the prefix.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the key does not belong to this sublevel.
    pub fn decode_key(&self, key: &Bytes) -> Result<K::Item> {
        K::decode(strip_prefix(key, &self.prefix)?)
    }

    /// Returns a key's value.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn get(&self, key: impl Encode<K>) -> Result<Option<V::Item>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several keys at one revision. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<Option<V::Item>>> {
        decode_all::<V>(self.level.reader.get_values(encode_all::<K>(&self.prefix, keys)?).await?)
    }

    /// Returns `true` if the key exists.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn contains_key(&self, key: impl Encode<K>) -> Result<bool> {
        Ok(self.contains_many([key]).await?[0])
    }

    /// Checks whether several keys exist at one revision. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn contains_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<bool>> {
        self.level.reader.contains_many(encode_all::<K>(&self.prefix, keys)?).await
    }

    /// Counts the keys in `range`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn count(&self, range: impl EncodeRange<K>) -> Result<u64> {
        self.level.count(range.encode_range(&self.prefix)?).await
    }

    /// Scans the keys in `range`, in ascending order.
    pub fn scan(&self, range: impl EncodeRange<K>) -> Scan<(K, V)> {
        Scan::new(self.level.reader.clone(), range.encode_range(&self.prefix), self.prefix.clone())
    }

    /// Returns a key's remaining TTL, or `None` if the key does not exist or never expires.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn time_to_live(&self, key: impl Encode<K>) -> Result<Option<Duration>> {
        self.level.time_to_live(self.encode_key(key)?).await
    }

    /// Sets a key, and returns the write's revision.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn put(&self, key: impl Encode<K>, value: impl Encode<V>) -> Result<Revision> {
        self.level.put(self.encode_key(key)?, self.encode_value(value)?).await
    }

    /// Sets a key with a TTL (a [`Duration`]) or a [`Lease`](crate::Lease).
    ///
    /// # Errors
    /// Same as [`Level::put_with`].
    pub async fn put_with(
        &self,
        key: impl Encode<K>,
        value: impl Encode<V>,
        expiry: impl Into<Expiry>,
    ) -> Result<Revision> {
        self.level.put_with(self.encode_key(key)?, self.encode_value(value)?, expiry).await
    }

    /// Sets a key only if it does not exist. Returns the write's revision, or `None` if the key exists.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn put_if_absent(&self, key: impl Encode<K>, value: impl Encode<V>) -> Result<Option<Revision>> {
        self.level.put_if_absent(self.encode_key(key)?, self.encode_value(value)?).await
    }

    /// Sets a key only if its stored bytes equal the encoding of `expected`. Returns the write's revision, or `None` if
    /// they differ.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn compare_and_swap(
        &self,
        key: impl Encode<K>,
        expected: impl Encode<V>,
        new: impl Encode<V>,
    ) -> Result<Option<Revision>> {
        let expected = self.encode_value(expected)?;
        let new = self.encode_value(new)?;
        self.level.compare_and_swap(self.encode_key(key)?, expected, new).await
    }

    /// Deletes a key, and returns the write's revision. Deleting a missing key is not an error.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn del(&self, key: impl Encode<K>) -> Result<Revision> {
        self.level.del(self.encode_key(key)?).await
    }

    /// Deletes all keys in `range`, like [`Level::clear`]. `..` clears the whole sublevel, including nested sublevels.
    ///
    /// If this handle has [`before_write`](Sublevel::before_write) hooks, the keys are read first, and the hooks see a
    /// delete for each one. The delete is still atomic: like a [transaction](Level::transaction), it starts over if the
    /// range changes in between. The writes that hooks add count against the batch limit, so clear a large range in
    /// parts, with a [`limit`](Clear::limit).
    pub fn clear(&self, range: impl EncodeRange<K>) -> Clear {
        Clear::new(self.level.clone(), range.encode_range(&self.prefix)).with_key_hooks()
    }

    /// Watches a key range from now on, like [`Level::watch`].
    ///
    /// # Errors
    /// Same as [`Level::watch`].
    pub async fn watch(&self, range: impl EncodeRange<K>) -> Result<SublevelWatch<K, V>> {
        let watch = self.level.watch(range.encode_range(&self.prefix)?).await?;
        Ok(SublevelWatch::new(watch, self.prefix.clone()))
    }

    /// Watches a key range for changes after `revision`, like [`Level::watch_after`].
    ///
    /// # Errors
    /// Same as [`Level::watch_after`].
    pub async fn watch_after(&self, range: impl EncodeRange<K>, revision: Revision) -> Result<SublevelWatch<K, V>> {
        let watch = self.level.watch_after(range.encode_range(&self.prefix)?, revision).await?;
        Ok(SublevelWatch::new(watch, self.prefix.clone()))
    }

    /// Returns a handle that runs `hook` before each write to a key in the sublevel. The hook can modify the write, add
    /// more writes to the same transaction, or reject it with an error.
    ///
    /// The hook applies to this handle, its clones, and sublevels opened from it, and runs before the [`Level`]'s
    /// hooks. It runs for every write through those handles, including [`Sublevel::clear`] and the `sublevel` views of
    /// batches and transactions. It does not run for raw keys written through a `Level`, or for keys that expire.
    ///
    /// A write that the hook adds to another sublevel runs that sublevel's hooks in turn, up to 16 levels deep. The
    /// hook may run for writes that are never committed, so it must not have side effects.
    #[must_use = "the hook applies only to the returned handle"]
    pub fn before_write(
        self,
        hook: impl Fn(&mut PendingWrite<'_, K, V>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Sublevel<K, V> {
        let hooks = self.level.hooks.with_before(&self.prefix, hook);
        self.with_hooks(hooks)
    }

    /// Returns a handle that runs `hook` after each successful write to the sublevel.
    ///
    /// The hook applies to this handle, its clones, and sublevels opened from it. It runs once per batch or
    /// transaction, with the steps that were written through those handles.
    #[must_use = "the hook applies only to the returned handle"]
    pub fn after_write(self, hook: impl Fn(&Written) + Send + Sync + 'static) -> Sublevel<K, V> {
        let hooks = self.level.hooks.with_after(&self.prefix, hook);
        self.with_hooks(hooks)
    }
}

impl<K: KeyCodec> Sublevel<K, Counter> {
    /// Atomically adds to the integer at a key, and returns the new value. A missing key counts as 0.
    ///
    /// # Errors
    /// Same as [`Level::increment`].
    pub async fn increment(&self, key: impl Encode<K>, by: i64) -> Result<i64> {
        self.level.increment(self.encode_key(key)?, by).await
    }
}
