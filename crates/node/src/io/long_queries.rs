//! Queries that read a lot of data. They run in time slices on their own threads, so writes and small reads never wait
//! for them.
//!
//! A query returns to the event loop after each slice. The loop drops it there if its caller is gone.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_replica::LongQuery;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    inbox::{Inbox, Item, QueryStep},
    io::pool::{Pool, panicked},
};

/// Time that a query may run before it yields its thread.
const SLICE: Duration = Duration::from_millis(5);

pub(crate) struct LongQueries {
    threads: Arc<Pool>,
    inbox: Arc<Inbox>,
    token: TaskTrackerToken,
    pub(crate) running: usize,
    pub(crate) waiting: VecDeque<LongQuery>,
}

impl LongQueries {
    pub(crate) fn new(threads: Arc<Pool>, inbox: Arc<Inbox>, token: TaskTrackerToken) -> LongQueries {
        LongQueries { threads, inbox, token, running: 0, waiting: VecDeque::new() }
    }

    /// Schedules a query's next slice. Returns false if no thread can be spawned.
    pub(crate) fn schedule(&mut self, query: LongQuery) -> bool {
        let inbox = self.inbox.clone();
        let token = self.token.clone();
        let spawned = self.threads.spawn(move || {
            let step = catch_unwind(AssertUnwindSafe(|| run_slice(query)));
            let step = step.unwrap_or_else(|payload| QueryStep::Ended(panicked("a query", &*payload), None));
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
