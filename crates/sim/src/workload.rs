//! Interface for workloads: clients, their state machine, and checks of their answers.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{NodeId, Rng, Time};
use coracle_level::machine::internal::ComparisonFeed;
use coracle_replica::{Consistency, Reply};
use coracle_storage::{KvStore, StateMachine};

use crate::{Counts, Violation};

/// A state machine, the clients that use it, and the checks on their responses.
pub trait Workload {
    /// Opens a node's state machine on its on-disk data.
    ///
    /// # Errors
    /// Returns an error if the data cannot be read. The run then fails.
    fn open(&self, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>>;

    /// Opens the state machine of the node `id`. Override it if nodes differ, as in a rolling upgrade.
    ///
    /// # Errors
    /// See [`Workload::open`].
    fn open_on(&self, id: NodeId, kv: Arc<dyn KvStore>) -> coracle_storage::Result<Box<dyn StateMachine>> {
        let _ = id;
        self.open(kv)
    }

    /// Returns the replica comparison feed from the most recently opened state machine, if it is the key-value store.
    fn comparisons(&self) -> Option<ComparisonFeed> {
        None
    }

    /// Returns whether a state machine may suspend its replica, which then runs until its next crash or the end of the
    /// faults. Otherwise, a suspension is a violation.
    fn allows_suspension(&self) -> bool {
        false
    }

    /// Returns the number of clients. They are numbered from 0.
    fn clients(&self) -> usize;

    /// Sets the virtual time for subsequent calls.
    fn time(&mut self, _now: Time) {}

    /// Returns the next operation for `client`, or `None` if it has nothing to do yet, in which case this is called
    /// again later.
    fn begin(&mut self, client: usize, phase: Phase, rng: &mut Rng) -> Option<Operation>;

    /// Returns the request for an operation. Called for the first attempt and for each retry.
    fn request(&mut self, operation: Operation) -> Request;

    /// Handles the response to an attempt. Not called for attempts that timed out.
    ///
    /// # Errors
    /// Returns a violation if the response is wrong.
    fn answered(&mut self, operation: Operation, reply: &Reply) -> Result<Progress, Violation>;

    /// Handles an attempt with an unknown outcome. Returns `true` to give up on the operation, or `false` to retry it.
    fn ends_unknown(&mut self, _operation: Operation) -> bool {
        false
    }

    /// Checks the state machines. Called after each of their steps.
    ///
    /// # Errors
    /// Returns any violation observed in the state machines since they were opened.
    fn check_machines(&self) -> Result<(), Violation> {
        Ok(())
    }

    /// Returns the situations that the workload has reached, for [`Report::milestones`](crate::Report::milestones).
    /// Called at the end of the run.
    fn milestones(&self) -> Counts {
        Counts::default()
    }

    /// Returns whether every operation has completed. In [`Phase::Verify`], there must also be nothing left to verify.
    fn is_idle(&self, phase: Phase) -> bool;

    /// Checks the run as a whole, after the last operation has completed.
    ///
    /// # Errors
    /// Returns the violation that was found.
    fn finish(&self) -> Result<(), Violation>;
}

/// The phase of a run, from the clients' point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Clients may start any operation.
    Faults,
    /// Clients start nothing new, and pending operations complete.
    Drain,
    /// Clients send at least one write, and the reads that the final checks need.
    Verify,
}

/// An operation ID, assigned by the workload.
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

/// An operation's next step after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The operation has completed.
    Done {
        /// Whether the operation is a command.
        is_command: bool,
        /// Whether an earlier attempt had already taken effect, so the response came from the session table.
        is_repeated: bool,
    },
    /// The operation must be retried.
    Retry,
}
