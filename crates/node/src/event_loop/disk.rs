//! The event loop's part in the disk reserve (C30).

use coracle_core::{Index, Time};

use super::EventLoop;

/// Room above which nobody is told about a majority's disks.
const AMPLE_BYTES: u64 = 1 << 30;

impl EventLoop {
    /// Passes a measurement to the replica. A leader also publishes the majority's room while that is short.
    pub(super) fn set_disk_room(&mut self, now: Time, bytes: u64, margin: Option<u64>, applied: Index) {
        self.replica.set_disk_margin(margin);
        self.replica.set_disk_room(now, bytes, applied);
        if let Some(room) = self.replica.majority_room().filter(|room| *room < AMPLE_BYTES) {
            self.state.majority_room.send_replace(room);
        }
    }
}
