//! Disk of a node.

use std::hash::{Hash, Hasher};

use coracle_core::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, HardState, Index, Membership, NodeId, Persist, Recovered,
    SnapshotMeta, Term,
};

use crate::ghost::fingerprint;

/// Disk of a node: the state that survives a crash.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) base: Base,
    /// Entries after the base.
    pub(crate) entries: Vec<(Term, Entry)>,
    /// State machine that survives a crash.
    pub(crate) flushed: Machine,
}

/// State machine whose state depends on all applied entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct Machine {
    pub(crate) applied: Index,
    /// Hash of all applied entries, in order.
    pub(crate) chain: u64,
}

impl Machine {
    /// Applies the next entry.
    pub(crate) fn apply(&mut self, term: Term, entry: &Entry) {
        self.applied = self.applied.next();
        self.chain = fingerprint(&(self.chain, term, entry));
    }
}

impl Disk {
    /// Returns the disk of a node that is one of the first voters.
    pub(crate) fn bootstrapped(voters: u64) -> Disk {
        Disk::from_recovered(Recovered::founded(Membership::of_voters((1..=voters).map(NodeId))))
    }

    /// Returns the disk of a node that is not a member yet.
    pub(crate) fn joining() -> Disk {
        Disk::from_recovered(Recovered::joining(ClusterId(0)))
    }

    fn from_recovered(recovered: Recovered) -> Disk {
        let entries =
            recovered.tail.iter().flat_map(|run| run.entries().iter().map(|entry| (run.term(), entry.clone())));
        Disk {
            hard_state: recovered.hard_state,
            base: recovered.base,
            entries: entries.collect(),
            flushed: Machine::default(),
        }
    }

    pub(crate) fn last_index(&self) -> Index {
        self.base.index.plus(self.entries.len() as u64)
    }

    /// Returns the term at `index`, from the base on.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|(term, _)| *term)
    }

    /// Returns the entry at `index`, after the base.
    pub(crate) fn entry(&self, index: Index) -> Option<&(Term, Entry)> {
        let offset = index.0.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(offset as usize)
    }

    /// Returns whether the entry of `term` at `index` is on this disk, in the log or in a snapshot.
    pub(crate) fn holds(&self, index: Index, term: Term) -> bool {
        index <= self.base.index || self.term_at(index) == Some(term)
    }

    /// Executes a write: truncates, appends, sets the hard state, and moves the base.
    pub(crate) fn write(&mut self, persist: &Persist) {
        let Persist { ticket: _, truncate_from, repaired, entries, hard_state, base } = persist;
        assert!(repaired.is_empty(), "this disk has no damaged entries");
        if let Some(from) = truncate_from {
            let kept = from.0.saturating_sub(self.base.index.0 + 1);
            self.entries.truncate(kept as usize);
        }
        let appended = entries.iter().flat_map(|run| run.entries().iter().map(|entry| (run.term(), entry.clone())));
        let first = entries.first().map(EntryBatch::first);
        match base {
            Some(base) if self.term_at(base.index) != Some(base.term) => {
                // The log begins again after the new base.
                assert!(self.entries.is_empty(), "entries that do not continue the new base are truncated");
                self.base = (**base).clone();
                self.append(first, appended);
            }
            Some(base) => {
                self.append(first, appended);
                let compacted = base.index.0 - self.base.index.0;
                self.entries.drain(..compacted as usize);
                self.base = (**base).clone();
            }
            None => self.append(first, appended),
        }
        self.hard_state = hard_state.unwrap_or(self.hard_state);
    }

    fn append(&mut self, first: Option<Index>, entries: impl Iterator<Item = (Term, Entry)>) {
        if let Some(first) = first {
            assert_eq!(first, self.last_index().next(), "new entries follow the log without a gap");
        }
        self.entries.extend(entries);
    }

    /// Returns the state for the core after a crash.
    pub(crate) fn recover(&self) -> Recovered {
        let mut terms: Vec<(Index, Term)> = Vec::new();
        let mut memberships = Vec::new();
        let mut tail = Vec::new();
        let mut index = self.base.index;
        for (term, entry) in &self.entries {
            index = index.next();
            if terms.last().is_none_or(|(_, last)| last < term) {
                terms.push((index, *term));
            }
            if entry.kind == EntryKind::Membership
                && let Ok(membership) = Membership::decode(entry.data.clone())
            {
                memberships.push((index, membership));
            }
            tail.push(EntryBatch::new(index, *term, [entry.clone()]));
        }
        Recovered {
            hard_state: self.hard_state,
            base: self.base.clone(),
            terms,
            memberships,
            last_index: index,
            tail,
            damaged: Vec::new(),
            is_membership_damaged: false,
            applied: self.flushed.applied,
        }
    }

    /// Returns the entries from `from` to `to`.
    pub(crate) fn read(&self, from: Index, to: Index) -> Vec<EntryBatch> {
        let indexes = (from.0..=to.0).map(Index);
        indexes
            .map_while(|index| self.entry(index).map(|(term, entry)| EntryBatch::new(index, *term, [entry.clone()])))
            .collect()
    }
}

/// Returns the description of a snapshot of `machine`.
pub(crate) fn snapshot_meta(machine: Machine, term: Term, membership: (Index, &Membership)) -> SnapshotMeta {
    SnapshotMeta {
        content: machine.chain,
        last_included_index: machine.applied,
        last_included_term: term,
        membership_index: membership.0,
        membership: membership.1.clone(),
        size: 16,
        checksum: 0,
    }
}

/// Hashes a pending write without its ticket. Only one write is pending at a time, so its number makes no difference.
pub(crate) fn hash_write(persist: &Persist, hasher: &mut impl Hasher) {
    let Persist { ticket: _, truncate_from, repaired, entries, hard_state, base } = persist;
    truncate_from.hash(hasher);
    crate::network::hash_runs(repaired, hasher);
    crate::network::hash_runs(entries, hasher);
    hard_state.hash(hasher);
    base.hash(hasher);
}
