//! Reads the fields of an encoded message without decoding it.

use tonic::Status;

/// The bytes are not a protobuf message, or use groups, which proto3 does not have.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

impl From<Malformed> for Status {
    fn from(Malformed: Malformed) -> Status {
        Status::internal("truncated or invalid protobuf message")
    }
}

/// Iterates over the fields of an encoded message that have a length: messages, strings, bytes and packed numbers.
/// Returns the number and the content of each.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, &'a [u8]), Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.0.is_empty() {
            match read_field(&mut self.0) {
                Some((_, None)) => {}
                Some((number, Some(content))) => return Some(Ok((number, content))),
                None => {
                    self.0 = &[];
                    return Some(Err(Malformed));
                }
            }
        }
        None
    }
}

/// Counts a transaction's conditions (field 1) and steps (fields 2 and 3), including those in each step's field
/// `nested`.
#[cfg(any(feature = "client", feature = "etcd"))]
pub(crate) fn count_nested(transaction: &[u8], nested: u64, depth: usize) -> Result<usize, Malformed> {
    // prost's recursion limit rejects anything deeper.
    const DEPTH_MAX: usize = 64;
    let mut found = 0;
    for field in Fields(transaction) {
        let (number, content) = field?;
        found += usize::from(matches!(number, 1..=3));
        for field in Fields(if matches!(number, 2 | 3) && depth < DEPTH_MAX { content } else { &[] }) {
            let (number, content) = field?;
            found += if number == nested { count_nested(content, nested, depth + 1)? } else { 0 };
        }
    }
    Ok(found)
}

/// Reads a field's number, and its content if it has a length.
fn read_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Option<&'a [u8]>)> {
    let key = read_varint(bytes)?;
    let content = match key & 7 {
        0 => read_varint(bytes).map(|_| None)?,
        1 => take(bytes, 8).map(|_| None)?,
        2 => {
            let len = read_varint(bytes)?;
            Some(take(bytes, usize::try_from(len).ok()?)?)
        }
        5 => take(bytes, 4).map(|_| None)?,
        _ => return None,
    };
    Some((key >> 3, content))
}

fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (content, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(content)
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = take(bytes, 1)?[0];
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_with_a_length_are_returned_and_others_skipped() {
        let bytes = [0x18, 0x96, 1, 0x21, 1, 2, 3, 4, 5, 6, 7, 8, 0x0a, 0, 0x2d, 1, 2, 3, 4, 0x12, 2, 8, 1];
        let fields: Vec<_> = Fields(&bytes).collect();
        assert_eq!(fields, [Ok((1, &[][..])), Ok((2, &[8, 1][..]))]);
    }

    #[test]
    fn groups_truncated_fields_and_endless_keys_are_malformed() {
        for bytes in [&[0x0b][..], &[0x0a, 5, 0], &[0xff; 11], &[0x0d, 0, 0]] {
            assert_eq!(Fields(bytes).collect::<Vec<_>>(), [Err(Malformed)], "{bytes:?}");
        }
    }
}
