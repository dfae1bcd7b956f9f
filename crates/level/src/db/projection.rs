//! Scan projections: keys, values or both.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle_kv::Result;

use crate::db::codec::{Codec, KeyCodec};

/// Selects what a [`Scan`](crate::Scan) yields for each entry: `(K, V)` pairs, [`Keys<K>`] or [`Values<K, V>`].
pub trait Projection: 'static {
    /// The key codec.
    type Key: KeyCodec;
    /// The item yielded for each entry.
    type Item;

    /// Decodes an entry.
    ///
    /// # Errors
    /// Same as [`Codec::decode`].
    fn decode(key: Bytes, value: Bytes) -> Result<Self::Item>;
}

impl<K: KeyCodec, V: Codec> Projection for (K, V) {
    type Key = K;
    type Item = (K::Item, V::Item);

    fn decode(key: Bytes, value: Bytes) -> Result<Self::Item> {
        Ok((K::decode(key)?, V::decode(value)?))
    }
}

/// Yields only keys, without fetching values. See [`Scan::keys`](crate::Scan::keys).
#[derive(Debug)]
pub struct Keys<K>(PhantomData<fn() -> K>);

impl<K: KeyCodec> Projection for Keys<K> {
    type Key = K;
    type Item = K::Item;

    fn decode(key: Bytes, _: Bytes) -> Result<K::Item> {
        K::decode(key)
    }
}

/// Yields only values. See [`Scan::values`](crate::Scan::values).
#[derive(Debug)]
pub struct Values<K, V>(PhantomData<fn() -> (K, V)>);

impl<K: KeyCodec, V: Codec> Projection for Values<K, V> {
    type Key = K;
    type Item = V::Item;

    fn decode(_: Bytes, value: Bytes) -> Result<V::Item> {
        V::decode(value)
    }
}
