//! Typed sublevel views for snapshots, batches and transactions.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle_kv::{Expiry, Result, Step};

use super::Sublevel;
use crate::db::{
    Hooks, Scan, Snapshot, TransactionAttempt, WriteBatch,
    codec::{Codec, Counter, Encode, EncodeRange, KeyCodec, encode_after, strip_prefix},
};

/// A typed [`Sublevel`] view through a [`Snapshot`], [`WriteBatch`] or [`TransactionAttempt`]. Created by their
/// `sublevel` methods. Writes through the view run the sublevel's hooks.
#[derive(Clone, Debug)]
pub struct Typed<T, K = Bytes, V = Bytes> {
    inner: T,
    prefix: Bytes,
    hooks: Hooks,
    codecs: PhantomData<fn() -> (K, V)>,
}

impl<T, K, V> Typed<T, K, V> {
    pub(crate) fn new(inner: T, sublevel: &Sublevel<K, V>) -> Typed<T, K, V> {
        Typed { inner, prefix: sublevel.prefix.clone(), hooks: sublevel.level.hooks.clone(), codecs: PhantomData }
    }
}

/// Reads at the snapshot's revision.
impl<K: KeyCodec, V: Codec> Typed<Snapshot, K, V> {
    /// Returns a key's value.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`], and [`Error::Codec`](crate::Error::Codec).
    pub async fn get(&self, key: impl Encode<K>) -> Result<Option<V::Item>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several keys. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Typed::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<Option<V::Item>>> {
        decode_all::<V>(self.inner.reader.get_values(encode_all::<K>(&self.prefix, keys)?).await?)
    }

    /// Returns `true` if the key exists.
    ///
    /// # Errors
    /// Same as [`Typed::get`].
    pub async fn contains_key(&self, key: impl Encode<K>) -> Result<bool> {
        Ok(self.inner.reader.contains_many(encode_all::<K>(&self.prefix, [key])?).await?[0])
    }

    /// Scans the keys in `range`, in ascending order.
    pub fn scan(&self, range: impl EncodeRange<K>) -> Scan<(K, V)> {
        Scan::new(self.inner.reader.clone(), range.encode_range(&self.prefix), self.prefix.clone())
    }
}

impl<K: KeyCodec, V: Codec> Typed<&mut WriteBatch, K, V> {
    /// Sets a key.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the key or value cannot be encoded, or the error from a hook that
    /// rejects the write. The batch is left unchanged.
    pub fn put(&mut self, key: impl Encode<K>, value: impl Encode<V>) -> Result<&mut Self> {
        self.put_with(key, value, Expiry::Never)
    }

    /// Sets a key with a TTL (a [`Duration`](std::time::Duration)) or a [`Lease`](crate::Lease).
    ///
    /// # Errors
    /// Same as [`Typed::put`].
    pub fn put_with(
        &mut self,
        key: impl Encode<K>,
        value: impl Encode<V>,
        expiry: impl Into<Expiry>,
    ) -> Result<&mut Self> {
        let key = encode_after::<K>(&self.prefix, &key)?;
        let value = encode_after::<V>(b"", &value)?;
        self.inner.push_hooked(Step::Put { key, value, expiry: expiry.into() }, &self.hooks)?;
        Ok(self)
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// Same as [`Typed::put`].
    pub fn del(&mut self, key: impl Encode<K>) -> Result<&mut Self> {
        self.inner.push_hooked(Step::Delete(encode_after::<K>(&self.prefix, &key)?), &self.hooks)?;
        Ok(self)
    }
}

impl<K: KeyCodec> Typed<&mut WriteBatch, K, Counter> {
    /// Adds to the integer at a key. A missing key counts as 0.
    ///
    /// # Errors
    /// Same as [`Typed::put`].
    pub fn increment(&mut self, key: impl Encode<K>, by: i64) -> Result<&mut Self> {
        self.inner.push_hooked(Step::Increment(encode_after::<K>(&self.prefix, &key)?, by), &self.hooks)?;
        Ok(self)
    }
}

impl<K: KeyCodec, V: Codec> Typed<&TransactionAttempt, K, V> {
    /// Returns a key's value.
    ///
    /// # Errors
    /// Same as [`TransactionAttempt::get`], and [`Error::Codec`](crate::Error::Codec).
    pub async fn get(&self, key: impl Encode<K>) -> Result<Option<V::Item>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several keys. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Typed::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<Option<V::Item>>> {
        decode_all::<V>(self.inner.read(encode_all::<K>(&self.prefix, keys)?).await?)
    }

    /// Returns all entries in a range, in ascending order. Any concurrent write to the range is a conflict.
    ///
    /// # Errors
    /// Same as [`Typed::get`].
    pub async fn scan(&self, range: impl EncodeRange<K>) -> Result<Vec<(K::Item, V::Item)>> {
        let entries = self.inner.entries(range.encode_range(&self.prefix)?).await?;
        let decode = |(key, value)| Ok((K::decode(strip_prefix(&key, &self.prefix)?)?, V::decode(value)?));
        entries.into_iter().map(decode).collect()
    }

    /// Sets a key when the transaction commits.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the key or value cannot be encoded.
    pub fn put(&self, key: impl Encode<K>, value: impl Encode<V>) -> Result<()> {
        self.put_with(key, value, Expiry::Never)
    }

    /// Sets a key with a TTL (a [`Duration`](std::time::Duration)) or a [`Lease`](crate::Lease).
    ///
    /// # Errors
    /// Same as [`Typed::put`].
    pub fn put_with(&self, key: impl Encode<K>, value: impl Encode<V>, expiry: impl Into<Expiry>) -> Result<()> {
        let key = encode_after::<K>(&self.prefix, &key)?;
        let value = encode_after::<V>(b"", &value)?;
        self.inner.set(key, value, expiry.into(), self.hooks.clone());
        Ok(())
    }

    /// Deletes a key when the transaction commits.
    ///
    /// # Errors
    /// Same as [`Typed::put`].
    pub fn del(&self, key: impl Encode<K>) -> Result<()> {
        self.inner.remove(encode_after::<K>(&self.prefix, &key)?, self.hooks.clone());
        Ok(())
    }
}

/// Encodes keys with their sublevel's prefix.
pub(super) fn encode_all<K>(prefix: &[u8], keys: impl IntoIterator<Item = impl Encode<K>>) -> Result<Vec<Bytes>> {
    keys.into_iter().map(|key| encode_after::<K>(prefix, &key)).collect()
}

pub(super) fn decode_all<V: Codec>(values: Vec<Option<Bytes>>) -> Result<Vec<Option<V::Item>>> {
    values.into_iter().map(|value| value.map(V::decode).transpose()).collect()
}
