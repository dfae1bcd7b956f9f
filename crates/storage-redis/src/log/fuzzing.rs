//! Fuzz targets for logs.

use bytes::Bytes;
use coracle_core::{Base, Entry, GroupId, Index, Term};
use redis::Value;

use super::{
    meta::{self, FIELDS, Outline},
    row,
};
use crate::fuzzing::{record, sealed};

/// Checks that a row that can be decoded is encoded to the same bytes.
/// The first byte selects the index, and whether the row gets a valid checksum.
///
/// # Panics
/// Panics if the bytes differ.
pub fn rows(data: &[u8]) {
    let Some((at, rest)) = data.split_first() else { return };
    let group = GroupId(1);
    let index = Index(u64::from(at >> 1));
    let mut row = rest.to_vec();
    if at & 1 == 1 && row.len() >= row::HEADER {
        let checksum = row::checksum(group, &row[5..]);
        row[1..5].copy_from_slice(&checksum.to_le_bytes());
    }
    if let Some((term, entry)) = row::decode(group, index, &Bytes::from(row.clone())) {
        assert_eq!(row::encode(group, index, term, &entry), row);
    }
}

/// Returns the row of an entry, for a corpus.
pub fn row_bytes(index: Index, term: Term, entry: &Entry) -> Vec<u8> {
    row::encode(GroupId(1), index, term, entry)
}

/// Parses a log's hash fields. Each field has a one-byte length prefix, where 255 means absent. Records are given a
/// valid checksum.
///
/// # Panics
/// Panics if the parsed metadata contradicts itself, or if a parsed record changes when it is written and read again.
pub fn log_fields(data: &[u8]) {
    let mut rest = data;
    let values = FIELDS.map(|name| {
        let (len, after) = rest.split_first().unwrap_or((&255, &[]));
        if *len == 255 {
            rest = after;
            return Value::Nil;
        }
        let (body, after) = after.split_at(after.len().min(usize::from(*len)));
        rest = after;
        Value::BulkString(field(name, body))
    });
    let Ok(Some(read)) = meta::parse(values.into(), "a fuzzer") else { return };
    assert!(read.base.index <= read.last_index && read.purged <= read.base.index, "{read:?}");
}

/// Returns a field's value. The first three fields are numbers, and the others are records.
fn field(name: &str, body: &[u8]) -> Vec<u8> {
    if FIELDS[..3].contains(&name) {
        return body.to_vec();
    }
    record::<Outline>(FIELDS[6], body);
    record::<Base>(FIELDS[3], body);
    let name = if name.starts_with("state") { "state" } else { name };
    sealed(name, body)
}
