//! Garbage collection for the [value log](crate::value_log).
//!
//! A pass picks sparse segments, walks the tables that reference them, and appends their live values again in key
//! order. The commit that moves a segment's last value deletes it.

use std::collections::BTreeSet;

use coracle_storage::{Result, internal::simulator::limit};

use super::{Shared, deferral::Deferral, rewrite::MARGIN_BYTES};
use crate::{
    database::reader::Position,
    internal::probes,
    row::{self, Pointer},
};

/// A routine pass collects segments that are at most this percent live, so it never writes more than it frees.
const ROUTINE_LIVE_PERCENT: u64 = 50;
/// The threshold when the disk is nearly full.
const LOW_SPACE_LIVE_PERCENT: u64 = 90;
/// The threshold for a pass that an operator requested.
const REQUESTED_LIVE_PERCENT: u64 = 98;
/// A routine pass must free at least 1 / `WALK_DIVISOR` times the size of the rows that it walks.
const WALK_DIVISOR: u64 = 4;
/// A pass frees little until it finishes, so it normally moves at most 1 / `ROOM_DIVISOR` times the free space.
const ROOM_DIVISOR: u64 = 4;

/// The reason for a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    Automatic,
    /// An operator's request, which covers the segments up to this number. Clients may keep adding garbage to later
    /// ones.
    Requested(u32),
}

impl Shared {
    /// Runs a pass if it is worthwhile, and returns whether it ran. Unless the pass was requested or the disk is nearly
    /// full, it waits until half the value log is garbage.
    /// Unless requested, it may also be [deferred](super::deferral).
    ///
    /// Fails with [`StorageError::Full`](coracle_storage::StorageError::Full) if the values to move do not fit on the
    /// disk.
    pub(crate) fn collect(&self, pass: Pass) -> Result<bool> {
        let _one = self.maintenance.begin_job();
        let Some((victims, tables)) = self.plan_collection(pass)? else { return Ok(false) };
        probes::COLLECTION_PLANNED.widen();
        let paused_before = self.maintenance.paused();
        let mut position = Position::over(tables);
        let mut deferral = Deferral::new(self);
        while self.move_next_values(&victims, &mut position)? {
            while pass == Pass::Automatic && deferral.should_wait(self) {
                self.database.close_replaced();
                self.maintenance.pause();
            }
        }
        let place = self.database.place();
        let paused_ms = (self.maintenance.paused() - paused_before).as_millis();
        tracing::debug!(place, segments = victims.len(), paused_ms, "collected value log segments");
        Ok(true)
    }

    /// Returns the free space below which a pass stops. Its own commit must never wait for space, because only a later
    /// commit would free any.
    fn collection_margin(&self) -> u64 {
        MARGIN_BYTES + 2 * self.pacing.copy_bytes
    }

    /// Returns the segments to collect, and the tables that reference them.
    fn plan_collection(&self, pass: Pass) -> Result<Option<(BTreeSet<u32>, BTreeSet<String>)>> {
        let values = &self.database.values;
        let disk = &self.database.disk;
        if values.bytes() == 0 {
            return Ok(None);
        }
        let available = disk.available_bytes(&self.path)?;
        let reserve = self.reserve_bytes()?;
        let writer = self.database.writer();
        let references = &writer.usage.references;
        let live_in = |number| references.totals().get(&number).copied().unwrap_or_default();
        // Rows that share a value each count it, so a segment can seem more than full.
        let garbage: u64 = values.segments().iter().map(|it| it.len().saturating_sub(live_in(it.number))).sum();
        let is_routine = pass == Pass::Automatic && available.saturating_sub(reserve) >= garbage.max(reserve);
        if garbage < self.pacing.garbage_bytes || (is_routine && garbage < values.bytes() / limit(2, 16)) {
            return Ok(None);
        }
        let (percent_max, number_max) = match pass {
            Pass::Requested(number_max) => (REQUESTED_LIVE_PERCENT, number_max),
            Pass::Automatic if is_routine => (limit(ROUTINE_LIVE_PERCENT, LOW_SPACE_LIVE_PERCENT), u32::MAX),
            Pass::Automatic => (LOW_SPACE_LIVE_PERCENT, u32::MAX),
        };
        let unsettled = references.unsettled();
        let mut sparse = Vec::new();
        for segment in values.segments().iter().filter(|segment| !unsettled.contains(&segment.number)) {
            let live = live_in(segment.number);
            if segment.number <= number_max && live * 100 <= segment.len() * percent_max {
                sparse.push((live, segment.len() - live, segment.number));
            }
        }
        sparse.sort_unstable_by_key(|(live, garbage, _)| live * 1000 / (live + garbage).max(1));
        let mut victims = BTreeSet::new();
        let mut moved = 0;
        let mut gain = 0;
        let mut skipped = None;
        let room = available.saturating_sub(self.collection_margin());
        // Above the reserve, a pass must not be the reason why writes are refused.
        let usual_room = available.checked_sub(reserve).map_or(room, |spare| spare.min(room)) / ROOM_DIVISOR;
        for (live, garbage, number) in sparse {
            let moved_max = if gain < self.pacing.garbage_bytes { room } else { usual_room };
            if moved + live <= moved_max {
                victims.insert(number);
                (moved, gain) = (moved + live, gain + garbage);
            } else {
                skipped.get_or_insert(live);
            }
        }
        if let Some(live) = skipped.filter(|_| gain < self.pacing.garbage_bytes) {
            return Err(self.full(moved + live + self.collection_margin()));
        }
        let tables = references.tables_using(&victims);
        let walked: u64 = tables.iter().map(|name| writer.usage.table_bytes(name)).sum();
        let gain_min = if is_routine { limit(walked / WALK_DIVISOR, 0) } else { 0 };
        if gain < gain_min.max(self.pacing.garbage_bytes) {
            return Ok(None);
        }
        values.seal(|number| victims.contains(&number));
        Ok(Some((victims, tables)))
    }

    /// Moves the next values out of `victims` in one transaction. Returns whether more rows may follow.
    ///
    /// Small tables share a transaction, because every transaction starts a new segment page.
    fn move_next_values(&self, victims: &BTreeSet<u32>, position: &mut Position) -> Result<bool> {
        self.check_open()?;
        let is_moved = |pointer: &Pointer| victims.contains(&pointer.segment);
        let commit = self.last_commit(&self.database.writer())?;
        let reader = self.read_file(|| commit.open(false))?;
        let mut tables = Vec::new();
        let mut left = self.pacing.copy_bytes;
        while left > 0
            && let Some(slice) = self.read_file(|| reader.next(position, left, is_moved))?
        {
            left = left.saturating_sub(slice.bytes);
            let mut moved = Vec::new();
            for (key, row) in slice.rows {
                if let Some(pointer) = row.and_then(|row| row::pointer(&key, &row)).filter(is_moved) {
                    let mut value = Vec::new();
                    self.database.values.read(&key, pointer, &mut value).map_err(|error| self.fail(error))?;
                    moved.push((key, pointer, value));
                }
            }
            tables.extend((!moved.is_empty()).then_some((slice.table, moved)));
        }
        drop(reader);
        let mut has_room = true;
        if !tables.is_empty() {
            probes::VALUES_READ_FOR_MOVE.widen();
            if self.database.disk.available_bytes(&self.path)? < self.collection_margin() {
                return Err(self.full(self.collection_margin()));
            }
            self.transact("collect the value log", |transaction| {
                for (table, moved) in &tables {
                    has_room = has_room && transaction.move_values(table, moved, self.pacing.segment_bytes)?;
                }
                Ok(())
            })?;
            self.close_tables();
        }
        if has_room { Ok(left == 0) } else { Err(self.full(self.pacing.copy_bytes)) }
    }
}
