//! Checks the log time against the simulator's time (I17, C27): it runs neither ahead, nor too far behind.
//!
//! Nodes' clocks drift and jump, so the log time may pass as fast as the fastest of them, and as slowly as the slowest.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Body, ClusterFormat, EntryKind, Index, LogTime, Message, TIME_RESOLUTION, Term, Time};

use super::{Checked, World};
use crate::{
    Invariant, Violation,
    clock::{Clock, Rate},
};

/// Time that a leader change may lose, and by which a time entry may be late.
const LOSS_MAX: Duration = Duration::from_secs(1);
/// Time that may be missing from the log, and that a crash of all nodes therefore loses.
const UNLOGGED_MAX: Duration = Duration::from_secs(60);
/// A node is in contact with a leader after this long without a gap in the heartbeats.
const CONTACT_MIN: Duration = Duration::from_millis(500);
const GAP_MAX: Duration = Duration::from_millis(250);
/// The log time has whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// State of the checks.
#[derive(Debug)]
pub(super) struct Pace {
    fastest: Clock,
    slowest: Clock,
    /// Uncommitted appends, by term and last index.
    appends: BTreeMap<(Term, Index), Append>,
    /// Last committed entry that was checked, and the log time there.
    checked: (Term, Index),
    time: Duration,
    /// Term of the committed entry before the first one of each term.
    predecessors: BTreeMap<Term, Term>,
    /// The command with the tightest limit on later times: its index, its log time plus the resolution, and the
    /// fastest clock at its append.
    tightest: Option<(Index, Duration, Time)>,
}

#[derive(Clone, Copy, Debug)]
struct Append {
    fastest: Time,
    /// Log time that the leader must have reached.
    floor: Duration,
}

/// Log time that the leader of a term had provably reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Witness {
    term: Term,
    floor: Duration,
}

/// The part of the checks that a node loses in a crash.
#[derive(Debug, Default)]
pub(super) struct NodePace {
    /// Latest time that the node has witnessed in contact with a leader, or that a voter had witnessed.
    witness: Option<Witness>,
    /// Term and send times of the first and the last heartbeat without a gap.
    contact: Option<(Term, Time, Time)>,
    /// Set once the node leads and has applied an entry of its term: its time, and the slowest clock at that moment.
    serving: Option<(Witness, Time)>,
    appended: (Term, Index),
    /// Since when the node has failed to write a time entry that is due.
    overdue_since: Option<Time>,
}

impl Pace {
    pub(super) fn new() -> Pace {
        let clock = Clock::new(Time::ZERO, Time::ZERO, Rate::EVEN);
        Pace {
            fastest: clock,
            slowest: clock,
            appends: BTreeMap::new(),
            checked: (Term(0), Index::ZERO),
            time: Duration::ZERO,
            predecessors: BTreeMap::new(),
            tightest: None,
        }
    }

    /// Records a jump of any node's clock.
    pub(super) fn step(&mut self, now: Time, by: Duration) {
        self.fastest.step(now, by);
    }

    fn note_command(&mut self, index: Index, append: Append, format: u32) {
        let latest = self.time + ClusterFormat::at_most(format).time_resolution();
        let is_tighter = |(_, time, at): (Index, Duration, Time)| latest < time + append.fastest.since(at);
        if self.tightest.is_none_or(is_tighter) {
            self.tightest = Some((index, latest, append.fastest));
        }
    }

    fn check_time_entry(&self, index: Index, append: Append) -> Checked {
        let time = self.time;
        if time + ROUNDING < append.floor {
            return fail(format!("deadlines are late: the time at {index} is {time:?}, expected {:?}", append.floor));
        }
        let Some((command, then, at)) = self.tightest else { return Ok(()) };
        let logged = time.saturating_sub(then);
        let passed = append.fastest.since(at);
        if logged > passed + ROUNDING {
            return fail(format!(
                "deadlines are early: the log has {logged:?} from {command} to {index}, in {passed:?}"
            ));
        }
        Ok(())
    }
}

impl World {
    /// Records that the rate of a node's clock has changed.
    pub(super) fn note_rates(&mut self) {
        let rates = || self.nodes.iter().map(|node| node.rate);
        self.pace.fastest.set_rate(self.now, rates().max().unwrap_or(Rate::EVEN));
        self.pace.slowest.set_rate(self.now, rates().min().unwrap_or(Rate::EVEN));
    }

    /// Returns the log time that `node` must have reached, if it serves as the leader.
    fn floor(&self, node: usize) -> Option<Witness> {
        let running = self.nodes[node].running.as_ref()?;
        let raft = running.replica.raft();
        let (start, at) = running.pace.serving.filter(|(start, _)| raft.is_leader() && start.term == raft.term())?;
        Some(Witness { floor: start.floor + self.pace.slowest.read(self.now).since(at), ..start })
    }

    /// Records the entries that `node` has just appended as the leader.
    pub(super) fn note_appends(&mut self, node: usize) {
        let Some(running) = &mut self.nodes[node].running else { return };
        let raft = running.replica.raft();
        let end = raft.log_end();
        if raft.is_leader() && std::mem::replace(&mut running.pace.appended, end) != end {
            let floor = self.floor(node).map_or(Duration::ZERO, |witness| witness.floor);
            self.pace.appends.insert(end, Append { fastest: self.pace.fastest.read(self.now), floor });
        }
    }

    /// Returns the time that a heartbeat or a vote proves to its receiver.
    pub(super) fn witness_of(&mut self, node: usize, message: &Message) -> Option<Witness> {
        match message.body {
            // A network that loses single messages may lose any amount of the time between two entries.
            _ if !self.network.is_reliable() => None,
            Body::Heartbeat { .. } => {
                self.nodes[node].running.as_mut()?.state.machine().timed()?.next_deadline()?;
                self.floor(node)
            }
            Body::RequestVoteResponse { granted: true } => self.nodes[node].running.as_ref()?.pace.witness,
            _ => None,
        }
    }

    /// Records that a message with a witness has reached `node`.
    pub(super) fn note_witness(&mut self, node: usize, message: &Message, sent: Time, witness: Witness) {
        let Some(running) = &mut self.nodes[node].running else { return };
        let pace = &mut running.pace;
        let counts = if matches!(message.body, Body::Heartbeat { .. }) {
            let unbroken = pace.contact.filter(|(term, _, last)| *term == witness.term && sent.since(*last) <= GAP_MAX);
            let first = unbroken.map_or(sent, |(_, first, _)| first);
            pace.contact = Some((witness.term, first, sent));
            sent.since(first) >= CONTACT_MIN
        } else {
            !running.replica.raft().is_leader()
        };
        if counts {
            pace.witness = pace.witness.max(Some(witness));
        }
    }

    /// Checks that `node`, if it leads, writes the time entries that are due.
    pub(super) fn observe_pace(&mut self, node: usize) -> Checked {
        let floor = self.floor(node);
        let now = self.now;
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        let overdue_since = running.pace.overdue_since.take();
        let raft = running.replica.raft();
        if !raft.is_leader() || running.is_state_busy {
            return Ok(());
        }
        let machine = running.state.machine();
        let applied = machine.applied().applied;
        let Some(timed) = machine.timed() else { return Ok(()) };
        let logged = duration(timed.log_time());
        let term = raft.term();
        let slowest = self.pace.slowest.read(now);
        let Some(Witness { floor, .. }) = floor else {
            if raft.term_at(applied) == Some(term) {
                let witness = running.pace.witness.filter(|it| self.pace.predecessors.get(&term) == Some(&it.term));
                let inherited = witness.map_or(Duration::ZERO, |witness| witness.floor.saturating_sub(LOSS_MAX));
                running.pace.serving = Some((Witness { term, floor: logged.max(inherited) }, slowest));
                if inherited > logged {
                    self.report.milestones.count("a new leader inherited time that was not in the log");
                }
            }
            return Ok(());
        };
        running.pace.serving = Some((Witness { term, floor: floor.max(logged) }, slowest));
        // Format 1 has no time entries, although a typed state machine can have deadlines in it.
        let has_time = self.ghost.format_at(applied) > 1;
        let can_write = has_time && applied == raft.last_index() && !raft.is_transferring() && !raft.is_full();
        let Some(deadline) = timed.next_deadline().filter(|_| can_write) else { return Ok(()) };
        let due = duration(deadline).clamp(logged + TIME_RESOLUTION, logged + UNLOGGED_MAX - 2 * LOSS_MAX);
        if floor < due {
            return Ok(());
        }
        let since = *running.pace.overdue_since.insert(overdue_since.unwrap_or(now));
        if now.since(since) > LOSS_MAX {
            return fail(format!("n{node} has reached {floor:?}, and writes no time entry for {due:?}"));
        }
        Ok(())
    }

    /// Checks the time entries that were committed since the last call.
    pub(super) fn check_pace(&mut self) -> Checked {
        let pace = &mut self.pace;
        while let Some((term, entry)) = self.ghost.committed_entry(pace.checked.1.next()) {
            let previous = pace.checked.0;
            let index = pace.checked.1.next();
            pace.checked = (*term, index);
            if previous != *term {
                pace.predecessors.insert(*term, previous);
            }
            while pace.appends.first_key_value().is_some_and(|(end, _)| *end < pace.checked) {
                pace.appends.pop_first();
            }
            let append = pace.appends.first_key_value().filter(|(end, _)| end.0 == *term).map(|(_, append)| *append);
            pace.time = entry.log_time().map_or(pace.time, duration);
            match append {
                // Commands of format 1 have no time.
                _ if self.ghost.format_at(index) == 1 => {}
                Some(append) if entry.kind == EntryKind::Command => {
                    pace.note_command(index, append, self.ghost.format_at(index))
                }
                Some(append) if entry.log_time().is_some() => pace.check_time_entry(index, append)?,
                _ => {}
            }
        }
        Ok(())
    }
}

fn duration(time: LogTime) -> Duration {
    time.since(LogTime::ZERO)
}

fn fail(what: String) -> Checked {
    Err(Violation::new(Invariant::LogTime, what))
}
