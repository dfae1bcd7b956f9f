//! The log time (C27): a leader's time entries, and the clock readings that carry the time between entries to the next
//! leader.

use std::time::Duration;

use coracle_core::{
    Body, ClockReading, EntryBatch, EntryKind, Index, LogTime, Message, SideMessage, TIME_RESOLUTION, Term, Time,
    internal::Bug,
};

use super::Replica;
use crate::{Effect, StateTime, log_clock::LogClock};

/// Time between two readings while no deadline is pending. A leader's crash loses the time since its last one.
const IDLE_READING_INTERVAL: Duration = Duration::from_millis(500);

/// This replica's knowledge of the log time.
#[derive(Debug, Default)]
pub(super) struct LogTimes {
    pub(super) state: StateTime,
    leading: Leading,
    /// Latest reading of any leader's clock, and when it arrived.
    reading: Option<(ClockReading, Time)>,
    /// No command in the state, or proposed by this node, has a later term.
    command_term: Term,
    /// When the term or the leader last changed.
    pub(super) leader_changed_at: Time,
    /// Time entry that a node waits for before it shuts down.
    saving: Option<Saving>,
}

/// State that ends with this node's leadership.
#[derive(Debug, Default)]
struct Leading {
    /// Starts once the state has all entries of earlier terms, because only then is the last time in the log known.
    clock: Option<LogClock>,
    /// Index of this leader's last time entry, unless that is a light one in front of commands. Until it is applied,
    /// the state's next deadline is outdated.
    last_entry: Index,
    /// Index of this leader's last time entry of any kind.
    newest_entry: Index,
    /// Earliest time for another attempt after the core could not append an entry.
    retry_at: Time,
    /// When to send the next reading.
    share_at: Time,
    /// Whether a deadline was pending at the last reading.
    has_shared_deadline: bool,
}

#[derive(Clone, Copy, Debug)]
struct Saving {
    time: LogTime,
    give_up_at: Time,
}

impl LogTimes {
    /// Creates the times of a replica whose state may contain commands up to `term`.
    pub(super) fn new(term: Term) -> LogTimes {
        LogTimes { command_term: term, ..LogTimes::default() }
    }

    /// Records entries that are submitted to the state machine.
    pub(super) fn note_entries(&mut self, entries: &[EntryBatch]) {
        for run in entries {
            if run.term() > self.command_term && run.entries().iter().any(|entry| entry.kind == EntryKind::Command) {
                self.command_term = run.term();
            }
        }
    }

    /// Records that the state may contain commands of `term`.
    pub(super) fn note_commands(&mut self, term: Term) {
        self.command_term = self.command_term.max(term);
    }

    /// Returns the index of this leader's last time entry, or zero.
    pub(super) fn last_time_entry(&self) -> Index {
        self.leading.newest_entry
    }

    /// Stops the clock when the term or the leader changes.
    pub(super) fn note_leader_change(&mut self, now: Time) {
        self.leading = Leading::default();
        self.leader_changed_at = now;
    }

    /// Returns the time from which a new leader may continue, or zero.
    ///
    /// A later leader may have missed the reading and derived deadlines from an earlier time. Jumping ahead would
    /// expire those early.
    fn inherited(&self) -> LogTime {
        match self.reading {
            Some((reading, _)) if reading.term >= self.command_term => reading.time,
            _ => LogTime::ZERO,
        }
    }
}

impl Replica {
    /// Connects the replica to its state machine's time, as returned by
    /// [`StateWorker::time`](crate::StateWorker::time). Without this, the replica writes no time entries as leader.
    pub fn set_state_time(&mut self, time: StateTime) {
        self.times.state = time;
    }

    /// Returns whether the state will change by itself.
    pub(super) fn has_deadline(&self) -> bool {
        self.times.state.deadline().is_some()
    }

    /// Returns the state machine's estimate of its size.
    pub(super) fn state_size(&self) -> Option<u64> {
        self.times.state.size()
    }

    /// Writes the current time to the log if a deadline is pending, so that it survives a full cluster restart.
    ///
    /// Call this before a clean shutdown, and keep the replica running while
    /// [`is_saving_time`](Replica::is_saving_time) returns true.
    pub fn save_time(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.is_drained = false;
        let give_up_at = self.now.plus(self.options.raft.election_timeout_max);
        if let Some(clock) = self.running_clock().filter(|_| self.times.state.deadline().is_some()) {
            self.times.saving = Some(Saving { time: clock.read(self.now), give_up_at });
            self.refresh_time();
        } else if let (Some(time), Some(leader)) = (self.followed_time(), self.raft.leader())
            && self.has_deadline()
            && self.durable_term.term == self.raft.term()
        {
            self.times.saving = Some(Saving { time, give_up_at });
            self.effects.send_early(leader, self.raft.term(), Body::Side(SideMessage::TimeRequest));
        }
    }

    /// Returns whether [`save_time`](Replica::save_time) is still waiting for its entry. It gives up after the maximum
    /// election timeout.
    pub fn is_saving_time(&self) -> bool {
        self.saving_deadline().is_some()
    }

    fn saving_deadline(&self) -> Option<Time> {
        let Saving { time, give_up_at } = self.times.saving?;
        // The leader writes no entry if its last one is recent, and this node only estimates the leader's clock.
        let is_saved = time.since(self.times.state.time()?) < 2 * TIME_RESOLUTION;
        (!is_saved && self.now < give_up_at).then_some(give_up_at)
    }

    /// Starts a new leader's clock as soon as the last time in the log is known. The log time stands still until then.
    pub(super) fn start_log_clock(&mut self) {
        let is_ready = self.raft.is_leader() && self.applying.applied.applied >= self.term_start;
        // No client could act before a timer fires. Keys expire by the wall time, and reads wait for that.
        let is_held = self.are_peers_missing() && !self.times.state.has_expiring_keys();
        if self.times.leading.clock.is_some() || !is_ready || is_held {
            return;
        }
        let Some(last) = self.times.state.time() else { return };
        let mut clock = LogClock::new(last, self.times.inherited(), self.now);
        if self.options.raft.has_bug(Bug::TimeOfOwnClock) {
            let own = LogTime::from_millis(self.now.0 / 1_000_000);
            clock = LogClock::new(own, own, self.now);
        }
        self.times.leading.clock = Some(clock);
    }

    /// Returns whether a new leader's commands have to wait for its clock. They would otherwise void the time that it
    /// has inherited or the date from which the outage counts, or read the wall time from before the outage.
    pub(super) fn awaits_log_clock(&self) -> bool {
        let is_behind = || self.times.state.time().is_some_and(|time| time < self.times.inherited());
        let needs_date = || self.times.state.reads_wall_time() && self.keeps_wall_time();
        self.is_resuming() || (self.times.leading.clock.is_none() && (is_behind() || needs_date()))
    }

    /// Writes the time in front of commands if the last one in the log is too old for them.
    pub(super) fn write_time_for_commands(&mut self) {
        self.times.note_commands(self.raft.term());
        self.refresh_date();
        self.refresh_time();
    }

    /// Writes the time before a leadership transfer, so that even a very short term counts, and any version can take
    /// over.
    pub(super) fn write_time_for_transfer(&mut self) {
        if self.times.state.deadline().is_some() {
            self.write_time(false);
        } else {
            self.refresh_time();
        }
    }

    /// Records a clock reading that was sent in `term`.
    pub(super) fn on_clock_reading(&mut self, term: Term, reading: ClockReading) {
        if reading.term <= term && self.times.reading.is_none_or(|(known, _)| known < reading) {
            self.times.reading = Some((reading, self.now));
        }
    }

    /// Returns the effect for one of the core's messages. This node's reading goes ahead of its vote, in case the
    /// candidate missed it.
    pub(super) fn send_with_reading(&mut self, message: Message) -> Effect {
        let (Body::RequestVoteResponse { granted: true }, Some((reading, _))) = (&message.body, self.times.reading)
        else {
            return Effect::Send(message);
        };
        let Message { from, to, term, .. } = message;
        self.effects.early.push_front(Effect::Send(message));
        Effect::Send(Message { from, to, term, body: Body::Side(SideMessage::ClockReading(reading)) })
    }

    /// Writes a time entry and sends a reading if they are due, and updates the time that queries see.
    pub(super) fn on_log_timers(&mut self) {
        if self.next_time_entry().is_some_and(|at| at <= self.now) {
            match self.write_time(self.may_be_light() && !self.times.state.is_overdue()) {
                // Even a light entry has to be applied before the state reports its next deadline.
                Some(index) => self.times.leading.last_entry = index,
                None => self.times.leading.retry_at = self.now.plus(TIME_RESOLUTION),
            }
        }
        if self.next_reading().is_some_and(|at| at <= self.now) {
            self.share_clock();
        }
        self.times.state.set_current(self.current_time());
    }

    /// Returns when [`on_log_timers`](Replica::on_log_timers) has work. There is none while the group
    /// hibernates.
    pub(super) fn next_log_timer(&self) -> Option<Time> {
        [self.next_time_entry(), self.next_reading(), self.saving_deadline()].into_iter().flatten().min()
    }

    fn next_time_entry(&self) -> Option<Time> {
        let Leading { last_entry, retry_at, .. } = self.times.leading;
        let clock = self.running_clock().filter(|_| self.applying.applied.applied >= last_entry)?;
        let deadline = self.times.state.deadline()?;
        // Only one is in flight, so that time entries cannot pile up in front of commands.
        let is_urgent = self.times.state.is_overdue() || self.is_date_outdated();
        let due_at = if is_urgent { clock.next_tick() } else { clock.due_at(deadline, self.expiry_resolution()) };
        Some(due_at.max(retry_at))
    }

    fn next_reading(&self) -> Option<Time> {
        self.running_clock().filter(|_| !self.raft.is_hibernating())?;
        let has_peers = self.raft.membership_at(Index::MAX).1.nodes.iter().any(|node| node.id != self.options.raft.id);
        // Queries need a fresh reading as soon as a deadline is pending.
        let is_due = self.has_deadline() && !self.times.leading.has_shared_deadline;
        has_peers.then_some(if is_due { Time::ZERO } else { self.times.leading.share_at })
    }

    /// Returns the clock, unless this node has stepped down since the last poll.
    pub(super) fn running_clock(&self) -> Option<LogClock> {
        self.times.leading.clock.filter(|_| self.raft.is_leader())
    }

    fn share_clock(&mut self) {
        let Some(clock) = self.running_clock() else { return };
        let reading = ClockReading { term: self.raft.term(), time: clock.read(self.now) };
        self.times.reading = Some((reading, self.now));
        // Heartbeats are aligned in the same way, so at their default interval both share a network write.
        let interval = if self.has_deadline() { TIME_RESOLUTION } else { IDLE_READING_INTERVAL };
        self.times.leading.share_at = self.now.next_multiple_of(interval);
        self.times.leading.has_shared_deadline = self.has_deadline();
        for node in self.raft.membership_at(Index::MAX).1.nodes.iter().filter(|node| node.id != self.options.raft.id) {
            self.effects.send_early(node.id, reading.term, Body::Side(SideMessage::ClockReading(reading)));
        }
    }

    /// Estimates the current leader's clock from a recent reading. The estimate never enters the log, so drift cannot
    /// expire anything.
    fn followed_time(&self) -> Option<LogTime> {
        let (reading, arrived_at) = self.times.reading?;
        let age = self.now.since(arrived_at);
        let is_followed = self.raft.leader().is_some() && !self.raft.is_leader() && reading.term == self.raft.term();
        (is_followed && age < self.options.raft.election_timeout_max).then(|| reading.time.after(age))
    }

    /// Returns the time for queries, or `None` under a leader that sends no readings.
    fn current_time(&self) -> Option<LogTime> {
        let running = self.running_clock().map(|clock| clock.read(self.now)).or_else(|| self.followed_time());
        let is_settled = self.raft.leader().is_some()
            && self.raft.term() == self.leadership.term
            && self.leadership.leader.is_some()
            && self.now.since(self.times.leader_changed_at) >= self.options.raft.election_timeout_max;
        running.or_else(|| (!is_settled).then(|| self.times.inherited()))
    }

    /// Writes the time unless the last one in the log is recent.
    pub(super) fn refresh_time(&mut self) {
        let is_outdated = |clock: LogClock| clock.is_outdated(self.now, self.raft.time_resolution());
        if self.times.leading.clock.is_some_and(is_outdated) || self.is_date_outdated() {
            self.write_time(self.may_be_light());
        }
    }

    /// Returns whether the format has light time entries, and no full one is due.
    fn may_be_light(&self) -> bool {
        self.raft.time_resolution() < TIME_RESOLUTION
            && self.times.leading.clock.is_some_and(|clock| self.now < clock.full_entry_at())
            && !self.is_date_outdated()
    }

    pub(super) fn write_time(&mut self, is_light: bool) -> Option<Index> {
        self.times.leading.clock?;
        self.refresh_date();
        let wall_time = self.wall_time();
        let clock = self.times.leading.clock.as_mut()?;
        let time = clock.read(self.now);
        let index = match wall_time {
            _ if is_light => self.raft.append_light_time(self.now, time),
            Some(wall_time) => self.raft.append_dated_time(self.now, time, wall_time),
            None => self.raft.append_time(self.now, time),
        }?;
        clock.wrote(time, is_light);
        self.times.leading.newest_entry = index;
        if !is_light {
            self.times.leading.last_entry = index;
            self.note_full_time_entry();
        }
        self.core_idle = None;
        Some(index)
    }
}
