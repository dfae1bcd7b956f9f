//! Latency measurements for the event loop.

use std::{
    collections::VecDeque,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use coracle_core::{Index, Term, Time};
use coracle_replica::{Completion, Input, StateEffect};

use crate::{
    event_loop::EventLoop,
    observe::measurements::Meter,
    request::{Origin, Outcome, Waiter},
};

/// Start times for work in progress. Empty while measurements are disabled.
#[derive(Default)]
pub(crate) struct Stopwatch {
    writes: VecDeque<Instant>,
    applies: VecDeque<Instant>,
    /// Uncommitted batches that this node appended as leader: last index, entry count and append time.
    appended: VecDeque<(Index, u64, Time)>,
    /// Term of these batches.
    term: Term,
    /// Last log index at the previous measurement.
    last_index: Index,
}

impl Stopwatch {
    pub(crate) fn start_write(&mut self, meter: &Meter) {
        if meter.is_on() {
            self.writes.push_back(Instant::now());
        }
    }

    /// Starts timing `effect` if it applies entries.
    pub(crate) fn start_state_work(&mut self, meter: &Meter, effect: &StateEffect) {
        if meter.is_on() && matches!(effect, StateEffect::Apply { .. }) {
            self.applies.push_back(Instant::now());
        }
    }
}

/// A client request in flight.
pub(crate) struct PendingRequest {
    pub(crate) waiter: Waiter,
    kind: RequestKind,
    since: Time,
}

#[derive(Clone, Copy)]
enum RequestKind {
    /// This many commands.
    Write(u16),
    Read,
    /// An admin request, or a diagnosis's read.
    Other,
}

impl PendingRequest {
    pub(crate) fn new(
        waiter: Waiter,
        origin: Origin,
        input: &Input,
        weight: impl FnOnce(&[u8]) -> u16,
        since: Time,
    ) -> PendingRequest {
        let kind = match input {
            Input::Propose { command, .. } => RequestKind::Write(weight(command)),
            Input::Query { .. } | Input::Barrier { .. } if origin != Origin::Diagnosis => RequestKind::Read,
            _ => RequestKind::Other,
        };
        PendingRequest { waiter, kind, since }
    }

    /// Returns the time since the request arrived, if it is a write.
    pub(crate) fn write_age(&self, now: Time) -> Option<Duration> {
        matches!(self.kind, RequestKind::Write(_)).then(|| now.since(self.since))
    }

    /// Records the request's latency, and returns its waiter.
    pub(crate) fn end(self, meter: &Meter, now: Time, outcome: &Outcome) -> Waiter {
        if meter.is_on() {
            let (latencies, failures, weight) = match self.kind {
                RequestKind::Write(commands) => (&meter.writes, &meter.failed_writes, commands.into()),
                RequestKind::Read => (&meter.reads, &meter.failed_reads, 1),
                RequestKind::Other => return self.waiter,
            };
            match outcome {
                Ok(_) => latencies.add(now.since(self.since), weight),
                Err(_) => _ = failures.fetch_add(weight, Relaxed),
            }
        }
        self.waiter
    }
}

impl EventLoop {
    /// Records the latency of completed storage work.
    pub(crate) fn measure_completion(&mut self, completion: &Completion) {
        let (started, latencies) = match completion {
            Completion::Written { .. } => (&mut self.stopwatch.writes, &self.state.meter.syncs),
            Completion::Applied { .. } => (&mut self.stopwatch.applies, &self.state.meter.applies),
            _ => return,
        };
        if let Some(started) = started.pop_front() {
            latencies.add(started.elapsed(), 1);
        }
    }

    /// Measures the entries that this leader has committed in a turn.
    pub(crate) fn measure_commits(&mut self, now: Time) {
        let raft = self.replica.raft();
        let meter = &self.state.meter;
        let Stopwatch { appended, term, last_index, .. } = &mut self.stopwatch;
        if !raft.is_leader() {
            appended.clear();
            *term = Term::default();
            return;
        }
        let last = raft.last_index();
        if !meter.is_on() || *term != raft.term() {
            // Skip the entries so far: other leaders appended them, or measurements were disabled.
            appended.clear();
            (*term, *last_index) = (raft.term(), last);
        }
        if last > *last_index {
            appended.push_back((last, last.0 - last_index.0, now));
            *last_index = last;
        }
        let is_committed = |(end, ..): &(Index, u64, Time)| *end <= raft.commit_index();
        while let Some((_, entries, since)) = appended.front().copied().filter(is_committed) {
            appended.pop_front();
            meter.commits.add(now.since(since), entries);
        }
    }
}
