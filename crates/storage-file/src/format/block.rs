//! A block is one write, made of whole sectors.
//!
//! It consists of a header, the entry data, and a second header copy. Each header sector has a frame with its own
//! checksum and the block's sequence number, so a header can be assembled from either copy, or from both. The header
//! body ends with a checksum for each data sector. Every sector is therefore known to be valid, unwritten or damaged.

use std::ops::Range;

use super::{
    Fields, SECTOR,
    record::{self, Record, RecordRef},
};

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

const MAGIC: [u8; 2] = *b"Cb";
const VERSION: u8 = 1;
/// Frame size: checksum, magic, version, copy, sequence, part, parts, sectors.
const FRAME: usize = 4 + 2 + 1 + 1 + 8 + 4 + 4 + 4;
/// Body bytes per header sector.
const PAYLOAD: usize = SECTOR - FRAME;

/// Encodes blocks, reusing its buffers.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    body: Vec<u8>,
    block: Vec<u8>,
    data_len: usize,
    parts: usize,
}

/// Capacity above which a buffer is freed instead of reused.
const KEPT_MAX: usize = 4 * 1024 * 1024;

impl Encoder {
    /// Encodes a block's records and computes its layout. Returns the block size in bytes.
    pub(crate) fn begin<'a>(&mut self, records: impl Iterator<Item = RecordRef<'a>> + Clone) -> u64 {
        self.body.clear();
        record::encode(records.clone(), &mut self.body);
        self.lay_out(records.map(|record| record.data_len()).sum());
        self.block_bytes()
    }

    /// Returns the size of the block that [`Encoder::begin`] laid out.
    pub(crate) fn block_bytes(&self) -> u64 {
        (self.sectors() * SECTOR) as u64
    }

    /// Computes the number of sectors for the header and for `data_len` bytes of data. The body must hold the records
    /// already.
    fn lay_out(&mut self, data_len: usize) {
        self.data_len = data_len;
        let body = self.body.len() + 4 * self.data_sectors();
        self.parts = body.div_ceil(PAYLOAD);
    }

    fn data_sectors(&self) -> usize {
        self.data_len.div_ceil(SECTOR)
    }

    fn sectors(&self) -> usize {
        2 * self.parts + self.data_sectors()
    }

    /// Returns the entry data's offset within the block.
    pub(crate) fn data_offset(&self) -> u64 {
        (self.parts * SECTOR) as u64
    }

    /// Encodes the complete block, followed by `zeros` zero bytes. The changes must be those that were passed to
    /// [`Encoder::begin`].
    pub(crate) fn finish<'a>(
        &mut self,
        salt: u64,
        sequence: u64,
        records: impl Iterator<Item = RecordRef<'a>>,
        zeros: usize,
    ) -> &[u8] {
        self.block.clear();
        self.block.resize(self.parts * SECTOR, 0);
        for record in records {
            record.runs().for_each(|run| record::encode_entries(record.group, run, &mut self.block));
        }
        self.seal(salt, sequence);
        self.block.resize(self.block.len() + zeros, 0);
        &self.block
    }

    /// Adds the checksums and both headers to the data that is already in the block.
    fn seal(&mut self, salt: u64, sequence: u64) -> &[u8] {
        let copy = (self.parts + self.data_sectors()) * SECTOR;
        debug_assert_eq!(self.block.len(), self.parts * SECTOR + self.data_len);
        self.block.resize(copy, 0);
        for (number, sector) in self.block[self.parts * SECTOR..].as_chunks::<SECTOR>().0.iter().enumerate() {
            self.body.extend_from_slice(&data_checksum(salt, sequence, number, sector).to_le_bytes());
        }
        let sectors = self.sectors();
        self.block.resize(sectors * SECTOR, 0);
        for (is_copy, at) in [(false, 0), (true, copy)] {
            for (part, payload) in self.body.chunks(PAYLOAD).enumerate() {
                let at = at + part * SECTOR;
                let frame =
                    Frame { is_copy, sequence, part: part as u32, parts: self.parts as u32, sectors: sectors as u32 };
                frame.write(salt, payload, &mut self.block[at..at + SECTOR]);
            }
        }
        &self.block
    }

    /// Frees the buffers after an unusually large block.
    pub(crate) fn trim(&mut self) {
        if self.block.capacity() > KEPT_MAX {
            self.block = Vec::new();
        }
        if self.body.capacity() > KEPT_MAX {
            self.body = Vec::new();
        }
    }
}

fn data_checksum(salt: u64, sequence: u64, number: usize, sector: &[u8]) -> u32 {
    let mut head = [0; 24];
    head[..8].copy_from_slice(&salt.to_le_bytes());
    head[8..16].copy_from_slice(&sequence.to_le_bytes());
    head[16..].copy_from_slice(&(number as u64).to_le_bytes());
    coracle_storage::internal::crc32(&head, sector)
}

/// A header sector's position within its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    /// Whether the sector belongs to the second header copy.
    is_copy: bool,
    sequence: u64,
    /// Sector index within the header.
    part: u32,
    /// Number of sectors in the header.
    parts: u32,
    /// Number of sectors in the block.
    sectors: u32,
}

impl Frame {
    fn write(&self, salt: u64, payload: &[u8], sector: &mut [u8]) {
        sector[4..6].copy_from_slice(&MAGIC);
        sector[6] = VERSION;
        sector[7] = u8::from(self.is_copy);
        sector[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        sector[16..20].copy_from_slice(&self.part.to_le_bytes());
        sector[20..24].copy_from_slice(&self.parts.to_le_bytes());
        sector[24..FRAME].copy_from_slice(&self.sectors.to_le_bytes());
        sector[FRAME..FRAME + payload.len()].copy_from_slice(payload);
        let checksum = frame_checksum(salt, sector);
        sector[..4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Decodes a header sector's frame. Returns `None` if the sector is not a valid header sector.
    fn read(salt: u64, sector: &[u8]) -> Option<Frame> {
        if sector.get(4..6)? != MAGIC {
            return None;
        }
        let mut fields = Fields(sector);
        let checksum = fields.u32()?;
        let (_, version, copy) = (fields.bytes(2)?, fields.u8()?, fields.u8()?);
        let sequence = fields.u64()?;
        let part = fields.u32()?;
        let parts = fields.u32()?;
        let sectors = fields.u32()?;
        let is_sound = version == VERSION && copy < 2 && part < parts && parts <= sectors / 2;
        (is_sound && checksum == frame_checksum(salt, sector)).then_some(Frame {
            is_copy: copy == 1,
            sequence,
            part,
            parts,
            sectors,
        })
    }

    /// Returns this sector's index within the block.
    fn sectors_before(&self) -> usize {
        let header = if self.is_copy { self.sectors - self.parts } else { 0 };
        (header + self.part) as usize
    }
}

fn frame_checksum(salt: u64, sector: &[u8]) -> u32 {
    coracle_storage::internal::crc32(&salt.to_le_bytes(), &sector[4..])
}

/// A block that was found in a segment, and the state of its sectors.
#[derive(Debug)]
pub(crate) struct FoundBlock {
    /// Block size in bytes.
    pub(crate) bytes: usize,
    /// The block's records, or `None` if the header cannot be decoded from its two copies.
    pub(crate) records: Option<Vec<Record>>,
    /// The entry data's byte range in the segment.
    pub(crate) data: Range<usize>,
    /// Segment ranges whose data sectors do not match their checksums.
    pub(crate) invalid: Vec<Range<usize>>,
    /// Number of sectors that are zero but should not be.
    pub(crate) unwritten: usize,
    /// Number of sectors that are neither valid nor zero.
    pub(crate) damaged: usize,
}

impl FoundBlock {
    /// Returns whether all sectors are valid.
    pub(crate) fn is_whole(&self) -> bool {
        self.unwritten == 0 && self.damaged == 0
    }

    /// Returns whether the write was torn: some sectors are zero, and all others are valid.
    pub(crate) fn is_torn(&self) -> bool {
        self.unwritten > 0 && self.damaged == 0
    }

    fn count_sector(&mut self, is_valid: bool, sector: &[u8]) {
        match (is_valid, is_zero(sector)) {
            (true, _) => {}
            (false, true) => self.unwritten += 1,
            (false, false) => self.damaged += 1,
        }
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    let (chunks, rest) = bytes.as_chunks::<16>();
    chunks.iter().all(|chunk| *chunk == [0; 16]) && rest.iter().all(|byte| *byte == 0)
}

/// Finds block `sequence` at `position`, using any valid header sector.
pub(crate) fn find(segment: &[u8], position: usize, salt: u64, sequence: u64) -> Option<FoundBlock> {
    let of_block = |at: usize| {
        let frame = Frame::read(salt, segment.get(at..at + SECTOR)?)?;
        let is_here = frame.sequence == sequence && position + frame.sectors_before() * SECTOR == at;
        (is_here && position + frame.sectors as usize * SECTOR <= segment.len()).then_some(frame)
    };
    let frame = (position..segment.len()).step_by(SECTOR).find_map(of_block)?;
    Some(check_sectors(segment, position, salt, frame))
}

/// Returns whether a header sector from a block later than `sequence` lies at or after `position`.
pub(crate) fn has_later(segment: &[u8], position: usize, salt: u64, sequence: u64) -> bool {
    let (sectors, _) = segment[position..].as_chunks::<SECTOR>();
    sectors.iter().filter_map(|sector| Frame::read(salt, sector)).any(|frame| frame.sequence > sequence)
}

/// Checks every sector in the block at `position`. `frame` comes from one of its header sectors.
fn check_sectors(segment: &[u8], position: usize, salt: u64, frame: Frame) -> FoundBlock {
    let parts = frame.parts as usize;
    let sectors = frame.sectors as usize;
    let sector = |number: usize| &segment[position + number * SECTOR..position + (number + 1) * SECTOR];
    let data = position + parts * SECTOR..position + (sectors - parts) * SECTOR;
    let bytes = sectors * SECTOR;
    let mut found = FoundBlock { bytes, records: None, data, invalid: Vec::new(), unwritten: 0, damaged: 0 };
    let mut body = Vec::with_capacity(parts * PAYLOAD);
    for part in 0..parts {
        let copies = [(false, part), (true, sectors - parts + part)].map(|(is_copy, number)| {
            let sector = sector(number);
            let is_valid = Frame::read(salt, sector) == Some(Frame { is_copy, part: part as u32, ..frame });
            found.count_sector(is_valid, sector);
            is_valid.then_some(sector)
        });
        if let Some(sector) = copies.into_iter().flatten().next() {
            body.extend_from_slice(&sector[FRAME..]);
        }
    }
    if body.len() == parts * PAYLOAD {
        check_data(segment, salt, frame.sequence, &body, &mut found);
    }
    found
}

/// Decodes the records in a complete body, and verifies the data against its checksums.
fn check_data(segment: &[u8], salt: u64, sequence: u64, body: &[u8], found: &mut FoundBlock) {
    let mut fields = Fields(body);
    let Some(records) = record::decode(&mut fields) else { return };
    if records.iter().map(Record::data_len).sum::<usize>().div_ceil(SECTOR) * SECTOR != found.data.len() {
        return;
    }
    for (number, at) in found.data.clone().step_by(SECTOR).enumerate() {
        let sector = &segment[at..at + SECTOR];
        let Some(checksum) = fields.u32() else { return };
        let is_valid = checksum == data_checksum(salt, sequence, number, sector);
        found.count_sector(is_valid, sector);
        if !is_valid {
            found.invalid.push(at..at + SECTOR);
        }
    }
    found.records = Some(records);
}
