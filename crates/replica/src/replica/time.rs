//! Timers. They fire only on [`Input::Time`](crate::Input::Time) (C11).

use coracle_core::{Input as RaftInput, Time};

use super::Replica;

impl Replica {
    pub(super) fn on_time(&mut self) {
        self.stay_awake_for_deadline();
        self.step_core(RaftInput::Time);
        self.follow_priorities();
        self.expire_forwards();
        self.expire_waiting();
        self.expire_reads();
        self.check_transfers();
        self.expire_pins();
        self.retry_snapshot();
        self.on_shrink_timer();
        self.on_log_timers();
        self.on_wall_timers();
        self.release_reads();
        self.advance_scrub();
        self.check_rebuild();
    }

    /// Returns the next time at which the core or the replica has something to do.
    pub(super) fn next_timer(&self) -> Option<Time> {
        if self.is_stopped {
            return None;
        }
        [
            self.core_idle.and_then(|idle| idle.wake),
            self.forward_deadline(),
            self.waiting_deadline(),
            self.commands_delayed_until(),
            self.reads.waiting.front().map(|query| query.deadline),
            self.ready_deadline(),
            self.reads.retry_at.filter(|_| !self.reads.waiting.is_empty()),
            self.sending.next_deadline(),
            self.pinned.next_deadline(),
            self.compaction.next_retry(),
            self.compaction.shrink_at,
            self.next_log_timer(),
            self.next_wall_timer(),
            self.date_deadline(),
            self.next_release(),
            self.rebuild_deadline(),
            self.scrub_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
