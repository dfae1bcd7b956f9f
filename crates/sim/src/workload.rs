//! Interface for workloads: clients, their state machine, and checks of their answers.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{Rng, Time};
use coracle_level::ComparisonFeed;
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine};

use crate::{Counts, Violation};

/// State machine, with clients that use it and checks of their answers.
pub trait Workload {
    /// Opens the state machine of a node on the data of its disk.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read. The run then fails.
    fn open(&self, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>>;

    /// Returns the comparisons of the state machine that was opened last, if it is the key-value store.
    fn comparisons(&self) -> Option<ComparisonFeed> {
        None
    }

    /// Returns the number of clients. They are numbered from 0.
    fn clients(&self) -> usize;

    /// Sets the virtual time of the next calls.
    fn time(&mut self, _now: Time) {}

    /// Returns the next operation of `client`, or `None` if it has none now. Called again after a while.
    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation>;

    /// Returns the request of an operation. Called for the first attempt and for each retry.
    fn request(&mut self, operation: Operation) -> Request;

    /// Handles the answer to an attempt. Not called for attempts that timed out.
    ///
    /// # Errors
    /// Returns a violation if the answer is wrong.
    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation>;

    /// Handles an attempt with an unknown outcome. Returns whether the operation ends with it, or is retried.
    fn ends_unknown(&mut self, _operation: Operation) -> bool {
        false
    }

    /// Checks the state machines. Called after each of their steps.
    ///
    /// # Errors
    /// Returns a violation that the state machines have shown since they were opened.
    fn check_machines(&self) -> Result<(), Violation> {
        Ok(())
    }

    /// Returns the situations that the workload has reached, for [`Report::milestones`](crate::Report::milestones). Called at the end of the run.
    fn milestones(&self) -> Counts {
        Counts::default()
    }

    /// Returns whether every operation has ended. In [`Phase::Verify`], nothing may be left to verify either.
    fn is_idle(&self, phase: Phase) -> bool;

    /// Checks the run as a whole, after the last operation has ended.
    ///
    /// # Errors
    /// Returns the violation that was found.
    fn finish(&self) -> Result<(), Violation>;
}

/// Phase of a run, as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Clients may begin any operation.
    Faults,
    /// Clients begin nothing new, and pending operations end.
    Drain,
    /// Clients send at least one write, and the reads that the final checks need.
    Verify,
}

/// Name that the workload gives to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Operation(pub u64);

/// Request to a node.
#[derive(Clone, Debug)]
pub enum Request {
    /// Replicate a command.
    Command(Bytes),
    /// Answer a query.
    Query(Bytes, Consistency),
}

/// Result of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The operation has ended.
    Done {
        /// Whether the operation is a command.
        is_command: bool,
        /// Whether an earlier attempt had taken effect, and the answer came from the session table.
        is_repeated: bool,
    },
    /// The operation has to be retried.
    Retry,
}
