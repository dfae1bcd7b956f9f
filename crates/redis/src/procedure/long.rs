//! Runs long procedures on a second thread, one at a time, so that the executor can go on with other keys.
//!
//! That thread also stages the new rows. The executor then proposes the entry with the usual conditions (C33), so the
//! locks here are not needed for safety: they only keep other procedures from making a long one start again.

use std::{
    collections::HashSet,
    io,
    sync::{Arc, mpsc},
    thread::{self, Thread},
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::{Result, internal::simulator::limit, procedure::Effect};
use coracle_listener::cpu;

use super::{
    invocation::Execution,
    job::Job,
    message::TicketKey,
    outbox,
    runner::{Runner, as_retryable},
    speculation::{self, Speculation},
    turns::Turns,
};
use crate::{command::Flags, data::Changes};

/// [Cost](cpu) above which a procedure is long. The work up to this cost is then done twice.
const SHORT_COST_MAX: usize = 10 * cpu::BUDGET;
/// Attempts after which a long procedure runs on the executor's thread, because it keeps reading other keys.
const LONG_ATTEMPTS_MAX: u32 = 3;

/// A long procedure's attempt.
pub(super) struct Finished {
    pub(super) job: Job,
    /// An error means that another attempt may succeed.
    pub(super) execution: Result<Execution>,
    pub(super) took: Duration,
}

/// Returns the cost at which the executor hands a job over, or `None` if the job must run on the executor's thread.
pub(super) fn budget(job: &Job) -> Option<usize> {
    // Most of a script's time is not counted, and would be spent twice.
    let is_bound = job.needs_pin
        || job.verdict.is_some()
        || job.invocation.waiter.is_some()
        || job.invocation.has_command(|spec| spec.has(Flags::SCRIPTING));
    // With the simulator's limits, every other procedure is long even on small collections.
    let small = if job.order.once.sequence.is_multiple_of(2) { 10_000 } else { SHORT_COST_MAX };
    (!is_bound && job.attempts < LONG_ATTEMPTS_MAX).then(|| limit(SHORT_COST_MAX, small))
}

/// The second thread, and the jobs that wait for its procedure.
pub(super) struct LongProcedures {
    /// Carries each job with the thread to wake when it has finished.
    jobs: mpsc::Sender<(Job, Thread)>,
    finished: mpsc::Receiver<Finished>,
    /// The rows that the running procedure is known to read.
    locked: Arc<HashSet<Bytes>>,
    waiting: Vec<Job>,
    /// The running job and the waiting ones. It is empty if the thread is idle.
    unfinished: HashSet<TicketKey>,
}

impl LongProcedures {
    /// Starts the thread, which stops when this is dropped.
    pub(super) fn spawn(runner: Runner, stack_bytes: usize) -> io::Result<LongProcedures> {
        let (jobs, queue) = mpsc::channel::<(Job, Thread)>();
        let (results, finished) = mpsc::channel();
        thread::Builder::new().name("redis-long".to_owned()).stack_size(stack_bytes).spawn(move || {
            let _entered = runner.blocker.runtime().enter();
            for (job, executor) in queue {
                let began = Instant::now();
                let execution = prepare(&runner, &job);
                // This fails only if the executor has stopped.
                let _ = results.send(Finished { job, execution, took: began.elapsed() });
                executor.unpark();
            }
        })?;
        Ok(LongProcedures { jobs, finished, locked: Arc::default(), waiting: Vec::new(), unfinished: HashSet::new() })
    }

    pub(super) fn is_running(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Starts a job, whose end wakes the current thread. No other may be running, and no entry may be in flight.
    pub(super) fn start(&mut self, job: Job) {
        self.locked = job.long_reads.clone().unwrap_or_default();
        self.unfinished.insert(job.key());
        // The thread stops only after this is dropped.
        let _ = self.jobs.send((job, thread::current()));
    }

    /// Returns whether a job has to wait because it repeats or follows one that is running or waiting.
    pub(super) fn blocks(&self, job: &Job) -> bool {
        self.is_running()
            && [Some(job.key()), job.predecessor()].iter().flatten().any(|key| self.unfinished.contains(key))
    }

    /// Returns whether these writes would make the running procedure fail its conditions.
    pub(super) fn is_disturbed_by(&self, writes: &[(Bytes, Effect)]) -> bool {
        self.is_running() && writes.iter().any(|(key, _)| self.locked.contains(key))
    }

    /// Keeps a job until the running one has finished.
    pub(super) fn hold(&mut self, job: Job) {
        self.unfinished.insert(job.key());
        self.waiting.push(job);
    }

    pub(super) fn retain_waiting(&mut self, is_wanted: impl Fn(&Job) -> bool) {
        self.waiting.retain(is_wanted);
    }

    /// Returns the running job once it has finished, and the jobs that have waited for it, in their order.
    pub(super) fn take_finished(&mut self) -> Option<(Finished, Vec<Job>)> {
        let finished = self.is_running().then(|| self.finished.try_recv().ok())??;
        self.locked = Arc::default();
        self.unfinished = HashSet::new();
        Some((finished, std::mem::take(&mut self.waiting)))
    }
}

/// Runs a procedure on the replica alone, and stages its new rows.
fn prepare(runner: &Runner, job: &Job) -> Result<Execution> {
    runner.catch_up().map_err(as_retryable)?;
    let mut execution = runner.run(job, &Speculation::default(), &Turns::new(), usize::MAX)?;
    let changes = &mut execution.changes;
    if changes.has_scan {
        return Ok(execution);
    }
    let work = speculation::work(&changes.writes);
    let staged = runner.outbox().stage(changes, job.is_oversized);
    // The executor charges for the rest.
    job.account.charge_write(work.saturating_sub(speculation::work(&changes.writes)));
    match staged {
        Ok(()) => Ok(execution),
        Err(error) if outbox::is_refusal(&error) => {
            Ok(Execution { outcome: Err(error), changes: Changes::default(), ..execution })
        }
        Err(error) => Err(outbox::as_unavailable(&error)),
    }
}
