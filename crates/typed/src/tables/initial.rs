//! The rows with which the application has filled a new state, as the log stores them.
//!
//! Each row is its table's name and key layout, its key and its value. Each of these has its length (u32) in front.

use bytes::{Buf, BufMut, Bytes};
use coracle_level::KeyRange;

use super::{range::RawRange, slot::Slot};

/// Appends the rows of a table that no node has opened.
pub(super) fn encode(name: &str, layout: &str, slot: &Slot, out: &mut Vec<u8>) {
    for (key, row) in RawRange::new(slot, KeyRange::ALL) {
        for field in [name.as_bytes(), layout.as_bytes(), &key, &row] {
            out.put_u32(field.len() as u32);
            out.put_slice(field);
        }
    }
}

/// Takes the next row's four fields.
pub(super) fn decode(rows: &mut &[u8]) -> Option<[Bytes; 4]> {
    let mut field = || {
        let len = rows.try_get_u32().ok()? as usize;
        rows.split_off(..len).map(Bytes::copy_from_slice)
    };
    Some([field()?, field()?, field()?, field()?])
}
