//! Background scrub of the log and the newest snapshot, so that damage is repaired while peers still have a copy (C19).

use std::time::Duration;

use coracle_core::{EntryBatch, Index, LogRead, Rng, Time};

use super::Replica;
use crate::Effect;

/// Size of one read.
const STEP_BYTES: usize = 1 << 20;
/// Pause after each read, which limits the rate to 4 MiB/s.
const STEP_PAUSE: Duration = Duration::from_millis(250);
/// Minimum pause between passes.
const PASS_PAUSE_MIN: Duration = Duration::from_secs(60);
/// The pause after a pass is this many times as long as the pass, which limits the average rate.
const PASS_PAUSE_FACTOR: u32 = 19;
/// Minimum time by which hibernation postpones a pass. Each group adds a random share of it, so that the groups of a
/// process do not all read at once.
const HIBERNATION_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// Progress of the scrub.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// Time of the next read. `None` while a read is in flight, or if the scrub is off.
    next_at: Option<Time>,
    position: Position,
    started_at: Time,
}

#[derive(Clone, Copy, Debug, Default)]
enum Position {
    #[default]
    BetweenPasses,
    /// The pass ends at `last`, so that it does not chase a growing log.
    Log {
        next: Index,
        last: Index,
    },
    Snapshot {
        content: u64,
        offset: u64,
        size: u64,
    },
}

impl Replica {
    /// Starts a rate-limited background scrub of the stored log and the latest snapshot, so that damaged entries are
    /// repaired and a damaged snapshot is replaced before they are needed.
    pub fn start_scrub(&mut self) {
        if matches!(self.scrub.position, Position::BetweenPasses) {
            self.scrub.next_at = Some(self.now.plus(PASS_PAUSE_MIN));
        }
    }

    /// Returns the time of the next read.
    pub(super) fn scrub_deadline(&self) -> Option<Time> {
        let planned = self.scrub.next_at?;
        let resumed = match (self.scrub.position, self.rest.woke_at) {
            (Position::BetweenPasses, _) if self.rest.is_asleep => Time(u64::MAX),
            // A failover wakes many groups briefly, and must not start all of their passes.
            (Position::BetweenPasses, Some(woke_at)) => woke_at.plus(PASS_PAUSE_MIN),
            _ => return Some(planned),
        };
        let pause = Rng::new(self.options.raft.seed).duration(HIBERNATION_PAUSE, 2 * HIBERNATION_PAUSE);
        Some(resumed.clamp(planned, planned.plus(pause)))
    }

    /// Starts the next read if it is due.
    pub(super) fn advance_scrub(&mut self) {
        if self.scrub_deadline().is_none_or(|at| self.now < at) {
            return;
        }
        self.scrub.next_at = None;
        let first = self.raft.base_index().next();
        if matches!(self.scrub.position, Position::BetweenPasses) {
            // Only committed entries are read: they are never truncated, so a result cannot be outdated (C9).
            self.scrub.position = Position::Log { next: first, last: self.raft.applicable_index() };
            self.scrub.started_at = self.now;
        }
        if let Position::Log { next, last } = self.scrub.position {
            let from = next.max(first);
            if from <= last {
                let read = Effect::ScrubLog { from, to: last, bytes_max: STEP_BYTES };
                return self.effects.late.push_back(read);
            }
            let Some(meta) = &self.compaction.newest else { return self.end_pass() };
            self.scrub.position = Position::Snapshot { content: meta.content, offset: 0, size: meta.size };
        }
        match self.scrub.position {
            // An installation reads the snapshot itself, and must not find it discarded.
            Position::Snapshot { content, offset, size } if offset < size && !self.is_behind_log() => {
                let read = Effect::ScrubSnapshot { content, offset, len: STEP_BYTES };
                self.effects.late.push_back(read);
            }
            _ => self.end_pass(),
        }
    }

    pub(super) fn on_log_scrubbed(&mut self, result: LogRead) {
        let Position::Log { next, last } = self.scrub.position else { return };
        let next = match result {
            LogRead::Entries(entries) => entries.last().map_or(last, EntryBatch::last).next(),
            LogRead::Compacted => next,
            LogRead::Damaged { at } => self.on_scrubbed_damage(at),
        };
        self.scrub.position = Position::Log { next, last };
        self.scrub.next_at = Some(self.now.plus(STEP_PAUSE));
    }

    pub(super) fn on_snapshot_scrubbed(&mut self, len: usize) {
        let Position::Snapshot { content, offset, size } = self.scrub.position else { return };
        // Without data, a newer snapshot has replaced this one.
        let offset = if len == 0 { size } else { offset + len as u64 };
        self.scrub.position = Position::Snapshot { content, offset, size };
        self.scrub.next_at = Some(self.now.plus(STEP_PAUSE));
    }

    /// Ends the pass if it has reached this snapshot, which was discarded.
    pub(super) fn stop_scrubbing(&mut self, damaged: u64) {
        if matches!(self.scrub.position, Position::Snapshot { content, .. } if content == damaged) {
            self.end_pass();
        }
    }

    /// Starts the repair of a damaged entry. Returns the index at which the scrub continues.
    fn on_scrubbed_damage(&mut self, at: Index) -> Index {
        if at > self.applying.applied.flushed && !self.has_other_voters() {
            // There may be no other copy, so a repair would stop the node. Once the state is durable, the entry can be
            // compacted instead.
            self.make_state_durable();
            return at;
        }
        self.raft.report_damaged_entry(self.now, at);
        self.core_idle = None;
        at.next()
    }

    fn end_pass(&mut self) {
        let pause = self.now.since(self.scrub.started_at).saturating_mul(PASS_PAUSE_FACTOR).max(PASS_PAUSE_MIN);
        (self.scrub.position, self.scrub.next_at) = (Position::BetweenPasses, Some(self.now.plus(pause)));
    }
}
