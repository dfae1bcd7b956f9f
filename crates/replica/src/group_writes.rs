//! Log writes of several groups that share one call of the store.

use std::{mem, slice};

use coracle_core::{GroupId, Persist, WriteSeq};
use coracle_storage::{LogBatch, LogStore, StorageError};

use crate::{Completion, log_worker::complete};

/// Pending log writes for several groups. A write remains pending until it succeeds or fails.
#[derive(Debug, Default)]
pub struct GroupWrites {
    batches: Vec<LogBatch>,
    /// Each batch's write sequence number.
    tickets: Vec<WriteSeq>,
}

/// Result of [`GroupWrites::write`].
#[derive(Debug, Default)]
pub struct Written {
    /// A completion for each group whose write has finished.
    pub completions: Vec<(GroupId, Completion)>,
    /// Set if the store has failed and no group may write to it again.
    pub failure: Option<String>,
    /// Set if the store ran out of space. Nothing was written for groups without a completion, and their writes are
    /// still pending.
    pub no_space: Option<NoSpace>,
}

/// Describes a write that ran out of space.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no space left in {place}: {needed} bytes needed")]
pub struct NoSpace {
    /// Location that ran out of space.
    pub place: String,
    /// Number of bytes needed.
    pub needed: u64,
}

impl GroupWrites {
    /// Creates a set of pending writes. There is at most one per group, because a replica has only one write in flight
    /// at a time.
    pub fn new(writes: impl IntoIterator<Item = (GroupId, Persist)>) -> GroupWrites {
        let writes = writes.into_iter().map(|(group, write)| (write.ticket, LogBatch::new(group, write)));
        let (tickets, batches) = writes.unzip();
        GroupWrites { batches, tickets }
    }

    /// Returns the groups with a pending write.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.batches.iter().map(|batch| batch.group)
    }

    /// Returns the write sequence number of each pending write.
    pub fn tickets(&self) -> impl Iterator<Item = WriteSeq> {
        self.tickets.iter().copied()
    }

    /// Returns whether no write is pending.
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Keeps only the pending writes of groups for which `is_kept` returns true.
    pub fn retain(&mut self, mut is_kept: impl FnMut(GroupId) -> bool) {
        let writes = mem::take(&mut self.batches).into_iter().zip(mem::take(&mut self.tickets));
        (self.batches, self.tickets) = writes.filter(|(batch, _)| is_kept(batch.group)).unzip();
    }

    /// Writes everything in a single store call, so that all groups share one sync. If the store is out of space,
    /// nothing is written; call this again later.
    pub fn write(&mut self, log: &dyn LogStore) -> Written {
        match log.write(&self.batches) {
            Err(StorageError::Full { place, needed }) => {
                Written { no_space: Some(NoSpace { place, needed }), ..Written::default() }
            }
            Err(StorageError::Invalid(_)) if self.batches.len() > 1 => self.write_each(log),
            result => {
                let ended = self.batches.drain(..).zip(self.tickets.drain(..));
                let completions = ended.map(|(batch, ticket)| (batch.group, complete(ticket, result.as_ref())));
                Written { completions: completions.collect(), failure: failure(&result), no_space: None }
            }
        }
    }

    /// Writes group by group after the store rejected one group's batch without writing anything. Only that group
    /// fails.
    fn write_each(&mut self, log: &dyn LogStore) -> Written {
        let mut written = Written::default();
        while !self.batches.is_empty() {
            let group = self.batches[0].group;
            let ticket = self.tickets[0];
            let completion = match &written.failure {
                Some(what) => Completion::Failed { what: what.clone(), is_log: true, is_damage: false },
                None => match log.write(slice::from_ref(&self.batches[0])) {
                    Err(StorageError::Full { place, needed }) => {
                        written.no_space = Some(NoSpace { place, needed });
                        return written;
                    }
                    result => {
                        written.failure = failure(&result);
                        complete(ticket, result.as_ref())
                    }
                },
            };
            written.completions.push((group, completion));
            self.batches.remove(0);
            self.tickets.remove(0);
        }
        written
    }
}

/// Returns the reason why nothing may be written any more, if there is one.
fn failure(result: &Result<(), StorageError>) -> Option<String> {
    let error = result.as_ref().err().filter(|error| !matches!(error, StorageError::Invalid(_)));
    error.map(|error| format!("log storage: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use coracle_core::{Entry, EntryBatch, EntryBatches, Index, LogRead, Membership, NodeId, Term};
    use coracle_storage::RecoveredLog;

    use super::*;
    use crate::testing::MemoryLog;

    /// Log that counts calls, rejects the batches of one group, and can lack space for another group.
    #[derive(Default)]
    struct Counting {
        calls: AtomicUsize,
        invalid: Option<GroupId>,
        /// Group whose writes find no space while `is_full` is true.
        full: Option<GroupId>,
        is_full: AtomicBool,
    }

    impl LogStore for Counting {
        fn recover(&self, _: GroupId, _: usize) -> Result<RecoveredLog, StorageError> {
            Ok(RecoveredLog::default())
        }
        fn write(&self, batches: &[LogBatch]) -> Result<(), StorageError> {
            self.calls.fetch_add(1, Ordering::Relaxed);
            let is_for = |group: Option<GroupId>| batches.iter().any(|batch| Some(batch.group) == group);
            if is_for(self.invalid) {
                return Err(StorageError::Invalid("a gap".to_owned()));
            }
            match is_for(self.full) && self.is_full.load(Ordering::Relaxed) {
                true => Err(StorageError::Full { place: "d".to_owned(), needed: 7 }),
                false => Ok(()),
            }
        }
        fn read(&self, _: GroupId, _: Index, _: Index, _: usize) -> Result<LogRead, StorageError> {
            Ok(LogRead::Compacted)
        }
    }

    /// One entry for each group.
    fn writes(groups: impl IntoIterator<Item = u64>) -> GroupWrites {
        let persist = Persist {
            ticket: WriteSeq(2),
            truncate_from: None,
            repaired: EntryBatches::new(),
            entries: EntryBatch::new(Index(2), Term(1), [Entry::noop()]).into(),
            hard_state: None,
            base: None,
        };
        GroupWrites::new(groups.into_iter().map(|group| (GroupId(group), persist.clone())))
    }

    fn is_written((_, done): &(GroupId, Completion)) -> bool {
        matches!(done, Completion::Written { ticket: WriteSeq(2) })
    }

    #[test]
    fn writes_of_all_groups_are_one_call() {
        let log = Counting::default();
        let mut writes = writes(1..=3);
        let done = writes.write(&log).completions;
        assert!(done.len() == 3 && done.iter().all(is_written), "{done:?}");
        assert!(writes.is_empty() && log.calls.load(Ordering::Relaxed) == 1);
    }

    #[test]
    fn invalid_batch_fails_only_its_own_group() {
        let log = Counting { invalid: Some(GroupId(2)), ..Counting::default() };
        let Written { completions, failure, no_space } = writes(1..=3).write(&log);
        let failed: Vec<GroupId> = completions
            .iter()
            .filter(|(_, done)| matches!(done, Completion::Failed { is_log: true, .. }))
            .map(|(group, _)| *group)
            .collect();
        assert_eq!((completions.len(), failed, failure, no_space), (3, vec![GroupId(2)], None, None));
    }

    #[test]
    fn c18_failed_write_fails_all_groups() {
        let log = MemoryLog::founded(&Membership::of_voters([NodeId(1)]));
        log.fail();
        let Written { completions, failure, .. } = writes(1..=2).write(&log);
        assert!(completions.iter().all(|(_, done)| matches!(done, Completion::Failed { .. })), "{completions:?}");
        assert!(completions.len() == 2 && failure.is_some());
    }

    #[test]
    fn c18_writes_without_space_are_retried_unchanged() {
        let log = Counting { full: Some(GroupId(2)), is_full: true.into(), ..Counting::default() };
        let mut writes = writes(1..=3);
        for _ in 0..2 {
            let Written { completions, failure, no_space } = writes.write(&log);
            assert_eq!((completions.len(), failure), (0, None));
            assert_eq!(no_space.unwrap().to_string(), "no space left in d: 7 bytes needed");
            assert_eq!(writes.groups().count(), 3);
        }
        log.is_full.store(false, Ordering::Relaxed);
        let done = writes.write(&log).completions;
        assert!(done.len() == 3 && done.iter().all(is_written), "{done:?}");
    }

    #[test]
    fn c18_finished_groups_are_not_written_again_when_another_lacks_space() {
        let full = GroupId(2);
        let log = Counting { invalid: Some(GroupId(1)), full: Some(full), is_full: true.into(), ..Counting::default() };
        let mut writes = writes(1..=3);
        // The store rejects the whole call as long as the invalid group is part of it.
        let Written { completions, no_space, .. } = writes.write(&log);
        assert!(matches!(&completions[..], [(GroupId(1), Completion::Failed { .. })]) && no_space.is_some());
        assert_eq!(writes.groups().collect::<Vec<_>>(), [full, GroupId(3)]);
        writes.retain(|group| group != full);
        let done = writes.write(&log).completions;
        assert!(matches!(&done[..], [(GroupId(3), Completion::Written { .. })]), "{done:?}");
    }
}
