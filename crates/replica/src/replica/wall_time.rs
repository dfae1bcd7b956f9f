//! The wall time (C41): a leader reads the voters' clocks, and dates its time entries by their agreement.

use std::time::Duration;

use coracle_core::{Body, ClusterFormat, Index, NodeId, SideMessage, Time, WallTime, WallTimeRequest};

use super::Replica;
use crate::{
    internal::probes,
    wall_clock::{WallClock, uptime_millis},
};

/// Time between two requests for the voters' clocks.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which reads pass the entry that counts an outage, because full disks must not stop them (C18).
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The date in the log is written again once the agreed time differs from it by more milliseconds.
const CORRECTION_MILLIS: u64 = 1000;

/// This replica's knowledge of the time of day.
#[derive(Debug, Default)]
pub(super) struct WallTimes {
    /// The system time at the monotonic clock's zero, in Unix milliseconds. `None` if the driver supplies none.
    own_origin: Option<i64>,
    leading: Leading,
}

/// State that ends with this node's leadership.
#[derive(Debug, Default)]
struct Leading {
    clock: WallClock,
    /// When to ask the other voters next, if there are any.
    ask_at: Option<Time>,
    /// The [origin](WallClock::origin) by which this leader's last full time entry is dated.
    written: Option<WallTime>,
    resuming: Resuming,
    /// The entry that has counted the outage before this term, and when reads stop waiting for its commit.
    outage_entry: Option<(Index, Time)>,
}

/// A new leader's progress in counting the outage before its term. Requests wait until it is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Resuming {
    /// The state has yet to apply the earlier terms.
    Applying,
    /// Keys have deadlines, and the voters have yet to agree.
    Agreeing { give_up_at: Time },
    #[default]
    Done,
}

impl WallTimes {
    /// Returns the entry that this leader's reads have to see, or zero.
    pub(super) fn outage_entry(&self) -> Index {
        self.leading.outage_entry.map_or(Index::ZERO, |(index, _)| index)
    }
}

impl Replica {
    /// Supplies the system time at `now`, in milliseconds since the Unix epoch. Call it before the first input, and
    /// then a few times a second while the replica runs, so that it notices a clock that is set.
    ///
    /// Without this, the replica has no say in the group's wall time, and writes none as leader.
    pub fn set_system_time(&mut self, now: Time, unix_millis: i64) {
        self.now = self.now.max(now);
        self.wall.own_origin = Some(unix_millis.saturating_sub(uptime_millis(now)));
        self.agree_on_wall_time();
    }

    pub(super) fn system_time(&self) -> Option<i64> {
        Some(self.wall.own_origin?.saturating_add(uptime_millis(self.now)))
    }

    /// Returns whether this node leads a group that has dated time entries or date entries.
    pub(super) fn keeps_wall_time(&self) -> bool {
        self.raft.is_leader()
            && self.wall.own_origin.is_some()
            && (self.times.state.time().is_some() || self.is_dating())
            && self.raft.format_at(Index::MAX) >= ClusterFormat::V0_2_0.number()
    }

    /// Returns whether a voter's clock is missing, so that waiting may bring an agreement.
    pub(super) fn may_learn_wall_time(&self) -> bool {
        self.keeps_wall_time() && !self.wall.leading.clock.knows_all(self.raft.membership_at(Index::MAX).1)
    }

    /// Forgets the previous term's clocks. A new leader holds back reads, which could otherwise see keys that have
    /// expired during an outage.
    pub(super) fn restart_wall_clock(&mut self) {
        self.wall.leading = Leading::default();
        if self.keeps_wall_time() && self.times.state.has_expiring_keys() && !probes::OUTAGE_COUNTED_LATE.is_on() {
            self.wall.leading.resuming = Resuming::Applying;
            self.delay_reads(Index::MAX);
        }
        self.agree_on_wall_time();
        self.ask_for_wall_time();
    }

    /// Returns whether a new leader's requests wait for the wall time.
    pub(super) fn is_resuming(&self) -> bool {
        self.wall.leading.resuming != Resuming::Done
    }

    /// Writes a new leader's first date, from which the state learns the outage's length, and lets requests follow it.
    pub(super) fn resume_after_outage(&mut self) {
        if !self.is_resuming() || self.running_clock().is_none() || self.raft.is_transferring() {
            return;
        }
        if self.has_deadline() && self.wall_time().is_some() {
            self.wall.leading.outage_entry = self.write_time(false).map(|index| (index, self.now.plus(COMMIT_TIMEOUT)));
        } else if self.has_deadline() {
            let give_up_at = self.give_up_at().unwrap_or(self.now.plus(self.options.raft.election_timeout_max));
            if self.now < give_up_at && self.may_learn_wall_time() {
                self.wall.leading.resuming = Resuming::Agreeing { give_up_at };
                return;
            }
            probes::CLOCKS_DISAGREE.reach();
        }
        self.wall.leading.resuming = Resuming::Done;
        self.delay_reads(self.wall.outage_entry());
    }

    fn give_up_at(&self) -> Option<Time> {
        if let Resuming::Agreeing { give_up_at } = self.wall.leading.resuming { Some(give_up_at) } else { None }
    }

    /// Returns the agreed wall time, if this node leads and knows it.
    pub(super) fn wall_time(&self) -> Option<WallTime> {
        Some(self.wall.leading.clock.origin(self.now)?.shifted(uptime_millis(self.now)))
    }

    /// Records that a full time entry was appended, with the current [wall time](Replica::wall_time).
    pub(super) fn note_full_time_entry(&mut self) {
        self.wall.leading.written = self.wall.leading.clock.origin(self.now);
    }

    /// Returns whether the state needs a date and has none from this term, or one that the voters have since corrected.
    pub(super) fn is_date_outdated(&self) -> bool {
        let Leading { clock, written, .. } = &self.wall.leading;
        let is_needed = self.times.state.has_expiring_keys() || self.times.state.reads_wall_time();
        let Some(agreed) = is_needed.then(|| clock.origin(self.now)).flatten() else { return false };
        written.is_none_or(|written| {
            written.earliest.abs_diff(agreed.earliest).max(written.latest.abs_diff(agreed.latest)) > CORRECTION_MILLIS
        })
    }

    /// Returns when the wall time needs attention next.
    pub(super) fn next_wall_timer(&self) -> Option<Time> {
        // A transfer ends with an input, and until then there is nothing to give up.
        let give_up_at = self.give_up_at().filter(|_| !self.raft.is_transferring());
        self.next_request().into_iter().chain(give_up_at).chain(self.commit_deadline()).min()
    }

    pub(super) fn on_wall_timers(&mut self) {
        self.ask_for_wall_time();
        if self.commit_deadline().is_some_and(|at| at <= self.now) {
            self.wall.leading.outage_entry = None;
            self.delay_reads(Index::ZERO);
        }
    }

    fn commit_deadline(&self) -> Option<Time> {
        self.wall.leading.outage_entry.filter(|(index, _)| self.raft.commit_index() < *index).map(|(_, at)| at)
    }

    fn next_request(&self) -> Option<Time> {
        self.wall.leading.ask_at.filter(|_| self.raft.is_leader() && !self.raft.is_hibernating())
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        let membership = self.raft.membership_at(Index::MAX).1;
        membership.nodes.iter().map(|node| node.id).filter(|id| *id != self.options.raft.id && membership.is_voter(*id))
    }

    /// Asks the voters for their clocks if that is due.
    fn ask_for_wall_time(&mut self) {
        if self.next_request().is_none_or(|at| at > self.now) {
            return;
        }
        // Heartbeats are aligned in the same way, so both usually share a network write.
        let is_awaited = self.is_resuming() || self.date_deadline().is_some();
        let interval = if is_awaited { self.options.raft.heartbeat_interval } else { REQUEST_INTERVAL };
        self.wall.leading.ask_at = Some(self.now.next_multiple_of(interval));
        let request = WallTimeRequest { term: self.raft.term(), sent_at: self.now };
        for voter in self.other_voters().collect::<Vec<NodeId>>() {
            self.effects.send_early(voter, request.term, Body::Side(SideMessage::WallTimeRequest(request)));
        }
    }

    pub(super) fn on_wall_time_request(&mut self, from: NodeId, request: WallTimeRequest) {
        // The request's term may not be durable here yet (C5), and the response asserts no term.
        if let Some(unix_millis) = self.system_time().filter(|_| self.raft.withdrawal().is_none()) {
            let response = SideMessage::WallTimeResponse { request, unix_millis };
            self.effects.send_early(from, self.durable_term.term, Body::Side(response));
        }
    }

    pub(super) fn on_wall_time_response(&mut self, from: NodeId, request: WallTimeRequest, unix_millis: i64) {
        if self.keeps_wall_time() && request.term == self.raft.term() && request.sent_at <= self.now {
            self.wall.leading.clock.record(from, unix_millis, request.sent_at, self.now);
            self.agree_on_wall_time();
        }
    }

    pub(super) fn agree_on_wall_time(&mut self) {
        let Some(unix_millis) = self.system_time().filter(|_| self.keeps_wall_time()) else { return };
        let has_peers = self.other_voters().next().is_some();
        let Leading { clock, ask_at, .. } = &mut self.wall.leading;
        *ask_at = has_peers.then(|| ask_at.unwrap_or(self.now));
        clock.record(self.options.raft.id, unix_millis, self.now, self.now);
        if probes::LEADER_CLOCK_TRUSTED.is_on() {
            self.raft
                .membership_at(Index::MAX)
                .1
                .voters()
                .for_each(|id| clock.record(id, unix_millis, self.now, self.now));
        }
        clock.agree(self.raft.membership_at(Index::MAX).1, self.now);
    }
}
