//! Combines the logs of several replicas.

use std::{collections::BTreeSet, sync::Arc};

use coracle_core::{Index, LogRead, Membership, NodeId, Term};
use coracle_level::machine::internal::PartialState;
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

    /// Returns the log's own node, if no other node appears in it.
    pub(super) fn only_node(&self) -> Option<NodeId> {
        let mut nodes = self.memberships().flat_map(|(_, membership)| &membership.nodes).map(|node| node.id);
        nodes.next().filter(|first| nodes.all(|other| other == *first))
    }

    /// Returns whether the log extends to every entry that its node has acknowledged (C19, C32).
    pub(super) fn has_reliable_end(&self) -> bool {
        let RecoveredLog { hard_state, damaged, .. } = &self.found;
        let has_dropped_damage = hard_state.is_repairing && damaged.is_empty();
        !self.found.is_empty() && !hard_state.is_rejoining() && !has_dropped_damage
    }

    fn memberships(&self) -> impl Iterator<Item = (Index, &Membership)> {
        let RecoveredLog { base, memberships, .. } = &self.found;
        let first = base.membership.iter().map(|membership| (base.membership_index, membership));
        first.chain(memberships.iter().map(|(index, membership)| (*index, membership)))
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let RecoveredLog { base, terms, last_index, .. } = &self.found;
        let term = terms.iter().rev().find(|(first, _)| *first <= index).map_or(base.term, |(_, term)| *term);
        (base.index..=*last_index).contains(&index).then_some(term)
    }

    /// Returns the last entry that is committed, or that `newest` also has. Equal terms imply equal prefixes.
    fn agrees_until(&self, newest: &Log) -> Index {
        let own = &self.found;
        let other = &newest.found;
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

    /// Returns why committed entries may follow the [end](Logs::end), given the nodes whose logs are reliable.
    ///
    /// The proof is Raft's election restriction: a log that is as up to date as those of a majority of its voters
    /// contains every committed entry.
    pub(super) fn doubt_about_end(&self, witnesses: &BTreeSet<NodeId>) -> Option<String> {
        let agreed = self.0.iter().flat_map(|(log, end)| log.memberships().filter(move |(index, _)| index <= end));
        let may_have_changed = self.0.iter().all(|(log, _)| log.found.is_membership_damaged);
        let is_usable = |it: &&Membership| !may_have_changed || it.nodes.iter().all(|it| witnesses.contains(&it.id));
        let Some(membership) = agreed.max_by_key(|(index, _)| *index).map(|(_, it)| it).filter(is_usable) else {
            return Some("the cluster's voters are unknown".to_owned());
        };
        let halves = [membership.voters().collect(), membership.outgoing.clone()];
        halves.iter().filter(|voters| !voters.is_empty()).find_map(|voters| {
            let found = voters.iter().filter(|id| witnesses.contains(id)).count();
            (2 * found <= voters.len())
                .then(|| format!("complete logs were found for {found} of {} voters, not for a majority", voters.len()))
        })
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
