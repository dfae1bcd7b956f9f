//! Typed key ranges.

use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use coracle_kv::{KeyRange, Result};

use super::{Encode, KeyCodec, PrefixCodec, encode_after};

/// A key range for codec `C`: a standard range such as `"a".."c"` or `..`, a [`Prefix`], or a single [`Key`].
pub trait EncodeRange<C> {
    /// Encodes the range, prepending `prefix` to its bounds.
    ///
    /// # Errors
    /// Same as [`Encode::encode`].
    fn encode_range(&self, prefix: &[u8]) -> Result<KeyRange>;
}

/// The range of keys that start with a prefix, such as `Prefix("user/")`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Prefix<P>(pub P);

/// The range that contains a single key, such as `Key("leader")`.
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
