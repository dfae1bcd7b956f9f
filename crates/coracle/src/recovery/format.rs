//! The file format for backups of any state machine.
//!
//! A backup is `magic "CRCLBKUP", version u8`, followed by frames of `length u32, payload, checksum u32`, with
//! little-endian integers. Each checksum (CRC-32, IEEE) covers the lengths and payloads of all frames so far, so it
//! also detects missing and reordered frames.
//!
//! The first frame holds the [`Header`]. The state machine's snapshot follows in frames, and an empty frame ends the
//! backup. A key-value snapshot has its own checksums, so it follows the header as it is. Without a name to record, it
//! needs no header either, and is the same as the output of `coracle backup`.
//!
//! Version 2 holds a typed state machine and the key-value store beside it, whose snapshot follows the empty frame.
//!
//! A state that was replayed from an archive is preceded by `magic "CRCLFROM"` and one frame with its [`Lineage`].

use std::io::{self, BufReader, Cursor, Read};

use bytes::{BufMut, Bytes};
use coracle_core::{ClusterId, Index, Term};
use coracle_level::machine::{self, BackupKey, BackupSummary, LevelMachine};
use coracle_replica::Wire;
use coracle_storage::{MachineId, MachineKind, StorageError};
use serde::{Deserialize, Serialize};

use super::{PIECE_BYTES, RecoveryError, START_REVISION_MAX};
use crate::archive::Lineage;

const MAGIC: [u8; 8] = *b"CRCLBKUP";
const LINEAGE_MAGIC: [u8; 8] = *b"CRCLFROM";
const VERSION: u8 = 1;
const VERSION_WITH_STORE: u8 = 2;

/// Returns whether `head` starts a backup with a header.
pub(super) fn is_library_backup(head: &[u8]) -> bool {
    head.starts_with(&MAGIC) || head.starts_with(&LINEAGE_MAGIC)
}

impl Wire for Lineage {}

/// Returns the bytes that precede a backup from an archive.
pub(super) fn encode_lineage(lineage: Lineage) -> Bytes {
    [&LINEAGE_MAGIC[..], &Encoder::default().frame(&lineage.encode())].concat().into()
}

/// A verified backup's contents.
#[derive(Debug)]
#[non_exhaustive]
pub struct BackupContents {
    /// The state machine that wrote the backup.
    pub machine: MachineId,
    /// The last log index that the backup includes.
    pub index: Index,
    /// The cluster format required to restore the backup.
    pub format: u32,
    /// `None` for a custom state machine, whose snapshot is opaque.
    pub key_values: Option<BackupSummary>,
    /// The key-value store beside a typed state machine, if there is one.
    pub store: Option<BackupSummary>,
}

/// Reads and verifies a whole backup of any state machine. For the key-value store, calls `visit` for each key.
///
/// # Errors
/// Fails if the backup is invalid or unreadable, or if `visit` fails.
pub fn read_backup(
    backup: impl Read,
    visit: impl FnMut(BackupKey) -> Result<(), StorageError>,
) -> Result<BackupContents, RecoveryError> {
    let (mut decoder, header) = Decoder::open(BufReader::with_capacity(PIECE_BYTES, backup))?;
    let Header { machine, origin } = header.unwrap_or_default();
    if let Some(Origin { index, format, .. }) = origin {
        while decoder.next_piece()?.is_some() {}
        let store = decoder.has_store.then(|| machine::read_backup(&mut decoder.rest, visit));
        let store = store.transpose().map_err(snapshot_error)?;
        return Ok(BackupContents { machine, index, format, key_values: None, store });
    }
    let summary = machine::read_backup(&mut decoder.rest, visit).map_err(snapshot_error)?;
    let index = Index(summary.revision.0);
    Ok(BackupContents { machine, index, format: summary.format, key_values: Some(summary), store: None })
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) machine: MachineId,
    /// `None` for the built-in key-value store, whose snapshots describe themselves.
    pub(super) origin: Option<Origin>,
}

impl Wire for Header {}

/// The header that a plain key-value snapshot implies.
impl Default for Header {
    fn default() -> Header {
        Header { machine: MachineId::new(MachineKind::KeyValue, None), origin: None }
    }
}

/// The log position at which a snapshot was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) cluster: ClusterId,
    pub(super) index: Index,
    pub(super) term: Term,
    /// Cluster format.
    pub(super) format: u32,
}

#[derive(Default)]
pub(super) struct Encoder(crc32fast::Hasher);

impl Encoder {
    /// Encodes the backup's header.
    pub(super) fn header(&mut self, header: &Header) -> Bytes {
        [&MAGIC[..], &[VERSION], &self.frame(&header.encode())].concat().into()
    }

    /// Encodes the header for a backup that ends with the key-value store beside its state machine.
    pub(super) fn header_with_store(&mut self, header: &Header) -> Bytes {
        [&MAGIC[..], &[VERSION_WITH_STORE], &self.frame(&header.encode())].concat().into()
    }

    /// Returns the next frame. `payload` has at most [`PIECE_BYTES`], and is empty at the end.
    pub(super) fn frame(&mut self, payload: &[u8]) -> Bytes {
        let mut frame = Vec::with_capacity(payload.len() + 8);
        frame.put_u32_le(payload.len() as u32);
        frame.put_slice(payload);
        self.0.update(&frame);
        frame.put_u32_le(self.0.clone().finalize());
        frame.into()
    }
}

/// Reads a backup in either format.
pub(super) struct Decoder<R> {
    /// The unread bytes, including those that were read only to detect the format.
    pub(super) rest: io::Chain<Cursor<Vec<u8>>, R>,
    /// Whether a key-value snapshot follows the frames.
    pub(super) has_store: bool,
    pub(super) lineage: Option<Lineage>,
    checksum: crc32fast::Hasher,
}

impl<R: Read> Decoder<R> {
    /// Reads the header. A plain key-value snapshot has none, and is left unread.
    pub(super) fn open(from: R) -> Result<(Decoder<R>, Option<Header>), RecoveryError> {
        let rest = Cursor::default().chain(from);
        let mut decoder = Decoder { rest, has_store: false, lineage: None, checksum: crc32fast::Hasher::new() };
        let mut head = decoder.magic()?;
        if head == LINEAGE_MAGIC {
            let lineage = Lineage::decode(&decoder.frame()?).map_err(|_| invalid("its origin cannot be decoded"))?;
            decoder.lineage = Some(lineage);
            decoder.checksum.reset();
            head = decoder.magic()?;
        }
        if LevelMachine::is_snapshot(&head) {
            decoder.rest = Cursor::new(head).chain(decoder.rest.into_inner().1);
            return Ok((decoder, None));
        }
        if head != MAGIC {
            return Err(invalid(if head.is_empty() { "it is empty" } else { "it is not a Coracle backup" }));
        }
        let [version] = decoder.take()?;
        decoder.has_store = version == VERSION_WITH_STORE;
        if version != VERSION && !decoder.has_store {
            return Err(invalid(format!("unsupported version {version}, expected {VERSION} or {VERSION_WITH_STORE}")));
        }
        let unreadable = |_| invalid("its header cannot be decoded; a newer version may have written it");
        let header = Header::decode(&decoder.frame()?).map_err(unreadable)?;
        if decoder.has_store && (header.origin.is_none() || !header.machine.kind.is_typed()) {
            return Err(invalid(format!("version {VERSION_WITH_STORE} requires a typed state machine")));
        }
        if let Some(Origin { index, term, .. }) = header.origin
            && ![index.0, term.0].iter().all(|number| (1..=START_REVISION_MAX).contains(number))
        {
            return Err(invalid(format!("index {index} or term {term} is out of range")));
        }
        Ok((decoder, Some(header)))
    }

    /// Returns the next snapshot chunk, or `None` once all frames have been verified.
    pub(super) fn next_piece(&mut self) -> Result<Option<Vec<u8>>, RecoveryError> {
        let piece = self.frame()?;
        if !piece.is_empty() {
            return Ok(Some(piece));
        }
        if self.has_store {
            return Ok(None);
        }
        match self.rest.by_ref().take(1).read_to_end(&mut Vec::new()).map_err(read_error)? {
            0 => Ok(None),
            _ => Err(invalid("unexpected data follows its end")),
        }
    }

    fn magic(&mut self) -> Result<Vec<u8>, RecoveryError> {
        let mut magic = Vec::new();
        self.rest.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic).map_err(read_error)?;
        Ok(magic)
    }

    fn frame(&mut self) -> Result<Vec<u8>, RecoveryError> {
        let length = self.take()?;
        let len = u32::from_le_bytes(length) as usize;
        if len > PIECE_BYTES {
            return Err(invalid(format!("frame too large: {len} bytes, maximum {PIECE_BYTES}")));
        }
        let mut payload = vec![0; len];
        self.rest.read_exact(&mut payload).map_err(read_error)?;
        self.checksum.update(&length);
        self.checksum.update(&payload);
        if u32::from_le_bytes(self.take()?) != self.checksum.clone().finalize() {
            return Err(invalid("checksum mismatch"));
        }
        Ok(payload)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], RecoveryError> {
        let mut bytes = [0; N];
        self.rest.read_exact(&mut bytes).map_err(read_error)?;
        Ok(bytes)
    }
}

fn invalid(reason: impl Into<String>) -> RecoveryError {
    RecoveryError::InvalidBackup { reason: reason.into() }
}

/// Reports a corrupt key-value snapshot as an invalid backup.
pub(super) fn snapshot_error(error: StorageError) -> RecoveryError {
    match error {
        StorageError::Damaged { what, .. } => invalid(what),
        error => error.into(),
    }
}

fn read_error(error: io::Error) -> RecoveryError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it is truncated"),
        _ => StorageError::io("read the backup", error).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hash, Hasher};

    use super::*;

    fn header() -> Header {
        let origin = Origin { cluster: ClusterId(9), index: Index(7), term: Term(2), format: 5 };
        Header { machine: MachineId::new(MachineKind::Custom, Some("n".to_owned())), origin: Some(origin) }
    }

    fn parts() -> [Bytes; 4] {
        let mut encoder = Encoder::default();
        [encoder.header(&header()), encoder.frame(b"one"), encoder.frame(b"two"), encoder.frame(b"")]
    }

    fn decode(bytes: &[u8]) -> Option<(Header, Vec<u8>)> {
        let (mut decoder, header) = Decoder::open(bytes).ok()?;
        let header = header?;
        let mut snapshot = Vec::new();
        while let Some(piece) = decoder.next_piece().ok()? {
            snapshot.extend(piece);
        }
        Some((header, snapshot))
    }

    #[test]
    fn backup_keeps_its_bytes() {
        let bytes = parts().concat();
        assert_eq!(decode(&bytes), Some((header(), b"onetwo".to_vec())));
        let header = [
            &[1, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, b'n', 1][..],
            &9u64.to_le_bytes(),
            &7u64.to_le_bytes(),
            &2u64.to_le_bytes(),
            &5u32.to_le_bytes(),
        ];
        assert_eq!((&bytes[..13], &bytes[14..57]), (&b"CRCLBKUP\x01\x2c\0\0\0"[..], &header.concat()[..]));
        assert_eq!(bytes[61..68], *b"\x03\0\0\0one");
    }

    #[test]
    fn every_truncation_and_changed_byte_is_detected() {
        let bytes = parts().concat();
        for at in 0..bytes.len() {
            assert_eq!(decode(&bytes[..at]), None, "{at} bytes");
            for flipped in 1..=u8::MAX {
                let mut changed = bytes.clone();
                changed[at] ^= flipped;
                assert_eq!(decode(&changed), None, "byte {at}");
            }
        }
    }

    #[test]
    fn missing_reordered_and_trailing_frames_are_detected() {
        let parts = parts();
        for order in [&[0, 1, 3][..], &[0, 2, 1, 3], &[0, 1, 1, 2, 3], &[0, 1, 2, 3, 3]] {
            let bytes: Vec<u8> = order.iter().flat_map(|at| parts[*at].clone()).collect();
            assert_eq!(decode(&bytes), None, "{order:?}");
        }
    }

    /// The checksum is valid, so that the fuzzed bytes reach the header's decoder.
    #[test]
    fn fuzzed_headers_are_rejected_or_in_range() {
        let mut hasher = DefaultHasher::new();
        let mut random = |below: usize| {
            below.hash(&mut hasher);
            hasher.finish() as usize % below
        };
        for _ in 0..20_000 {
            let mut payload = header().encode().to_vec();
            for _ in 0..=random(6) {
                let at = random(payload.len());
                let byte = [0, 1, 0xff, random(256) as u8][random(4)];
                match random(8) {
                    0 => payload.insert(at, byte),
                    1 => drop(payload.remove(at)),
                    _ => payload[at] = byte,
                }
            }
            let bytes = [&MAGIC[..], &[VERSION], &Encoder::default().frame(&payload)].concat();
            match Decoder::open(&bytes[..]) {
                Ok((_, header)) => assert!(header.unwrap().origin.is_none_or(|it| (1..1 << 53).contains(&it.index.0))),
                Err(error) => assert!(matches!(error, RecoveryError::InvalidBackup { .. }), "{error}"),
            }
        }
    }
}
