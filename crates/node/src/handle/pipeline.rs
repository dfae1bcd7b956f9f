//! Batched submission and completion of requests.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use coracle_core::RejectReason;
use coracle_replica::{Consistency, Input, RequestError, RequestId};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    Node,
    inbox::{Outcome, Request, Waiter},
};

/// Keeps many requests in flight, each tagged with a context of type `T`. Created by [`Node::pipeline`].
///
/// [`submit`](Pipeline::submit) hands all queued requests to the node at once, and the polling task is woken once per batch of completions.
/// Every request completes exactly once, in any order. Dropping the pipeline cancels its requests, leaving their outcomes unknown.
/// Reply memory is bounded: a query whose reply would exceed the limit is rejected as busy.
pub struct Pipeline<T> {
    node: Node,
    outcomes: Arc<OutcomeQueue>,
    queued: Vec<Request>,
    slots: Slots<T>,
    /// Buffer that is empty between calls.
    completed: Vec<(usize, Outcome)>,
}

impl<T> Pipeline<T> {
    pub(crate) fn new(node: Node, answers_bytes_max: usize) -> Pipeline<T> {
        let slots = Slots { entries: Vec::new(), free: Vec::new() };
        let (state, is_abandoned) = (Mutex::default(), AtomicBool::new(false));
        let outcomes = Arc::new(OutcomeQueue { answers_bytes_max, state, is_abandoned });
        Pipeline { node, outcomes, queued: Vec::new(), slots, completed: Vec::new() }
    }

    /// Queues a command; see [`Node::propose`].
    pub fn propose(&mut self, context: T, command: Bytes) {
        self.queue(context, false, |request| Input::Propose { request, command });
    }

    /// Queues a query; see [`Node::query`].
    pub fn query(&mut self, context: T, query: Bytes, consistency: Consistency) {
        self.queue(context, true, |request| Input::Query { request, query, consistency });
    }

    fn queue(&mut self, context: T, is_query: bool, input: impl FnOnce(RequestId) -> Input) {
        let id = self.node.next_request();
        let slot = self.slots.insert(id, context);
        let waiter = PipelineWaiter { outcomes: Some(self.outcomes.clone()), slot, is_query };
        self.queued.push(Request { id, input: input(id), waiter: Waiter::Pipeline(waiter) });
    }

    /// Hands all queued requests to the node, which rejects any that do not fit in its queue.
    pub fn submit(&mut self) {
        if !self.queued.is_empty() {
            self.node.shared.inbox.push_requests(self.queued.drain(..));
        }
    }

    /// Returns the number of outstanding requests.
    pub fn len(&self) -> usize {
        self.slots.entries.len() - self.slots.free.len()
    }

    /// Returns whether all requests have completed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `each` for every completed request. Returns `Pending` if there are none.
    pub fn poll_ended(&mut self, cx: &mut Context<'_>, mut each: impl FnMut(T, Outcome)) -> Poll<()> {
        if !self.outcomes.take(cx, &mut self.completed) {
            return Poll::Pending;
        }
        for (slot, outcome) in self.completed.drain(..) {
            if let Some(context) = self.slots.remove(slot) {
                each(context, outcome);
            }
        }
        Poll::Ready(())
    }
}

impl<T> Drop for Pipeline<T> {
    fn drop(&mut self) {
        self.outcomes.is_abandoned.store(true, Ordering::Relaxed);
        self.queued.clear();
        self.node.shared.inbox.cancel(self.slots.entries.iter().flatten().map(|(id, _)| *id));
    }
}

/// Contexts of the requests. A slot is reused once its request has completed.
struct Slots<T> {
    entries: Vec<Option<(RequestId, T)>>,
    free: Vec<usize>,
}

impl<T> Slots<T> {
    fn insert(&mut self, id: RequestId, context: T) -> usize {
        let entry = Some((id, context));
        match self.free.pop() {
            Some(slot) => {
                self.entries[slot] = entry;
                slot
            }
            None => {
                self.entries.push(entry);
                self.entries.len() - 1
            }
        }
    }

    fn remove(&mut self, slot: usize) -> Option<T> {
        let (_, context) = self.entries.get_mut(slot)?.take()?;
        self.free.push(slot);
        Some(context)
    }
}

/// Outcomes that a pipeline has not polled yet.
pub(crate) struct OutcomeQueue {
    answers_bytes_max: usize,
    state: Mutex<QueueState>,
    /// Whether the pipeline was dropped.
    is_abandoned: AtomicBool,
}

#[derive(Default)]
struct QueueState {
    /// Outcomes with the slots of their requests.
    outcomes: Vec<(usize, Outcome)>,
    /// Bytes of all replies in `outcomes`.
    bytes: usize,
    waker: Option<Waker>,
}

impl OutcomeQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Nothing that holds the lock can panic.
        self.state.lock()
    }

    /// Moves all outcomes into `taken`, which must be empty. Returns false if there is none: the next one then wakes the task.
    fn take(&self, cx: &mut Context<'_>, taken: &mut Vec<(usize, Outcome)>) -> bool {
        let mut state = self.lock();
        mem::swap(&mut state.outcomes, taken);
        state.bytes = 0;
        if taken.is_empty() && state.waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
        !taken.is_empty()
    }

    pub(crate) fn wake(&self) {
        let waker = self.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Receiver of the outcome of one request in a pipeline. Dropping it delivers an unknown outcome.
pub(crate) struct PipelineWaiter {
    /// `None` once the outcome is delivered.
    outcomes: Option<Arc<OutcomeQueue>>,
    slot: usize,
    is_query: bool,
}

impl PipelineWaiter {
    /// Returns whether the pipeline was dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.outcomes.as_ref().is_none_or(|outcomes| outcomes.is_abandoned.load(Ordering::Relaxed))
    }

    /// Delivers the outcome. Returns the queue if the caller has to [`wake`](OutcomeQueue::wake) it: only the first outcome since the last poll needs that.
    pub(crate) fn complete(mut self, outcome: Outcome) -> Option<Arc<OutcomeQueue>> {
        let outcomes = self.outcomes.take()?;
        let is_first = {
            let mut state = outcomes.lock();
            let outcome = self.limit(outcome, state.bytes, outcomes.answers_bytes_max);
            state.bytes += outcome.as_ref().map_or(0, |reply| reply.data.len());
            state.outcomes.push((self.slot, outcome));
            state.outcomes.len() == 1
        };
        is_first.then_some(outcomes)
    }

    /// Replaces the answer to a query by a rejection if it exceeds the limit. The client can repeat a query, but not a command.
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
            outcomes.lock().outcomes.push((self.slot, Err(RequestError::Unknown)));
            outcomes.wake();
        }
    }
}
