//! Returns the space of the log and the snapshot once the state is much smaller than they are, as after large deletes.
//!
//! The log's limits alone would keep both until enough new entries arrive, which may be never.

use std::time::Duration;

use coracle_core::Index;

use super::Replica;

/// Time for which an oversized log or snapshot is kept. This also bounds how often shrinking flushes the state.
const DELAY: Duration = Duration::from_secs(15);
/// A log or snapshot is worth shrinking above `log_bytes_max` divided by this number. Shrinking keeps half as much.
const BYTES_DIVISOR: u64 = 16;
/// A log is also worth shrinking above `log_entries_max` divided by this number.
const ENTRIES_DIVISOR: u64 = 5;
/// Disk space that an entry takes besides its data if it is written alone.
const ENTRY_BYTES: u64 = 1024;

impl Replica {
    /// Starts the timer if the log or the snapshot is oversized.
    pub(super) fn consider_shrinking(&mut self) {
        if self.compaction.shrink_at.is_none() && (self.is_log_oversized() || self.is_snapshot_oversized()) {
            self.compaction.shrink_at = Some(self.now.plus(DELAY));
        }
    }

    pub(super) fn on_shrink_timer(&mut self) {
        if self.compaction.shrink_at.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        self.compaction.mark_due();
        // A slow transfer needs both its snapshot and the log after it.
        if !self.compaction.is_idle() || self.is_behind_log() || !self.sending.is_idle(self.now) {
            return;
        }
        // The timer is set again, so an idle replica shrinks its log once the hold has moved on.
        let is_held = self.hold_floor() < self.applying.applied.applied.prev();
        let is_log_oversized = self.is_log_oversized() && !is_held;
        if self.is_snapshot_oversized() || (is_log_oversized && !self.compaction.is_durable) {
            self.take_snapshot();
        } else if is_log_oversized {
            self.flush_state();
        }
        self.compaction.is_shrinking = is_log_oversized && !self.compaction.is_idle();
    }

    /// Returns the last index that shrinking deletes, if the state is durable up to `flushed`.
    pub(super) fn shrunk_base(&self, flushed: Index) -> Index {
        // That member may have no room for the entries, but does for a snapshot.
        if self.is_any_peer_outgrown() {
            return flushed;
        }
        let by_count = Index(flushed.0.saturating_sub(self.options.log_entries_kept));
        by_count.max(self.compaction.log.index_before_last(self.options.log_bytes_max / BYTES_DIVISOR / 2))
    }

    /// Returns whether the log is so large that a slow peer is better off with a snapshot. An application's policy
    /// decides for itself.
    fn is_log_oversized(&self) -> bool {
        let entries = self.applying.applied.applied.0.saturating_sub(self.compaction.base_index.0);
        let entries_max = (self.options.log_entries_max / ENTRIES_DIVISOR).max(self.options.log_entries_kept);
        let bytes = self.compaction.log.bytes();
        let is_large = entries > entries_max || bytes > self.options.log_bytes_max / BYTES_DIVISOR;
        let disk_bytes = bytes.saturating_add(entries.saturating_mul(ENTRY_BYTES));
        is_large && self.options.compaction.is_none() && self.state_size().is_some_and(|state| state < disk_bytes / 2)
    }

    pub(super) fn is_snapshot_oversized(&self) -> bool {
        let (Some(newest), Some(state)) = (&self.compaction.newest, self.state_size()) else { return false };
        // A snapshot of the same state would be no smaller.
        let is_outdated = newest.last_included_index < self.applying.applied.applied;
        let is_large = newest.size > self.options.log_bytes_max / BYTES_DIVISOR;
        is_outdated && is_large && state < newest.size / 4 && self.compaction.has_shrunk(state)
    }
}
