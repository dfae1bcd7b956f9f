//! Leader priorities (C15). After faults have stopped, a voter with the highest priority has to lead, and stay in
//! office.

use std::time::Duration;

use coracle_core::{Rng, Term, Time};

use super::World;
use crate::coverage::Milestone;

/// Number of distinct priorities. There are few, so that voters often share the highest.
const LEVELS: u64 = 3;
/// Time for which the preferred leader has to keep its term.
const TENURE: Duration = Duration::from_secs(5);
/// Extra time to converge: the longest backoff, a weakened node's wait, and the tenure.
const TIMEOUT: Duration = Duration::from_secs(90);

/// State of the priorities' checker.
pub(super) struct Priorities {
    rng: Rng,
    /// Term of the preferred leader, and the time since which it has led.
    tenure: Option<(Term, Time)>,
}

impl Priorities {
    pub(super) fn new(rng: Rng) -> Priorities {
        Priorities { rng, tenure: None }
    }
}

impl World {
    /// Gives a node a new priority.
    pub(super) fn draw_priority(&mut self, node: usize) {
        let Some(running) = self.nodes[node].running.as_mut().filter(|_| self.shape.has_priorities) else { return };
        let priority = self.priorities.rng.below(LEVELS) as u8;
        running.replica.set_leader_priority(running.clock.read(self.now), priority);
        self.trace.line(self.now, || format!("n{node} has priority {priority}"));
        self.wake(node, self.now);
    }

    /// Returns the extra time that the preferred leader may need to take over.
    pub(super) fn preference_timeout(&self) -> Duration {
        if self.shape.has_priorities { TIMEOUT } else { Duration::ZERO }
    }

    /// Returns a message until a voter with the highest priority has led for a while.
    pub(super) fn missing_preferred_leader(&mut self) -> Option<String> {
        let leader = self.leader().filter(|_| self.shape.has_priorities)?;
        let raft = |node: usize| self.nodes[node].running.as_ref().map(|running| running.replica.raft());
        let priority = |node: usize| raft(node).map_or(0, |raft| raft.leader_priority());
        let mut voters = self.ghost.membership().voters().filter_map(|id| self.slot_of(id));
        if let Some(preferred) = voters.find(|voter| priority(*voter) > priority(leader)) {
            return Some(format!("n{leader} leads, although n{preferred} has a higher priority"));
        }
        let term = raft(leader)?.term();
        let Some((_, since)) = self.priorities.tenure.filter(|(known, _)| *known == term) else {
            self.priorities.tenure = Some((term, self.now));
            return Some(format!("leadership flaps: n{leader} has just taken over in term {term}"));
        };
        (self.now.since(since) < TENURE).then(|| format!("leadership flaps: term {term} has only just begun"))
    }

    /// Records that a leader has asked another node to take over.
    pub(super) fn note_handover(&mut self, from: usize, to: usize) {
        let priority = |node: usize| self.nodes[node].running.as_ref().map(|it| it.replica.raft().leader_priority());
        if priority(to) > priority(from) {
            self.reach(Milestone::HandedToPreferred);
        }
    }
}
