//! Keeps the part of the log that an archive still needs, within limits.

use coracle_core::Index;

use super::{Replica, compact::ENTRIES_FACTOR};
use crate::log_hold::LogHold;

impl Replica {
    /// Makes compaction keep the entries that `hold` names.
    pub fn set_log_hold(&mut self, hold: LogHold) {
        self.compaction.hold = Some(hold);
    }

    /// Returns the last index that the hold lets compaction delete.
    pub(super) fn hold_floor(&self) -> Index {
        let Some(hold) = &self.compaction.hold else { return Index::MAX };
        if self.raft.is_full() || self.is_log_near_reserve() || self.is_any_peer_outgrown() {
            return Index::MAX;
        }
        let entries_max = self.options.log_entries_max.saturating_mul(ENTRIES_FACTOR);
        let by_count = Index(self.applying.applied.applied.0.saturating_sub(entries_max));
        let by_size = self.compaction.log.index_before_last(self.options.log_bytes_max);
        hold.index().max(by_count).max(by_size)
    }

    /// Returns whether the hold leaves too little to delete for a flush or a snapshot to be worthwhile.
    pub(super) fn is_mostly_held(&self) -> bool {
        let floor = self.hold_floor();
        let log = &self.compaction.log;
        floor < self.applying.applied.applied
            && floor.0.saturating_sub(self.compaction.base_index.0) <= self.options.log_entries_max
            && log.bytes() - log.bytes_after(floor) <= self.options.log_bytes_max / 2
    }
}
