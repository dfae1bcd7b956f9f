//! Garbage collection for the [value log](crate::values).
//!
//! A pass picks sparse segments, walks the tables that reference them, and appends their live values again in key
//! order. The commit that moves a segment's last value deletes it.

use std::collections::BTreeSet;

use coracle_storage::{Result, StorageError};

use crate::{
    engine::Shared,
    reader::Position,
    rewrite::MARGIN_BYTES,
    row::{self, Pointer},
};

/// A segment is collected once at most this percentage of it is live, so a pass writes no more than it frees.
const LIVE_PERCENT_MAX: u64 = 50;
/// The same for a thorough pass.
const THOROUGH_LIVE_PERCENT_MAX: u64 = 90;
/// All passes are thorough while the free space is below the size of the value log divided by this number. A commit that
/// waits for space also blocks the collector.
const FREE_DIVISOR: u64 = 8;
/// A routine pass must free at least the size of the rows that it walks, divided by this number.
const WALK_DIVISOR: u64 = 4;

impl Shared {
    /// Runs a pass if that is worthwhile, and returns whether it did. A routine pass waits until half of the value log is
    /// garbage. A thorough pass accepts smaller gains, as does any pass on a disk that is nearly full.
    ///
    /// Fails with [`StorageError::Full`] if the values to move do not fit on the disk.
    pub(crate) fn collect(&self, is_thorough: bool) -> Result<bool> {
        let _one = self.maintenance.rewriting.lock();
        let Some((victims, tables)) = self.plan_collection(is_thorough)? else { return Ok(false) };
        let mut position = Position::over(tables);
        while self.move_next_values(&victims, &mut position)? {}
        tracing::debug!(place = self.database.place(), segments = victims.len(), "collected value log segments");
        Ok(true)
    }

    /// Returns the segments to collect, and the tables that reference them.
    fn plan_collection(&self, is_thorough: bool) -> Result<Option<(BTreeSet<u32>, BTreeSet<String>)>> {
        let values = &self.database.values;
        if values.bytes() == 0 {
            return Ok(None);
        }
        let available = self.database.disk.available_bytes(&self.path)?;
        let writer = self.database.writer();
        let references = &writer.usage.references;
        let garbage = values.bytes().saturating_sub(references.totals().values().sum());
        let is_thorough = is_thorough || available < garbage.max(values.bytes() / FREE_DIVISOR);
        if garbage < self.pacing.garbage_bytes || (!is_thorough && garbage < values.bytes() / 2) {
            return Ok(None);
        }
        let percent_max = if is_thorough { THOROUGH_LIVE_PERCENT_MAX } else { LIVE_PERCENT_MAX };
        let (unsettled, mut sparse) = (references.unsettled(), Vec::new());
        for segment in values.segments().iter().filter(|segment| !unsettled.contains(&segment.number)) {
            let live = references.totals().get(&segment.number).copied().unwrap_or_default();
            if live * 100 <= segment.len() * percent_max {
                sparse.push((live, segment.len() - live, segment.number));
            }
        }
        // A pass frees little before it ends, so the moved values must fit into the free space. It takes
        // more than half of that only if it would otherwise free too little.
        sparse.sort_unstable();
        let (mut victims, mut moved, mut gain) = (BTreeSet::new(), 0, 0);
        let room = available.saturating_sub(MARGIN_BYTES);
        for (live, garbage, number) in sparse {
            moved += live;
            if victims.is_empty() && moved > room {
                return Err(self.full(moved + MARGIN_BYTES));
            }
            if moved > if gain < self.pacing.garbage_bytes { room } else { room / 2 } {
                break;
            }
            victims.insert(number);
            gain += garbage;
        }
        let tables = references.tables_using(&victims);
        let walked: u64 = tables.iter().map(|name| writer.usage.table_bytes(name)).sum();
        let gain_min = if is_thorough { 0 } else { walked / WALK_DIVISOR };
        if gain < gain_min.max(self.pacing.garbage_bytes) {
            return Ok(None);
        }
        values.seal(|number| victims.contains(&number));
        Ok(Some((victims, tables)))
    }

    /// Moves the next values out of `victims` in one transaction. Returns whether more rows may follow.
    ///
    /// Small tables share a transaction, because each one starts a new page of the segment.
    fn move_next_values(&self, victims: &BTreeSet<u32>, position: &mut Position) -> Result<bool> {
        self.check_open()?;
        let is_moved = |pointer: &Pointer| victims.contains(&pointer.segment);
        let commit = self.last_commit(&self.database.writer())?;
        let reader = self.read_file(|| commit.open(false))?;
        let (mut tables, mut left) = (Vec::new(), self.pacing.copy_bytes);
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

    fn full(&self, needed: u64) -> StorageError {
        StorageError::Full { place: self.database.place().to_owned(), needed }
    }
}
