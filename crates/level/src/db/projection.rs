//! Parts of the entries that a scan returns.

use std::marker::PhantomData;

use bytes::Bytes;

use crate::{Codec, KeyCodec, Result};

/// Part of each entry that a [`Scan`](crate::Scan) returns: `(K, V)` for keys and values, [`Keys<K>`], or [`Values<K, V>`].
pub trait Projection: 'static {
    /// Codec of the keys in the scanned range.
    type Key: KeyCodec;
    /// Item that the scan returns for each entry.
    type Item;

    /// Decodes an entry.
    ///
    /// # Errors
    /// As for [`Codec::decode`].
    fn decode(key: Bytes, value: Bytes) -> Result<Self::Item>;
}

impl<K: KeyCodec, V: Codec> Projection for (K, V) {
    type Key = K;
    type Item = (K::Item, V::Item);

    fn decode(key: Bytes, value: Bytes) -> Result<Self::Item> {
        Ok((K::decode(key)?, V::decode(value)?))
    }
}

/// The keys of a scan, without the transfer of the values: [`Scan::keys`](crate::Scan::keys).
#[derive(Debug)]
pub struct Keys<K>(PhantomData<fn() -> K>);

impl<K: KeyCodec> Projection for Keys<K> {
    type Key = K;
    type Item = K::Item;

    fn decode(key: Bytes, _: Bytes) -> Result<K::Item> {
        K::decode(key)
    }
}

/// The values of a scan: [`Scan::values`](crate::Scan::values).
#[derive(Debug)]
pub struct Values<K, V>(PhantomData<fn() -> (K, V)>);

impl<K: KeyCodec, V: Codec> Projection for Values<K, V> {
    type Key = K;
    type Item = V::Item;

    fn decode(_: Bytes, value: Bytes) -> Result<V::Item> {
        V::decode(value)
    }
}
