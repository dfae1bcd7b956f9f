//! Packs a procedure's writes into one byte string.
//!
//! The string starts with the write count and the total key length (u32 each, little-endian), so that the cost is known
//! without decoding. Each write follows in bincode's varint encoding: the prefix length shared with the previous key,
//! the key's suffix, and the [`Effect`].

use std::ops::Range;

use bincode::config;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::{Effect, Expiry, procedure::Splice};

/// Maximum total key length.
pub const KEY_BYTES_MAX: usize = 256 << 20;
/// Minimum length of an encoded write.
const WRITE_BYTES_MIN: usize = 3;

/// An [`Effect`] that borrows its value. The encoding is the same.
#[derive(Deserialize)]
enum EffectRef<'a> {
    Put(&'a [u8], Expiry),
    Expire(Expiry),
    Delete,
    Release,
    Edit(Vec<(Range<u16>, &'a [u8])>, Expiry),
}

/// Serializes a slice in one call rather than byte by byte.
struct Slice<'a>(&'a [u8]);

impl Serialize for Slice<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Returns the write count, the total key length, and the encoded writes.
pub fn split_totals(bytes: &[u8]) -> Option<(usize, usize, &[u8])> {
    let (count, rest) = bytes.split_first_chunk()?;
    let (key_bytes, rest) = rest.split_first_chunk()?;
    Some((u32::from_le_bytes(*count) as usize, u32::from_le_bytes(*key_bytes) as usize, rest))
}

pub(super) fn serialize<S: Serializer>(writes: &[(Bytes, Effect)], serializer: S) -> Result<S::Ok, S::Error> {
    let mut out = Vec::with_capacity(256);
    for total in [writes.len(), writes.iter().map(|(key, _)| key.len()).sum()] {
        // Decoding rejects a total that does not fit.
        out.extend_from_slice(&u32::try_from(total).unwrap_or(u32::MAX).to_le_bytes());
    }
    let mut previous: &[u8] = &[];
    for (key, effect) in writes {
        let shared = previous.iter().zip(key).take_while(|(one, other)| one == other).count();
        let write = (shared, Slice(&key[shared..]), effect);
        bincode::serde::encode_into_std_write(write, &mut out, config::standard()).map_err(ser::Error::custom)?;
        previous = key;
    }
    serializer.serialize_bytes(&out)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(Bytes, Effect)>, D::Error> {
    unpack(&Bytes::deserialize(deserializer)?).ok_or_else(|| de::Error::custom("invalid effects"))
}

/// Decodes writes. Their values share memory with `bytes`, and their keys share one buffer.
fn unpack(bytes: &Bytes) -> Option<Vec<(Bytes, Effect)>> {
    let (count, key_bytes, mut rest) = split_totals(bytes)?;
    if key_bytes > KEY_BYTES_MAX || count > rest.len() / WRITE_BYTES_MIN {
        return None;
    }
    let mut keys = Vec::with_capacity(key_bytes.min(count.saturating_mul(rest.len())));
    let mut previous = 0;
    let mut writes = Vec::with_capacity(count);
    let mut lengths = Vec::with_capacity(count);
    for _ in 0..count {
        let ((shared, suffix, effect), used): ((usize, &[u8], EffectRef<'_>), _) =
            bincode::serde::borrow_decode_from_slice(rest, config::standard()).ok()?;
        let start = keys.len();
        if shared > start - previous || start + shared + suffix.len() > key_bytes {
            return None;
        }
        keys.extend_from_within(previous..previous + shared);
        keys.extend_from_slice(suffix);
        lengths.push(shared + suffix.len());
        let effect = match effect {
            EffectRef::Put(value, expiry) => Effect::Put(bytes.slice_ref(value), expiry),
            EffectRef::Expire(expiry) => Effect::Expire(expiry),
            EffectRef::Delete => Effect::Delete,
            EffectRef::Release => Effect::Release,
            EffectRef::Edit(splices, expiry) => {
                let splice = |(replaced, new)| Splice { replaced, bytes: bytes.slice_ref(new) };
                Effect::Edit(splices.into_iter().map(splice).collect(), expiry)
            }
        };
        writes.push((Bytes::new(), effect));
        (rest, previous) = (&rest[used..], start);
    }
    if !rest.is_empty() || keys.len() != key_bytes {
        return None;
    }
    let mut keys = Bytes::from(keys);
    writes.iter_mut().zip(lengths).for_each(|((key, _), len)| *key = keys.split_to(len));
    Some(writes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[derive(Serialize)]
    struct Writes(#[serde(serialize_with = "serialize")] Vec<(Bytes, Effect)>);

    fn pack(writes: &[(Bytes, Effect)]) -> Bytes {
        Bytes::from(bincode::serde::encode_to_vec(Writes(writes.to_vec()), config::legacy()).unwrap()).slice(8..)
    }

    fn writes() -> impl Strategy<Value = Vec<(Bytes, Effect)>> {
        let bytes = || vec(0..3_u8, 0..5).prop_map(Bytes::from);
        let effect = prop_oneof![
            bytes().prop_map(|value| Effect::Put(value, Expiry::Keep)),
            any::<u64>().prop_map(|millis| Effect::Expire(Expiry::After(Duration::from_millis(millis)))),
            Just(Effect::Delete),
            Just(Effect::Release),
            bytes().prop_map(|bytes| Effect::Edit(vec![Splice { replaced: 1..300, bytes }], Expiry::Keep)),
        ];
        vec((bytes(), effect), 0..6)
    }

    #[test]
    fn writes_keep_their_encoding() {
        let writes = [("ab".into(), Effect::Put("v".into(), Expiry::Never)), ("ac".into(), Effect::Release)];
        assert_eq!(pack(&writes)[..], *b"\x02\0\0\0\x04\0\0\0\0\x02ab\0\x01v\0\x01\x01c\x03");
    }

    proptest! {
        #[test]
        fn writes_survive_encoding(writes in writes()) {
            prop_assert_eq!(unpack(&pack(&writes)), Some(writes));
        }

        #[test]
        fn any_bytes_that_decode_match_their_totals(
            writes in writes(),
            damage in vec(any::<(prop::sample::Index, u8)>(), 1..4),
            noise: Vec<u8>,
        ) {
            let mut damaged = pack(&writes).to_vec();
            damage.into_iter().for_each(|(at, byte)| *at.get_mut(&mut damaged) = byte);
            for bytes in [damaged, noise].map(Bytes::from) {
                if let Some(writes) = unpack(&bytes) {
                    let (count, key_bytes, _) = split_totals(&bytes).unwrap();
                    prop_assert_eq!((writes.len(), writes.iter().map(|(key, _)| key.len()).sum()), (count, key_bytes));
                }
            }
        }
    }
}
