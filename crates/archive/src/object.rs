//! The contents of objects, as described in `docs/internals/file-format.md`.
//!
//! Each object is an LZ4 frame, which may be encrypted. Its data includes its own name, which exposes swapped objects.

use std::{
    fmt::Display,
    io::{self, Read, Write},
};

use age::DecryptError;
use bytes::{Buf, BufMut, Bytes};
use coracle::{
    core::{self, ClusterId, EntryBatch, Index, Term},
    storage::MachineId,
};
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use serde::{Deserialize, Serialize};

use crate::{
    Archive, ArchiveError,
    catalog::Base,
    keys::AGE_MAGIC,
    name::{File, Name},
    store::{Fault, retry},
};

const MAGIC: &[u8; 8] = b"CRCLARCH";
const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";
const VERSION: u8 = 1;
/// Maximum size of an object's data. Writers stay far below it.
const DATA_BYTES_MAX: u64 = 128 << 20;
/// Maximum size of an object, whose data may not compress.
pub(crate) const STORED_BYTES_MAX: u64 = DATA_BYTES_MAX + (1 << 20);
const HEAD_BYTES_MAX: usize = 4096;
const CORRUPT: &str = "it is truncated or corrupt";

/// Records that the entries up to `index` had been written at `time`, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) time: u64,
    pub(crate) index: Index,
    /// The entries after this index are from the last two seconds. Earlier ones without a note have no known time.
    pub(crate) since: Index,
}

/// Consecutive log entries, with the notes that point into them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) notes: Vec<Note>,
    pub(crate) entries: Vec<EntryBatch>,
}

impl Segment {
    /// Returns the segment's file name, or `None` if it is empty.
    pub(crate) fn file(&self) -> Option<File> {
        let time = self.notes.iter().map(|note| note.time).max().unwrap_or(0);
        Some(File::Segment { first: self.entries.first()?.first(), last: self.entries.last()?.last(), time })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(4 + 24 * self.notes.len() + core::encoded_len(&self.entries));
        out.put_u32_le(self.notes.len() as u32);
        for note in &self.notes {
            out.put_u64_le(note.time);
            out.put_u64_le(note.index.0);
            out.put_u64_le(note.since.0);
        }
        core::encode_runs(&self.entries, &mut out);
        out
    }

    pub(crate) fn decode(mut payload: Bytes) -> Result<Segment, String> {
        let truncated = |_| "its notes are truncated".to_owned();
        let mut notes = Vec::new();
        for _ in 0..payload.try_get_u32_le().map_err(truncated)? {
            let mut number = || payload.try_get_u64_le().map_err(truncated);
            notes.push(Note { time: number()?, index: Index(number()?), since: Index(number()?) });
        }
        let entries = core::decode_runs(payload).map_err(|error| error.to_string())?;
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Err("it has no entries".to_owned());
        };
        let indexes = first.first()..=last.last();
        if !notes.is_sorted_by_key(|note| note.index) || notes.iter().any(|note| !indexes.contains(&note.index)) {
            return Err("its notes do not match its entries".to_owned());
        }
        Ok(Segment { notes, entries })
    }
}

/// Describes a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) machine: MachineId,
    pub(crate) cluster: u64,
    pub(crate) term: u64,
    /// The cluster format.
    pub(crate) format: u32,
}

impl Head {
    pub(crate) fn new(machine: MachineId, cluster: ClusterId, term: Term, format: u32) -> Head {
        Head { machine, cluster: cluster.0, term: term.0, format }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Numbers and strings always encode.
        bincode::serde::encode_to_vec(self, bincode::config::legacy()).unwrap_or_default()
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Head, String> {
        match bincode::serde::decode_from_slice(payload, bincode::config::legacy().with_limit::<HEAD_BYTES_MAX>()) {
            Ok((head, len)) if len == payload.len() => Ok(head),
            _ => Err("it does not describe a snapshot".to_owned()),
        }
    }
}

/// Returns an object's stored form before encryption.
pub(crate) fn seal(name: &impl Display, payload: &[u8]) -> io::Result<Vec<u8>> {
    let info = FrameInfo::new().block_size(BlockSize::Max256KB);
    // Growing the buffer would copy megabytes. The headers take less room than this adds.
    let mut frame = FrameEncoder::with_frame_info(info, Vec::with_capacity(payload.len() + 4096));
    for part in [MAGIC, &[VERSION][..], &checksum(payload), name.to_string().as_bytes(), b"\n", payload] {
        frame.write_all(part)?;
    }
    Ok(frame.finish()?)
}

/// Verifies an object, and returns its payload.
pub(crate) fn unseal(name: &impl Display, stored: &[u8]) -> Result<Bytes, ArchiveError> {
    let mut data = Vec::new();
    let mut frame = FrameDecoder::new(stored).take(DATA_BYTES_MAX);
    let read = frame.read_to_end(&mut data);
    if read.is_err() || !frame.get_ref().get_ref().is_empty() {
        return Err(damaged(name, CORRUPT));
    }
    let data = Bytes::from(data);
    let Some([version, rest @ ..]) = data.strip_prefix(MAGIC) else {
        return Err(damaged(name, "it is not part of an archive"));
    };
    if *version != VERSION {
        return Err(ArchiveError::Version { name: name.to_string(), found: *version });
    }
    let (expected, rest) = rest.split_first_chunk().ok_or_else(|| damaged(name, CORRUPT))?;
    let payload = rest.strip_prefix(format!("{name}\n").as_bytes());
    let payload = payload.ok_or_else(|| damaged(name, "it holds another object's content"))?;
    if checksum(payload) == *expected { Ok(data.slice_ref(payload)) } else { Err(damaged(name, CORRUPT)) }
}

/// LZ4's own checksum would not do: its decoder accepts a frame that stops between two blocks.
fn checksum(payload: &[u8]) -> [u8; 4] {
    crc32fast::hash(payload).to_le_bytes()
}

pub(crate) fn damaged(name: &impl Display, what: impl Into<String>) -> ArchiveError {
    ArchiveError::Damaged { name: name.to_string(), what: what.into() }
}

impl Archive {
    /// Stores an object, and returns its size.
    pub(crate) fn put(&self, name: &impl Display, payload: &[u8]) -> Result<u64, ArchiveError> {
        let put = |stored: Vec<u8>| self.store.put(&name.to_string(), &stored).map(|()| stored.len() as u64);
        let failed = |source| ArchiveError::Store { operation: "write to the archive".to_owned(), source };
        let encrypt = |sealed: Vec<u8>| match &self.keys {
            Some(keys) => keys.encrypt(&sealed),
            None => Ok(sealed),
        };
        seal(name, payload).and_then(encrypt).and_then(put).map_err(failed)
    }

    pub(crate) fn delete(&self, names: impl IntoIterator<Item = impl Display>) -> Result<(), ArchiveError> {
        let names = Vec::from_iter(names.into_iter().map(|name| name.to_string()));
        let failed = |source| ArchiveError::Store { operation: "delete from the archive".to_owned(), source };
        if names.is_empty() { Ok(()) } else { self.store.delete_many(&names).map_err(failed) }
    }

    pub(crate) fn get(&self, name: &impl Display) -> Result<Bytes, ArchiveError> {
        let stored = retry(self.retry_timeout, |_| false, || self.store.get(&name.to_string()));
        let stored = stored.map_err(|source| match Fault::of(&source) {
            Fault::Missing => damaged(name, "it is missing"),
            Fault::Cold => ArchiveError::Cold { name: name.to_string() },
            Fault::Temporary | Fault::Refused => ArchiveError::Store { operation: format!("read {name}"), source },
        })?;
        unseal(name, &self.decrypt(name, stored)?)
    }

    /// Returns an object's stored size, or `None` if it is missing.
    pub(crate) fn size(&self, name: &impl Display) -> Result<Option<u64>, ArchiveError> {
        match self.store.size(&name.to_string()) {
            Ok(size) => Ok(Some(size)),
            Err(error) if Fault::of(&error) == Fault::Missing => Ok(None),
            Err(source) => Err(ArchiveError::Store { operation: "read the archive".to_owned(), source }),
        }
    }

    fn decrypt(&self, name: &impl Display, stored: Vec<u8>) -> Result<Vec<u8>, ArchiveError> {
        match &self.keys {
            None if stored.starts_with(AGE_MAGIC) => Err(ArchiveError::KeyRequired),
            None => Ok(stored),
            Some(_) if stored.starts_with(LZ4_MAGIC) => Err(ArchiveError::Unencrypted { name: name.to_string() }),
            Some(keys) => keys.decrypt(&stored).map_err(|error| match error {
                DecryptError::NoMatchingKeys => ArchiveError::WrongKey { name: name.to_string() },
                _ => damaged(name, CORRUPT),
            }),
        }
    }

    pub(crate) fn read_segment(&self, name: &Name) -> Result<Segment, ArchiveError> {
        let segment = Segment::decode(self.get(name)?).map_err(|what| damaged(name, what))?;
        if segment.file() == Some(name.file) { Ok(segment) } else { Err(damaged(name, "it does not match its name")) }
    }

    pub(crate) fn read_head(&self, base: &Base) -> Result<Head, ArchiveError> {
        Head::decode(&self.get(&base.name)?).map_err(|what| damaged(&base.name, what))
    }

    /// Reads a whole snapshot without keeping it.
    pub(crate) fn check_base(&self, base: &Base) -> Result<Head, ArchiveError> {
        base.parts().try_for_each(|part| self.get(&part).map(drop))?;
        self.read_head(base)
    }
}

#[cfg(test)]
mod tests {
    use coracle::{core::Entry, storage::MachineKind};

    use super::*;

    fn name(first: u64) -> Name {
        let run = "00000000000000ab/1/0000000000000007/0000000000000007-0000000000000000-0-1";
        Name::parse(&format!("{run}/{first:016}-0000000000000009-5.log")).unwrap()
    }

    #[test]
    fn objects_keep_their_bytes() {
        let entries = vec![EntryBatch::new(Index(9), Term(2), [Entry::command("put")])];
        let segment = Segment { notes: vec![Note { time: 5, index: Index(9), since: Index(8) }], entries };
        let mut data = Vec::new();
        FrameDecoder::new(&seal(&name(9), &segment.encode()).unwrap()[..]).read_to_end(&mut data).unwrap();
        let mut payload =
            [&1u32.to_le_bytes()[..], &5u64.to_le_bytes(), &9u64.to_le_bytes(), &8u64.to_le_bytes()].concat();
        core::encode_runs(&segment.entries, &mut payload);
        let checksum = crc32fast::hash(&payload).to_le_bytes();
        assert_eq!(data, [&b"CRCLARCH\x01"[..], &checksum, name(9).to_string().as_bytes(), b"\n", &payload].concat());

        let head = Head::new(MachineId::new(MachineKind::Custom, Some("n".to_owned())), ClusterId(3), Term(2), 15);
        let machine = b"\x01\0\0\0\x01\x01\0\0\0\0\0\0\0n";
        assert_eq!(
            head.encode(),
            [&machine[..], &3u64.to_le_bytes(), &2u64.to_le_bytes(), &15u32.to_le_bytes()].concat()
        );
    }

    #[test]
    fn c40_truncated_changed_and_swapped_objects_are_rejected() {
        let stored = seal(&name(1), b"payload").unwrap();
        assert_eq!(unseal(&name(1), &stored).unwrap(), b"payload"[..]);
        assert!(unseal(&name(2), &stored).unwrap_err().to_string().contains("another object's content"));
        assert!(unseal(&name(1), &[&stored[..], &stored].concat()).is_err());
        for at in 0..stored.len() {
            // The last four bytes only mark the frame's end.
            assert!(unseal(&name(1), &stored[..at]).is_err() || at + 4 >= stored.len(), "{at} bytes");
            for bit in 0..8 {
                let mut changed = stored.clone();
                changed[at] ^= 1 << bit;
                assert!(unseal(&name(1), &changed).map_or(true, |read| read == b"payload"[..]), "byte {at}");
            }
        }
    }

    #[test]
    fn c40_object_that_is_cut_between_two_blocks_is_rejected() {
        let stored = seal(&name(1), &vec![7; 600_000]).unwrap();
        // A block's length follows the frame's header.
        let first_block = 7 + 4 + u32::from_le_bytes(stored[7..11].try_into().unwrap()) as usize;
        assert!(unseal(&name(1), &stored[..first_block]).unwrap_err().to_string().contains("truncated"));
    }
}
