//! The entry point for Coracle's own driver. Not covered by the compatibility promise.

use coracle_core::{Index, Time};
use coracle_storage::internal::DiskRoom;

use super::Replica;

impl Replica {
    /// Like [`set_disk_room`](Replica::set_disk_room), with the distance to the margin and the floor too.
    #[doc(hidden)]
    pub fn record_disk(&mut self, now: Time, room: DiskRoom, applied: Index) {
        self.reserve.own_margin = room.margin;
        self.reserve.above_floor = room.above_floor.map(|bytes| self.allowance(bytes, applied));
        self.set_disk_room(now, room.bytes, applied);
    }

    /// Estimates the size of the next snapshot of a state in memory that has no size hint, and returns 0 for any other
    /// state. It assumes that every command since the last snapshot has added its own size.
    #[doc(hidden)]
    pub fn snapshot_estimate(&self) -> u64 {
        let compaction = &self.compaction;
        if compaction.is_durable || self.state_size().is_some() {
            return 0;
        }
        let stored = compaction.newest.as_ref().map_or(0, |meta| meta.size);
        stored.saturating_add(compaction.log.bytes_after(compaction.snapshotted_index()))
    }
}
