//! Zero-copy forms for the most frequent messages, which borrow their keys and values.

use std::fmt;

use bincode::enc::write::SizeWriter;
use bytes::Bytes;
use coracle_kv::{IdempotencyKey, Result, Revision, SessionId, SessionLimits, Versioned};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, SeqAccess, Visitor},
};

use super::{MESSAGE_BYTES_MAX, VERSION, decode, encode, format};

/// A [`Command`](super::Command) whose keys and values borrow from the encoded bytes. The encoding is the same.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(crate) enum CommandRef<'a> {
    Txn {
        #[serde(borrow)]
        ops: Vec<OpRef<'a>>,
        once: Option<IdempotencyKey>,
    },
    OpenSession {
        limits: SessionLimits,
    },
    CloseSession {
        session: SessionId,
    },
}

/// An [`Op`](crate::wire::Op) whose key and value borrow from the encoded bytes.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(crate) enum OpRef<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Delete { key: &'a [u8] },
    Increment { key: &'a [u8], by: i64 },
}

/// Decodes a command without copying its keys and values.
pub(crate) fn read_command(bytes: &[u8]) -> Result<CommandRef<'_>> {
    decode(VERSION, "command", bytes)
}

/// Decodes a single-put transaction into its key, value and idempotency key. Returns `None` for any other command.
///
/// Most commands are single puts, and this is ten times as fast as [`read_command`].
pub(crate) fn read_put(bytes: &[u8]) -> Option<(&[u8], &[u8], Option<IdempotencyKey>)> {
    // Version, `Txn` tag, operation count, `Put` tag.
    const HEAD: [u8; 17] = [VERSION, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    if bytes.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let (key, rest) = split_bytes(bytes.strip_prefix(&HEAD)?)?;
    let (value, rest) = split_bytes(rest)?;
    let once = match rest.split_first()? {
        (0, []) => None,
        (1, once) if once.len() == 24 => {
            let number = |at: usize| once[at..].first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
            Some(IdempotencyKey { session: SessionId(number(0)?), sequence: number(8)?, floor: number(16)? })
        }
        _ => return None,
    };
    Some((key, value, once))
}

/// Splits off a length-prefixed field. Returns the field and the rest.
pub(super) fn split_bytes(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)
}

/// The first variant of [`Query`](super::Query), restricted to one key.
#[derive(Deserialize)]
enum QueryRef<'a> {
    GetMany {
        at: Option<Revision>,
        #[serde(borrow, deserialize_with = "single_key")]
        key: &'a [u8],
    },
}

/// Reads a list that contains exactly one key.
fn single_key<'de, D: Deserializer<'de>>(keys: D) -> std::result::Result<&'de [u8], D::Error> {
    struct SingleKey;

    impl<'de> Visitor<'de> for SingleKey {
        type Value = &'de [u8];

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("one key")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut keys: A) -> std::result::Result<&'de [u8], A::Error> {
            let key = if keys.size_hint() == Some(1) { keys.next_element()? } else { None };
            key.ok_or_else(|| de::Error::custom("not a single key"))
        }
    }

    keys.deserialize_seq(SingleKey)
}

/// Returns the key if the query reads a single key at the latest revision.
pub(crate) fn read_key(query: &[u8]) -> Option<&[u8]> {
    let QueryRef::GetMany { at, key } = decode(VERSION, "query", query).ok()?;
    at.is_none().then_some(key)
}

/// A [`Value`](coracle_kv::Value) that borrows its bytes.
#[derive(Serialize)]
pub(crate) struct ValueRef<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(crate) value: &'a [u8],
    pub(crate) created: Revision,
    pub(crate) modified: Revision,
    pub(crate) version: u64,
}

fn as_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> std::result::Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// The first variant of [`QueryReply`](super::QueryReply).
#[derive(Serialize)]
enum QueryReplyRef<'a> {
    Values(Versioned<&'a [Option<ValueRef<'a>>]>),
}

/// Encodes the answer to a single-key read, in one allocation.
pub(crate) fn encode_value(value: Option<ValueRef<'_>>, revision: Revision) -> Bytes {
    let values = [value];
    let answer = Result::Ok(QueryReplyRef::Values(Versioned { value: &values, revision }));
    let mut size = SizeWriter::default();
    // An error here would also occur in `encode`.
    let _ = bincode::serde::encode_into_writer(&answer, &mut size, format());
    encode(VERSION, &answer, 1 + size.bytes_written)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Query, QueryReply, decode_query, encode_answer, encode_query};
    use coracle_kv::Value;

    #[test]
    fn borrowed_key_matches_the_owned_query() {
        let keys = |count: usize, len: usize| vec![Bytes::from(vec![b'k'; len]); count];
        let queries = [(None, keys(1, 0)), (None, keys(1, 40)), (None, keys(2, 1)), (Some(Revision(1)), keys(1, 1))];
        for (at, keys) in queries {
            let query = encode_query(&Query::GetMany { at, keys }).to_vec();
            let flipped = (0..query.len()).map(|at| [&query[..at], &[query[at] ^ 1], &query[at + 1..]].concat());
            let truncated = (0..=query.len()).map(|len| query[..len].to_vec());
            for query in flipped.chain(truncated).chain([[&query[..], &[0]].concat()]) {
                let owned = match decode_query(&query) {
                    Ok(Query::GetMany { at: None, mut keys }) if keys.len() == 1 => keys.pop(),
                    _ => None,
                };
                assert_eq!(read_key(&query), owned.as_deref());
            }
        }
    }

    #[test]
    fn borrowed_value_encodes_like_the_owned_answer() {
        let created = Revision(1);
        let modified = Revision(1 << 40);
        let version = 3;
        let revision = Revision(9);
        for bytes in [None, Some(&b""[..]), Some(&[b'v'; 50])] {
            let borrowed = bytes.map(|value| ValueRef { value, created, modified, version });
            let owned = bytes.map(|value| Value { value: Bytes::from(value), created, modified, version });
            let expected = encode_answer(&Ok(QueryReply::Values(Versioned { value: vec![owned], revision })));
            assert_eq!(encode_value(borrowed, revision), expected);
        }
    }
}
