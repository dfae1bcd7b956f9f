//! A log and a snapshot from one release of an application, with which to test later ones.
//!
//! The file contains the magic bytes, the snapshot's length (u64), the snapshot, the entries, and an XXH3 checksum
//! (u64) over all that. Integers are big-endian.

use bytes::{Buf, Bytes};
use coracle_core::{EntryBatch, decode_runs, encode_runs};
use coracle_storage::StateMachine;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Typed, TypedMachine};

const MARK: &[u8] = b"\xc1fixture\x00\x01";

/// A whole log, and a snapshot taken after its last entry.
#[derive(Debug)]
pub struct Fixture {
    /// The entries, from index 1.
    pub entries: Vec<EntryBatch>,
    /// The snapshot.
    pub snapshot: Bytes,
}

impl Fixture {
    /// Encodes the fixture.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [MARK, &(self.snapshot.len() as u64).to_be_bytes(), &self.snapshot].concat();
        encode_runs(&self.entries, &mut out);
        out.extend(xxh3_64(&out).to_be_bytes());
        out
    }

    /// Decodes a fixture.
    ///
    /// # Errors
    /// Returns an error message.
    pub fn decode(bytes: &[u8]) -> Result<Fixture, String> {
        if !bytes.starts_with(MARK) {
            return Err("not a fixture, or changed by a conversion of its text encoding".to_owned());
        }
        let damaged = || "it is truncated or damaged; version control must treat it as a binary file".to_owned();
        let intact = bytes.split_last_chunk().filter(|(body, hash)| xxh3_64(body).to_be_bytes() == **hash);
        let mut body = intact.and_then(|(body, _)| body.strip_prefix(MARK)).ok_or_else(damaged)?;
        let len = body.try_get_u64().ok().and_then(|len| usize::try_from(len).ok());
        let (snapshot, entries) = len.and_then(|len| body.split_at_checked(len)).ok_or_else(damaged)?;
        let entries = decode_runs(Bytes::copy_from_slice(entries)).map_err(|_| damaged())?;
        Ok(Fixture { entries, snapshot: Bytes::copy_from_slice(snapshot) })
    }

    /// Replays the log in one new state machine and loads the snapshot into another. Returns the state if they agree.
    ///
    /// # Errors
    /// Describes the first entry that cannot be applied, or the first difference.
    pub fn replay<M: TypedMachine>(&self, mut open: impl FnMut() -> Typed<M>) -> Result<M, String> {
        let mut replayed = open();
        let mut loaded = open();
        replayed.apply(&self.entries, &mut Vec::new()).map_err(|error| error.to_string())?;
        replayed.ledger.check_snapshot().map_err(|error| error.to_string())?;
        loaded.install(replayed.applied().applied, &mut &self.snapshot[..]).map_err(|error| error.to_string())?;
        if let Some(difference) = replayed.dump()?.difference(&loaded.dump()?).filter(|it| !it.is_warning) {
            return Err(format!("replaying the log and loading the snapshot differ: {}", difference.description));
        }
        if replayed.ledger.hash() != loaded.ledger.hash() {
            return Err("replaying the log and loading the snapshot lead to different deadlines".to_owned());
        }
        Ok(replayed.machine)
    }
}
