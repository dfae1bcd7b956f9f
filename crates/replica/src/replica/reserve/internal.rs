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
}
