//! Invariants, limits and other checks, for tests and the simulator.

use super::{Raft, RoleState};

/// Current usage of each limited resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Largest number of `AppendEntries` in flight to any one peer.
    pub inflight_messages: usize,
    /// Largest number of bytes in flight to any one peer.
    pub inflight_bytes: usize,
    /// Bytes of uncommitted proposals.
    pub uncommitted_bytes: usize,
    /// Bytes of a leader's proposals that are committed but not applied.
    pub unapplied_bytes: usize,
    /// Bytes passed to the state machine but not applied.
    pub applying_bytes: usize,
    /// Bytes of entries in memory.
    pub tail_bytes: usize,
    /// Number of pending reads.
    pub reads: usize,
    /// Number of messages waiting for a durable write.
    pub withheld: usize,
}

impl Raft {
    /// Returns the current usage of each limited resource.
    pub fn usage(&self) -> Usage {
        let usage = Usage {
            applying_bytes: self.applying.outstanding_bytes,
            tail_bytes: self.log.tail_bytes,
            reads: self.reads.count,
            withheld: self.persistence.withheld.len(),
            ..Usage::default()
        };
        let RoleState::Leader(leader) = &self.role else { return usage };
        let (inflight_messages, inflight_bytes) = leader
            .peers
            .iter()
            .map(|peer| peer.inflight())
            .fold((0, 0), |(messages, bytes), (m, b)| (messages.max(m), bytes.max(b)));
        Usage {
            inflight_messages,
            inflight_bytes,
            uncommitted_bytes: leader.uncommitted_bytes,
            unapplied_bytes: leader.unapplied_bytes,
            reads: usage.reads.max(leader.reads.count),
            ..usage
        }
    }

    /// Returns whether a full recomputation would produce no further outputs, which shows that no input was
    /// accidentally ignored. This is slow, because it works on a copy of the state.
    pub fn is_settled(&self) -> bool {
        // Time may have passed since the last computation. It makes a commit notice due, and can abort a membership
        // change.
        if matches!(&self.role, RoleState::Leader(leader) if leader.promotion.is_some()) {
            return true;
        }
        let mut copy = self.clone();
        copy.delay_commit_notice();
        copy.compute_outputs(true);
        copy.outputs.ready.len() == self.outputs.ready.len()
    }

    /// Checks the invariants that hold whenever outputs have been computed (I16).
    pub(super) fn check_invariants(&self) {
        let base = self.log.base().index;
        assert!(self.commit_index <= self.log.last_index(), "the commit index is in the log");
        assert!(base <= self.commit_index, "only committed entries are compacted");
        assert!(self.applying.flushed <= self.applying.applied, "only applied entries are flushed");
        assert!(self.applying.applied <= self.commit_index, "only committed entries are applied");
        assert!(!self.is_leader() || !self.is_repairing(), "a node with a damaged log is not the leader");
        debug_assert!(
            self.outputs.has_other_work || !self.has_other_work(),
            "each start of other work marks everything as dirty"
        );
        debug_assert!(self.is_quorum_current(), "the quorum belongs to the membership in force");
        if let RoleState::Leader(leader) = &self.role {
            debug_assert!(leader.peers.iter().all(|peer| peer.match_index < peer.next_index));
            debug_assert!(leader.peers.iter().all(|peer| peer.match_index <= self.log.last_index()));
        }
    }
}
