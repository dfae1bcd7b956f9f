//! The commit thread's work: making full buffers durable, and merging them into the committed rows.
//!
//! A small buffer is merged directly, in one transaction. Larger buffers go to the
//! [journal](crate::database::journal) first. Either way, large values go to the [value log](crate::value_log), and
//! only their pointers stay in memory.

use std::{
    collections::BTreeSet,
    mem,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::Index;
use coracle_storage::{
    Result,
    internal::{crc32, simulator::limit},
};

use super::{
    Shared,
    group::{Group, Layers, MergeProgress},
};
use crate::{
    buffer::changes::Changes,
    database::{Part, journal, transaction::Transaction},
    internal::probes,
    row::{Changed, Pointer, Stored},
};

/// The commit thread's timer interval.
pub(crate) const TICK: Duration = Duration::from_secs(5);
/// Ticks before a merge if the changes are few or largely deletes. Only a merge frees the space of deleted rows.
const TICKS_EARLY: u32 = 4;
/// Ticks before any changes are merged. The longer random puts wait, the more of them share a page.
const TICKS_MAX: u32 = 18;
/// Number of journaled buffers that triggers a merge, because every buffer slows down reads.
const JOURNALED_MAX: usize = 8;
/// A merge starts once the buffers reach 1 / `FILE_DIVISOR` times the file size. By then it changes several rows in
/// most pages.
const FILE_DIVISOR: u64 = 8;
/// Like `FILE_DIVISOR`, for the value log. Overwritten values take up space until their buffer is merged.
const VALUE_LOG_DIVISOR: u64 = 2;
const PAGE_BYTES: u64 = 4096;
/// Number of other groups that piggyback on a blocking flush, if the node has at least that many dirty groups.
const COMPANIONS: usize = 128;
/// A group piggybacks only if its changes are at most this large.
const COMPANION_BYTES_MAX: usize = 16 << 10;

/// Size thresholds for freezing buffers, and for the work done per transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacing {
    /// Maximum buffer size, which bounds log replay after a crash.
    pub(crate) freeze_bytes: usize,
    /// Maximum buffer size in a database without a journal, where each merge is a single transaction.
    pub(crate) unjournaled_bytes: usize,
    /// Maximum number of rows per merge transaction. This bounds the pages that it copies, and thus how long it delays
    /// writes and log syncs.
    pub(crate) merge_rows: usize,
    /// Row bytes after which a merge transaction commits.
    pub(crate) merge_bytes: usize,
    /// Row bytes that a rewrite copies, or a group deletion removes, between two commits.
    pub(crate) copy_bytes: u64,
    /// A deleted group's table is dropped in a single transaction up to this size.
    pub(crate) drop_bytes: u64,
    /// Segment size while the value log is small.
    pub(crate) segment_bytes: u64,
    /// Minimum space that collecting the value log must free.
    pub(crate) garbage_bytes: u64,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing {
            freeze_bytes: limit(16 << 20, 32 << 10),
            unjournaled_bytes: 4 << 20,
            merge_rows: limit(2048, 24),
            merge_bytes: 2 << 20,
            copy_bytes: limit(4 << 20, 48 << 10),
            drop_bytes: 64 << 20,
            segment_bytes: limit(8 << 20, 64 << 10),
            garbage_bytes: limit(2 << 20, 16 << 10),
        }
    }
}

impl Pacing {
    /// Returns the row or page count up to which buffers skip the journal. Not writing them twice is worth a longer
    /// transaction.
    fn small_rows(&self) -> usize {
        4 * self.merge_rows
    }
}

/// The buffers of one group that a transaction makes durable.
struct Flush<'a> {
    group: &'a Group,
    /// The earlier buffers that are not merged yet.
    journaled: Vec<Arc<Changes>>,
    buffers: Vec<Arc<Changes>>,
    /// The next journal chunk number, or `None` if the buffers are merged directly.
    next_chunk: Option<u64>,
}

impl Shared {
    /// Returns the size at which a group's buffer is frozen.
    pub(crate) fn freeze_bytes(&self) -> usize {
        let max = if self.has_journal() { self.pacing.freeze_bytes } else { self.pacing.unjournaled_bytes };
        self.buffer_bytes().min(max)
    }

    /// Makes the groups' frozen buffers durable in one transaction.
    pub(crate) fn commit(&self, groups: &[Arc<Group>]) -> Result<()> {
        let begun = Instant::now();
        let mut flushes: Vec<_> = groups.iter().filter_map(|group| self.plan_flush(group)).collect();
        if flushes.is_empty() {
            return Ok(());
        }
        probes::FLUSH_PLANNED.widen();
        self.transact("commit the data", |transaction| {
            for Flush { group, journaled, buffers, next_chunk } in &mut flushes {
                for changes in buffers {
                    self.separate(transaction, group, journaled, changes)?;
                    journaled.push(changes.clone());
                    match next_chunk {
                        Some(next) => *next = journal::append(transaction, group.id, changes, *next)?,
                        None => transaction.change(group.id, Part::Rows, changes.iter())?,
                    }
                    transaction.set_applied(group.id, changes.applied())?;
                }
            }
            Ok(())
        })?;
        probes::FLUSH_COMMITTED.widen();
        self.close_tables();
        for Flush { group, buffers, next_chunk, .. } in &flushes {
            if let Some(next) = *next_chunk {
                buffers.iter().for_each(|changes| changes.build_filter());
                let mut layers = group.lock();
                let first = layers.journaled;
                let journaled = layers.journaled + buffers.len();
                // The original buffers are freed after the lock is released.
                let _whole: Vec<_> = (layers.frozen.range_mut(first..).zip(buffers))
                    .map(|((whole, _), separated)| mem::replace(whole, separated.clone()))
                    .collect();
                layers.mark_durable(journaled);
                (layers.journaled, layers.journal.end) = (journaled, next);
                drop(layers);
            }
            group.apply_commit(if next_chunk.is_none() { buffers.len() } else { 0 });
        }
        let place = self.database.place();
        tracing::debug!(%place, took_us = begun.elapsed().as_micros(), "committed key-value data");
        Ok(())
    }

    /// Moves a buffer's large values to the value log, and replaces the buffer with a copy that holds pointers instead.
    /// A value that is already there under another key is not written again.
    fn separate(
        &self,
        transaction: &Transaction<'_>,
        group: &Group,
        earlier: &[Arc<Changes>],
        changes: &mut Arc<Changes>,
    ) -> std::result::Result<(), redb::Error> {
        if !changes.has_values_of(self.database.values.large_bytes) {
            return Ok(());
        }
        let mut rows = changes.iter().collect::<Vec<_>>();
        let mut used = BTreeSet::new();
        for (key, pointer) in shared_pointers(transaction, group, earlier, changes)? {
            if let Ok(at) = rows.binary_search_by_key(&key, |(key, _)| *key) {
                rows[at].1 = Some(Stored::Pointer(pointer));
                used.insert(pointer.segment);
                probes::VALUE_SHARED.reach();
            }
        }
        if self.prefers_value_log()
            && let Some((appended, segments)) = transaction.separate(rows.iter().copied(), self.pacing.segment_bytes)?
        {
            rows = appended;
            used.extend(segments.iter().map(|segment| segment.number));
        }
        if !used.is_empty() {
            let mut separated = Changes::after(changes.applied());
            rows.into_iter().for_each(|(key, value)| separated.store(key, value));
            let segments = self.database.values.segments();
            separated.segments = segments.iter().filter(|segment| used.contains(&segment.number)).cloned().collect();
            *changes = Arc::new(separated);
        }
        Ok(())
    }

    fn plan_flush<'a>(&self, group: &'a Group) -> Option<Flush<'a>> {
        let layers = group.lock();
        let buffers: Vec<_> = layers.frozen.range(layers.journaled..).map(|(changes, _)| changes.clone()).collect();
        let rows: usize = buffers.iter().map(|changes| changes.rows()).sum();
        // The journal holds only pointers to large values, so skipping it saves less.
        let has_large = buffers.iter().any(|changes| changes.has_values_of(self.database.values.large_bytes));
        let small_rows = if has_large { self.pacing.merge_rows } else { self.pacing.small_rows() };
        let is_small = (rows as u64).min(self.file_bytes() / PAGE_BYTES) <= small_rows as u64;
        // After a crash, older changes in the journal would hide newer ones in the rows.
        let is_journaled = layers.journaled > 0 || (self.has_journal() && !is_small);
        let journaled = layers.frozen.range(..layers.journaled).map(|(changes, _)| changes.clone()).collect();
        let next_chunk = is_journaled.then_some(layers.journal.end);
        (!buffers.is_empty()).then_some(Flush { group, journaled, buffers, next_chunk })
    }

    /// Commits a group's next merge transaction, if one is due, and then requeues the group.
    pub(crate) fn continue_merge(&self, group: &Arc<Group>) -> Result<()> {
        let (mut merge, buffers, journal_start) = {
            let mut layers = group.lock();
            if layers.merge.is_none() && self.is_merge_due(&layers) {
                layers.begin_merge();
            }
            let Some(merge) = layers.merge.clone() else { return Ok(()) };
            let buffers: Vec<_> = layers.frozen.range(..merge.buffers).map(|(changes, _)| changes.clone()).collect();
            (merge, buffers, layers.journal.start)
        };
        let last = merge.last.take();
        if last.is_some() {
            probes::MERGE_STEP.widen();
        }
        let (rows, is_last) = self.next_rows(&buffers, last.as_deref(), &mut merge.merged_rows);
        self.transact("merge the data", |transaction| {
            transaction.change(group.id, Part::Rows, rows.iter().copied())?;
            if is_last { journal::remove(transaction, group.id, journal_start..merge.journal_end) } else { Ok(()) }
        })?;
        merge.last = rows.last().map(|(key, _)| key.to_vec());
        group.lock().merge = Some(merge);
        self.close_tables();
        group.apply_commit(if is_last { buffers.len() } else { 0 });
        self.queue_commit(group);
        Ok(())
    }

    fn is_merge_due(&self, layers: &Layers) -> bool {
        let bytes = layers.frozen_bytes(0..layers.journaled);
        let separated: u64 = layers.frozen.range(..layers.journaled).map(|(it, _)| it.separated_bytes()).sum();
        let bytes_max = self.file_bytes() / FILE_DIVISOR + self.database.values.bytes() / VALUE_LOG_DIVISOR;
        let is_large = bytes >= self.buffer_bytes() || bytes as u64 + separated >= bytes_max;
        layers.journaled > 0 && (layers.is_merge_due || layers.journaled >= JOURNALED_MAX || is_large)
    }

    /// Returns the newest changes for the next transaction, and whether they complete the merge. Adds the number of
    /// rows consumed to `read`.
    fn next_rows<'a>(
        &self,
        buffers: &'a [Arc<Changes>],
        after: Option<&'a [u8]>,
        read: &mut usize,
    ) -> (Vec<Changed<'a>>, bool) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let newest_first = buffers.iter().rev().map(|changes| changes.range(from, Bound::Unbounded));
        let mut merged = itertools::kmerge_by(
            newest_first.enumerate().map(|(age, rows)| rows.map(move |(key, value)| ((key, age), value))),
            |one: &((&[u8], usize), _), other: &((&[u8], usize), _)| one.0 < other.0,
        );
        let mut rows = Vec::<Changed<'a>>::new();
        let mut bytes = 0;
        for ((key, _), value) in &mut merged {
            if rows.last().is_none_or(|(last, _)| *last != key) {
                if rows.len() >= self.pacing.merge_rows || bytes >= self.pacing.merge_bytes {
                    return (rows, false);
                }
                bytes += key.len() + value.map_or(0, Stored::len);
                rows.push((key, value));
            }
            *read += 1;
        }
        (rows, true)
    }

    /// Advances a group's timer, and requests a merge if changes have waited long enough.
    pub(crate) fn tick(&self, group: &Arc<Group>) {
        let mut layers = group.lock();
        layers.ticks = if layers.has_unmerged() && !layers.is_replacing { layers.ticks + 1 } else { 0 };
        let (rows, deletes) = layers.buffers().fold((0, 0), |sum, it| (sum.0 + it.rows(), sum.1 + it.deletes()));
        let is_early = rows <= self.pacing.small_rows() || deletes >= rows / 4;
        if layers.ticks >= if is_early { TICKS_EARLY } else { TICKS_MAX } {
            self.request_merge(group, &mut layers);
        }
    }

    /// Requests a merge of all waiting deletes, because their space is needed now.
    pub(crate) fn merge_deletes(&self) {
        for group in self.dirty_groups() {
            let mut layers = group.lock();
            if layers.merge.is_none() && layers.buffers().any(|changes| changes.deletes() > 0) {
                self.request_merge(&group, &mut layers);
            }
        }
    }

    /// Requests a merge if a group's changes exceed its buffer share, which may have shrunk since they were written.
    pub(crate) fn enforce_share(&self, group: &Arc<Group>) {
        let mut layers = group.lock();
        if layers.buffered_bytes() > self.buffer_bytes() {
            self.request_merge(group, &mut layers);
        }
    }

    /// Piggybacks other groups' small changes on the next commit. Otherwise, flushing thousands of groups in turn would
    /// take one commit each.
    pub(crate) fn take_companions(&self) {
        for group in self.next_dirty_groups(COMPANIONS) {
            let mut layers = group.lock();
            if layers.has_unmerged() && layers.buffered_bytes() <= COMPANION_BYTES_MAX {
                self.request_merge(&group, &mut layers);
            }
        }
    }

    /// Asks the commit thread to merge all changes written so far.
    pub(crate) fn request_merge(&self, group: &Arc<Group>, layers: &mut Layers) {
        if layers.is_unfrozen(layers.written) && !layers.is_replacing {
            if layers.has_room() && !layers.is_staging {
                layers.freeze();
            } else {
                layers.is_freeze_due = true;
            }
        }
        layers.is_merge_due = !layers.frozen.is_empty() || layers.is_freeze_due;
        self.queue_commit(group);
    }

    /// Estimates the disk space that the changes in memory will need: their own size, and the pages that one
    /// transaction copies.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        let mut buffered = 0;
        let mut pages = 0;
        let mut new_tables = 0;
        for group in self.dirty_groups() {
            let layers = group.lock();
            let rows = layers.buffers().map(Changes::rows).sum::<usize>();
            pages += if self.has_journal() { rows.min(self.pacing.small_rows()) } else { rows } as u64;
            buffered += layers.buffered_bytes() as u64;
            new_tables += u64::from(rows > 0 && layers.flushed == Index::ZERO);
        }
        buffered + (pages * PAGE_BYTES).min(self.file_bytes() + new_tables * PAGE_BYTES)
    }
}

/// Returns a pointer for each of a buffer's copied values whose origin is in the value log.
fn shared_pointers<'a>(
    transaction: &Transaction<'_>,
    group: &Group,
    earlier: &[Arc<Changes>],
    changes: &'a Changes,
) -> std::result::Result<Vec<(&'a [u8], Pointer)>, redb::Error> {
    let committed = transaction.pointers(group.id, changes.copies().map(|(_, origin, _)| origin))?;
    let shared = changes.copies().zip(committed).filter_map(|((key, origin, value), committed)| {
        let pointer = match earlier.iter().rev().find_map(|changes| changes.get(origin)) {
            Some(Some(Stored::Pointer(pointer))) => pointer,
            Some(_) => return None,
            None => committed?,
        };
        // A pointer's checksum covers the key too.
        let is_same = pointer.len as usize == value.len() && pointer.checksum == crc32(origin, value);
        is_same.then(|| (key, Pointer { checksum: crc32(key, value), ..pointer }))
    });
    Ok(shared.collect())
}

impl Layers {
    fn buffered_bytes(&self) -> usize {
        self.buffers().map(Changes::bytes).sum()
    }

    fn buffers(&self) -> impl Iterator<Item = &Changes> {
        self.frozen.iter().map(|(changes, _)| &**changes).chain([&self.changed])
    }

    fn begin_merge(&mut self) {
        let buffers = self.journaled;
        let rows = self.frozen.range(..buffers).map(|(changes, _)| changes.rows()).sum();
        self.merge = Some(MergeProgress { buffers, journal_end: self.journal.end, rows, merged_rows: 0, last: None });
        self.is_merge_due &= buffers < self.frozen.len() || self.is_freeze_due;
        self.ticks = 0;
    }
}
