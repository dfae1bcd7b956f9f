//! Decides whether keys expire at the fine time resolution, or share a time entry to save syncs (C27).

use std::time::Duration;

use coracle_core::{Body, Index, NodeId, SideMessage, TIME_RESOLUTION, Term, Time};

use super::Replica;

/// Time for which expiry stays prompt after a read. It is short, so that periodic probes cost few entries.
const READER_WINDOW: Duration = Duration::from_millis(25);
/// Time for which expiry stays prompt after a follower's report. It spans two of the clock readings that cause them.
const WATCHER_WINDOW: Duration = Duration::from_millis(1200);

/// A leader's knowledge of the clients that observe expiry.
#[derive(Debug, Default)]
pub(super) struct Observers {
    /// Until then, a client is assumed to read or wait.
    present_until: Time,
    /// When reads stop waiting for the time entry that one of them has caused.
    release_at: Option<Time>,
}

impl Replica {
    /// Returns the minimum distance between time entries that only deadlines cause.
    pub(super) fn expiry_resolution(&self) -> Duration {
        let state = &self.times.state;
        let is_observed = self.now < self.observers.present_until || !state.has_expiring_keys() || state.is_awaited();
        if is_observed { self.raft.time_resolution() } else { TIME_RESOLUTION }
    }

    /// Records that a read reaches the core. The first one after a pause waits for keys that are already due.
    pub(super) fn note_reader(&mut self) {
        let was_prompt =
            self.now < self.observers.present_until || self.expiry_resolution() == self.raft.time_resolution();
        self.observers.present_until = self.observers.present_until.max(self.now.plus(READER_WINDOW));
        if was_prompt || self.is_resuming() {
            return;
        }
        let Some((clock, deadline)) = self.running_clock().zip(self.times.state.deadline()) else { return };
        if deadline <= clock.read(self.now) && !self.times.state.is_overdue() {
            self.refresh_time();
            // A full or hanging disk must not stop reads (C18).
            self.observers.release_at = Some(self.now.plus(TIME_RESOLUTION));
            self.delay_reads(self.times.last_time_entry());
        }
    }

    pub(super) fn next_release(&self) -> Option<Time> {
        self.observers.release_at
    }

    /// Lets reads pass a time entry that takes too long to commit, except for the one that counts an outage.
    pub(super) fn release_reads(&mut self) {
        if self.observers.release_at.take_if(|at| *at <= self.now).is_some() {
            self.delay_reads(self.wall.outage_entry());
        }
    }

    pub(super) fn delay_reads(&mut self, index: Index) {
        self.raft.delay_reads(index);
        self.core_idle = None;
    }

    /// Answers a clock reading from the leader if a client of this node waits for keys to expire.
    pub(super) fn report_watchers(&mut self, from: NodeId, term: Term) {
        if self.times.state.is_awaited() && self.raft.leader() == Some(from) && self.durable_term.term == term {
            self.effects.send_early(from, term, Body::Side(SideMessage::AwaitingExpiry));
        }
    }

    pub(super) fn note_watcher(&mut self) {
        self.observers.present_until = self.now.plus(WATCHER_WINDOW);
    }
}
