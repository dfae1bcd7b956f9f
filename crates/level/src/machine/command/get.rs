//! Short way for a query for the newest value of one key, and for its answer.
//!
//! Most queries are of this kind. The bytes are those of the general encoder, which takes several times as long.

use bytes::Bytes;

use super::{MESSAGE_BYTES_MAX, VERSION, split_bytes};
use crate::{Revision, Value, Versioned};

/// Beginning of the query: version, tag of `GetMany`, no revision, number of keys.
const QUERY: [u8; 14] = [VERSION, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
/// Beginning of the answer: version, tags of `Ok` and `Values`, number of values.
const ANSWER: [u8; 17] = [VERSION, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
/// Length of an integer.
const NUMBER_BYTES: usize = 8;

/// Encodes the query.
pub(super) fn encode_get(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(QUERY.len() + NUMBER_BYTES + key.len());
    out.extend_from_slice(&QUERY);
    out.extend_from_slice(&(key.len() as u64).to_le_bytes());
    out.extend_from_slice(key);
    out.into()
}

/// Returns the key of the query. Returns `None` for any other query.
pub(crate) fn read_get(query: &[u8]) -> Option<&[u8]> {
    if query.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let (key, rest) = split_bytes(query.strip_prefix(&QUERY)?)?;
    rest.is_empty().then_some(key)
}

/// Encodes the answer, given the value with its created revision, modified revision and version, and the revision of the read.
pub(crate) fn encode_get_answer(value: Option<(&[u8], [u64; 3])>, revision: Revision) -> Bytes {
    let value_bytes = value.map_or(0, |(value, numbers)| value.len() + NUMBER_BYTES * (1 + numbers.len()));
    let mut out = Vec::with_capacity(ANSWER.len() + 1 + value_bytes + NUMBER_BYTES);
    out.extend_from_slice(&ANSWER);
    out.push(u8::from(value.is_some()));
    if let Some((value, numbers)) = value {
        out.extend_from_slice(&(value.len() as u64).to_le_bytes());
        out.extend_from_slice(value);
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    }
    out.extend_from_slice(&revision.0.to_le_bytes());
    out.into()
}

/// Decodes the answer. Returns `None` for any other answer.
pub(super) fn read_get_answer(answer: &[u8]) -> Option<Versioned<Vec<Option<Value>>>> {
    if answer.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let (is_present, mut rest) = answer.strip_prefix(&ANSWER)?.split_first()?;
    let value = match is_present {
        0 => None,
        1 => {
            let (value, numbers) = split_bytes(rest)?;
            rest = numbers;
            let (created, modified) = (Revision(take_number(&mut rest)?), Revision(take_number(&mut rest)?));
            Some(Value { value: Bytes::copy_from_slice(value), created, modified, version: take_number(&mut rest)? })
        }
        _ => return None,
    };
    let revision = Revision(take_number(&mut rest)?);
    rest.is_empty().then(|| Versioned { value: vec![value], revision })
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Query, QueryReply, Result,
        command::{decode, decode_answer, decode_query, encode, encode_answer, encode_query},
    };

    /// Returns the key that the general decoder finds in a query for the newest value of one key.
    fn single_key(query: &[u8]) -> Option<Bytes> {
        match decode_query(query) {
            Ok(Query::GetMany { at: None, mut keys }) if keys.len() == 1 => keys.pop(),
            _ => None,
        }
    }

    /// Calls `check` with `bytes`, with each beginning of them, with a further byte, and with each byte changed.
    fn for_variants(bytes: &[u8], check: impl Fn(&[u8])) {
        check(bytes);
        check(&[bytes, &[0]].concat());
        for at in 0..bytes.len() {
            check(&bytes[..at]);
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            check(&changed);
        }
    }

    #[test]
    fn short_way_finds_the_same_key_as_the_decoder() {
        let keys = |count: usize, len: usize| vec![Bytes::from(vec![b'k'; len]); count];
        let queries = [(None, keys(1, 0)), (None, keys(1, 40)), (None, keys(2, 1)), (Some(Revision(1)), keys(1, 1))];
        for (at, keys) in queries {
            let is_single = at.is_none() && keys.len() == 1;
            let plain = Query::GetMany { at, keys };
            let query = encode_query(&plain);
            assert_eq!(query, encode(VERSION, &plain, 0));
            assert_eq!(read_get(&query).is_some(), is_single);
            for_variants(&query, |query| assert_eq!(read_get(query).map(Bytes::copy_from_slice), single_key(query)));
        }
    }

    #[test]
    fn answers_of_the_short_way_are_the_general_ones() {
        let revision = Revision(9);
        let value = |len| Value {
            value: Bytes::from(vec![b'v'; len]),
            created: Revision(1),
            modified: Revision(1 << 40),
            version: 3,
        };
        for value in [None, Some(value(0)), Some(value(50))] {
            let parts =
                value.as_ref().map(|value| (&value.value[..], [value.created.0, value.modified.0, value.version]));
            let answer = encode_get_answer(parts, revision);
            let expected = Ok(QueryReply::Values(Versioned { value: vec![value.clone()], revision }));
            assert_eq!(answer, encode_answer(&expected));
            assert!(read_get_answer(&answer).is_some());
            for_variants(&answer, |answer| {
                let general = decode::<Result<QueryReply>>(VERSION, "answer", answer).unwrap_or_else(Err);
                assert_eq!(decode_answer(answer), general);
            });
        }
    }
}
