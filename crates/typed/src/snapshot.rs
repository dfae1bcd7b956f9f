//! The head of a snapshot, which precedes the application's state.
//!
//! It consists of the mark, the state's version (u32), the number of rows (u32), and each row's key and value, both
//! prefixed with their length (u32). Integers are big-endian.

use std::io::{self, Read};

use bytes::{BufMut, Bytes};
use coracle_storage::{Result, StorageError};

use crate::ledger::{Ledger, Rows, check_version};

/// First bytes of a snapshot. The last one numbers the layout.
pub(crate) const MARK: [u8; 8] = *b"\xc1typed\x00\x01";

/// Encodes the head of a snapshot.
pub fn write_head(ledger: &Ledger) -> Vec<u8> {
    let rows = ledger.rows();
    let mut out = MARK.to_vec();
    out.put_u32(ledger.version());
    out.put_u32(rows.len() as u32);
    for field in rows.iter().flat_map(|(key, value)| [key, value]) {
        out.put_u32(field.len() as u32);
        out.put_slice(field);
    }
    out
}

/// Reads the head of a snapshot, and leaves the reader at the application's state.
///
/// # Errors
/// Fails if the snapshot is corrupt, or its version is above `supported`.
pub fn read_head(snapshot: &mut dyn Read, supported: u32) -> Result<Rows> {
    if read_bytes(snapshot, MARK.len() as u32)? != MARK[..] {
        return Err(StorageError::damaged("the snapshot", "not a typed state machine's snapshot"));
    }
    check_version("the snapshot", read_u32(snapshot)?, supported)?;
    let count = read_u32(snapshot)?;
    let mut field = || read_u32(snapshot).and_then(|len| read_bytes(snapshot, len));
    (0..count).map(|_| Ok((field()?, field()?))).collect()
}

fn read_u32(snapshot: &mut dyn Read) -> Result<u32> {
    let mut bytes = [0; 4];
    snapshot.read_exact(&mut bytes).map_err(unreadable)?;
    Ok(u32::from_be_bytes(bytes))
}

/// Reads `len` bytes. The buffer grows with the data, because the length may be corrupt.
fn read_bytes(snapshot: &mut dyn Read, len: u32) -> Result<Bytes> {
    let mut bytes = Vec::new();
    let read = snapshot.take(len.into()).read_to_end(&mut bytes).map_err(unreadable)?;
    if read == len as usize { Ok(bytes.into()) } else { Err(unreadable(io::ErrorKind::UnexpectedEof.into())) }
}

pub(crate) fn unreadable(error: io::Error) -> StorageError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => StorageError::damaged("the snapshot", "it is truncated"),
        _ => StorageError::io("read the snapshot", error),
    }
}
