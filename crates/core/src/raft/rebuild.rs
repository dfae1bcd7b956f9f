//! Rebuilding a damaged state while the replica keeps running (C31).
//!
//! Only the applied index goes back. The log, the vote, the vote hold and writes in flight are untouched, so the node
//! still votes and acknowledges. Until the rebuild is complete the state counts as behind: the node does not campaign,
//! and a leader acts as a caretaker and hands over.

use super::{Raft, RoleState, apply::Applying, outputs::Dirty};
use crate::{Index, Output, Time};

impl Raft {
    /// Abandons the state because it is damaged. Nothing is applied or installed until
    /// [`resume_state`](Raft::resume_state) is called.
    ///
    /// The driver must discard completions of any earlier state machine work.
    pub fn abandon_state(&mut self, now: Time) {
        self.now = self.now.max(now);
        if self.is_leader() && !self.is_standing_in() {
            self.begin_caretaking();
        }
        if !self.is_leader() {
            // A campaign in progress would only elect a caretaker.
            self.role = RoleState::Follower;
        }
        self.applying = Applying { required: Index::MAX, ..Applying::new(Index::ZERO) };
        self.installing = None;
        self.outputs.ready.retain(|output| !matches!(output, Output::Apply { .. } | Output::InstallSnapshot { .. }));
        self.outputs.dirty = Dirty::Everything;
    }

    /// Gives up the state until the next start. Like after [`abandon_state`](Raft::abandon_state), the node still votes
    /// and acknowledges. It also stores the leader's snapshots, without installing them.
    pub fn suspend_state(&mut self, now: Time) {
        let Applying { applied, flushed, .. } = self.applying;
        self.abandon_state(now);
        self.applying = Applying { flushed, required: Index::MAX, is_suspended: true, ..Applying::new(applied) };
        // The next start must replay up to the same entry, even without a leader.
        self.persistence.is_commit_due = true;
    }

    /// Resumes with a new state that is durable up to `applied`. The state is considered behind until it reaches
    /// `required`.
    ///
    /// # Panics
    /// Panics if `applied` is not committed.
    pub fn resume_state(&mut self, now: Time, applied: Index, required: Index) {
        assert!(applied <= self.commit_index, "only committed entries are applied");
        self.now = self.now.max(now);
        self.applying = Applying { required, ..Applying::new(applied) };
        if self.needs_snapshot() {
            self.request_ack();
        }
        self.outputs.dirty = Dirty::Everything;
    }

    /// Returns whether the state was abandoned and has no replacement yet.
    pub(super) fn is_state_abandoned(&self) -> bool {
        self.applying.required == Index::MAX
    }

    /// Returns the last index that is both committed and durable in this log.
    pub fn applicable_index(&self) -> Index {
        self.last_index_to_apply()
    }

    /// Returns the last compacted index. The log begins after it.
    pub fn base_index(&self) -> Index {
        self.log.base().index
    }

    /// Starts repairing a committed entry that the driver found damaged on disk, for example during a scrub.
    pub fn report_damaged_entry(&mut self, now: Time, at: Index) {
        self.now = self.now.max(now);
        if self.fatal.is_none() && at <= self.commit_index {
            self.on_damage_found(at);
            self.outputs.dirty = Dirty::Everything;
        }
    }
}
