//! Checks that a group without faults wastes nothing, however slow its links and disks are.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Body, Index, Message, RejectReason, Term, Time};
use coracle_replica::{Reply, RequestError};

use super::{Checked, Shape, World};
use crate::{Invariant, Phase, Violation};

/// Time in which the group has to find a leader that stays, even with the slowest disks.
const SETTLING_TIME: Duration = Duration::from_secs(45);

#[derive(Debug, Default)]
pub(super) struct Efficiency {
    /// The highest term in which any message was sent.
    term: Term,
    /// The last entry that was sent to each node in that term.
    sent: BTreeMap<usize, Index>,
}

impl Shape {
    /// Removes everything that causes elections or snapshots without a fault.
    pub(crate) fn make_steady(&mut self) {
        (self.is_steady, self.is_upgraded, self.has_priorities) = (true, false, false);
        (self.log_entries_max, self.log_entries_kept) = (100_000, 10_000);
    }
}

impl World {
    fn is_settled(&self) -> bool {
        self.shape.is_steady && self.phase == Phase::Faults && self.now.since(Time::ZERO) >= SETTLING_TIME
    }

    /// Checks that a settled group neither campaigns nor sends an entry twice.
    pub(super) fn check_efficiency(&mut self, node: usize, to: usize, message: &Message) -> Checked {
        let is_settled = self.is_settled();
        let efficiency = &mut self.efficiency;
        if message.term > efficiency.term {
            *efficiency = Efficiency { term: message.term, sent: BTreeMap::new() };
        }
        match &message.body {
            Body::PreVote { .. } | Body::RequestVote { .. } if is_settled => fail(format!("n{node} campaigns")),
            Body::AppendEntries { prev_log_index, entries, .. } => {
                let Some(last) = entries.last().map(|run| run.last()) else { return Ok(()) };
                match efficiency.sent.insert(to, last) {
                    Some(sent) if is_settled && *prev_log_index < sent => {
                        fail(format!("n{node} sends entry {} to n{to} again", prev_log_index.next()))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Checks that a settled group fails no request for lack of a quorum.
    pub(super) fn check_availability(&self, node: usize, result: &Result<Reply, RequestError>) -> Checked {
        if self.is_settled() && matches!(result, Err(RequestError::Rejected(RejectReason::NoQuorum))) {
            return fail(format!("n{node} finds no quorum"));
        }
        Ok(())
    }
}

fn fail(what: String) -> Checked {
    Err(Violation::new(Invariant::Efficiency, format!("{what}, although there is no fault")))
}
