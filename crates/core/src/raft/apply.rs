//! Entries for the state machine, and compaction (C7).

use alloc::collections::VecDeque;

use super::{Raft, RoleState};
use crate::{EntryBatch, EntryBatches, Event, Fatal, FillerGate, Index, LogRead, Output};

/// Progress of the state machine.
#[derive(Clone, Debug)]
pub(super) struct Applying {
    /// Last applied index.
    pub(super) applied: Index,
    /// Last applied index that survives a power loss. At most `applied`.
    pub(super) flushed: Index,
    /// Last index that was passed to the state machine, or waits in `gate`. At least `applied`.
    pub(super) sent: Index,
    pub(super) gate: FillerGate,
    /// Entries that were passed to the state machine but are not applied: the last index and the size of each part.
    pub(super) outstanding: VecDeque<(Index, usize)>,
    pub(super) outstanding_bytes: usize,
    /// Number of the pending request for the next entries from the log.
    pub(super) log_request: Option<u64>,
    /// Index that a rebuilt state must reach before it serves again. [`Index::MAX`] while there is no state to apply to
    /// (C31).
    pub(super) required: Index,
    /// Whether no state will follow before a restart (C20).
    pub(super) is_suspended: bool,
}

impl Applying {
    pub(super) fn new(applied: Index) -> Applying {
        Applying {
            applied,
            flushed: applied,
            sent: applied,
            gate: FillerGate::default(),
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            log_request: None,
            required: Index::ZERO,
            is_suspended: false,
        }
    }

    pub(super) fn is_for(&self, request: u64) -> bool {
        self.log_request == Some(request)
    }

    /// Restarts after a snapshot has replaced the state. It covers everything that was passed on before.
    pub(super) fn restart_at(&mut self, index: Index) {
        *self = Applying { required: self.required, ..Applying::new(index.max(self.applied)) };
    }
}

impl Raft {
    /// Passes committed, durable entries to the state machine, up to the limit for unapplied entries.
    pub(super) fn advance_apply(&mut self) {
        let mut limit = self.last_index_to_apply();
        if self.applying.applied < self.applying.required {
            // A rebuild ends exactly where the damaged state did, so that watches can continue without a gap.
            limit = if self.is_state_abandoned() { Index::ZERO } else { limit.min(self.applying.required) };
        }
        let is_blocked = self.installing.is_some() || self.applying.sent < self.log.base().index;
        while !is_blocked
            && self.applying.sent < limit
            && self.applying.outstanding_bytes < self.config.apply_bytes_max
            && self.applying.log_request.is_none()
        {
            let room = self.config.apply_bytes_max - self.applying.outstanding_bytes;
            match self.log.slice(self.applying.sent.next(), limit, room) {
                Some((entries, bytes)) => self.send_to_apply(entries, bytes),
                None => self.read_to_apply(limit, room),
            }
        }
    }

    /// Returns whether progress of the state machine can lead to further outputs. It only matters for entries to apply.
    pub(super) fn has_more_to_apply(&self) -> bool {
        self.applying.sent < self.commit_index
            || self.installing.is_some()
            || self.applying.applied < self.applying.required
    }

    #[inline(always)]
    fn send_to_apply(&mut self, entries: EntryBatches, bytes: usize) {
        let Some(sent) = entries.last().map(EntryBatch::last) else { return };
        self.applying.sent = sent;
        let entries = self.applying.gate.pass(entries);
        let Some(last) = entries.last().map(EntryBatch::last) else { return };
        self.outputs.ready.push(Output::Apply { entries });
        self.applying.outstanding.push_back((last, bytes));
        self.applying.outstanding_bytes += bytes;
    }

    fn read_to_apply(&mut self, to: Index, bytes_max: usize) {
        self.last_log_request += 1;
        let request = self.last_log_request;
        self.applying.log_request = Some(request);
        let from = self.applying.sent.next();
        self.outputs.ready.push(Output::ReadEntries { request, from, to, bytes_max });
    }

    pub(super) fn on_entries_read_to_apply(&mut self, result: LogRead) {
        self.applying.log_request = None;
        let next = self.applying.sent.next();
        match result {
            LogRead::Entries(entries) if self.log.holds(next, &entries) => {
                let bytes = entries.iter().map(EntryBatch::size).sum();
                self.send_to_apply(entries.into(), bytes);
            }
            // A snapshot replaces the requested entries.
            _ if self.installing.is_some() || self.applying.sent < self.log.base().index => {}
            LogRead::Damaged { at } => self.on_damage_found(at),
            LogRead::Entries(_) | LogRead::Compacted => self.stop(Fatal::Damaged { at: next }),
        }
    }

    #[inline(always)]
    pub(super) fn on_applied(&mut self, applied: Index, flushed: Index) {
        let a = &mut self.applying;
        a.applied = a.applied.max(applied.min(a.sent));
        a.flushed = a.flushed.max(flushed.min(a.applied));
        while let Some((last, bytes)) = a.outstanding.front()
            && *last <= a.applied
        {
            a.outstanding_bytes -= bytes;
            a.outstanding.pop_front();
        }
        if let RoleState::Leader(leader) = &mut self.role {
            while let Some((last, bytes)) = leader.unapplied.front()
                && *last <= a.applied
            {
                leader.unapplied_bytes -= bytes;
                leader.unapplied.pop_front();
            }
        }
        self.evict();
    }

    /// Removes entries from memory that are on disk, down to the limit. Unapplied entries stay longer, up to the limit
    /// for uncommitted bytes. Beyond that they are read from disk again, because a slow state machine can lag by any
    /// amount.
    #[inline]
    pub(super) fn evict(&mut self) {
        if self.log.is_tail_large() {
            self.evict_tail();
        }
    }

    fn evict_tail(&mut self) {
        let durable = self.durable_index();
        self.log.evict(self.applying.applied.min(durable), 0);
        self.log.evict(self.commit_index.min(durable), self.config.uncommitted_bytes_max);
    }

    /// Compacts the log. It keeps entries that are not flushed, and those that follow a snapshot in transfer.
    pub(super) fn on_compact(&mut self, up_to: Index) {
        let floor = self.installing_floor().unwrap_or(up_to);
        let index = up_to.min(self.last_index_to_compact()).min(floor).min(self.durable_index());
        if index <= self.log.base().index || self.installing.is_some() {
            return;
        }
        self.log.compact(index);
        self.persistence.on_compacted(self.log.base().clone());
        self.outputs.events.push(Event::Compacted { index });
    }
}
