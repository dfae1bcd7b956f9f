//! Combines the logs of several replicas.

use std::sync::Arc;

use coracle_core::{Index, LogRead, Membership, Term};
use coracle_level::internal::PartialState;
use coracle_storage::{LogStore, RecoveredLog, StorageError};

use crate::recovery::{GROUP, PIECE_BYTES, replay::readable_end};

pub(super) struct Log {
    pub(super) store: Arc<dyn LogStore>,
    pub(super) found: RecoveredLog,
}

impl Log {
    pub(super) fn membership(&self) -> Option<&Membership> {
        self.found.memberships.last().map(|(_, latest)| latest).or(self.found.base.membership.as_ref())
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let RecoveredLog { base, terms, last_index, .. } = &self.found;
        let term = terms.iter().rev().find(|(first, _)| *first <= index).map_or(base.term, |(_, term)| *term);
        (base.index..=*last_index).contains(&index).then_some(term)
    }

    /// Returns the last entry that is committed, or that `newest` also has. Equal terms imply equal prefixes.
    fn agrees_until(&self, newest: &Log) -> Index {
        let (own, other) = (&self.found, &newest.found);
        let term_ends = own.terms.iter().chain(&other.terms).map(|(first, _)| Index(first.0.saturating_sub(1)));
        let shared = term_ends.chain([own.last_index.min(other.last_index)]);
        let shared = shared.filter(|index| self.term_at(*index).is_some_and(|it| Some(it) == newest.term_at(*index)));
        shared.fold(own.hard_state.commit_index.min(own.last_index), Index::max)
    }
}

/// The most up-to-date log, which others extend backwards and whose damaged entries they replace. As in a recovery,
/// its last entries count even if they may be uncommitted.
pub(super) struct Logs(Vec<(Log, Index)>);

impl Logs {
    pub(super) fn new(logs: Vec<Log>) -> Logs {
        let newest = logs.iter().max_by_key(|log| (log.term_at(log.found.last_index), log.found.last_index));
        let ends = Vec::from_iter(logs.iter().filter_map(|log| Some(log.agrees_until(newest?))));
        Logs(logs.into_iter().zip(ends).collect())
    }

    /// Returns the last index, or `None` if no log is readable.
    pub(super) fn end(&self) -> Option<Index> {
        self.0.iter().map(|(_, end)| *end).max()
    }

    /// Returns the log with the most readable entries after `applied`, and the last of them.
    fn run_after(&self, applied: Index) -> Option<(&Log, Index)> {
        let logs = self.0.iter().filter(|(log, _)| log.found.base.index <= applied);
        let runs = logs.map(|(log, end)| (log, readable_end(&log.found.damaged, applied, *end).min(*end)));
        runs.filter(|(_, end)| *end > applied).max_by_key(|(_, end)| *end)
    }

    /// Returns the last index to which a state at `applied` can advance.
    pub(super) fn reach(&self, mut applied: Index) -> Index {
        while let Some((_, end)) = self.run_after(applied) {
            applied = end;
        }
        applied
    }

    /// Applies entries up to `target`, or up to the first that no log has.
    pub(super) fn advance(&self, state: &mut PartialState, target: Index) -> Result<(), StorageError> {
        while let Some((log, end)) = self.run_after(state.applied()).filter(|_| state.applied() < target) {
            let next = state.applied().next();
            match log.store.read(GROUP, next, end.min(target), PIECE_BYTES)? {
                LogRead::Entries(runs) => runs.iter().try_for_each(|run| state.apply(run))?,
                _ => return Err(StorageError::damaged("the log", format!("entry {next} is no longer readable"))),
            }
        }
        Ok(())
    }
}
