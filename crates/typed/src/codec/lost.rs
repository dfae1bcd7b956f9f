//! Finds the fields that decoding has dropped, by encoding the value again. Unlike the decoder's own report, this also
//! works inside `tag`, `untagged` and `flatten`.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    Decoded, Encoding,
    token::{NIL, Token, take_value},
};

/// A field whose value is not `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    pub(crate) name: &'a str,
    /// Whether the value is zero, `false` or has no elements, as most defaults do.
    pub(crate) is_empty: bool,
}

/// Returns a field of `bytes` that `decoded` lacks, preferably one that is not empty.
pub(crate) fn lost_field<'a, T: Serialize>(bytes: &'a [u8], decoded: &Decoded<T>) -> Option<Field<'a>> {
    let mut again = Vec::new();
    Encoding::Lossless.encode(&decoded.value, &mut again).ok()?;
    if again == bytes {
        return None;
    }
    let sent = fields(bytes)?;
    let kept = fields(&again)?;
    // A field that was read through an alias comes back under another name, and one that was not sent as its default.
    let filled = |fields: &[Field<'_>]| fields.iter().filter(|field| !field.is_empty).count();
    if decoded.ignored.is_none() && kept.len() >= sent.len() && filled(&kept) >= filled(&sent) {
        return None;
    }
    let mut unmatched = BTreeMap::new();
    for field in kept {
        *unmatched.entry((field.name, field.is_empty)).or_insert(0_i64) += 1;
    }
    let lost = sent.into_iter().filter(|field| {
        let count = unmatched.entry((field.name, field.is_empty)).or_insert(0);
        *count -= 1;
        *count < 0
    });
    lost.min_by_key(|field| field.is_empty)
}

/// Lists the fields at all levels, in one pass.
fn fields(mut bytes: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut found = Vec::new();
    // For each open container, the number of values left and whether it is a map.
    let mut open = vec![(1, false)];
    while let Some((left, is_map)) = open.pop() {
        open.extend((left > 1).then_some((left - 1, is_map)));
        let key = if is_map { take_value(&mut bytes)? } else { &[] };
        let value = Token::take(&mut bytes)?;
        if let Ok((name, _)) = rmp::decode::read_str_from_slice(key)
            && value != Token::Scalar(&[NIL])
        {
            found.push(Field { name, is_empty: is_empty(value) });
        }
        match value {
            Token::Mark => open.push((1, false)),
            Token::Array(len @ 1..) => open.push((len, false)),
            Token::Map(len @ 1..) => open.push((len, true)),
            _ => {}
        }
    }
    Some(found)
}

fn is_empty(value: Token<'_>) -> bool {
    match value {
        // Zero, an empty string and `false`, then binary data and floats.
        Token::Scalar([0 | 0xa0 | 0xc2]) | Token::Array(0) | Token::Map(0) => true,
        Token::Scalar([0xc4 | 0xca | 0xcb, rest @ ..]) => rest.iter().all(|byte| *byte == 0),
        _ => false,
    }
}
