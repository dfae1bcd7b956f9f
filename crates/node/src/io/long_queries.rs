//! Queries that read a lot of data. They run in time slices on their own threads, so writes and small reads never wait for them.
//!
//! A query returns to the event loop after each slice. The loop drops it there if its caller is gone.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_core::{RejectReason, Time};
use coracle_replica::{Completion, Input, LongQuery, RequestError, RequestId};

use crate::{
    inbox::{Inbox, Item},
    pool::{Pool, TaskToken, panicked},
    run::EventLoop,
};

/// Time for which a query keeps its thread before the others get a turn.
const SLICE: Duration = Duration::from_millis(5);
/// Maximum number of a group's queries that take turns. Each may hold most of its answer in memory.
const RUNNING_MAX: usize = 32;
/// Maximum number of queries that wait to join them. Further queries are rejected as busy.
const WAITING_MAX: usize = 16_384;

/// Progress of a long query, as reported to the event loop.
pub(crate) enum QueryStep {
    Begun(LongQuery),
    Paused(LongQuery),
    /// The query comes along, because its state must not be rebuilt before the replica has seen a failure (C31).
    Ended(Completion, Option<LongQuery>),
}

/// Long queries of one group.
pub(crate) struct LongQueries {
    threads: Arc<Pool>,
    inbox: Arc<Inbox>,
    token: TaskToken,
    running: usize,
    waiting: VecDeque<LongQuery>,
}

impl LongQueries {
    pub(crate) fn new(threads: Arc<Pool>, inbox: Arc<Inbox>, token: TaskToken) -> LongQueries {
        LongQueries { threads, inbox, token, running: 0, waiting: VecDeque::new() }
    }

    /// Schedules the next slice of a query. Returns false if no thread can be started.
    fn schedule(&mut self, query: LongQuery) -> bool {
        let (inbox, token) = (self.inbox.clone(), self.token.clone());
        let spawned = self.threads.spawn(move || {
            let step = catch_unwind(AssertUnwindSafe(|| run_slice(query)));
            let step = step.unwrap_or_else(|_| QueryStep::Ended(panicked("a query"), None));
            inbox.push([Item::LongQuery(Box::new(step))]);
            drop(token);
        });
        self.running += usize::from(spawned.is_ok());
        spawned.inspect_err(|error| tracing::warn!(%error, "cannot start a thread for large reads")).is_ok()
    }
}

fn run_slice(mut query: LongQuery) -> QueryStep {
    let began = Instant::now();
    while began.elapsed() < SLICE {
        if let Some(completion) = query.step() {
            return QueryStep::Ended(completion, Some(query));
        }
    }
    QueryStep::Paused(query)
}

impl EventLoop {
    /// Handles the progress of a long query, and schedules the next slices.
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

    /// Ends a query that the state machine has begun, without an answer.
    fn reject_query(&mut self, now: Time, request: RequestId) {
        let busy = Err(RequestError::Rejected(RejectReason::Busy));
        if let Some(pending) = self.reads.remove_running(request) {
            return self.finish(now, pending, busy);
        }
        if let Some(pending) = self.pending.remove(&request) {
            self.finish(now, pending, busy);
            self.replica.handle(now, Input::Cancel { request });
        }
        self.complete(now, Completion::Answered { request, answer: Bytes::new() });
    }
}
