//! The event loop's part in the disk reserve (C30).

use std::sync::atomic::Ordering;

use coracle_core::{Body, Index, Message, Persist, Time};
use coracle_replica::{Completion, NoSpace};
use coracle_storage::internal::DiskRoom;

use super::EventLoop;

impl EventLoop {
    /// Passes a measurement to the replica. A leader also publishes the majority's room while that is short.
    pub(super) fn set_disk_room(&mut self, now: Time, room: DiskRoom, applied: Index) {
        self.replica.record_disk(now, room, applied);
        if let Some(room) = self.replica.majority_room().filter(|room| *room < DiskRoom::AMPLE_BYTES) {
            self.state.majority_room.send_replace(room);
        }
        if let Some(completion) = self.held_write.take().and_then(|write| self.write_log(write)) {
            self.complete(now, completion);
        }
    }

    pub(super) fn publish_snapshot_estimate(&self) {
        self.state.meter.snapshot_estimate.store(self.replica.snapshot_estimate(), Ordering::Relaxed);
    }

    /// Returns whether a message's entries would only queue up behind a held write. The leader would then believe that
    /// they have arrived, and never send a snapshot instead.
    pub(super) fn has_no_room_for(&self, message: &Message) -> bool {
        self.held_write.is_some() && matches!(&message.body, Body::AppendEntries { entries, .. } if !entries.is_empty())
    }

    /// Starts a log write, or holds it until the next measurement.
    pub(super) fn write_log(&mut self, write: Persist) -> Option<Completion> {
        if let Some(needed) = self.replica.space_needed_above_floor(&write) {
            self.held_write = Some(write);
            return Some(Completion::NoSpace(NoSpace { place: "the disk reserve".to_owned(), needed }));
        }
        self.stopwatch.start_write(&self.state.meter);
        if self.storage.log_blocks() {
            self.replica.delay_commands();
        }
        self.storage.write_log(write)
    }
}
