//! Sublevels: parts of the store with typed keys and values.

mod path;
mod typed;
mod watch;

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;

pub use self::{
    path::SublevelPath,
    typed::Typed,
    watch::{SublevelChange, SublevelChanges, SublevelWatch},
};

use self::typed::{decode_all, encode_all};
use crate::{
    Clear, Codec, Counter, Encode, EncodeRange, Expiry, KeyCodec, Level, PendingWrite, ReadAt, Result, Revision, Scan,
    WriteBatch, Written,
    codec::{encode_after, strip_prefix},
    db::Hooks,
};

/// Part of a store whose keys begin with a name, and have the codec `K`. Its values have the codec `V`. [`Level::sublevel`] opens it.
///
/// The bytes of the keys are those of a sublevel of abstract-level: `!name!key`, and `!outer!!inner!key` in a nested one.
/// So the keys of nested sublevels belong to the outer one, too.
pub struct Sublevel<K = Bytes, V = Bytes> {
    level: Level,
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
    /// Opens a sublevel in the one with `parent` as its prefix and path.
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

    /// Returns the names of the sublevel and of those around it, the outermost first.
    pub fn path(&self) -> &[String] {
        &self.path
    }

    /// Returns the bytes with which all keys of the sublevel begin.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Opens a sublevel in this one.
    ///
    /// # Errors
    /// As for [`Level::sublevel`].
    pub fn sublevel<L: KeyCodec, W: Codec>(&self, path: impl Into<SublevelPath>) -> Result<Sublevel<L, W>> {
        Sublevel::open(self.level.clone(), (&self.prefix, &self.path), &path.into())
    }

    /// Returns a handle whose reads have the consistency `at`, as [`Level::reading_at`] does.
    #[must_use]
    pub fn reading_at(&self, at: ReadAt) -> Sublevel<K, V> {
        self.with_level(self.level.reading_at(at))
    }
}

/// Keys and values have the types of the codecs. Their conversion adds [`Error::Codec`](crate::Error::Codec) to the errors that each method names.
impl<K: KeyCodec, V: Codec> Sublevel<K, V> {
    /// Returns a key as the whole store has it, with the prefix: for a [`Condition`](crate::Condition) or a [`Step`](crate::Step).
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the key has no encoding.
    pub fn encode_key(&self, key: impl Encode<K>) -> Result<Bytes> {
        encode_after::<K>(&self.prefix, &key)
    }

    /// Returns the bytes of a value.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the value has no encoding.
    pub fn encode_value(&self, value: impl Encode<V>) -> Result<Bytes> {
        encode_after::<V>(b"", &value)
    }

    /// Decodes a key that the whole store has, with the prefix.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if it is no key of this sublevel.
    pub fn decode_key(&self, key: &Bytes) -> Result<K::Item> {
        K::decode(strip_prefix(key, &self.prefix)?)
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn get(&self, key: impl Encode<K>) -> Result<Option<V::Item>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Returns the values of keys in the order of the keys, all at one revision.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<Option<V::Item>>> {
        decode_all::<V>(self.level.reader.get_values(encode_all::<K>(&self.prefix, keys)?).await?)
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn contains_key(&self, key: impl Encode<K>) -> Result<bool> {
        Ok(self.contains_many([key]).await?[0])
    }

    /// Returns whether each key exists, in the order of the keys, all at one revision.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn contains_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<bool>> {
        self.level.reader.contains_many(encode_all::<K>(&self.prefix, keys)?).await
    }

    /// Returns the number of keys in `range`.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn count(&self, range: impl EncodeRange<K>) -> Result<u64> {
        self.level.count(range.encode_range(&self.prefix)?).await
    }

    /// Returns a scan of the keys in `range`, in ascending order.
    pub fn scan(&self, range: impl EncodeRange<K>) -> Scan<(K, V)> {
        Scan::new(self.level.reader.clone(), range.encode_range(&self.prefix), self.prefix.clone())
    }

    /// Returns the time until a key expires. Returns `None` if it does not expire, or does not exist.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn time_to_live(&self, key: impl Encode<K>) -> Result<Option<Duration>> {
        self.level.time_to_live(self.encode_key(key)?).await
    }

    /// Sets a key. Returns the revision of the write.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn put(&self, key: impl Encode<K>, value: impl Encode<V>) -> Result<Revision> {
        self.level.put(self.encode_key(key)?, self.encode_value(value)?).await
    }

    /// Sets a key that expires: after a [`Duration`], or with a [`Lease`](crate::Lease).
    ///
    /// # Errors
    /// As for [`Level::put_with`].
    pub async fn put_with(
        &self,
        key: impl Encode<K>,
        value: impl Encode<V>,
        expiry: impl Into<Expiry>,
    ) -> Result<Revision> {
        self.level.put_with(self.encode_key(key)?, self.encode_value(value)?, expiry).await
    }

    /// Sets a key if it does not exist. Returns the revision of the write, or `None` if the key exists.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn put_if_absent(&self, key: impl Encode<K>, value: impl Encode<V>) -> Result<Option<Revision>> {
        self.level.put_if_absent(self.encode_key(key)?, self.encode_value(value)?).await
    }

    /// Sets a key if its value has the encoding of `expected`. Returns the revision of the write, or `None` if the value is another one.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn compare_and_swap(
        &self,
        key: impl Encode<K>,
        expected: impl Encode<V>,
        new: impl Encode<V>,
    ) -> Result<Option<Revision>> {
        let (expected, new) = (self.encode_value(expected)?, self.encode_value(new)?);
        self.level.compare_and_swap(self.encode_key(key)?, expected, new).await
    }

    /// Removes a key. Returns the revision of the write. Removing an absent key is not an error.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn del(&self, key: impl Encode<K>) -> Result<Revision> {
        self.level.del(self.encode_key(key)?).await
    }

    /// Removes all keys in `range`, as [`Level::clear`] does. `..` removes the whole sublevel, with those in it.
    pub fn clear(&self, range: impl EncodeRange<K>) -> Clear {
        Clear::new(self.level.clone(), range.encode_range(&self.prefix))
    }

    /// Watches a range of keys from now on, as [`Level::watch`] does.
    ///
    /// # Errors
    /// As for [`Level::watch`].
    pub async fn watch(&self, range: impl EncodeRange<K>) -> Result<SublevelWatch<K, V>> {
        let watch = self.level.watch(range.encode_range(&self.prefix)?).await?;
        Ok(SublevelWatch::new(watch, self.prefix.clone()))
    }

    /// Watches a range of keys after a revision, as [`Level::watch_after`] does.
    ///
    /// # Errors
    /// As for [`Level::watch_after`].
    pub async fn watch_after(&self, range: impl EncodeRange<K>, revision: Revision) -> Result<SublevelWatch<K, V>> {
        let watch = self.level.watch_after(range.encode_range(&self.prefix)?, revision).await?;
        Ok(SublevelWatch::new(watch, self.prefix.clone()))
    }

    /// Returns a handle that runs `hook` before each write to a key of the sublevel. The hook can change the write, add others to the same transaction, or reject it with an error.
    ///
    /// The hook runs for the writes of this handle, its clones, and the sublevels that are opened from it, and before the hooks of the [`Level`].
    /// It does not run for [`Sublevel::clear`], because no key is known then.
    #[must_use = "the hook belongs to the returned handle"]
    pub fn before_write(
        self,
        hook: impl Fn(&mut PendingWrite<'_, K, V>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Sublevel<K, V> {
        let hooks = self.level.hooks.with_before(&self.prefix, hook);
        self.with_hooks(hooks)
    }

    /// Returns a handle that runs `hook` after each successful write to keys of the sublevel.
    ///
    /// The hook runs for the writes of this handle, its clones, and the sublevels that are opened from it.
    #[must_use = "the hook belongs to the returned handle"]
    pub fn after_write(self, hook: impl Fn(&Written) + Send + Sync + 'static) -> Sublevel<K, V> {
        let hooks = self.level.hooks.with_after(&self.prefix, hook);
        self.with_hooks(hooks)
    }
}

impl<K: KeyCodec> Sublevel<K, Counter> {
    /// Adds to the integer at a key, and returns the sum. An absent key counts as 0.
    ///
    /// # Errors
    /// As for [`Level::increment`].
    pub async fn increment(&self, key: impl Encode<K>, by: i64) -> Result<i64> {
        self.level.increment(self.encode_key(key)?, by).await
    }
}

#[cfg(test)]
mod tests;
