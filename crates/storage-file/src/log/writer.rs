//! Writes blocks to the newest segment, and removes old segments.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use coracle_core::{GroupId, Index};
use coracle_storage::{LogEnd, Result, StorageError};
use parking_lot::MutexGuard;

use super::{FileLog, Groups, LogOptions, PlannedWrite};
use crate::{
    allocator::SegmentAllocator,
    disk::{Disk, PAGE_BYTES, ZeroFill},
    format::{
        SECTOR,
        block::Encoder,
        record::{Outline, RecordRef},
        segment::{BLOCKS, SegmentHeader},
    },
    group::GroupLog,
    internal::probes,
    mark::Mark,
    scan::{ScannedLog, write_error},
    segment::Segment,
};

/// A write stops relocating entries from the oldest segment once it has moved this much.
const RELOCATED_BYTES: usize = 64 * 1024;
/// A large write relocates up to its own size divided by this number, so that relocation keeps up with it.
const RELOCATED_DIVISOR: usize = 8;
/// Approximate record size for a relocated extent, counting both headers. It dominates the cost for tiny extents.
const EXTENT_OVERHEAD: usize = 80;
/// Unused space per log that is tolerated before any entries are relocated. Without it, the entries of thousands of
/// idle groups would be copied again every few segments.
const SLACK_PER_LOG: u64 = 8 * 1024;
/// A segment is preallocated at this multiple of the outline size, and is never smaller than half that.
const OUTLINES_FACTOR: u64 = 8;
/// Capacity that the map of log ends keeps between writes. Clearing a map takes time linear in its capacity.
const ENDS_KEPT: usize = 1024;
/// Threshold for a large block. After a segment with mostly large blocks, the next segment is only reserved, not
/// zero-filled.
const LARGE_BLOCK: u64 = 64 * 1024;
/// A segment is mostly unused if less than 1 / `LIVE_DIVISOR` of it is live, in which case the oldest segment's entries
/// are relocated.
const LIVE_DIVISOR: u64 = 4;
/// Minimum number of segments for relocation.
const SEGMENTS_MIN: usize = 3;

/// Owns the segments, and writes blocks to them.
pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    allocator: SegmentAllocator,
    mark: Mark,
    /// Segments, the oldest first. Blocks are written to the last one. Never empty.
    segments: VecDeque<Arc<Segment>>,
    /// The next block's offset in the last segment.
    position: u64,
    /// Bytes at `position` that a write to a full disk may have left behind. They are zeroed before the next write.
    leftover: u64,
    /// The next block's sequence number.
    sequence: u64,
    /// Number of blocks in the last segment, not counting the first, and how many of them are large.
    blocks: (u64, u64),
    /// Size of the most recently written outlines.
    outline_bytes: u64,
    encoder: Encoder,
    /// End of each log while a write is checked. Kept only to reuse its memory.
    ends: HashMap<GroupId, LogEnd>,
    /// Extents that must still be relocated before the oldest segment can be deleted.
    relocating: VecDeque<(GroupId, Index)>,
    /// Whether the oldest segment is being emptied.
    is_emptying: bool,
    /// Whether the next segment was requested already.
    is_next_requested: bool,
}

impl Writer {
    /// Continues the log that was found, or creates a new one.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        allocator: SegmentAllocator,
        mark: Mark,
        scanned: Option<ScannedLog>,
    ) -> Result<(Writer, Groups)> {
        let is_new = scanned.is_none();
        let empty =
            ScannedLog { groups: HashMap::new(), segments: VecDeque::new(), position: BLOCKS as u64, sequence: 1 };
        let ScannedLog { groups, segments, position, sequence } = scanned.unwrap_or(empty);
        let mut writer = Writer {
            disk,
            options,
            allocator,
            mark,
            segments,
            position,
            leftover: 0,
            sequence,
            blocks: (0, 0),
            outline_bytes: 0,
            encoder: Encoder::default(),
            ends: HashMap::new(),
            relocating: VecDeque::new(),
            is_emptying: false,
            is_next_requested: false,
        };
        if is_new {
            writer.start_segment(options.segment_bytes)?;
        } else if sequence > 1 {
            // All blocks that were found are synced.
            writer.mark.set_durable(sequence - 1);
        }
        writer.reclaim(&groups);
        Ok((writer, groups))
    }

    pub(super) fn take_encoder(&mut self) -> Encoder {
        std::mem::take(&mut self.encoder)
    }

    pub(super) fn keep_encoder(&mut self, mut encoder: Encoder) {
        encoder.trim();
        self.encoder = encoder;
    }

    pub(super) fn cleared_ends(&mut self) -> &mut HashMap<GroupId, LogEnd> {
        self.ends.clear();
        self.ends.shrink_to(ENDS_KEPT);
        &mut self.ends
    }

    fn current(&self) -> &Arc<Segment> {
        // The constructor creates the first segment, and `reclaim` keeps the last one.
        &self.segments[self.segments.len() - 1]
    }

    /// Makes space for a block of `bytes` bytes before any of it is written. Starts a new segment if needed.
    pub(super) fn reserve(&mut self, bytes: u64, groups: &Groups) -> Result<()> {
        self.clear_leftover()?;
        if self.position == BLOCKS as u64 {
            self.write_outlines(groups)?;
        }
        if self.position + bytes <= self.current().header.bytes {
            return Ok(());
        }
        let outlines = outlines(groups);
        let outline = Encoder::default().begin(records(&outlines));
        let needed = (BLOCKS as u64 + outline + bytes).max(outline * OUTLINES_FACTOR / 2);
        self.start_segment(needed.next_multiple_of(SECTOR as u64).max(self.options.segment_bytes))?;
        self.write_outlines(groups)?;
        self.plan_relocation(groups, SEGMENTS_MIN);
        Ok(())
    }

    /// Starts a new segment of at least `bytes` bytes.
    fn start_segment(&mut self, bytes: u64) -> Result<()> {
        let number = self.segments.back().map_or(1, |last| last.header.number + 1);
        let place = self.disk.path_of(&Segment::name(number));
        let io = |error| StorageError::io(format!("create {place}"), error);
        let salt = match self.options.salt {
            Some(salt) => salt,
            None => random().map_err(io)?,
        };
        // A larger segment is for a large write or for many outlines. Writing its zeros now would stall the log.
        let zeros = if bytes > self.options.segment_bytes { ZeroFill::Reserved } else { self.next_zero_fill() };
        let mut spare = self.allocator.lock_spare();
        let taken = self.allocator.take(&mut spare, bytes, zeros);
        let failed = |error| write_error(&*self.disk, &place, bytes, error);
        let (file, bytes) = taken.map_err(failed)?;
        let header = SegmentHeader { number, first_sequence: self.sequence, salt, bytes };
        // The file joins the log only when it is renamed. If the disk is full, it is created again later.
        file.write_at(&header.encode(), 0).map_err(failed)?;
        file.sync().map_err(io)?;
        self.disk.rename(self.allocator.name(), &Segment::name(number)).map_err(failed)?;
        if !probes::SEGMENT_NAME_NOT_SYNCED.is_on() {
            self.disk.sync_names().map_err(io)?;
        }
        drop(spare);
        self.segments.push_back(Arc::new(Segment::new(header, file)));
        self.position = BLOCKS as u64;
        self.is_next_requested = false;
        Ok(())
    }

    /// Durably zeros the bytes left by a write to a full disk. A crash during the next write then leaves parts of one
    /// block and zeros, never parts of two blocks.
    fn clear_leftover(&mut self) -> Result<()> {
        if self.leftover == 0 {
            return Ok(());
        }
        let segment = self.current().clone();
        let place = self.disk.path_of(&Segment::name(segment.header.number));
        let written = segment.file.write_at(&vec![0; self.leftover as usize], self.position);
        written.map_err(|error| write_error(&*self.disk, &place, self.leftover, error))?;
        segment.file.sync().map_err(|error| StorageError::io(format!("sync {place}"), error))?;
        self.leftover = 0;
        Ok(())
    }

    /// Chooses how to zero-fill the next segment. With large blocks, writing every byte twice costs more than it saves.
    fn next_zero_fill(&self) -> ZeroFill {
        let (all, large) = self.blocks;
        if large * 2 > all { ZeroFill::Reserved } else { ZeroFill::Written }
    }

    /// Writes a segment's first block, which holds the outlines of all logs so that older segments can be deleted.
    fn write_outlines(&mut self, groups: &Groups) -> Result<()> {
        let mut encoder = Encoder::default();
        let outlines = outlines(groups);
        let bytes = encoder.begin(records(&outlines));
        if self.position + bytes > self.current().header.bytes {
            // This cannot happen: the segment has space for the outlines of all groups, and only a block adds a group.
            return Err(StorageError::Invalid(format!("the group outlines ({bytes} bytes) do not fit in a segment")));
        }
        self.write(&mut encoder, records(&outlines))?;
        (self.blocks, self.outline_bytes) = ((0, 0), bytes);
        Ok(())
    }

    /// Writes and syncs the block that `encoder` began. Returns the segment and the entry data's offset.
    pub(super) fn write<'a>(
        &mut self,
        encoder: &mut Encoder,
        records: impl Iterator<Item = RecordRef<'a>>,
    ) -> Result<(Arc<Segment>, u64)> {
        let segment = self.current().clone();
        let len = encoder.block_bytes();
        let block = encoder.finish(segment.header.salt, self.sequence, records, self.padding(len));
        let name = || self.disk.path_of(&Segment::name(segment.header.number));
        if let Err(error) = segment.file.write_at(block, self.position) {
            self.leftover = len;
            return Err(write_error(&*self.disk, &name(), len, error));
        }
        if !probes::LOG_NOT_SYNCED.is_on() {
            segment.file.sync().map_err(|error| StorageError::io(format!("sync {}", name()), error))?;
        }
        self.mark.set_durable(self.sequence);
        let data = self.position + encoder.data_offset();
        self.position += len;
        self.sequence += 1;
        self.blocks.0 += 1;
        self.blocks.1 += u64::from(len >= LARGE_BLOCK);
        if !self.is_next_requested && self.position > segment.header.bytes / 2 {
            let bytes = self.options.segment_bytes.max(self.outline_bytes * OUTLINES_FACTOR);
            self.allocator.prepare(bytes, self.next_zero_fill());
            self.is_next_requested = true;
        }
        Ok((segment, data))
    }

    /// Returns the number of zeros to write after the next block, so that a page that it starts is written whole.
    /// Otherwise the kernel first has to read that page, unless it has stayed cached since the segment was filled.
    fn padding(&self, len: u64) -> usize {
        let end = self.position + len;
        let [written, page_end] = [self.position, end].map(|at| at.next_multiple_of(PAGE_BYTES as u64));
        if page_end > written { (page_end.min(self.current().header.bytes) - end) as usize } else { 0 }
    }

    /// Deletes the oldest segments while they hold no live entries. The last segment must already have its first block,
    /// which supersedes their metadata.
    pub(super) fn reclaim(&mut self, groups: &Groups) {
        let before = self.segments.len();
        while self.position > BLOCKS as u64 && self.segments.len() > 1 && self.segments[0].live() == 0 {
            if let Some(oldest) = self.segments.pop_front() {
                self.allocator.remove(Segment::name(oldest.header.number));
            }
        }
        // Continue with the next segment at once. Emptying only one segment per new segment would never shorten the
        // log.
        if self.is_emptying && self.segments.len() < before {
            self.plan_relocation(groups, SEGMENTS_MIN);
        }
    }

    /// Decides whether to relocate the oldest segment's entries, which pays off if that segment or the whole log is
    /// mostly unused. Segments are deleted in order, so the oldest one pins all others.
    fn plan_relocation(&mut self, groups: &Groups, segments_min: usize) {
        self.relocating.clear();
        let is_mostly_unused = |live: u64, bytes: u64| live.saturating_mul(LIVE_DIVISOR) < bytes;
        let live: u64 = self.segments.iter().map(|segment| segment.live()).sum();
        let bytes: u64 = self.segments.iter().map(|segment| segment.header.bytes).sum();
        let oldest = &self.segments[0];
        self.is_emptying = self.segments.len() >= segments_min
            && bytes.saturating_sub(live) >= SLACK_PER_LOG * groups.len() as u64
            && (is_mostly_unused(oldest.live(), oldest.header.bytes) || is_mostly_unused(live, bytes));
        if self.is_emptying {
            let number = oldest.header.number;
            let extents = groups.iter().flat_map(|(id, group)| group.extents_in(number).map(|first| (*id, first)));
            self.relocating = extents.collect();
        }
    }
}

impl FileLog {
    /// Relocates the last few entries from old segments after a compaction, so that these segments and those behind
    /// them can be deleted now.
    ///
    /// A rarely written group would otherwise pin them until the next segment begins, which on an idle node is never.
    pub(super) fn release_segments(&self, writer: &mut Writer) -> Result<()> {
        for _ in SEGMENTS_MIN..=writer.segments.len() {
            if writer.segments[0].live() > RELOCATED_BYTES as u64 || !self.relocate_step(writer, SEGMENTS_MIN)? {
                break;
            }
        }
        Ok(())
    }

    /// Empties the old segments that a deletion has left mostly unused. Other writes run between the steps.
    pub(super) fn release_after_deletion(&self, mut writer: MutexGuard<'_, Writer>) -> Result<()> {
        writer.reclaim(&self.groups.read());
        let newest = writer.current().header.number;
        while writer.segments[0].header.number < newest && self.relocate_step(&mut writer, 2)? {
            MutexGuard::bump(&mut writer);
            self.check()?;
        }
        Ok(())
    }

    /// Relocates some entries from the oldest segment in a separate block, if that is due. Returns whether it did.
    fn relocate_step(&self, writer: &mut Writer, segments_min: usize) -> Result<bool> {
        if writer.relocating.is_empty() {
            writer.plan_relocation(&self.groups.read(), segments_min);
        }
        let mut planned = PlannedWrite::default();
        self.relocate_old_entries(writer, &mut planned)?;
        if planned.relocated.is_empty() {
            return Ok(false);
        }
        match self.commit(writer, &[], planned) {
            // The caller's own change is durable, so it must not be retried.
            Err(StorageError::Full { .. }) => Ok(false),
            committed => committed.map(|()| true),
        }
    }

    /// Piggybacks some entries from the oldest segment on a write, if that segment is being emptied.
    pub(super) fn relocate_old_entries(&self, writer: &mut Writer, planned: &mut PlannedWrite) -> Result<()> {
        let number = writer.segments[0].header.number;
        let mut bytes = 0;
        let bytes_max = RELOCATED_BYTES.max(planned.bytes / RELOCATED_DIVISOR);
        while bytes < bytes_max
            && let Some((group, first)) = writer.relocating.pop_front()
        {
            let locations =
                self.groups.read().get(&group).map(|log| log.entries_in_extent(number, first)).unwrap_or_default();
            // Damaged entries stay in the segment until they are repaired.
            let (runs, _) = self.read_entries(group, &locations)?;
            bytes += runs.iter().map(|run| run.size() + EXTENT_OVERHEAD).sum::<usize>();
            planned.relocated.extend(runs.into_iter().map(|run| (group, run)));
        }
        Ok(())
    }
}

fn outlines(groups: &Groups) -> Vec<(GroupId, &GroupLog, Outline)> {
    groups.iter().map(|(id, group)| (*id, group, group.outline())).collect()
}

fn records<'a>(outlines: &'a [(GroupId, &'a GroupLog, Outline)]) -> impl Iterator<Item = RecordRef<'a>> + Clone {
    outlines.iter().map(|(id, group, outline)| RecordRef {
        hard_state: Some(group.hard_state),
        base: Some(&group.base),
        outline: Some(outline),
        ..RecordRef::new(*id)
    })
}

fn random() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
}
