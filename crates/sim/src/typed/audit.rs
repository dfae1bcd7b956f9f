//! Checks I12 for typed commands, from what the replicas execute rather than from their session tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use coracle_core::Index;
use coracle_typed::internal::Link;
use parking_lot::Mutex;

use crate::{Invariant, Violation};

/// The executions on all replicas. Commands are identified by their sequence number in the workload's session.
#[derive(Default)]
pub(super) struct Audit(Arc<Mutex<Executions>>);

#[derive(Default)]
struct Executions {
    indexes: BTreeMap<u64, Index>,
    rejected: BTreeSet<u64>,
    problem: Option<String>,
}

impl Audit {
    /// Records every command that a state machine executes.
    pub(super) fn watch(&self, link: &Link) {
        let executions = self.0.clone();
        link.observe(move |index, once| {
            let mut executions = executions.lock();
            let sequence = once.sequence;
            let first = *executions.indexes.entry(sequence).or_insert(index);
            if first != index {
                executions.problem = Some(format!("command {sequence} was executed at index {first} and at {index}"));
            }
            executions.check_rejection(sequence);
        });
    }

    /// Records that a client was told that its command has no effect.
    pub(super) fn reject(&self, sequence: u64) {
        let mut executions = self.0.lock();
        executions.rejected.insert(sequence);
        executions.check_rejection(sequence);
    }

    /// Returns the index at which an acknowledged command was executed.
    pub(super) fn acknowledge(&self, sequence: u64) -> Result<Index, Violation> {
        let lost = || Violation::new(Invariant::ExactlyOnce, format!("command {sequence} has a reply, but never ran"));
        self.0.lock().indexes.get(&sequence).copied().ok_or_else(lost)
    }

    pub(super) fn check(&self) -> Result<(), Violation> {
        self.0.lock().problem.clone().map_or(Ok(()), |what| Err(Violation::new(Invariant::ExactlyOnce, what)))
    }
}

impl Executions {
    fn check_rejection(&mut self, sequence: u64) {
        if let Some(index) = self.indexes.get(&sequence).filter(|_| self.rejected.contains(&sequence)) {
            self.problem = Some(format!("command {sequence} was rejected, but executed at index {index}"));
        }
    }
}
