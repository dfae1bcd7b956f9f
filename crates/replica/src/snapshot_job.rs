//! Snapshots and flushes that run beside later work on the state.

use coracle_storage::{Applied, FlushJob};

use crate::{
    Completion,
    internal::probes,
    state_health::JobGuard,
    state_worker::{SnapshotWrite, failed},
    streams::Measuring,
};

/// Writes a snapshot or flushes the state. Call [`run`](SnapshotJob::run) on a dedicated thread, or call
/// [`step`](SnapshotJob::step) repeatedly.
#[derive(Debug)]
pub struct SnapshotJob(Task, Option<JobGuard>);

enum Task {
    Snapshot(Box<SnapshotWrite>),
    Stream(Box<Measuring>),
    /// `None` after it has run.
    Flush(Option<FlushJob>),
}

impl SnapshotJob {
    pub(crate) fn snapshot(writing: SnapshotWrite) -> SnapshotJob {
        SnapshotJob(Task::Snapshot(Box::new(writing)), None)
    }

    pub(crate) fn stream(measuring: Measuring) -> SnapshotJob {
        SnapshotJob(Task::Stream(Box::new(measuring)), None)
    }

    pub(crate) fn flush(job: FlushJob) -> SnapshotJob {
        SnapshotJob(Task::Flush(Some(job)), None)
    }

    pub(crate) fn set_guard(&mut self, guard: JobGuard) {
        self.1 = Some(guard);
    }

    /// Runs the job to completion.
    pub fn run(mut self) -> Completion {
        loop {
            if let Some(completion) = self.step() {
                return completion;
            }
        }
    }

    /// Performs the next step. The last step returns the completion, after which `step` must not be called again.
    pub fn step(&mut self) -> Option<Completion> {
        match &self.1 {
            Some(guard) => guard.step(|| self.0.step()),
            None => self.0.step(),
        }
    }
}

impl Task {
    fn step(&mut self) -> Option<Completion> {
        match self {
            Task::Snapshot(writing) => writing.step(),
            Task::Stream(measuring) => measuring.step(),
            Task::Flush(job) => Some(match job.take()?() {
                Ok(flushed) => {
                    probes::BACKGROUND_FLUSH.widen();
                    Completion::Flushed { applied: Applied { applied: flushed, flushed } }
                }
                Err(error) => failed("the state machine", &error),
            }),
        }
    }
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Task::Snapshot(writing) => writing.fmt(f),
            Task::Stream(_) => f.write_str("Stream"),
            Task::Flush(_) => f.write_str("Flush"),
        }
    }
}
