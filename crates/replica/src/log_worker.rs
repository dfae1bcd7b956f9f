//! Worker that writes and reads the log.

use std::sync::Arc;

use coracle_core::{GroupId, Index, LogRead, Persist, WriteSeq};
use coracle_storage::{LogBatch, LogStore, StorageError};

use crate::{Completion, internal::probes};

/// Writes and reads one group's log. Reads may run concurrently with a write.
#[derive(Clone)]
pub struct LogWorker {
    log: Arc<dyn LogStore>,
    group: GroupId,
}

impl LogWorker {
    /// Creates a worker for the log of `group`.
    pub fn new(log: Arc<dyn LogStore>, group: GroupId) -> LogWorker {
        LogWorker { log, group }
    }

    /// Writes a batch and returns the completion.
    ///
    /// Use this only for a log that never blocks, since such a log never runs out of space. Otherwise use
    /// [`GroupWrites`](crate::GroupWrites).
    pub fn write(&self, write: Persist) -> Completion {
        let ticket = write.ticket;
        complete(ticket, self.log.write(&[LogBatch::new(self.group, write)]).as_ref())
    }

    /// Reads the entries `from..=to`: at most `bytes_max`, but at least one entry.
    pub fn read(&self, request: u64, from: Index, to: Index, bytes_max: usize) -> Completion {
        let read = self.read_entries(from, to, bytes_max);
        read.map_or_else(|error| failed(&error), |result| Completion::LogRead { request, result })
    }

    /// Like [`LogWorker::read`], but reads from the device instead of a cache.
    pub fn scrub(&self, from: Index, to: Index, bytes_max: usize) -> Completion {
        self.log.evict(self.group, from, to, bytes_max);
        self.read_entries(from, to, bytes_max).map_or_else(|error| failed(&error), Completion::LogScrubbed)
    }

    fn read_entries(&self, from: Index, to: Index, bytes_max: usize) -> Result<LogRead, StorageError> {
        probes::LOG_READ_REQUESTED.widen();
        let result = match self.log.read(self.group, from, to, bytes_max) {
            // The log was truncated after this read was requested. The core checks whether that is possible, and asks
            // again if it still needs the entries (C9).
            Err(StorageError::Invalid(_)) => LogRead::Compacted,
            result => result?,
        };
        probes::LOG_READ_OUTDATED.reach_if(matches!(result, LogRead::Compacted));
        Ok(result)
    }
}

impl std::fmt::Debug for LogWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWorker").field("group", &self.group).finish_non_exhaustive()
    }
}

pub(crate) fn complete(ticket: WriteSeq, result: Result<&(), &StorageError>) -> Completion {
    match result {
        Ok(()) => Completion::Written { ticket },
        Err(error) => failed(error),
    }
}

fn failed(error: &StorageError) -> Completion {
    Completion::Failed { what: format!("log storage: {error}"), is_log: true, is_damage: error.is_damage() }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Entry, EntryBatch, EntryBatches, Membership, NodeId, Term};

    use super::*;
    use crate::testing::MemoryLog;

    const GROUP: GroupId = GroupId(1);

    /// Appends `count` entries beginning with `from`, or truncates the log there if `count` is 0.
    fn write(from: u64, count: u64) -> Persist {
        Persist {
            ticket: WriteSeq(from),
            truncate_from: (count == 0).then_some(Index(from)),
            repaired: EntryBatches::new(),
            entries: (from..from + count)
                .map(|index| EntryBatch::new(Index(index), Term(1), [Entry::noop()]))
                .collect(),
            hard_state: None,
            base: None,
        }
    }

    #[test]
    fn c09_read_of_truncated_entries_does_not_fail_the_log() {
        let worker = LogWorker::new(Arc::new(MemoryLog::founded(&Membership::of_voters([NodeId(1)]))), GROUP);
        let done = worker.write(write(2, 3));
        assert!(matches!(done, Completion::Written { ticket: WriteSeq(2) }), "{done:?}");
        let read = |from| worker.read(7, Index(from), Index(9), 100);
        assert!(matches!(read(4), Completion::LogRead { request: 7, result: LogRead::Entries(_) }));
        worker.write(write(3, 0));
        assert!(matches!(read(4), Completion::LogRead { request: 7, result: LogRead::Compacted }));
    }

    #[test]
    fn failed_write_is_reported_as_log_failure() {
        let log = Arc::new(MemoryLog::founded(&Membership::of_voters([NodeId(1)])));
        log.fail();
        let done = LogWorker::new(log, GROUP).write(write(2, 1));
        assert!(matches!(done, Completion::Failed { is_log: true, .. }), "{done:?}");
    }
}
