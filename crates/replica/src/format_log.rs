//! Log of a store that may contain later cluster formats (C26).

use std::sync::Arc;

use coracle_core::{EntryBatch, GroupId, Index, LogRead};
use coracle_storage::{LogBatch, LogStore, RecoveredLog, StorageError};

use crate::store_format::StoreFormat;

/// A log wrapper that raises the store's cluster format before writing data in a newer format, so that older versions
/// refuse to open the store.
///
/// A node acknowledges entries and snapshots only after such a write. Raising the format too early is safe, but
/// prevents a downgrade.
pub struct FormatLog {
    log: Arc<dyn LogStore>,
    format: StoreFormat,
}

impl FormatLog {
    /// Wraps a store's log. `raise` must durably record the format in the store's identity, unless it already has a
    /// newer one.
    pub fn new(
        log: Arc<dyn LogStore>,
        raise: impl Fn(u32) -> Result<(), StorageError> + Send + Sync + 'static,
    ) -> Self {
        FormatLog { log, format: StoreFormat::new(raise) }
    }
}

/// Returns the latest cluster format in a batch.
fn format_of(batch: &LogBatch) -> u32 {
    let runs = batch.entries.iter().chain(&batch.repaired).map(EntryBatch::format);
    let base = batch.base.as_ref().and_then(|base| base.membership.as_ref()).map(|membership| membership.format);
    runs.chain(base).max().unwrap_or(1)
}

impl LogStore for FormatLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog, StorageError> {
        self.log.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<(), StorageError> {
        self.format.raise_to(batches.iter().map(format_of).max().unwrap_or(1))?;
        self.log.write(batches)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead, StorageError> {
        self.log.read(group, from, to, bytes_max)
    }

    fn evict(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) {
        self.log.evict(group, from, to, bytes_max);
    }

    fn never_blocks(&self) -> bool {
        self.log.never_blocks()
    }
}

impl std::fmt::Debug for FormatLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FormatLog").field("format", &self.format).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use coracle_core::{Base, Entry, EntryBatches, EntryKind, Membership, NodeId, Term};
    use parking_lot::Mutex;

    use super::*;
    use crate::testing::MemoryLog;

    const GROUP: GroupId = GroupId(1);

    fn membership(format: u32) -> Membership {
        Membership::of_voters([NodeId(1)]).with_format(format)
    }

    fn run(format: u32) -> EntryBatches {
        let data = membership(format).encode();
        EntryBatch::new(Index(2), Term(1), [Entry::noop(), Entry { kind: EntryKind::Membership, data }]).into()
    }

    /// Returns the formats that the store was raised to, with the last index of the log at that time.
    fn raised_by(batches: &[LogBatch]) -> Vec<(u32, Index)> {
        let log = Arc::new(MemoryLog::founded(&membership(1)));
        let raised = Arc::new(Mutex::new(Vec::new()));
        let seen = raised.clone();
        let below = log.clone();
        let guarded = FormatLog::new(log, move |format| {
            seen.lock().push((format, below.recover(GROUP, 0)?.last_index));
            Ok(())
        });
        batches.iter().for_each(|batch| guarded.write(std::slice::from_ref(batch)).unwrap());
        raised.lock().clone()
    }

    #[test]
    fn c26_store_is_raised_before_the_log_is_written() {
        let append = |format| LogBatch { entries: run(format), ..LogBatch::append(GROUP, vec![]) };
        let again = |format| LogBatch { truncate_from: Some(Index(2)), ..append(format) };
        assert_eq!(raised_by(&[append(1), again(2), again(2), again(1)]), [(2, Index(3))]);
        assert_eq!(raised_by(&[append(3)]), [(3, Index(1))]);
        // A node that installs a snapshot gets only the log's new start, and not the membership entry.
        let base = |format| Base {
            index: Index(9),
            term: Term(1),
            membership_index: Index(5),
            membership: Some(membership(format)),
        };
        let install =
            LogBatch { truncate_from: Some(Index(1)), base: Some(base(2)), ..LogBatch::append(GROUP, vec![]) };
        assert_eq!(raised_by(&[install]), [(2, Index(1))]);
    }

    #[test]
    fn c26_nothing_is_written_if_the_store_cannot_be_raised() {
        for (kind, is_full) in [(io::ErrorKind::StorageFull, true), (io::ErrorKind::Other, false)] {
            let log = Arc::new(MemoryLog::founded(&membership(1)));
            let guarded =
                FormatLog::new(log.clone(), move |_| Err(StorageError::io("write the identity", kind.into())));
            let batch = LogBatch { entries: run(2), ..LogBatch::append(GROUP, vec![]) };
            let error = guarded.write(&[batch]).unwrap_err();
            assert_eq!(matches!(error, StorageError::Full { .. }), is_full, "{error}");
            assert_eq!(log.recover(GROUP, 0).unwrap().last_index, Index(1));
        }
    }
}
