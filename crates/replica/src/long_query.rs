//! Queries that continue beside later work on the state.

use coracle_storage::QueryJob;

use crate::{Completion, RequestId, state_health::JobGuard, state_worker::failed};

/// Result of [`StateWorker::begin_query`](crate::StateWorker::begin_query).
#[derive(Debug)]
pub enum QueryWork {
    /// The query has completed.
    Done(Completion),
    /// The query has more work to do, which may run on any thread.
    Long(LongQuery),
}

/// The remainder of a query that reads a lot of data. Dropping it cancels the query, but the replica still needs a
/// completion.
///
/// As with a [`SnapshotJob`](crate::SnapshotJob), drop a finished query only after delivering its completion.
pub struct LongQuery {
    pub(crate) request: RequestId,
    pub(crate) job: Box<dyn QueryJob>,
    pub(crate) guard: Option<JobGuard>,
}

impl LongQuery {
    /// Returns the request ID.
    pub fn request(&self) -> RequestId {
        self.request
    }

    /// Performs the next step. The last step returns the completion, after which `step` must not be called again.
    pub fn step(&mut self) -> Option<Completion> {
        let mut step = || match self.job.step() {
            Ok(answer) => answer.map(|answer| Completion::Answered { request: self.request, answer }),
            Err(error) => Some(failed("the state machine", &error)),
        };
        match &self.guard {
            Some(guard) => guard.step(step),
            None => step(),
        }
    }
}

impl std::fmt::Debug for LongQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LongQuery").field("request", &self.request).finish_non_exhaustive()
    }
}
