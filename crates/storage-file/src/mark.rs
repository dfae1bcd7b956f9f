//! The durable mark: the last block sequence number known to be on disk, stored outside the log.
//!
//! Without the mark, a log that lost its last blocks would look like a shorter log (C18). The mark is written after
//! each log sync, but is never synced itself. It can therefore lag by whatever the OS caches, but is never ahead.

use std::sync::Arc;

use coracle_storage::{Result, StorageError, files::is_unreadable};

use crate::{
    disk::{Disk, DiskFile, ZeroFill},
    format::{Fields, SECTOR, block::is_zero},
};

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

pub(crate) const NAME: &str = "mark";
const TEMPORARY: &str = "mark.spare";
const MAGIC: [u8; 4] = *b"CoLM";
/// Number of slots. They are written in turn, so that one of them is always valid.
const SLOTS: u64 = 2;

pub(crate) struct Mark {
    file: Arc<dyn DiskFile>,
    place: String,
    /// The last durable block's sequence number.
    durable: u64,
    /// Whether the last write failed. Only the first of several failures is logged.
    is_failing: bool,
}

impl Mark {
    /// Reads the mark, and creates it if it does not exist. A damaged or unreadable mark is ignored: it is never
    /// synced, so a power cut can damage it.
    pub(crate) fn open(disk: &dyn Disk, names: &[String]) -> Result<Mark> {
        let place = disk.path_of(NAME);
        let io = |error| StorageError::io(format!("open {place}"), error);
        let bytes = SLOTS * SECTOR as u64;
        let found = if names.iter().any(|name| name == NAME) { Some(disk.open(NAME).map_err(io)?) } else { None };
        let mut slots = vec![0; bytes as usize];
        let whole = match found {
            Some(file) if file.bytes().map_err(io)? == bytes => match file.read_at(&mut slots, 0) {
                Err(error) if is_unreadable(&error) => {
                    tracing::warn!(%place, %error, "ignoring unreadable durability mark");
                    None
                }
                read => read.map(|()| Some(file)).map_err(io)?,
            },
            _ => None,
        };
        let file = match whole {
            Some(file) => file,
            None => {
                slots.fill(0);
                let file = disk.allocate(TEMPORARY, bytes, ZeroFill::Written).map_err(io)?;
                disk.rename(TEMPORARY, NAME).and_then(|()| disk.sync_names()).map_err(io)?;
                file
            }
        };
        let durable = durable_in(&slots);
        Ok(Mark { file, place, durable, is_failing: false })
    }

    /// Returns the last block sequence number known to be durable, or 0 if it is unknown.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// Records that the block `sequence` is durable.
    pub(crate) fn set_durable(&mut self, sequence: u64) {
        self.durable = sequence;
        let written = self.file.write_at(&encode(sequence), sequence % SLOTS * SECTOR as u64);
        // A missing mark does no harm; it only makes lost blocks harder to notice.
        if let Err(error) = &written
            && !self.is_failing
        {
            tracing::warn!(place = %self.place, %error, "failed to write the durability mark");
        }
        self.is_failing = written.is_err();
    }
}

/// Returns the sequence number in a mark file, or 0 if no slot is valid.
pub(crate) fn durable_in(file: &[u8]) -> u64 {
    file.as_chunks::<SECTOR>().0.iter().filter_map(|slot| decode(slot)).max().unwrap_or(0)
}

/// Returns whether each slot in a mark file is valid or was never written.
pub(crate) fn is_intact(file: &[u8]) -> bool {
    file.len() == SLOTS as usize * SECTOR && file.chunks(SECTOR).all(|slot| is_zero(slot) || decode(slot).is_some())
}

fn encode(sequence: u64) -> [u8; SECTOR] {
    let mut slot = [0; SECTOR];
    slot[4..8].copy_from_slice(&MAGIC);
    slot[8..16].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32fast::hash(&slot[4..]);
    slot[..4].copy_from_slice(&checksum.to_le_bytes());
    slot
}

fn decode(slot: &[u8]) -> Option<u64> {
    let mut fields = Fields(slot);
    let is_whole = fields.u32()? == crc32fast::hash(&slot[4..]) && fields.bytes(4)? == MAGIC;
    if is_whole { fields.u64() } else { None }
}
