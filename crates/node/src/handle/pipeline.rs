//! Batched submission and completion of requests.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_replica::{Consistency, Input, RequestId};

use crate::{
    handle::Group,
    request::{Origin, Outcome, OutcomeQueue, PipelineWaiter, Request, Waiter},
};

/// Keeps many requests in flight, each tagged with a context of type `T`. Created by [`Group::pipeline`].
///
/// [`submit`](Pipeline::submit) hands all queued requests to the node at once, and the polling task is woken once per
/// batch of completions. Every request completes exactly once, in any order. Dropping the pipeline cancels its
/// requests, leaving their outcomes unknown. Reply memory is bounded: a query whose reply would exceed the limit is
/// rejected as busy.
pub struct Pipeline<T> {
    node: Group,
    outcomes: Arc<OutcomeQueue>,
    queued: Vec<Request>,
    slots: Slots<T>,
    /// Scratch buffer, empty between calls.
    completed: Vec<(usize, Outcome)>,
}

impl<T> Pipeline<T> {
    pub(crate) fn new(node: Group, answers_bytes_max: usize) -> Pipeline<T> {
        let slots = Slots { entries: Vec::new(), free: Vec::new() };
        let outcomes = Arc::new(OutcomeQueue::new(answers_bytes_max));
        Pipeline { node, outcomes, queued: Vec::new(), slots, completed: Vec::new() }
    }

    /// Queues a command; see [`Group::propose`].
    pub fn propose(&mut self, context: T, command: Bytes) {
        let checked = self.node.check_command(&command);
        self.queue(context, false, |request| Input::Propose { request, command });
        if let Err(error) = checked
            && let Some(request) = self.queued.pop()
        {
            request.waiter.complete(Err(error));
        }
    }

    /// Queues a query; see [`Group::query`].
    pub fn query(&mut self, context: T, query: Bytes, consistency: Consistency) {
        self.queue(context, true, |request| Input::Query { request, query, consistency });
    }

    fn queue(&mut self, context: T, is_query: bool, input: impl FnOnce(RequestId) -> Input) {
        let id = self.node.shared.inbox.next_request();
        let slot = self.slots.insert(id, context);
        let waiter = PipelineWaiter { outcomes: Some(self.outcomes.clone()), slot, is_query };
        self.queued.push(Request { origin: Origin::Client, input: input(id), waiter: Waiter::Pipeline(waiter) });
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

/// Request contexts. A slot is reused once its request has completed.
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
