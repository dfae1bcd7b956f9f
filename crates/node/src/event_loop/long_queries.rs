//! Schedules time slices for long queries, and drops queries whose callers are gone.

use coracle_core::{RejectReason, Time};
use coracle_replica::{Completion, RequestError, RequestId};

use crate::{event_loop::EventLoop, inbox::QueryStep, internal::probes};

/// Maximum number of queries per group that run interleaved. Each may hold most of its answer in memory.
const RUNNING_MAX: usize = 32;

/// Maximum number of queries waiting to run. Further queries are rejected as busy.
const WAITING_MAX: usize = 16_384;

impl EventLoop {
    /// Handles a long query's progress, and schedules the next slices.
    pub(crate) fn continue_long_queries(&mut self, now: Time, step: QueryStep) {
        let queries = &mut self.storage.long_queries;
        match step {
            QueryStep::Begun(query) if queries.waiting.len() >= WAITING_MAX => self.reject_query(now, query.request()),
            QueryStep::Begun(query) => queries.waiting.push_back(query),
            QueryStep::Paused(query) => {
                queries.running -= 1;
                queries.waiting.push_front(query);
            }
            QueryStep::Ended(completion, _query) => {
                queries.running -= 1;
                match completion {
                    Completion::Answered { request, answer } if self.reads.is_running(request) => {
                        self.finish_running_read(now, request, answer);
                    }
                    completion => self.complete(now, completion),
                }
            }
        }
        while self.storage.long_queries.running < RUNNING_MAX
            && let Some(query) = self.storage.long_queries.waiting.pop_front()
        {
            let request = query.request();
            let pending = self.pending.get(&request).or_else(|| self.reads.running(request));
            let is_wanted = pending.is_some_and(|pending| !pending.waiter.is_abandoned());
            if !is_wanted || !self.storage.long_queries.schedule(query) {
                self.reject_query(now, request);
            }
        }
    }

    /// Rejects a query that the state machine has already started.
    fn reject_query(&mut self, now: Time, request: RequestId) {
        probes::LONG_QUERY_DROPPED.reach();
        let busy = RequestError::Rejected(RejectReason::Busy);
        if let Some(pending) = self.reads.remove_running(request) {
            return self.finish(now, pending, Err(busy));
        }
        self.fail_query(now, request, busy);
    }
}
