//! Client requests, and the waiters that receive their outcomes.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Waker},
};

use coracle_core::RejectReason;
use coracle_replica::{Input, Reply, RequestError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub(crate) type Outcome = Result<Reply, RequestError>;

pub(crate) struct Request {
    pub(crate) origin: Origin,
    /// An input that the replica answers with a reply. Its ID comes from the node's inbox.
    pub(crate) input: Input,
    pub(crate) waiter: Waiter,
}

/// The source of a request, as far as the event loop treats it differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An application, an operator or a joining node.
    Client,
    /// A query that the node answers even after it has withdrawn.
    Rescue,
    /// A diagnosis's read, which the request metrics leave out.
    Diagnosis,
    /// The leader's update of members' addresses and metadata, which is rejected if it is outdated.
    MemberRecords,
    /// The leader's replacement of a member, which is rejected if it is outdated.
    Replacement,
}

/// Receives a request's outcome.
pub(crate) enum Waiter {
    /// A future that waits for this request only.
    One(oneshot::Sender<Outcome>),
    Pipeline(PipelineWaiter),
}

impl Waiter {
    /// Returns whether the caller has stopped waiting for the outcome.
    pub(crate) fn is_abandoned(&self) -> bool {
        match self {
            Waiter::One(waiter) => waiter.is_closed(),
            Waiter::Pipeline(waiter) => waiter.is_abandoned(),
        }
    }

    /// Delivers the outcome without waking its pipeline. Returns the pipeline, which the caller must wake once per
    /// batch of outcomes.
    #[must_use]
    pub(crate) fn complete_deferred(self, outcome: Outcome) -> Option<Arc<OutcomeQueue>> {
        match self {
            Waiter::One(waiter) => {
                // The future may have been dropped.
                let _ = waiter.send(outcome);
                None
            }
            Waiter::Pipeline(waiter) => waiter.complete(outcome),
        }
    }

    /// Delivers the outcome, and wakes its receiver.
    pub(crate) fn complete(self, outcome: Outcome) {
        if let Some(pipeline) = self.complete_deferred(outcome) {
            pipeline.wake();
        }
    }
}

/// Outcomes that a pipeline has not polled yet.
pub(crate) struct OutcomeQueue {
    answers_bytes_max: usize,
    state: Mutex<QueueState>,
    /// Whether the pipeline was dropped.
    pub(crate) is_abandoned: AtomicBool,
}

#[derive(Default)]
struct QueueState {
    /// Outcomes, each with its request's slot.
    outcomes: Vec<(usize, Outcome)>,
    /// Total reply size in `outcomes`.
    bytes: usize,
    waker: Option<Waker>,
}

impl OutcomeQueue {
    pub(crate) fn new(answers_bytes_max: usize) -> OutcomeQueue {
        OutcomeQueue { answers_bytes_max, state: Mutex::default(), is_abandoned: AtomicBool::new(false) }
    }

    /// Moves all outcomes into `taken`, which must be empty. Returns false if there are none, in which case the next
    /// outcome wakes the task.
    pub(crate) fn take(&self, cx: &mut Context<'_>, taken: &mut Vec<(usize, Outcome)>) -> bool {
        let mut state = self.state.lock();
        mem::swap(&mut state.outcomes, taken);
        state.bytes = 0;
        if taken.is_empty() && state.waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
        !taken.is_empty()
    }

    pub(crate) fn wake(&self) {
        let waker = self.state.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Receives the outcome for one pipelined request. Dropping it delivers an unknown outcome.
pub(crate) struct PipelineWaiter {
    /// `None` once the outcome is delivered.
    pub(crate) outcomes: Option<Arc<OutcomeQueue>>,
    pub(crate) slot: usize,
    pub(crate) is_query: bool,
}

impl PipelineWaiter {
    pub(crate) fn is_abandoned(&self) -> bool {
        self.outcomes.as_ref().is_none_or(|outcomes| outcomes.is_abandoned.load(Ordering::Relaxed))
    }

    /// Delivers the outcome. Returns the queue if the caller has to [`wake`](OutcomeQueue::wake) it: only the first
    /// outcome since the last poll needs that.
    pub(crate) fn complete(mut self, outcome: Outcome) -> Option<Arc<OutcomeQueue>> {
        let outcomes = self.outcomes.take()?;
        let is_first = {
            let mut state = outcomes.state.lock();
            let outcome = self.limit(outcome, state.bytes, outcomes.answers_bytes_max);
            state.bytes += outcome.as_ref().map_or(0, |reply| reply.data.len());
            state.outcomes.push((self.slot, outcome));
            state.outcomes.len() == 1
        };
        is_first.then_some(outcomes)
    }

    /// Replaces a query's answer with a rejection if it exceeds the limit. The client can safely retry a query, but not
    /// a command.
    fn limit(&self, outcome: Outcome, bytes: usize, bytes_max: usize) -> Outcome {
        match outcome {
            // A single answer may have any size.
            Ok(reply) if self.is_query && bytes > 0 && bytes + reply.data.len() > bytes_max => {
                Err(RequestError::Rejected(RejectReason::Busy))
            }
            outcome => outcome,
        }
    }
}

impl Drop for PipelineWaiter {
    fn drop(&mut self) {
        if let Some(outcomes) = self.outcomes.take() {
            // The event loop drops a waiter only when it stops, after the replica has seen the request.
            outcomes.state.lock().outcomes.push((self.slot, Err(RequestError::Unknown)));
            outcomes.wake();
        }
    }
}
