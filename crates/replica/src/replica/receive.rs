//! Snapshots that are received from the leader (Raft §7, C8).

use coracle_core::{Index, Input as RaftInput, InstallSnapshot, NodeId, SnapshotMeta, Term};
use coracle_storage::Applied;

use super::Replica;
use crate::{Effect, StateEffect};

/// Maximum number of chunks that wait to be stored. It is larger than any sensible window, and further chunks are
/// dropped.
const STORING_MAX: usize = 64;

/// State of the incoming snapshot.
#[derive(Debug, Default)]
pub(super) struct Receiving {
    /// Number of chunks that are being stored.
    storing: usize,
    /// Their snapshot's content ID.
    content: u64,
    /// Last index of the snapshot that is being installed.
    installing: Option<Index>,
}

impl Receiving {
    pub(super) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    pub(super) fn is_storing(&self) -> bool {
        self.storing > 0
    }

    /// Forgets the installation in progress, because the state was abandoned.
    pub(super) fn abort_install(&mut self) {
        self.installing = None;
    }

    /// Records that a chunk was stored or dropped.
    pub(super) fn chunk_done(&mut self) {
        self.storing = self.storing.saturating_sub(1);
    }
}

impl Replica {
    /// Stores a chunk. The leader resends a chunk that was dropped.
    pub(super) fn on_store_snapshot(&mut self, from: NodeId, term: Term, piece: Box<InstallSnapshot>) {
        // The state holds one received snapshot, and another must not displace it between its last chunk and its
        // installation.
        let is_other = self.receiving.is_storing() && self.receiving.content != piece.meta.content;
        let may_displace = self.receiver_accepts(&piece.meta) && (is_other || self.raft.is_installing());
        if self.receiving.storing < STORING_MAX && !may_displace {
            (self.receiving.storing, self.receiving.content) = (self.receiving.storing + 1, piece.meta.content);
            self.effects.late.push_back(Effect::StoreSnapshot { from, term, piece });
        }
    }

    /// Returns whether this snapshot goes straight to the state, instead of a file.
    fn receiver_accepts(&self, meta: &SnapshotMeta) -> bool {
        self.pinned.streams.as_ref().is_some_and(|streams| streams.receiver_for(meta).is_some())
    }

    pub(super) fn on_snapshot_stored(
        &mut self,
        from: NodeId,
        term: Term,
        meta: Box<SnapshotMeta>,
        offset: u64,
        whole: bool,
    ) {
        self.receiving.chunk_done();
        let content = meta.content;
        self.step_core(RaftInput::SnapshotStored { from, term, content, offset, done: whole });
        if whole && self.suspension().is_some() {
            // The worker only deletes the older snapshots.
            self.effects.late.push_back(Effect::State(StateEffect::InstallSnapshot { meta: meta.clone() }));
        }
        if whole {
            self.step_core(RaftInput::SnapshotReceived { meta });
        }
    }

    pub(super) fn on_install_snapshot(&mut self, meta: Box<SnapshotMeta>) {
        self.receiving.installing = Some(meta.last_included_index);
        self.times.note_commands(meta.last_included_term);
        if !self.receiver_accepts(&meta) {
            self.compaction.stored((*meta).clone());
        }
        self.effects.late.push_back(Effect::State(StateEffect::InstallSnapshot { meta }));
    }

    pub(super) fn on_snapshot_installed(&mut self, applied: Applied) {
        let Some(index) = self.receiving.installing.take() else { return };
        self.applying.submitted = self.applying.submitted.max(applied.applied);
        self.step_core(RaftInput::SnapshotInstalled { index });
        self.note_applied(applied);
        self.skip_committed(applied.applied);
        self.run_ready_queries();
    }
}
