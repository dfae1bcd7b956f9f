//! The event loop's part in continuous backup (C40).

use coracle_core::{Index, Time};
use coracle_replica::internal::StateView;
use coracle_storage::StorageError;

use crate::{
    event_loop::EventLoop,
    inbox::{ArchiveStep, Pinned},
    io::workers::StateWork,
};

impl EventLoop {
    pub(super) fn step_archive(&mut self, now: Time, step: ArchiveStep) {
        // A caller that has gone needs no response.
        match step {
            ArchiveStep::ReadDate(reply) => drop(reply.send(self.replica.date())),
            ArchiveStep::AppendDate(reply) => drop(reply.send(self.replica.append_date(now))),
            ArchiveStep::SetRecord { old, new, reply } => {
                let is_current = self.replica.raft().membership_at(Index::MAX).1.archive_record == old;
                let index = is_current.then(|| self.replica.set_archive_record(now, &new)).flatten();
                let _ = reply.send(index.map(|index| (self.replica.raft().term(), index)));
            }
            ArchiveStep::Pin(reply) => {
                self.pinning.push_back(reply);
                if let Some(failure) = self.storage.run_state(StateWork::Pin) {
                    self.complete(now, failure);
                }
            }
            ArchiveStep::Pinned(view) => {
                if let Some(reply) = self.pinning.pop_front() {
                    drop(reply.send(view.and_then(|view| self.describe_pinned(view))));
                }
            }
        }
    }

    fn describe_pinned(&self, view: Option<StateView>) -> Result<Pinned, StorageError> {
        let Some((index, source)) = view else { return Ok(Pinned::Stored(self.storage.streams.keep_stored())) };
        let raft = self.replica.raft();
        let term = raft.term_at(index).ok_or(StorageError::Compacted { base: index })?;
        Ok(Pinned::View { index, term, membership: raft.membership_at(index).1.clone(), source })
    }

    pub(super) fn publish_archive_record(&self) {
        let raft = self.replica.raft();
        let record = raft.membership_at(raft.commit_index()).1.archive_record.clone();
        if *self.state.archive.record.borrow() != record {
            self.state.archive.record.send_replace(record);
        }
    }
}
