//! The rows that name the owner of a session, a lease or a pin.

use bytes::Bytes;
use coracle_storage::Result;

use crate::{
    UserId,
    batch::Batch,
    rows::{VERSION, after_version, damaged, numbered_key, parse_numbered},
};

/// Row kind for owners.
pub const OWNER: u8 = b'o';

/// Encodes an owner row.
pub fn row(id: u64, owner: UserId) -> (Bytes, Bytes) {
    (numbered_key(OWNER, id, &[]), numbered_key(VERSION, owner.0, &[]))
}

/// Writes a new object's owner row, if it has an owner.
pub fn write_row(id: u64, owner: Option<UserId>, batch: &mut Batch) {
    if let Some(owner) = owner {
        batch.put_table(|| row(id, owner));
    }
}

/// Deletes a removed object's owner row, if it had an owner.
pub fn delete_row(id: u64, owner: Option<UserId>, batch: &mut Batch) {
    if owner.is_some() {
        batch.set_table(|| (numbered_key(OWNER, id, &[]), None));
    }
}

/// Decodes an owner row into the object ID and user ID.
pub fn parse(row: &[u8], bytes: &[u8]) -> Result<(u64, UserId)> {
    let (id, rest) = parse_numbered(row)?;
    match after_version(row, bytes, 8)?.try_into().map(u64::from_be_bytes) {
        Ok(owner) if rest.is_empty() => Ok((id, UserId(owner))),
        _ => Err(damaged(row, "trailing bytes after the owner")),
    }
}
