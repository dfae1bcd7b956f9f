//! The separate setters that [`Replica::record_disk`] replaces.

use coracle_core::Index;

use super::Replica;

impl Replica {
    /// Records the margin for the next [`set_disk_room`](Replica::set_disk_room).
    #[doc(hidden)]
    pub fn set_disk_margin(&mut self, bytes: Option<u64>) {
        self.reserve.own_margin = bytes;
    }

    /// Records the free space above the floor. All entries up to `applied` must be accounted for.
    #[doc(hidden)]
    pub fn set_space_above_floor(&mut self, bytes: Option<u64>, applied: Index) {
        self.reserve.above_floor = bytes.map(|bytes| self.allowance(bytes, applied));
    }
}
