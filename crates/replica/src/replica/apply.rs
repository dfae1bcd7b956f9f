//! Entries that the state machine applies, and the replies.

use std::collections::VecDeque;

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryBatches, EntryKind, Index, Input as RaftInput};
use coracle_storage::Applied;

use super::Replica;
use crate::{Effect, StateEffect};

/// Progress of the state machine.
#[derive(Debug)]
pub(super) struct Applying {
    /// Last reported progress.
    pub(super) applied: Applied,
    /// Last index that was submitted to the state machine.
    pub(super) submitted: Index,
    /// Entries that were submitted and not yet applied, in order.
    entries: VecDeque<EntryBatches>,
}

impl Applying {
    pub(super) fn new(applied: Applied) -> Applying {
        Applying { applied, submitted: applied.applied, entries: VecDeque::new() }
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
    }
}

impl Replica {
    pub(super) fn on_apply(&mut self, entries: EntryBatches) {
        let Some(last) = entries.last().map(EntryBatch::last) else { return };
        self.applying.submitted = last;
        self.times.note_entries(&entries);
        self.applying.entries.push_back(entries.clone());
        self.effects.late.push_back(Effect::State(StateEffect::Apply { entries }));
        self.run_ready_queries();
    }

    pub(super) fn on_applied(&mut self, applied: Applied, replies: Vec<Bytes>) {
        let entries = self.applying.entries.pop_front().unwrap_or_default();
        let commands = entries
            .iter()
            .flat_map(EntryBatch::iter)
            .filter(|(_, entry)| entry.kind == EntryKind::Command)
            .map(|(index, _)| index);
        for (index, reply) in commands.zip(replies) {
            self.on_reply(index, reply);
        }
        self.note_applied(applied);
        self.skip_committed(applied.applied);
    }

    /// Records the progress of the state machine and reports it to the core.
    /// The durable part of a state that is kept in memory is its newest snapshot.
    /// Neither index goes back, although a flush that ran beside later entries reports the index at which it began.
    pub(super) fn note_applied(&mut self, reported: Applied) {
        let last = self.applying.applied;
        let applied = reported.applied.max(last.applied);
        let flushed = reported.flushed.max(last.flushed).max(self.compaction.snapshotted_index()).min(applied);
        self.applying.applied = Applied { applied, flushed };
        self.step_core(RaftInput::Applied { applied, flushed });
        self.compaction.mark_due();
    }

    /// Returns whether the state lacks entries that were compacted (C7), is being rebuilt (C31), or is suspended.
    pub(super) fn is_behind_log(&self) -> bool {
        self.receiving.is_installing()
            || self.is_rebuilding()
            || self.suspension.is_some()
            || self.submitted_index() < self.compaction.base_index
    }
}
