//! Ranges of typed keys.

use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use super::{Encode, KeyCodec, PrefixCodec, encode_after};
use crate::{KeyRange, Result};

/// Range of keys of the codec `C`: a range of the standard library such as `"a".."c"` or `..`, a [`Prefix`], or a single [`Key`].
pub trait EncodeRange<C> {
    /// Returns the range of the encoded keys, each after `prefix`.
    ///
    /// # Errors
    /// As for [`Encode::encode`].
    fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange>;
}

/// Range of all keys that begin with a prefix: `Prefix("user/")`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Prefix<P>(pub P);

/// Range of a single key: `Key("leader")`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Key<K>(pub K);

impl<K: AsRef<[u8]>> From<Prefix<K>> for KeyRange {
    fn from(prefix: Prefix<K>) -> KeyRange {
        KeyRange::prefix(prefix.0)
    }
}

impl<K: AsRef<[u8]>> From<Key<K>> for KeyRange {
    fn from(key: Key<K>) -> KeyRange {
        KeyRange::key(key.0)
    }
}

impl<C: PrefixCodec, P: Encode<C::Prefix>> EncodeRange<C> for Prefix<P> {
    fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange> {
        let mut start = prefix.to_vec();
        Encode::<C::Prefix>::encode(&self.0, &mut start)?;
        C::end_prefix(&mut start, prefix.len());
        Ok(KeyRange::prefix(start))
    }
}

impl<C: KeyCodec, K: Encode<C>> EncodeRange<C> for Key<K> {
    fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange> {
        Ok(KeyRange::key(encode_after::<C>(prefix, &self.0)?))
    }
}

impl<C: KeyCodec> EncodeRange<C> for RangeFull {
    fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange> {
        Ok(KeyRange::prefix(prefix))
    }
}

macro_rules! ranges {
    ($($range:ty)+) => {$(
        impl<C: KeyCodec, K: Encode<C>> EncodeRange<C> for $range {
            fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange> {
                encode_bounds::<C, K>(prefix, RangeBounds::<K>::start_bound(self), RangeBounds::<K>::end_bound(self))
            }
        }
    )+};
}

ranges!(Range<K> RangeFrom<K> RangeInclusive<K> RangeTo<K> RangeToInclusive<K> (Bound<K>, Bound<K>));

fn encode_bounds<C, K: Encode<C>>(prefix: &[u8], from: Bound<&K>, to: Bound<&K>) -> Result<KeyRange> {
    let all = KeyRange::prefix(prefix);
    let encode = |bound: Bound<&K>, unbounded| {
        Ok(match bound {
            Bound::Included(key) => Bound::Included(encode_after::<C>(prefix, key)?),
            Bound::Excluded(key) => Bound::Excluded(encode_after::<C>(prefix, key)?),
            Bound::Unbounded => unbounded,
        })
    };
    Ok(KeyRange { from: encode(from, all.from)?, to: encode(to, all.to)? })
}
