//! The times at which this node has applied the entries in its log.

use std::{collections::VecDeque, ops::RangeInclusive, time::Duration};

use coracle::core::{Index, Status};
use tokio::time::Instant;

use super::TICK;
use crate::object::Note;

/// Maximum number of notes, which is a day's worth. Older entries can then be restored only by index.
const NOTES_MAX: usize = 86_400;

#[derive(Default)]
pub(super) struct Notes {
    /// In the order of their indexes, each with the moment when it was taken.
    taken: VecDeque<(Note, Instant)>,
    /// The last entry that may have been committed at the previous call, and that call's moment.
    known: Option<(Index, Instant)>,
}

impl Notes {
    /// Notes that the entries up to `applied` had been applied at `time`, unless that is no news.
    pub(super) fn add(&mut self, applied: Index, time: u64, status: &Status) {
        let known = if status.leader.is_some() { status.commit_index.max(applied) } else { status.last_index };
        let previous = self.known.replace((known, Instant::now())).filter(|(_, at)| at.elapsed() <= 2 * TICK);
        if applied <= self.last_index() {
            return;
        }
        if self.taken.len() >= NOTES_MAX {
            // The first one shows an outage's age.
            self.taken.remove(1);
        }
        let since = previous.map_or(applied, |(index, _)| index.min(applied));
        self.taken.push_back((Note { time, index: applied, since }, Instant::now()));
    }

    pub(super) fn last_index(&self) -> Index {
        self.taken.back().map_or(Index::ZERO, |(note, _)| note.index)
    }

    /// Drops the notes up to `index`, except the newest of them.
    pub(super) fn forget(&mut self, index: Index) {
        self.taken.drain(..self.count_up_to(index).saturating_sub(1));
    }

    /// Returns the index that had been applied `age` ago, if the node was running then.
    pub(super) fn index_at(&self, age: Duration) -> Option<Index> {
        let older = self.taken.partition_point(|(_, taken)| taken.elapsed() >= age);
        Some(self.taken[older.checked_sub(1)?].0.index)
    }

    /// Returns the age of the first note after `index`.
    pub(super) fn age_after(&self, index: Index) -> Duration {
        self.taken.get(self.count_up_to(index)).map_or(Duration::ZERO, |(_, taken)| taken.elapsed())
    }

    pub(super) fn within(&self, indexes: RangeInclusive<Index>) -> Vec<Note> {
        let notes = self.taken.range(self.count_up_to(indexes.start().prev())..self.count_up_to(*indexes.end()));
        notes.map(|(note, _)| *note).collect()
    }

    fn count_up_to(&self, index: Index) -> usize {
        self.taken.partition_point(|(note, _)| note.index <= index)
    }
}
