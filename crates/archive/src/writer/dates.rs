//! Turns the date entries in the log into the notes by which a reader finds a time.

use std::time::Duration;

use coracle::core::{DATE_RESOLUTION, Entry, EntryBatch, EntryKind, Index, Role};
use tokio::time::{sleep, timeout};

use super::leader::{APPEND_RETRY_DELAY, Leader};
use crate::object::Note;

/// Time for a date entry's commit, including a round trip for the voters' clocks. The upload then goes on without it.
const DATE_TIMEOUT: Duration = Duration::from_secs(2);

impl Leader<'_> {
    /// Appends a date entry, and waits until it is applied. It shows that the entries before it are all until then.
    pub(super) async fn append_date(&self) {
        let appending = async {
            while self.handle.status().role == Role::Leader {
                if let Some(index) = self.handle.append_date().await {
                    self.handle.wait_for(|status| status.applied_index >= index).await;
                    return;
                }
                sleep(APPEND_RETRY_DELAY).await;
            }
        };
        let _ = timeout(DATE_TIMEOUT, appending).await;
    }
}

/// Returns the notes for consecutive entries. `date` is the time of the date entry that holds for the first one, and
/// afterwards that for the next segment's.
///
/// Each date entry gets a note, and so does the last write after it. Writes without a precise date get none.
pub(super) fn notes(entries: &[EntryBatch], date: &mut Option<u64>) -> Vec<Note> {
    let mut notes = Vec::new();
    let mut since = entries.first().map_or(Index::ZERO, |batch| batch.first().prev());
    let mut last_write = None;
    let of_writes = |date: u64, index: Index, since: Index, next: Option<u64>| {
        let limit = date.saturating_add(DATE_RESOLUTION.as_millis() as u64);
        Note { time: next.filter(|next| *next >= date).map_or(limit, |next| next.min(limit)), index, since }
    };
    for (index, entry) in entries.iter().flat_map(EntryBatch::iter) {
        if entry.kind == EntryKind::Command || entry.log_time().is_some() {
            last_write = Some(index);
        } else if entry.as_date().is_some() || *entry == Entry::noop() {
            let next = entry.as_date().filter(|it| it.is_precise()).and_then(|it| u64::try_from(it.latest).ok());
            notes.extend(date.zip(last_write.take()).map(|(date, write)| of_writes(date, write, since, next)));
            notes.extend(next.map(|time| Note { time, index, since: index }));
            *date = next;
            since = index;
        }
    }
    notes.extend(date.zip(last_write).map(|(date, write)| of_writes(date, write, since, None)));
    notes
}

#[cfg(test)]
mod tests {
    use coracle::core::{Term, WallTime};

    use super::*;

    #[test]
    fn c40_write_gets_a_time_only_from_a_precise_date_in_its_term() {
        let date = |earliest, latest| Entry::date(WallTime { earliest, latest });
        let put = || Entry::command("put");
        let entries = [
            [put(), date(1100, 1102), put(), put()],
            [date(5000, 5002), put(), Entry::noop(), put()],
            [date(6000, 9000), put(), date(9000, 9002), put()],
        ];
        let mut carried = Some(1000);
        let found = notes(&[EntryBatch::new(Index(11), Term(1), entries.concat())], &mut carried);
        let expected = [
            (1102, 11, 10),
            (1102, 12, 12),
            (1602, 14, 12),
            (5002, 15, 15),
            (5502, 16, 15),
            (9002, 21, 21),
            (9502, 22, 21),
        ];
        assert_eq!(Vec::from_iter(found.iter().map(|note| (note.time, note.index.0, note.since.0))), expected);
        assert_eq!(carried, Some(9002));
    }
}
