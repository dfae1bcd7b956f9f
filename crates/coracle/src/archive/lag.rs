//! Measures the age of the oldest write that a restore could not reach.

use std::time::Duration;

use coracle_core::{EntryBatch, EntryKind, Index, Role};
use coracle_node::internal::ArchiveHandle;
use tokio::time::Instant;

/// A search through the log, from the last restorable entry to the first command.
#[derive(Default)]
pub(super) struct LagMeter {
    /// The restorable entry and its time.
    start: Option<(Option<Index>, i64)>,
    /// The last entry that was read.
    read: Index,
    /// The last date up to there, in Unix milliseconds.
    date: i64,
    /// When the search has ended.
    found_at: Option<Instant>,
}

impl LagMeter {
    /// Takes the fields of an [`ArchiveProgress`](super::ArchiveProgress), if there is one.
    pub(super) async fn measure(
        &mut self,
        handle: &ArchiveHandle,
        restorable: Option<Index>,
        time: Option<i64>,
    ) -> Duration {
        let time = time.unwrap_or(i64::MAX);
        if self.start != Some((restorable, time)) {
            let found_at = restorable.is_none().then(Instant::now);
            let read = restorable.unwrap_or_default();
            *self = LagMeter { start: Some((restorable, time)), read, date: time, found_at };
        }
        let status = handle.status();
        while self.found_at.is_none() && self.read < status.applied_index {
            let entries = handle.read_entries(self.read.next(), status.applied_index).await;
            // Entries that cannot be read may well be writes.
            if entries.map_or(true, |entries| self.has_command(&entries)) {
                self.found_at = Some(Instant::now());
            }
        }
        let Some(found_at) = self.found_at else { return Duration::ZERO };
        let agreed = if status.role == Role::Leader { Some(handle.date().await) } else { None };
        let now = agreed.filter(|date| date.is_precise()).map_or_else(|| handle.system_time(), |date| date.earliest);
        Duration::from_millis(now.saturating_sub(self.date).max(0).unsigned_abs()).max(found_at.elapsed())
    }

    fn has_command(&mut self, entries: &[EntryBatch]) -> bool {
        entries.iter().flat_map(EntryBatch::iter).any(|(index, entry)| {
            self.read = index;
            self.date = entry.as_date().filter(|date| date.is_precise()).map_or(self.date, |date| date.latest);
            entry.kind == EntryKind::Command
        })
    }
}
