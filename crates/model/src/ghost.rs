//! Ghost state: the history of a world, for checks. No node can read it.

use std::hash::{DefaultHasher, Hash, Hasher};

use coracle_core::{Index, NodeId, ReadId, Term};

/// History of a world, as far as later steps must not contradict it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct Ghost {
    /// Leader of each term.
    pub(crate) leaders: Vec<(Term, NodeId)>,
    /// Terms of all entries that were ever committed, from index 1 on.
    pub(crate) committed: Vec<Term>,
    /// States of the state machines after each index, from index 1 on.
    pub(crate) chains: Vec<u64>,
    /// Commit index at the start of each read.
    pub(crate) reads: Vec<(ReadId, Index)>,
    /// Reached goals that leave no other trace.
    pub(crate) reached: Reached,
    /// First fault that a step has shown.
    pub(crate) fault: Option<Fault>,
}

/// Reached goals that leave no other trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct Reached {
    pub(crate) is_acknowledged: bool,
    pub(crate) is_read: bool,
    pub(crate) is_overwritten: bool,
    pub(crate) is_installed: bool,
    pub(crate) is_joint_left: bool,
}

/// A safety violation observed in a single step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// A term has a second leader.
    SecondLeader,
    /// A different entry is committed at an already committed index.
    Recommitted,
    /// A leader commits an entry that is not durable on a majority.
    CommittedTooEarly,
    /// A leader commits entries from earlier terms by counting replicas (Raft §5.4.2).
    CommittedByCounting,
    /// A message or a response claims something that is not durable.
    ClaimedTooEarly,
    /// State machines apply different entries.
    AppliedDifferently,
    /// A read misses entries that were committed before it.
    StaleRead,
    /// A node has stopped.
    Stopped,
    /// A node reports an invalid message from a peer.
    PeerFault(&'static str),
    /// The core panicked.
    Panicked,
}

impl Ghost {
    pub(crate) fn record_fault(&mut self, fault: Fault) {
        self.fault.get_or_insert(fault);
    }

    pub(crate) fn record_leader(&mut self, term: Term, id: NodeId) {
        match self.leaders.iter().find(|(known, _)| *known == term) {
            Some((_, leader)) if *leader != id => self.record_fault(Fault::SecondLeader),
            Some(_) => {}
            None => {
                self.leaders.push((term, id));
                self.leaders.sort_unstable();
            }
        }
    }

    /// Returns the last index that was ever committed.
    pub(crate) fn commit_index(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Returns the term of the committed entry at `index`.
    pub(crate) fn committed_at(&self, index: Index) -> Option<Term> {
        self.committed.get(index.0.checked_sub(1)? as usize).copied()
    }

    /// Records the state `chain` of a state machine after `index`.
    pub(crate) fn record_applied(&mut self, index: Index, chain: u64) {
        let at = index.0 as usize - 1;
        match self.chains.get(at) {
            Some(known) if *known != chain => self.record_fault(Fault::AppliedDifferently),
            Some(_) => {}
            None if at == self.chains.len() => self.chains.push(chain),
            None => self.record_fault(Fault::AppliedDifferently),
        }
    }
}

/// Returns a hash that is the same in each run.
pub(crate) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
