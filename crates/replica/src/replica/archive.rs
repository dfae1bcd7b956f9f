//! The replica's part in continuous backup (C40): it keeps the log that the archive still needs, and dates its entries.

use coracle_core::{ClusterFormat, DATE_RESOLUTION, Index, Time, WallTime};

use super::{Replica, compact::ENTRIES_FACTOR};
use crate::{internal::probes, log_hold::LogHold};

/// The date entries of this node's leadership.
#[derive(Debug, Default)]
pub(super) struct Dates {
    /// When the last one was appended, and its content.
    last: Option<(Time, WallTime)>,
    /// When commands stop waiting for the voters' clocks. It is set until they agree.
    give_up_at: Option<Time>,
}

impl Replica {
    /// Makes compaction keep the entries that `hold` names.
    pub fn set_log_hold(&mut self, hold: LogHold) {
        self.compaction.hold = hold;
    }

    /// Appends the membership with another archive record; see [`coracle_core::Raft::set_archive_record`].
    pub fn set_archive_record(&mut self, now: Time, record: &[u8]) -> Option<Index> {
        self.now = self.now.max(now);
        self.poll_again();
        self.raft.set_archive_record(self.now, record)
    }

    /// Appends a [date entry](coracle_core::Entry::date), whose commit proves that no other leader has written anything
    /// before its time. Returns `None` unless this node leads, and while it waits for the voters' clocks.
    pub fn append_date(&mut self, now: Time) -> Option<Index> {
        self.raft.is_leader().then(|| self.wake(now))?;
        if self.awaits_date() { None } else { self.write_date() }
    }

    /// Returns the time by which this node would date an entry. Older versions do not report their clocks, so it is
    /// this node's own until the cluster format has excluded them.
    pub fn date(&self) -> WallTime {
        let date = match self.raft.format_at(Index::MAX) >= ClusterFormat::V0_2_0.number() {
            true if !probes::DATED_BY_OWN_CLOCK.is_on() => self.wall_time(),
            _ => self.system_time().map(|time| WallTime { earliest: time, latest: time.saturating_add(2) }),
        };
        date.unwrap_or(WallTime::UNKNOWN)
    }

    /// Returns whether this node dates its entries. Once it has begun, that lasts for its term.
    pub(super) fn is_dating(&self) -> bool {
        self.dates.last.is_some() || self.compaction.hold.index().is_some()
    }

    /// Returns whether commands wait for the voters' clocks, as they do for a round trip after an election.
    pub(super) fn awaits_date(&mut self) -> bool {
        let lacks_date = match self.is_dating() {
            true => !self.date().is_precise(),
            false => self.times.state.reads_wall_time() && self.wall_time().is_none(),
        };
        if !lacks_date {
            self.dates.give_up_at = None;
            return false;
        }
        let timeout = self.now.plus(self.options.raft.election_timeout_max);
        self.may_learn_wall_time() && self.now < *self.dates.give_up_at.get_or_insert(timeout)
    }

    /// Returns when commands stop waiting for the voters' clocks.
    pub(super) fn date_deadline(&self) -> Option<Time> {
        self.dates.give_up_at.filter(|at| self.now < *at)
    }

    /// Appends a date entry, unless the last one also holds for the next entry.
    pub(super) fn refresh_date(&mut self) {
        let holds = |(at, last): (Time, WallTime)| {
            let is_recent = self.now.since(at) < DATE_RESOLUTION || probes::DATE_NOT_REFRESHED.is_on();
            is_recent && (last.is_precise() || !self.date().is_precise())
        };
        if self.is_dating() && !self.dates.last.is_some_and(holds) {
            self.write_date();
        }
    }

    fn write_date(&mut self) -> Option<Index> {
        let date = self.date();
        let index = self.raft.append_date(self.now, date)?;
        self.dates.last = Some((self.now, date));
        self.core_idle = None;
        Some(index)
    }

    /// Returns the last index that the hold lets compaction delete.
    pub(super) fn hold_floor(&self) -> Index {
        let Some(held) = self.compaction.hold.index() else { return Index::MAX };
        if self.raft.is_full() || self.is_log_near_reserve() || self.is_any_peer_outgrown() {
            return Index::MAX;
        }
        let entries_max = self.options.log_entries_max.saturating_mul(ENTRIES_FACTOR);
        let by_count = Index(self.applying.applied.applied.0.saturating_sub(entries_max));
        let by_size = self.compaction.log.index_before_last(self.options.log_bytes_max);
        held.max(by_count).max(by_size)
    }

    /// Returns whether the hold leaves too little to delete for a flush or a snapshot to be worthwhile.
    pub(super) fn is_mostly_held(&self) -> bool {
        let floor = self.hold_floor();
        let log = &self.compaction.log;
        floor < self.applying.applied.applied
            && floor.0.saturating_sub(self.compaction.base_index.0) <= self.options.log_entries_max
            && log.bytes() - log.bytes_after(floor) <= self.options.log_bytes_max / 2
    }
}
