//! The logs of all groups, stored in one sequence of blocks.

mod read;
mod writer;

use std::{
    collections::{HashMap, hash_map::Entry as Slot},
    iter, slice,
    sync::{Arc, OnceLock},
};

use coracle_core::{EntryBatch, GroupId, Index, LogRead, Membership};
use coracle_storage::{LogBatch, LogEnd, LogShape, LogStore, RecoveredLog, Result, StorageError};
use parking_lot::{Mutex, MutexGuard, RwLock};

use self::writer::Writer;
use crate::{
    allocator::{self, SegmentAllocator},
    disk::Disk,
    format::record::{self, ENTRY_BYTES_END, RecordRef},
    group::GroupLog,
    internal::probes,
    mark::Mark,
    scan,
    segment::Segment,
};

/// Maximum size of all entries in one write.
const WRITE_BYTES_MAX: usize = 1 << 30;

/// Options for [`FileLog::open`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOptions {
    /// Segment size, unless a single block needs more.
    pub(crate) segment_bytes: u64,
    /// Whether a thread prepares the next segment.
    pub(crate) has_thread: bool,
    /// Fixed salt for the checksums, for tests. Otherwise each segment gets a random one.
    pub(crate) salt: Option<u64>,
}

pub(crate) struct FileLog {
    place: String,
    /// State of each group's log. It changes only after the write is durable.
    groups: RwLock<Groups>,
    /// Serializes writes.
    writer: Mutex<Writer>,
    /// The error that stopped the log. Once it is set, the log rejects all calls.
    stopped: OnceLock<String>,
}

type Groups = HashMap<GroupId, GroupLog>;

/// A validated write, without its batches.
#[derive(Default)]
struct PlannedWrite {
    /// Shape of each log after the write, if the batches do more than append.
    shapes: HashMap<GroupId, LogShape>,
    /// Entries relocated from the oldest segment, which are written before the batches.
    relocated: Vec<(GroupId, EntryBatch)>,
    /// Total entry size in the batches.
    bytes: usize,
}

impl FileLog {
    /// Opens the log in a directory, creating it if necessary. With `must_exist`, a missing log counts as damage.
    pub(crate) fn open(disk: Arc<dyn Disk>, options: LogOptions, must_exist: bool) -> Result<FileLog> {
        let place = disk.path_of("");
        let names = disk.list().map_err(|error| StorageError::io(format!("list {place}"), error))?;
        disk.sync_names().map_err(|error| StorageError::io(format!("sync {place}"), error))?;
        for name in names.iter().filter(|name| name.ends_with(allocator::SUFFIX)) {
            disk.remove(name).map_err(|error| StorageError::io(format!("delete {}", disk.path_of(name)), error))?;
        }
        let mark = Mark::open(&*disk, &names)?;
        let scanned = scan::scan(&*disk, &names, mark.durable())?;
        if scanned.is_none() && (must_exist || mark.durable() > 0) {
            return Err(StorageError::damaged(place, "all log segments are missing"));
        }
        let allocator = SegmentAllocator::new(disk.clone(), options.has_thread);
        let allocator = allocator.map_err(|error| StorageError::io("start the segment allocator thread", error))?;
        let (writer, groups) = Writer::new(disk, options, allocator, mark, scanned)?;
        Ok(FileLog { place, groups: RwLock::new(groups), writer: Mutex::new(writer), stopped: OnceLock::new() })
    }

    /// Returns an error if the log has stopped.
    pub(crate) fn check(&self) -> Result<()> {
        match self.stopped.get() {
            Some(why) => Err(StorageError::Stopped(why.clone())),
            None => Ok(()),
        }
    }

    fn stop(&self, error: &StorageError) {
        // Keep the first error: later ones follow from it.
        if self.stopped.set(error.to_string()).is_ok() {
            tracing::error!(place = %self.place, %error, "the log has stopped after an error");
        }
    }

    /// Stops the log if a write has failed for any reason but a lack of space.
    fn stop_on_error<T>(&self, written: Result<T>) -> Result<T> {
        written.inspect_err(|error| {
            if !matches!(error, StorageError::Full { .. }) {
                self.stop(error);
            }
        })
    }

    /// Durably deletes a group's log, and the segments that are then mostly unused.
    pub(crate) fn delete(&self, group: GroupId) -> Result<()> {
        let mut writer = self.writer.lock();
        self.check()?;
        let mut deleted = None;
        if self.groups.read().contains_key(&group) {
            let record = RecordRef { deletes: true, ..RecordRef::new(group) };
            self.stop_on_error(self.write_block(&mut writer, iter::once(record)))?;
            deleted = self.groups.write().remove(&group);
        }
        // Freeing a long log takes a while, so other groups write meanwhile.
        MutexGuard::unlocked_fair(&mut writer, || drop(deleted));
        self.check()?;
        self.stop_on_error(self.release_after_deletion(writer))
    }

    /// Validates the batches. If they do more than append, computes the resulting log shapes.
    fn plan(&self, writer: &mut Writer, batches: &[LogBatch]) -> Result<PlannedWrite> {
        batches.iter().try_for_each(check)?;
        let bytes = batches.iter().map(|batch| RecordRef::from_batch(batch).data_len()).sum();
        if bytes > WRITE_BYTES_MAX {
            return Err(StorageError::Invalid(format!("write too large: its entries exceed {WRITE_BYTES_MAX} bytes")));
        }
        let shapes = if batches.iter().all(only_appends) {
            self.check_appended(writer.cleared_ends(), batches)?;
            HashMap::new()
        } else {
            self.shapes_after(batches)?
        };
        Ok(PlannedWrite { shapes, bytes, ..PlannedWrite::default() })
    }

    /// Checks batches that only append. This needs only the end of each log.
    fn check_appended(&self, ends: &mut HashMap<GroupId, LogEnd>, batches: &[LogBatch]) -> Result<()> {
        let groups = self.groups.read();
        for batch in batches.iter().filter(|batch| !batch.entries.is_empty()) {
            let end = || groups.get(&batch.group).map_or(LogShape::default().end(), |group| group.shape.end());
            let end = ends.entry(batch.group).or_insert_with(end);
            *end = batch.entries.iter().try_fold(*end, LogEnd::after)?;
        }
        Ok(())
    }

    /// Computes the shapes of all logs that the batches change.
    fn shapes_after(&self, batches: &[LogBatch]) -> Result<HashMap<GroupId, LogShape>> {
        let groups = self.groups.read();
        let mut shapes = HashMap::with_capacity(batches.len());
        for batch in batches.iter().filter(|batch| changes_shape(batch)) {
            let shape = match shapes.entry(batch.group) {
                Slot::Occupied(slot) => slot.into_mut(),
                Slot::Vacant(slot) => {
                    slot.insert(groups.get(&batch.group).map(|group| group.shape.clone()).unwrap_or_default())
                }
            };
            probes::ENTRIES_TRUNCATED.reach_if(batch.truncate_from.is_some());
            *shape = shape.after(batch)?;
        }
        Ok(shapes)
    }

    /// Writes the batches and the relocated entries as one block with one sync, then updates the logs in memory.
    fn commit(&self, writer: &mut Writer, batches: &[LogBatch], planned: PlannedWrite) -> Result<()> {
        let PlannedWrite { shapes, relocated, .. } = planned;
        probes::ENTRIES_RELOCATED.reach_if(!relocated.is_empty());
        let records = relocated.iter().map(relocation).chain(batches.iter().map(RecordRef::from_batch));
        let (segment, mut offset) = self.write_block(writer, records.clone())?;
        let mut groups = self.groups.write();
        for record in records {
            let group = groups.entry(record.group).or_default();
            offset = group.apply(&record, &segment, offset);
            if shapes.is_empty() {
                // `check_appended` has checked that they follow.
                record.appended.iter().try_for_each(|run| group.shape.push(run))?;
            }
        }
        for (group, shape) in shapes {
            groups.entry(group).or_default().shape = shape;
        }
        drop(groups);
        writer.reclaim(&self.groups.read());
        Ok(())
    }

    /// Writes and syncs one block. Returns the segment and the entry data's offset.
    fn write_block<'a>(
        &self,
        writer: &mut Writer,
        records: impl Iterator<Item = RecordRef<'a>> + Clone,
    ) -> Result<(Arc<Segment>, u64)> {
        let mut encoder = writer.take_encoder();
        let bytes = encoder.begin(records.clone());
        writer.reserve(bytes, &self.groups.read())?;
        let written = writer.write(&mut encoder, records)?;
        writer.keep_encoder(encoder);
        Ok(written)
    }
}

impl LogStore for FileLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        // No sync is needed: opening the log synced it, and so did each write since.
        self.check()?;
        // Waiting for the writer would cost a sync for each group that starts on a busy node, so try without it first.
        let changes = || self.groups.read().get(&group).map(|log| log.changes);
        let before = changes();
        let recovered = self.read_log(group, tail_bytes_max);
        if changes() == before {
            return recovered;
        }
        let _no_writes = self.writer.lock();
        self.check()?;
        self.read_log(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let mut writer = self.writer.lock();
        self.check()?;
        let mut planned = self.plan(&mut writer, batches)?;
        let relocated = self.relocate_old_entries(&mut writer, &mut planned);
        let mut written = relocated.and_then(|()| self.commit(&mut writer, batches, planned));
        if written.is_ok() && batches.iter().any(|batch| batch.base.is_some()) {
            written = self.release_segments(&mut writer);
        }
        self.stop_on_error(written)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.check()?;
        let locations = {
            let groups = self.groups.read();
            let empty = GroupLog::default();
            let log = groups.get(&group).unwrap_or(&empty);
            match log.check_read(from, to)? {
                Ok(to) => log.locations(from, to, bytes_max),
                Err(answer) => return Ok(answer),
            }
        };
        probes::LOG_READ.widen();
        let (runs, _) = self.read_entries(group, &locations)?;
        Ok(if runs.is_empty() { LogRead::Damaged { at: from } } else { LogRead::Entries(runs) })
    }

    fn evict(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) {
        let locations = self.groups.read().get(&group).and_then(|log| {
            let to = log.check_read(from, to).ok()?.ok()?;
            Some(log.locations(from, to, bytes_max))
        });
        read::evict(&locations.unwrap_or_default());
    }
}

impl FileLog {
    /// Reads a log for recovery. The result is consistent only if the log was not written meanwhile.
    fn read_log(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        let memberships = self.memberships(group)?;
        let tail = self.tail(group, tail_bytes_max)?;
        let groups = self.groups.read();
        let Some(log) = groups.get(&group) else { return Ok(RecoveredLog::default()) };
        Ok(RecoveredLog {
            hard_state: log.hard_state,
            base: log.base.clone(),
            terms: log.shape.terms().to_vec(),
            memberships,
            last_index: log.shape.last_index(),
            tail,
            damaged: log.damaged.iter().copied().collect(),
            is_membership_damaged: log.damaged.iter().any(|index| log.memberships.contains(index)),
        })
    }

    /// Reads the retained membership entries, without the damaged ones.
    fn memberships(&self, group: GroupId) -> Result<Vec<(Index, Membership)>> {
        let indexes: Vec<Index> =
            self.groups.read().get(&group).map(|log| log.memberships.iter().copied().collect()).unwrap_or_default();
        let mut memberships = Vec::with_capacity(indexes.len());
        for index in indexes {
            let locations =
                self.groups.read().get(&group).map(|log| log.locations(index, index, 0)).unwrap_or_default();
            let (runs, _) = self.read_entries(group, &locations)?;
            let Some(entry) = runs.first().and_then(|run| run.entries().first()) else { continue };
            let membership = Membership::decode(entry.data.clone()).map_err(|error| {
                StorageError::damaged(
                    &*self.place,
                    format!("group {group}: cannot decode the membership at index {index}: {error}"),
                )
            })?;
            memberships.push((index, membership));
        }
        Ok(memberships)
    }

    /// Reads the most recent entries, after the last damaged one.
    fn tail(&self, group: GroupId, bytes_max: usize) -> Result<Vec<EntryBatch>> {
        loop {
            let locations = match self.groups.read().get(&group) {
                Some(log) => log.locations(log.tail_start(bytes_max), log.shape.last_index(), usize::MAX),
                None => Vec::new(),
            };
            let (runs, damaged) = self.read_entries(group, &locations)?;
            // The read added the damaged entry to the log, so the next tail begins after it.
            if damaged.is_none() {
                return Ok(runs);
            }
        }
    }
}

fn only_appends(batch: &LogBatch) -> bool {
    batch.truncate_from.is_none() && batch.base.is_none() && batch.repaired.is_empty()
}

fn changes_shape(batch: &LogBatch) -> bool {
    !only_appends(batch) || !batch.entries.is_empty()
}

/// Refuses a batch that could not be read back.
fn check(batch: &LogBatch) -> Result<()> {
    if let Some(base) = batch.base.as_ref().filter(|base| !record::is_sound(base)) {
        return Err(StorageError::Invalid(format!("the membership at index {} has no voters", base.membership_index)));
    }
    let entries = batch.repaired.iter().chain(&batch.entries).flat_map(EntryBatch::entries);
    match entries.map(|entry| entry.data.len()).find(|len| *len >= ENTRY_BYTES_END) {
        Some(len) => {
            Err(StorageError::Invalid(format!("entry too large: {len} bytes, must be less than {ENTRY_BYTES_END}")))
        }
        None => Ok(()),
    }
}

/// Creates the record that relocates entries.
fn relocation((group, run): &(GroupId, EntryBatch)) -> RecordRef<'_> {
    RecordRef { replaced: slice::from_ref(run), ..RecordRef::new(*group) }
}
