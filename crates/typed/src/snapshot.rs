//! Snapshots: the header that precedes the application's state, and the check that the state loads.
//!
//! The header contains the magic bytes, the state's version (u32), the row count (u32), and each row's key and value,
//! both length-prefixed (u32). Integers are big-endian.

use std::{
    io::{self, Read},
    panic::{AssertUnwindSafe, catch_unwind},
};

use bytes::{BufMut, Bytes};
use coracle_storage::{Result, SnapshotSource, StorageError, internal::panic_message};

use crate::{
    ledger::{Ledger, Rows, check_version},
    state_storage::Trial,
};

/// Magic bytes that start a snapshot. The last byte is the layout version.
pub(crate) const MARK: [u8; 8] = *b"\xc1typed\x00\x01";

/// A snapshot that is test-loaded once before it is stored. That happens on the first read, on the node's snapshot
/// thread, so commands do not wait for it and a process holds only one extra state at a time.
pub(crate) struct CheckedSnapshot {
    pub(crate) bytes: Bytes,
    /// Offset at which the application's state starts.
    pub(crate) offset: usize,
    pub(crate) trial: Option<Trial>,
    pub(crate) type_name: &'static str,
}

impl SnapshotSource for CheckedSnapshot {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        if let Some(trial) = self.trial.take() {
            let loaded = catch_unwind(AssertUnwindSafe(|| trial(&self.bytes[self.offset..])));
            loaded.unwrap_or_else(|payload| Err(format!("panicked: {}", panic_message(&*payload)))).map_err(|why| {
                let name = self.type_name;
                StorageError::SnapshotRefused(format!(
                    "{name} cannot load its own snapshot: {why}; nothing is lost: fix its serialization in a new release"
                ))
            })?;
        }
        self.bytes.read(bytes_max)
    }
}

/// Encodes a snapshot header with the ledger's rows and `extra`.
pub fn write_head(ledger: &Ledger, extra: Vec<(Bytes, Bytes)>) -> Vec<u8> {
    let rows = [ledger.rows(), extra].concat();
    let mut out = MARK.to_vec();
    out.put_u32(ledger.version());
    out.put_u32(rows.len() as u32);
    for field in rows.iter().flat_map(|(key, value)| [key, value]) {
        out.put_u32(field.len() as u32);
        out.put_slice(field);
    }
    out
}

/// Reads a snapshot header, and leaves the reader at the application's state.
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
