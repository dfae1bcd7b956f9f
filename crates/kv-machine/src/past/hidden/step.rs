//! Executes a clear step, which deletes a small range at once and hides a large one.

use std::ops::Bound;

use coracle_core::ClusterFormat::V0_1_3;
use coracle_kv::{KeyRange, StepResult, procedure::READ_BYTES_MAX};

use crate::{
    LevelMachine,
    transaction::{Fallible, Transaction},
    updates::Totals,
};

/// Number of hidden ranges at which clears stop adding more, because each read compares its keys with all of them.
const RANGES_MAX: usize = 32;
/// Counterpart to [`Pace::early_keys`](super::Pace::early_keys), in metered bytes.
const EARLY_BYTES: usize = 8 << 20;

impl LevelMachine {
    /// Executes [`Step::Clear`](coracle_kv::Step::Clear). If it hides the range, the result is only a placeholder.
    pub(crate) fn clear_step(
        &self,
        transaction: &mut Transaction<'_>,
        (range, reverse): (&KeyRange, bool),
        limit: Option<u32>,
        totals: &mut Totals,
    ) -> Fallible<StepResult> {
        let most = limit.map_or(usize::MAX, |limit| limit as usize);
        let room = totals.clear_room();
        let mut stored = None;
        if let Some((keys_max, bytes_max)) = self.hiding_threshold(transaction) {
            let keys_max = keys_max.min(room);
            let bytes_end = self.meter.used() + bytes_max;
            let rows = transaction.stored_rows((range, reverse), most.min(keys_max + 1), bytes_end)?;
            if rows.len() <= keys_max && self.meter.used() <= bytes_end {
                stored = Some(rows);
            } else if limit.is_none() || !transaction.has_changes_in(range) {
                // A limit only shortens the range.
                let last = limit.map(|_| self.values().nth_key((range, reverse), most)).transpose()?.flatten();
                let mut range = range.clone();
                if let Some(last) = last {
                    *if reverse { &mut range.from } else { &mut range.to } = Bound::Included(last.into());
                }
                transaction.hide(&range, totals.results);
                return Ok(StepResult::Removed(0));
            }
        }
        let most = most.min(room + 1);
        let stored = stored.map_or_else(|| transaction.stored_rows((range, reverse), most, usize::MAX), Ok)?;
        let removed = transaction.delete_rows(transaction.with_written(stored, (range, reverse), most))?;
        totals.add_cleared(removed)?;
        Ok(StepResult::Removed(removed as u64))
    }

    /// Returns the number of keys and bytes above which a clear hides its range, or `None` if it cannot.
    fn hiding_threshold(&self, transaction: &Transaction<'_>) -> Option<(usize, usize)> {
        let hidden = &self.past.hidden;
        let own = transaction.hidden().count();
        if self.format < V0_1_3 || hidden.ranges().count() + own >= RANGES_MAX {
            return None;
        }
        // Without history, watchers would lose the events. Near the quota, the next write needs the space at once.
        let is_early = own > 0 || self.past.history.is_enabled() && self.size.allows(READ_BYTES_MAX as i64);
        let (keys, bytes) =
            if is_early { (hidden.pace.early_keys, EARLY_BYTES) } else { (hidden.pace.late_keys, usize::MAX) };
        // Copying the values into the history costs as much again, and later clears need room to inspect a row.
        let used = self.meter.used() * if self.past.history.is_enabled() { 2 } else { 1 };
        Some((keys, bytes.min((READ_BYTES_MAX / 8 * 7).saturating_sub(used) / 2)))
    }
}
