//! Snapshots from a leader (C8; Raft §7).

use alloc::boxed::Box;

use super::{Raft, RoleState};
use crate::{Base, Body, Event, Index, InstallSnapshot, NodeId, Output, SnapshotMeta, Term};

/// Complete snapshot that will replace the state.
#[derive(Clone, Debug)]
pub(super) struct Installing {
    pub(super) meta: Box<SnapshotMeta>,
    /// Whether the driver was asked to install it. Before that, the start of the log after the snapshot has to be
    /// durable.
    pub(super) is_started: bool,
}

impl SnapshotMeta {
    /// Returns the start of a log that continues the snapshot.
    fn base(&self) -> Base {
        Base {
            index: self.last_included_index,
            term: self.last_included_term,
            membership_index: self.membership_index,
            membership: Some(self.membership.clone()),
        }
    }
}

impl Raft {
    /// Returns whether the state is behind the start of the log, and no snapshot is being installed.
    pub(super) fn needs_snapshot(&self) -> bool {
        self.applying.applied < self.log.base().index && self.installing.is_none() && !self.is_state_abandoned()
    }

    /// Returns whether the state is about to be reset, which may discard stored snapshots.
    fn awaits_reset(&self) -> bool {
        self.is_state_abandoned() && !self.applying.is_suspended
    }

    /// Returns whether a complete snapshot is about to replace the state.
    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Returns whether the log holds the last entry that the snapshot covers.
    pub(super) fn log_covers(&self, meta: &SnapshotMeta) -> bool {
        let index = meta.last_included_index;
        index <= self.commit_index || self.log.term_at(index) == Some(meta.last_included_term)
    }

    /// Returns whether another entry than (index, term) is committed at `index`.
    pub(super) fn contradicts_committed(&self, index: Index, term: Term) -> bool {
        (self.log.base().index..=self.commit_index).contains(&index) && self.log.term_at(index) != Some(term)
    }

    /// Returns whether the snapshot would bring the state further than the log can.
    fn needs(&self, meta: &SnapshotMeta) -> bool {
        let index = meta.last_included_index;
        if index <= self.applying.applied {
            return false;
        }
        let lacks_entries = self.applying.applied < self.log.base().index && !self.applying.is_suspended;
        let is_state_behind = lacks_entries || self.is_damaged_up_to(meta);
        if is_state_behind { index >= self.log.base().index } else { !self.keeps_log(meta) }
    }

    pub(super) fn on_install_snapshot(&mut self, from: NodeId, term: Term, piece: Box<InstallSnapshot>) {
        let meta = &piece.meta;
        if !self.log.accepts(&meta.membership) || meta.last_included_index == Index::ZERO {
            return self.report_fault(from, "a snapshot with an invalid membership");
        }
        if meta.last_included_term > term || meta.membership_index > meta.last_included_index {
            return self.report_fault(from, "a snapshot with an impossible index or term");
        }
        if self.contradicts_committed(meta.last_included_index, meta.last_included_term) {
            return self.on_contradiction(from, "a snapshot that conflicts with committed entries");
        }
        if self.awaits_reset() {
            // The leader sends the piece again.
            return;
        }
        if self.installing.is_none() && self.needs(&piece.meta) {
            return self.outputs.results.push(Output::StoreSnapshot { from, term, piece });
        }
        // The snapshot is complete or not needed. The leader can stop sending, and gets an acknowledgement of this
        // log's entries.
        if self.installing.is_none() && self.log_covers(&piece.meta) {
            if piece.meta.last_included_index <= self.applying.flushed {
                self.start_log_after(piece.meta.base());
            }
            self.verify_up_to(piece.meta.last_included_index);
        }
        let content = piece.meta.content;
        let offset = piece.meta.size;
        self.send(from, Body::InstallSnapshotResponse { content, offset, done: true });
    }

    /// Records that this log matches each leader's up to `index`: a snapshot covers only committed entries.
    fn verify_up_to(&mut self, index: Index) {
        self.following.verified = self.following.verified.max(index);
        self.update_commit(index);
        self.request_ack();
    }

    pub(super) fn on_snapshot_stored(&mut self, from: NodeId, term: Term, content: u64, offset: u64, done: bool) {
        if term == self.term && self.following.leader == Some(from) {
            self.send(from, Body::InstallSnapshotResponse { content, offset, done });
        }
    }

    pub(super) fn on_snapshot_received(&mut self, meta: Box<SnapshotMeta>) {
        // More entries may have been committed since the first piece arrived.
        let is_contradicted = self.contradicts_committed(meta.last_included_index, meta.last_included_term);
        let is_busy = self.installing.is_some() || self.awaits_reset() || self.withdrawal.is_some();
        if self.is_leader() || is_busy || !self.needs(&meta) || is_contradicted {
            return self.request_ack();
        }
        if !self.keeps_log(&meta) {
            self.restart_log(meta.base());
        } else if self.is_damaged_up_to(&meta) {
            // The log does not need the entries that the new state covers.
            self.start_log_after(meta.base());
            if self.log.base().index < meta.last_included_index {
                return self.request_ack();
            }
        }
        self.verify_up_to(meta.last_included_index);
        if self.applying.is_suspended {
            // The next start installs the snapshot.
            return;
        }
        self.installing = Some(Installing { meta, is_started: false });
        // A candidate without a state now waits for this one.
        self.role = RoleState::Follower;
    }

    /// Replaces the log by an empty one that begins after `base`, which is committed.
    pub(super) fn restart_log(&mut self, base: Base) {
        let index = base.index;
        let last = self.log.last_index();
        if last > self.commit_index {
            self.outputs.events.push(Event::Truncated { from: self.commit_index.next(), last });
        }
        self.persistence.on_reset(base.clone(), self.commit_index);
        self.repair.on_reset();
        self.log.reset(base);
        self.commit_index = index;
        self.following.verified = index;
        self.on_membership_changed();
    }

    /// Starts the installation as soon as the start of the log after the snapshot is durable.
    pub(super) fn advance_install(&mut self) {
        let limit = self.last_index_to_install();
        let Some(installing) = &mut self.installing else { return };
        if !installing.is_started && limit >= installing.meta.last_included_index {
            installing.is_started = true;
            let meta = installing.meta.clone();
            self.outputs.ready.push(Output::InstallSnapshot { meta });
        }
    }

    pub(super) fn on_snapshot_installed(&mut self, index: Index) {
        let is_awaited = |i: &Installing| i.is_started && i.meta.last_included_index == index;
        if !self.installing.as_ref().is_some_and(is_awaited) {
            return;
        }
        self.installing = None;
        self.applying.restart_at(index);
        self.outputs.events.push(Event::SnapshotInstalled { index });
        self.request_ack();
    }
}
