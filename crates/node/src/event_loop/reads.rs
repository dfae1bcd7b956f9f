//! Linearizable queries that are confirmed together.
//!
//! Each query needs a read round that starts after it arrives (C12), and a state that has applied the round's index.
//! Waiting queries therefore share a read barrier, which the replica sees as a single request. Once it completes, the
//! state machine answers the queries one by one.
//!
//! A leader runs one round at a time. Queries that arrive during a barrier's round are held here until its answers are
//! sent, so that the clients receiving those answers can join the next round. If other reads start that round
//! immediately, the queries are not held.

use std::mem;

use bytes::Bytes;
use coracle_core::{Index, RejectReason, Time};
use coracle_replica::{Completion, Consistency, Input, Reply, RequestError, RequestId, RequestMap, StateEffect};

use crate::{
    event_loop::{EventLoop, stopwatch::PendingRequest},
    internal::probes,
    request::Outcome,
};

struct Query {
    request: RequestId,
    query: Bytes,
    pending: PendingRequest,
}

/// Linearizable queries in progress.
pub(crate) struct SharedReads {
    /// Queries not yet passed to the replica.
    arrived: Vec<Query>,
    /// Waiting queries, keyed by their barrier's request ID.
    waiting: RequestMap<Vec<Query>>,
    /// Queries running on a state machine thread, with the index that their barrier confirmed.
    running: RequestMap<(PendingRequest, Index)>,
    /// Count and total size of arrived and waiting queries.
    count: usize,
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
}

impl SharedReads {
    /// Creates an empty set. Queries beyond the limits are rejected as busy.
    pub(crate) fn new(count_max: usize, bytes_max: usize) -> SharedReads {
        SharedReads {
            arrived: Vec::new(),
            waiting: RequestMap::default(),
            running: RequestMap::default(),
            count: 0,
            bytes: 0,
            count_max,
            bytes_max,
        }
    }

    /// Returns the number of queries waiting for their barrier.
    pub(crate) fn unconfirmed(&self) -> usize {
        self.count
    }

    /// Returns whether a client is waiting for any query.
    pub(crate) fn has_waiters(&self) -> bool {
        let waiting = self.waiting.values().flatten().chain(&self.arrived).map(|query| &query.pending);
        let running = self.running.values().map(|(pending, _)| pending);
        waiting.chain(running).any(|pending| !pending.waiter.is_abandoned())
    }

    /// Returns whether this query is running on a state machine thread.
    pub(crate) fn is_running(&self, request: RequestId) -> bool {
        !self.running.is_empty() && self.running.contains_key(&request)
    }

    /// Removes all queries that are running on a state machine thread.
    pub(crate) fn take_running(&mut self) -> Vec<PendingRequest> {
        self.running.drain().map(|(_, (pending, _))| pending).collect()
    }

    /// Returns the request of a query that runs on a thread.
    pub(crate) fn running(&self, request: RequestId) -> Option<&PendingRequest> {
        self.running.get(&request).map(|(pending, _)| pending)
    }

    /// Removes a query that runs on a thread, and returns its request.
    pub(crate) fn remove_running(&mut self, request: RequestId) -> Option<PendingRequest> {
        self.running.remove(&request).map(|(pending, _)| pending)
    }

    /// Fails all queries. Queries that the replica has seen get an unknown outcome.
    pub(crate) fn clear(&mut self) {
        for Query { pending, .. } in self.arrived.drain(..) {
            pending.waiter.complete(Err(RequestError::Rejected(RejectReason::Stopped)));
        }
        *self = SharedReads::new(self.count_max, self.bytes_max);
    }

    /// Releases a query's share of the limits.
    fn release(&mut self, query: &Bytes) {
        self.count -= 1;
        self.bytes -= query.len();
    }
}

impl EventLoop {
    /// Returns whether queries can be passed to the replica, so that the next turn must not wait for other items.
    pub(crate) fn has_due_reads(&self) -> bool {
        // Without a barrier, the round serves only a few queries or followers, so there are few answers to send first.
        let must_wait = !self.reads.waiting.is_empty() && self.replica.raft().is_in_last_read_round();
        !self.reads.arrived.is_empty() && !must_wait
    }

    /// Adds a linearizable query.
    pub(crate) fn add_read(&mut self, now: Time, request: RequestId, query: Bytes, pending: PendingRequest) {
        let reads = &mut self.reads;
        // A single query may have any size.
        let fits = reads.bytes == 0 || reads.bytes + query.len() <= reads.bytes_max;
        if reads.count >= reads.count_max || !fits {
            return self.finish(now, pending, Err(RequestError::Rejected(RejectReason::Busy)));
        }
        reads.count += 1;
        reads.bytes += query.len();
        reads.arrived.push(Query { request, query, pending });
    }

    /// Passes the due queries to the replica, batched behind one barrier if there are several and the state machine can
    /// answer them inline.
    pub(crate) fn confirm_reads(&mut self, now: Time) {
        if !self.has_due_reads() {
            return;
        }
        let consistency = Consistency::Linearizable;
        if self.reads.arrived.len() > 1 && self.storage.answers_at_once() {
            let queries = mem::take(&mut self.reads.arrived);
            probes::READS_SHARE_BARRIER.reach();
            let request = self.inbox.next_request();
            self.reads.waiting.insert(request, queries);
            return self.replica.handle(now, Input::Barrier { request, consistency });
        }
        let mut queries = mem::take(&mut self.reads.arrived);
        for Query { request, query, pending } in queries.drain(..) {
            self.reads.release(&query);
            // Cancellations do not remove queries from `arrived`.
            if !pending.waiter.is_abandoned() {
                self.pending.insert(request, pending);
                self.replica.handle(now, Input::Query { request, query, consistency });
            }
        }
        self.reads.arrived = queries;
    }

    /// Answers the queries that have waited for a barrier, given its outcome.
    pub(crate) fn answer_reads(&mut self, now: Time, barrier: RequestId, outcome: Outcome) {
        let Some(mut queries) = self.reads.waiting.remove(&barrier) else { return };
        let confirmed = outcome.map(|reply| reply.index);
        for Query { request, query, pending } in queries.drain(..) {
            self.reads.release(&query);
            let outcome = match confirmed.clone() {
                Err(error) => Err(error),
                Ok(_) if pending.waiter.is_abandoned() => continue,
                // The state machine may have failed after the barrier, in the middle of an entry.
                Ok(_) if self.is_state_unusable() => self.refusal(),
                Ok(index) => match self.storage.run_state(StateEffect::Query { request, query }) {
                    Some(Completion::Answered { answer, .. }) => Ok(Reply { data: answer, index }),
                    // The state machine has failed, which stops the replica or starts a rebuild.
                    Some(failed) => {
                        self.complete(now, failed);
                        self.refusal()
                    }
                    None => {
                        self.reads.running.insert(request, (pending, index));
                        continue;
                    }
                },
            };
            self.finish(now, pending, outcome);
        }
        if self.reads.arrived.is_empty() {
            // This saves an allocation.
            self.reads.arrived = queries;
        }
    }

    fn is_state_unusable(&self) -> bool {
        self.failure.is_some() || self.replica.state_damage().is_some() || self.replica.suspension().is_some()
    }

    /// Returns the outcome for a query after the state machine has failed.
    fn refusal(&self) -> Outcome {
        if let Some(reason) = self.replica.suspension() {
            return Err(RequestError::Suspended(reason.to_owned()));
        }
        let reason = if self.failure.is_some() { RejectReason::Stopped } else { self.replica.redirection() };
        Err(RequestError::Rejected(reason))
    }

    /// Handles an answer from a state machine thread.
    pub(crate) fn finish_running_read(&mut self, now: Time, request: RequestId, answer: Bytes) {
        if let Some((pending, index)) = self.reads.running.remove(&request) {
            self.finish(now, pending, Ok(Reply { data: answer, index }));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::request::{Origin, Waiter};

    #[test]
    fn cancelled_queries_do_not_delay_the_end_of_a_node() {
        let mut reads = SharedReads::new(10, 10);
        let pending = || {
            let (waiter, outcome) = oneshot::channel();
            let request = RequestId(1);
            let consistency = Consistency::Linearizable;
            let input = Input::Query { request, query: Bytes::new(), consistency };
            (PendingRequest::new(Waiter::One(waiter), Origin::Client, &input, |_| 1, Time::ZERO), outcome)
        };
        let ((waiting, first), (running, second)) = (pending(), pending());
        let query = Query { request: RequestId(1), query: Bytes::new(), pending: waiting };
        reads.waiting.insert(RequestId(4), vec![query]);
        reads.running.insert(RequestId(2), (running, Index::ZERO));
        assert!(reads.has_waiters());
        drop(first);
        assert!(reads.has_waiters());
        drop(second);
        assert!(!reads.has_waiters());
        let (arrived, mut third) = pending();
        reads.arrived.push(Query { request: RequestId(3), query: Bytes::new(), pending: arrived });
        assert!(reads.has_waiters());
        reads.clear();
        assert_eq!(third.try_recv(), Ok(Err(RequestError::Rejected(RejectReason::Stopped))));
    }
}
