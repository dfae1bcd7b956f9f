//! Helpers to fuzz the rows of key-value data.

use super::rows::{Row, inline, part_key, split, value_of_part};

/// Decodes a row, which must survive an encoding round trip if its checksum is valid. The first input byte is the key
/// length.
pub(crate) fn row(data: &[u8]) {
    if let Some(id) = value_of_part(data) {
        assert!(part_key(id, 0).starts_with(&data[..9]));
    }
    let Some((len, rest)) = data.split_first() else { return };
    let (key, bytes) = rest.split_at(rest.len().min(usize::from(*len)));
    match Row::parse(bytes) {
        Ok(row @ Row::Inline { value, .. }) if row.check(key, value).is_ok() => {
            assert_eq!(inline(key, value), bytes);
        }
        Ok(Row::Split { id, len, .. }) => assert_eq!(split(key, &[], id)[6..14], bytes[6..14], "{len}"),
        _ => {}
    }
    let written = inline(key, bytes);
    let passes = Row::parse(&written).and_then(|row| row.check(key, bytes));
    assert_eq!(passes, Ok(()));
}
