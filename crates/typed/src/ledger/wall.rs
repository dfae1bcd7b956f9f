//! The wall time that commands see: the voters' time (C41), but never less than it has been.

use std::time::SystemTime;

use coracle_core::{LogTime, WallTime};

use super::{Ledger, rows::Row};
use crate::context::system_time;

/// Lead over the voters' time from which the wall time counts as stalled. Their clocks may differ by as much.
const STALLED_MILLIS: i64 = 5000;

/// Times in milliseconds since the Unix epoch.
#[derive(Clone, Copy)]
pub(super) struct Wall {
    /// The voters' time at log time zero, according to the last dated entry.
    pub(super) origin: i64,
    /// The highest time so far.
    pub(super) now: i64,
}

impl Wall {
    fn voters_time(self, time: LogTime) -> i64 {
        self.origin.saturating_add_unsigned(time.as_millis())
    }
}

impl Ledger {
    /// Advances the wall time at a time entry, which may hold a `date`.
    pub(super) fn advance_wall(&mut self, date: Option<WallTime>) {
        // A majority's clocks have reached the interval's start, so that is not in the future.
        let dated =
            date.filter(|_| self.has_runs()).map(|date| date.earliest.saturating_sub_unsigned(self.time.as_millis()));
        let Some(origin) = dated.or(self.wall.map(|wall| wall.origin)) else { return };
        let wall = Wall { origin, now: self.wall.map_or(i64::MIN, |wall| wall.now) };
        self.wall = Some(Wall { now: wall.now.max(wall.voters_time(self.time)), ..wall });
        self.note(Row::Wall);
    }

    /// Sets the wall time back to the voters', for a cluster that was restored or recovered.
    pub(super) fn reset_wall(&mut self) {
        self.wall = self.wall.map(|wall| Wall { now: wall.voters_time(self.time), ..wall });
        self.note(Row::Wall);
    }

    /// Returns the wall time if it stands still until the voters' clocks catch up.
    pub(super) fn stalled_at(&self) -> Option<SystemTime> {
        let wall = self.wall.filter(|wall| wall.now.saturating_sub(wall.voters_time(self.time)) > STALLED_MILLIS)?;
        Some(system_time(wall.now))
    }
}
