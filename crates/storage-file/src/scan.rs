//! Reads and checks the whole log when it is opened (C3).

use std::{
    collections::{HashMap, VecDeque},
    io,
    ops::Range,
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{Result, StorageError, files::is_full};

use crate::{
    disk::{Disk, DiskFile, read_with_gaps},
    format::{
        SECTOR,
        block::{self, FoundBlock},
        record::{self, Record},
        segment::{BLOCKS, SegmentHeader},
    },
    group::GroupLog,
    segment::Segment,
};

/// Maximum number of damaged entries in a log. With more, opening fails.
const DAMAGED_MAX: usize = 1 << 16;

/// The log as it was found on disk.
pub(crate) struct ScannedLog {
    pub(crate) groups: HashMap<GroupId, GroupLog>,
    /// Segments, the oldest first. Never empty.
    pub(crate) segments: VecDeque<Arc<Segment>>,
    /// The next block's offset in the last segment.
    pub(crate) position: u64,
    /// The next block's sequence number.
    pub(crate) sequence: u64,
}

/// Reads all segments, makes their content durable, and erases a torn last block. Blocks up to and including `durable`
/// are known to be durable. Returns `None` if there are no segments.
pub(crate) fn scan(disk: &dyn Disk, names: &[String], durable: u64) -> Result<Option<ScannedLog>> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| Segment::number(name)).collect();
    numbers.sort_unstable();
    let (Some(first), Some(last)) = (numbers.first(), numbers.last()) else { return Ok(None) };
    if let Some(missing) = (*first..=*last).zip(&numbers).find(|(expected, found)| expected != *found) {
        return Err(StorageError::damaged(disk.path_of(&Segment::name(missing.0)), "the segment is missing"));
    }
    let scanned = ScannedLog { groups: HashMap::new(), segments: VecDeque::new(), position: 0, sequence: 0 };
    let mut scan = Scanner { disk, durable, scanned, buffer: Vec::new(), unreadable: Vec::new(), unconfirmed: 0 };
    for number in &numbers {
        scan.segment(*number, number == last)?;
    }
    scan.finish().map(Some)
}

struct Scanner<'a> {
    disk: &'a dyn Disk,
    durable: u64,
    scanned: ScannedLog,
    /// The current segment's content.
    buffer: Vec<u8>,
    /// Ranges of `buffer` that the device cannot read. They are damaged, and never count as unwritten.
    unreadable: Vec<Range<usize>>,
    /// Offset in `buffer` where the blocks begin that the mark does not confirm as durable.
    unconfirmed: usize,
}

impl Scanner<'_> {
    fn segment(&mut self, number: u64, is_last: bool) -> Result<()> {
        let place = self.disk.path_of(&Segment::name(number));
        let (header, file) = self.read(number, &place)?;
        let is_first = self.scanned.segments.is_empty();
        if !is_first && header.first_sequence != self.scanned.sequence {
            let found = header.first_sequence;
            let expected = self.scanned.sequence;
            return vote_lost(&place, format!("the segment begins with block {found}, expected block {expected}"));
        }
        self.scanned.sequence = header.first_sequence;
        let segment = Arc::new(Segment::new(header, file));
        self.scanned.segments.push_back(segment.clone());
        let buffer = std::mem::take(&mut self.buffer);
        let read =
            SegmentReader { scan: self, segment: &segment, bytes: &buffer, place: &place, is_first, is_last }.read();
        self.buffer = buffer;
        self.scanned.position = read? as u64;
        Ok(())
    }

    /// Reads a segment into the buffer, and checks its header against the file's name and size.
    fn read(&mut self, number: u64, place: &str) -> Result<(SegmentHeader, Arc<dyn DiskFile>)> {
        let io = |error| StorageError::io(format!("read {place}"), error);
        let file = self.disk.open(&Segment::name(number)).map_err(io)?;
        let len = file.bytes().map_err(io)? as usize;
        if len != self.buffer.len() {
            // In a debug build, `resize` would write each zero separately.
            self.buffer = vec![0; len];
        }
        self.unreadable = read_with_gaps(&*file, &mut self.buffer, 0).map_err(io)?;
        if !self.unreadable.is_empty() {
            let bytes: usize = self.unreadable.iter().map(Range::len).sum();
            tracing::warn!(place, bytes, "part of the log is unreadable");
        }
        let header = match SegmentHeader::decode(&self.buffer) {
            Err(_) if self.unreadable.iter().any(|part| part.start == 0) => {
                return vote_lost(place, "the segment header is unreadable".to_owned());
            }
            header => header.map_err(|what| StorageError::damaged(place, what))?,
        };
        if header.number != number {
            return damaged(place, format!("the header belongs to segment {}, expected {number}", header.number));
        }
        if header.bytes != self.buffer.len() as u64 {
            return damaged(
                place,
                format!("the segment is {} bytes long, expected {}", self.buffer.len(), header.bytes),
            );
        }
        Ok((header, file))
    }

    fn finish(self) -> Result<ScannedLog> {
        let Scanner { disk, durable, mut scanned, buffer, unreadable, unconfirmed } = self;
        let place =
            scanned.segments.back().map_or_else(String::new, |last| disk.path_of(&Segment::name(last.header.number)));
        if durable >= scanned.sequence {
            return vote_lost(
                &place,
                format!("the log ends before block {}, but block {durable} was durable", scanned.sequence),
            );
        }
        if let Some(last) = scanned.segments.back() {
            // Rewrite the blocks. After a failed sync, the page cache may hold data that is not on the disk, and
            // another sync would not write it (H35).
            for part in readable(unconfirmed..scanned.position as usize, &unreadable) {
                let written = last.file.write_at(&buffer[part.clone()], part.start as u64);
                written.map_err(|error| write_error(disk, &place, part.len() as u64, error))?;
            }
            last.file.sync().map_err(|error| StorageError::io(format!("sync {place}"), error))?;
        }
        for (id, group) in &mut scanned.groups {
            group.mark_gaps(DAMAGED_MAX).map_err(|what| {
                StorageError::damaged(format!("the log of group {id} in {}", disk.path_of("")), what)
            })?;
        }
        Ok(scanned)
    }
}

/// Reads the blocks of one segment.
struct SegmentReader<'a, 'b> {
    scan: &'a mut Scanner<'b>,
    segment: &'a Arc<Segment>,
    bytes: &'a [u8],
    place: &'a str,
    is_first: bool,
    is_last: bool,
}

impl SegmentReader<'_, '_> {
    /// Applies all blocks, and returns the next block's offset.
    fn read(&mut self) -> Result<usize> {
        let salt = self.segment.header.salt;
        let mut position = BLOCKS;
        self.scan.unconfirmed = BLOCKS;
        loop {
            let sequence = self.scan.scanned.sequence;
            let Some(found) = block::find(self.bytes, position, salt, sequence) else { break };
            if !found.is_whole() && !self.may_be_durable(&found, position)? {
                break;
            }
            self.apply_block(&found, position == BLOCKS)?;
            position += found.bytes;
            self.scan.scanned.sequence += 1;
            if sequence <= self.scan.durable {
                self.scan.unconfirmed = position;
            }
        }
        let sequence = self.scan.scanned.sequence;
        if block::has_later(self.bytes, position, salt, sequence) {
            return vote_lost(self.place, format!("block {sequence} at {position} is damaged or missing"));
        }
        if self.is_last {
            // A durable block has a valid first sector. So no block begins at `position` if it reads as zeros, but one
            // may if it cannot be read.
            if self.scan.unreadable.iter().any(|part| part.contains(&position)) {
                return vote_lost(
                    self.place,
                    format!("unreadable data at {position}, where block {sequence} may begin"),
                );
            }
            self.zero_remains(position)?;
        }
        Ok(position)
    }

    /// Decides whether to keep a block with invalid sectors. If it may have been durable, it is kept and its entries
    /// are damaged. Otherwise it is a torn write.
    fn may_be_durable(&self, found: &FoundBlock, position: usize) -> Result<bool> {
        let sequence = self.scan.scanned.sequence;
        let is_last = self.is_last && !block::has_later(self.bytes, position, self.segment.header.salt, sequence);
        if is_last && found.is_torn() && self.scan.durable < sequence {
            tracing::info!(place = self.place, sequence, "discarded a partially written block at the end of the log");
            return Ok(false);
        }
        let FoundBlock { unwritten, damaged, .. } = found;
        tracing::warn!(place = self.place, sequence, damaged, unwritten, "found damaged sectors in a log block");
        Ok(true)
    }

    /// Applies a block's records to the logs.
    fn apply_block(&mut self, found: &FoundBlock, is_outline: bool) -> Result<()> {
        let sequence = self.scan.scanned.sequence;
        let Some(records) = &found.records else {
            return vote_lost(self.place, format!("both headers of block {sequence} are damaged"));
        };
        if records.iter().any(|record| record.outline.is_some() != is_outline) {
            return damaged(self.place, format!("outlines are missing or misplaced in block {sequence}"));
        }
        if let Some(group) = records.iter().find(|record| !record.has_valid_outline()).map(|record| record.group) {
            return damaged(self.place, format!("block {sequence} has an invalid outline for group {group}"));
        }
        if is_outline {
            // The outlines in later segments repeat what the blocks before them contain.
            if self.is_first {
                self.scan.scanned.groups = records.iter().map(|it| (it.group, GroupLog::begin(it.clone()))).collect();
            }
            return Ok(());
        }
        let mut offset = found.data.start;
        for record in records {
            self.apply_record(record, offset, &found.invalid)?;
            offset += record.data_len();
        }
        Ok(())
    }

    fn apply_record(&mut self, record: &Record, offset: usize, invalid: &[Range<usize>]) -> Result<()> {
        if record.deletes {
            self.scan.scanned.groups.remove(&record.group);
            return Ok(());
        }
        let group = self.scan.scanned.groups.entry(record.group).or_default();
        let appended = record.runs.iter().filter(|run| !run.replaces);
        let spans = appended.map(|run| (run.first, run.last(), run.term));
        group.shape.replay(record.truncate_from, spans, record.base.as_ref()).map_err(|error| {
            let group = record.group;
            let sequence = self.scan.scanned.sequence;
            StorageError::damaged(self.place, format!("block {sequence}, group {group}: {error}"))
        })?;
        group.replay(record, self.segment, offset as u64);
        if !invalid.is_empty() {
            mark_damaged(group, record, self.bytes, offset, invalid);
        }
        Ok(())
    }

    /// Durably zeros a torn block's remains, so that they cannot be mistaken for sectors in a later block. This also
    /// makes unreadable sectors there readable again.
    fn zero_remains(&self, position: usize) -> Result<()> {
        let is_left = |at: &usize| !block::is_zero(&self.bytes[*at..*at + SECTOR]);
        let mut sectors = (position..self.bytes.len()).step_by(SECTOR).filter(is_left);
        let Some(first) = sectors.next() else { return Ok(()) };
        let last = sectors.next_back().unwrap_or(first);
        let zeros = vec![0; last + SECTOR - first];
        let file = &self.segment.file;
        let written = file.write_at(&zeros, first as u64);
        written.map_err(|error| write_error(self.scan.disk, self.place, zeros.len() as u64, error))?;
        file.sync().map_err(|error| StorageError::io(format!("sync {}", self.place), error))
    }
}

/// Marks entries as damaged if they lie in invalid sectors and do not match their checksums.
fn mark_damaged(group: &mut GroupLog, record: &Record, bytes: &[u8], mut offset: usize, invalid: &[Range<usize>]) {
    for run in &record.runs {
        for (at, entry) in run.entries.iter().enumerate() {
            let index = run.first.plus(at as u64);
            let range = offset..offset + entry.size();
            offset = range.end;
            let is_hit = invalid.iter().any(|sector| sector.start < range.end && range.start < sector.end);
            let is_whole = || record::check_entry(record.group, index, run.term, &bytes[range]).is_some();
            if is_hit && index > group.shape.base() && index <= group.shape.last_index() && !is_whole() {
                group.damaged.insert(index);
            }
        }
    }
}

/// Returns the readable subranges of `range`.
fn readable(range: Range<usize>, unreadable: &[Range<usize>]) -> Vec<Range<usize>> {
    let mut begin = range.start;
    let mut parts = Vec::new();
    for gap in unreadable.iter().filter(|gap| gap.start < range.end && range.start < gap.end) {
        parts.push(begin..gap.start.max(begin));
        begin = gap.end.min(range.end);
    }
    parts.push(begin..range.end);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Converts a write error. A write to a full disk can be retried; any other error stops the log.
pub(crate) fn write_error(disk: &dyn Disk, place: &str, needed: u64, error: io::Error) -> StorageError {
    if is_full(&error) {
        return StorageError::Full { place: disk.path_of(""), needed };
    }
    StorageError::io(format!("write {place}"), error)
}

/// Returns an error for damage that may include the vote. The node must not continue, because it could vote twice in a
/// term.
fn vote_lost<T>(place: &str, what: String) -> Result<T> {
    let way_back = "the node may have lost its vote: remove it with `coracle leave`, then rejoin it as a new node";
    damaged(place, format!("{what}; {way_back}"))
}

fn damaged<T>(place: &str, what: String) -> Result<T> {
    Err(StorageError::damaged(place, what))
}
