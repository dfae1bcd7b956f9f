//! A thread pool with serial queues: each queue's work is done in order, and the queues take turns on a few threads.

use std::{
    collections::VecDeque,
    io, mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
    time::Duration,
};

use coracle_replica::{Completion, Input, SnapshotJob};
use coracle_storage::internal::panics;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    clock::{ClockHold, PausedClock},
    inbox::Inbox,
};

/// Time without progress after which a pool that may grow starts another thread.
const STALL: Duration = Duration::from_millis(20);
/// Idle timeout for threads that were added after a stall.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Processes the items of a [`SerialQueue`].
pub(crate) trait Worker<T>: Send {
    /// Processes all items that have queued up, in order, and passes each completion to `done` at once.
    fn work(&mut self, items: Vec<T>, done: &mut dyn FnMut(Completion));

    /// Called after the last item.
    fn finish(&mut self) {}
}

/// Work that runs on any thread of the pool.
trait Task: Send + Sync {
    /// Does some work. Returns whether there is more, in which case the task is requeued behind the others.
    fn run(&self) -> bool;
}

/// A task that waits for a thread, and keeps a test's paused clock from advancing until it is done.
type Scheduled = (Arc<dyn Task>, ClockHold);

/// A bounded number of threads, spawned on demand. They exit once the pool and all its queues are dropped.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Owner>);

/// Closes the pool when it is dropped. The threads do not hold it.
struct Owner(Arc<Threads>);

struct Threads {
    name: &'static str,
    /// Thread limit while tasks make progress.
    usual: usize,
    /// Thread limit while all threads are stuck in slow tasks.
    max: usize,
    clock: PausedClock,
    state: Mutex<PoolState>,
    has_tasks: Condvar,
    _token: TaskTrackerToken,
}

#[derive(Default)]
struct PoolState {
    tasks: VecDeque<Scheduled>,
    threads: usize,
    /// Number of threads that are not running a task.
    idle: usize,
    /// Number of tasks that threads have taken so far.
    taken: u64,
    /// Whether a thread is watching for a stall.
    is_watched: bool,
    is_closed: bool,
}

impl Pool {
    /// Creates a pool without threads. It holds `token` until its last thread has exited.
    pub(crate) fn new(name: &'static str, threads_max: usize, token: TaskTrackerToken) -> Pool {
        Pool::growing(name, threads_max, threads_max, token)
    }

    /// Creates a pool of `usual` threads, which grows up to `max` while slow tasks occupy all of them.
    pub(crate) fn growing(name: &'static str, usual: usize, max: usize, token: TaskTrackerToken) -> Pool {
        let clock = PausedClock::current();
        let state = Mutex::default();
        let has_tasks = Condvar::new();
        Pool(Arc::new(Owner(Arc::new(Threads { name, usual, max, clock, state, has_tasks, _token: token }))))
    }

    /// Creates a queue for `worker`, which holds `token`. Starts the first thread.
    pub(crate) fn queue<T: Send + 'static>(
        &self,
        worker: impl Worker<T> + 'static,
        inbox: Arc<Inbox>,
        token: TaskTrackerToken,
    ) -> io::Result<SerialQueue<T>> {
        self.start()?;
        Ok(SerialQueue(Arc::new(Queue {
            inbox,
            pool: self.clone(),
            state: Mutex::new(QueueState { items: Vec::new(), is_scheduled: false, is_closed: false }),
            worker: Mutex::new(Some(TrackedWorker { worker: Box::new(worker), _token: token })),
        })))
    }

    /// Runs `job` in steps, interleaved with other tasks. The pool must already have a queue, and therefore a thread.
    pub(crate) fn run(&self, job: SnapshotJob, holds_keys: bool, inbox: Arc<Inbox>, token: TaskTrackerToken) {
        self.schedule(Arc::new(SnapshotTask { holds_keys, inbox, job: Mutex::new(Some((job, token))) }));
    }

    /// Runs `work`, which must not panic, after the tasks that are already scheduled.
    pub(crate) fn spawn(&self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.start()?;
        self.schedule(Arc::new(OnceTask(Mutex::new(Some(work)))));
        Ok(())
    }

    /// Starts the first thread, unless it is running.
    fn start(&self) -> io::Result<()> {
        let threads = &self.0.0;
        let mut state = threads.state.lock();
        if state.threads == 0 { threads.add(&mut state) } else { Ok(()) }
    }

    fn schedule(&self, task: Arc<dyn Task>) {
        let threads = &self.0.0;
        let hold = threads.clock.hold();
        let mut state = threads.state.lock();
        state.tasks.push_back((task, hold));
        threads.grow(&mut state);
        drop(state);
        threads.has_tasks.notify_one();
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.has_tasks.notify_all();
    }
}

impl Threads {
    /// Starts a thread if more tasks are waiting than threads are idle. Beyond the usual number, the thread first
    /// watches for a stall.
    fn grow(self: &Arc<Self>, state: &mut PoolState) {
        if state.tasks.len() <= state.idle || state.threads >= self.max || state.is_watched {
            return;
        }
        let started = if state.threads < self.usual {
            self.add(state)
        } else {
            self.spawn(Threads::watch).inspect(|()| state.is_watched = true)
        };
        if let Err(error) = started {
            tracing::debug!(%error, thread = self.name, "cannot start another thread; sharing the existing ones");
        }
    }

    fn add(self: &Arc<Self>, state: &mut PoolState) -> io::Result<()> {
        self.spawn(|threads| threads.work(threads.state.lock()))?;
        state.threads += 1;
        state.idle += 1;
        Ok(())
    }

    fn spawn(self: &Arc<Self>, run: fn(&Arc<Threads>)) -> io::Result<()> {
        let threads = self.clone();
        thread::Builder::new().name(self.name.to_owned()).spawn(move || run(&threads)).map(drop)
    }

    /// Becomes a worker if no other worker picks up a waiting task in time.
    fn watch(self: &Arc<Self>) {
        let mut state = self.state.lock();
        loop {
            let taken = state.taken;
            MutexGuard::unlocked(&mut state, || thread::sleep(STALL));
            if state.tasks.len() <= state.idle {
                state.is_watched = false;
                return;
            }
            if state.taken == taken {
                break;
            }
        }
        state.is_watched = false;
        state.threads += 1;
        state.idle += 1;
        self.grow(&mut state);
        self.work(state);
    }

    /// Runs tasks until the pool is closed, or no longer needs this thread.
    fn work(self: &Arc<Self>, mut state: MutexGuard<'_, PoolState>) {
        loop {
            if let Some((task, hold)) = state.tasks.pop_front() {
                state.idle -= 1;
                state.taken += 1;
                // A finished task is dropped without the lock, because it may hold the last handle to the pool.
                let mut unfinished = None;
                let run = || unfinished = task.run().then(|| (task, self.clock.hold()));
                MutexGuard::unlocked(&mut state, || hold.run(run));
                state.idle += 1;
                state.tasks.extend(unfinished);
                self.grow(&mut state);
            } else if state.is_closed {
                break;
            } else if state.threads <= self.usual {
                self.has_tasks.wait(&mut state);
            } else if self.has_tasks.wait_for(&mut state, IDLE_MAX).timed_out()
                && state.tasks.is_empty()
                && state.threads > self.usual
            {
                break;
            }
        }
        state.threads -= 1;
        state.idle -= 1;
    }
}

/// A worker's queue, which runs on one pool thread at a time. Once it is dropped, the worker processes the remaining
/// items and finishes.
pub(crate) struct SerialQueue<T: Send + 'static>(Arc<Queue<T>>);

struct Queue<T> {
    inbox: Arc<Inbox>,
    pool: Pool,
    state: Mutex<QueueState<T>>,
    /// `None` once the worker has finished.
    worker: Mutex<Option<TrackedWorker<T>>>,
}

/// Fields are dropped in order: the worker releases the store before the tracker sees it finish.
struct TrackedWorker<T> {
    worker: Box<dyn Worker<T>>,
    _token: TaskTrackerToken,
}

struct QueueState<T> {
    items: Vec<T>,
    /// Whether the queue is scheduled or running. It is never scheduled twice.
    is_scheduled: bool,
    is_closed: bool,
}

impl<T: Send + 'static> SerialQueue<T> {
    /// Adds an item. The item is dropped if the worker has panicked, which a completion has already reported to the
    /// event loop.
    pub(crate) fn push(&self, item: T) {
        self.0.update(|state| state.items.push(item));
    }
}

impl<T: Send + 'static> Drop for SerialQueue<T> {
    fn drop(&mut self) {
        self.0.update(|state| state.is_closed = true);
    }
}

impl<T: Send + 'static> Queue<T> {
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut QueueState<T>)) {
        let was_scheduled = {
            let mut state = self.state.lock();
            change(&mut state);
            mem::replace(&mut state.is_scheduled, true)
        };
        if !was_scheduled {
            self.pool.schedule(self.clone());
        }
    }

    /// Has the worker process `items`, and finish if they are the last. A panic terminates the worker and is reported
    /// as a failure.
    fn work(&self, items: Vec<T>, is_last: bool) {
        let mut slot = self.worker.lock();
        let Some(TrackedWorker { worker, .. }) = &mut *slot else { return };
        let mut done = |completion| self.inbox.push_input(Input::Done(completion));
        let worked = catch_unwind(AssertUnwindSafe(|| worker.work(items, &mut done)));
        let name = self.pool.0.0.name;
        if let Err(payload) = &worked {
            done(panicked(name, &**payload));
        } else if is_last && catch_unwind(AssertUnwindSafe(|| worker.finish())).is_err() {
            tracing::error!(thread = name, "a storage worker panicked during shutdown");
        }
        if is_last || worked.is_err() {
            *slot = None;
        }
    }
}

impl<T: Send + 'static> Task for Queue<T> {
    fn run(&self) -> bool {
        let (items, is_last) = {
            let mut state = self.state.lock();
            (mem::take(&mut state.items), state.is_closed)
        };
        self.work(items, is_last);
        let mut state = self.state.lock();
        state.is_scheduled = !state.items.is_empty() || state.is_closed != is_last;
        state.is_scheduled
    }
}

struct OnceTask<F>(Mutex<Option<F>>);

impl<F: FnOnce() + Send> Task for OnceTask<F> {
    fn run(&self) -> bool {
        let work = self.0.lock().take();
        if let Some(work) = work {
            work();
        }
        false
    }
}

/// Writes a snapshot step by step.
struct SnapshotTask {
    /// Whether the state is the key-value store's.
    holds_keys: bool,
    inbox: Arc<Inbox>,
    /// `None` once the job has finished.
    job: Mutex<Option<(SnapshotJob, TaskTrackerToken)>>,
}

impl Task for SnapshotTask {
    fn run(&self) -> bool {
        let mut slot = self.job.lock();
        if self.inbox.is_closed() {
            // The group has stopped. Dropping the job deletes the incomplete snapshot.
            *slot = None;
        }
        let Some((job, _)) = &mut *slot else { return false };
        let done = match catch_unwind(AssertUnwindSafe(|| redact_if(self.holds_keys, || job.step()))) {
            Ok(done) => done,
            Err(payload) => Some(panicked("the snapshot thread", &*payload)),
        };
        let Some(done) = done else { return true };
        self.inbox.push_input(Input::Done(done));
        *slot = None;
        false
    }
}

/// Runs `call`, and withholds the message of its panic if `is_redacted` is set.
pub(crate) fn redact_if<T>(is_redacted: bool, call: impl FnOnce() -> T) -> T {
    if is_redacted { panics::redact(call) } else { call() }
}

pub(crate) fn panicked(what: &str, payload: &(dyn std::any::Any + Send)) -> Completion {
    let what = format!("{what} panicked: {}", coracle_storage::internal::panic_message(payload));
    Completion::Failed { what, is_log: false, is_damage: false }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;
    use coracle_core::{EntryBatch, GroupId, Index, Membership, NodeId, SnapshotMeta, Term};
    use coracle_replica::{StateEffect, StateWorker, Work};
    use coracle_storage::{Applied, SnapshotReader, SnapshotSource, StateMachine, Store};
    use coracle_storage_memory::MemoryStore;
    use tokio::time::timeout;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::{inbox::Item, tests::open_inbox};

    /// Item that makes [`Recorder`] panic.
    const PANIC: u64 = u64::MAX - 1;
    /// Recorded when the worker finishes.
    const FINISHED: u64 = u64::MAX;

    /// Records its items in order, with the thread that processed each.
    struct Recorder(mpsc::Sender<(u64, thread::ThreadId)>);

    impl Worker<u64> for Recorder {
        fn work(&mut self, items: Vec<u64>, _: &mut dyn FnMut(Completion)) {
            for item in items {
                assert!(item != PANIC, "panic of the test");
                self.0.send((item, thread::current().id())).unwrap();
            }
        }
        fn finish(&mut self) {
            self.0.send((FINISHED, thread::current().id())).unwrap();
        }
    }

    #[tokio::test]
    async fn a_hundred_queues_keep_their_order_on_two_threads_and_finish() {
        let (tracker, (sender, recorded)) = (TaskTracker::new(), mpsc::channel());
        let token = tracker.token();
        let pool = Pool::new("test", 2, token.clone());
        let queues: Vec<SerialQueue<u64>> = (0..100)
            .map(|_| pool.queue(Recorder(sender.clone()), Arc::new(open_inbox()), token.clone()).unwrap())
            .collect();
        drop((sender, token));
        for item in 0..1000 {
            queues[item % 100].push(item as u64);
        }
        drop((queues, pool));
        tracker.close();
        timeout(Duration::from_secs(60), tracker.wait()).await.unwrap();
        let recorded: Vec<_> = recorded.iter().collect();
        let finished = recorded.iter().filter(|(item, _)| *item == FINISHED).count();
        let threads: std::collections::HashSet<_> = recorded.iter().map(|(_, thread)| *thread).collect();
        assert_eq!((recorded.len(), finished, threads.len() <= 2), (1100, 100, true));
        for queue in 0..100 {
            let items = recorded.iter().map(|(item, _)| *item);
            let of_queue: Vec<u64> = items.filter(|item| item % 100 == queue && *item != FINISHED).collect();
            assert!(of_queue.is_sorted() && of_queue.len() == 10, "{of_queue:?}");
        }
    }

    #[tokio::test]
    async fn a_panic_of_a_worker_is_reported_to_its_own_group_only() {
        let (tracker, (sender, recorded)) = (TaskTracker::new(), mpsc::channel());
        let token = tracker.token();
        let pool = Pool::new("test", 1, token.clone());
        let inboxes = [Arc::new(open_inbox()), Arc::new(open_inbox())];
        let queue = |n: usize| pool.queue(Recorder(sender.clone()), inboxes[n].clone(), token.clone()).unwrap();
        let bad = queue(0);
        let good = queue(1);
        bad.push(PANIC);
        bad.push(1);
        good.push(2);
        drop((bad, good, pool, sender, token));
        tracker.close();
        timeout(Duration::from_secs(60), tracker.wait()).await.unwrap();
        assert_eq!(recorded.iter().map(|(item, _)| item).collect::<Vec<_>>(), [2, FINISHED]);
        let mut items = Vec::new();
        inboxes[0].take(&mut items);
        assert!(matches!(&items[..], [Item::Input(Input::Done(Completion::Failed { is_log: false, .. }))]));
        items.clear();
        inboxes[1].take(&mut items);
        assert!(items.is_empty());
    }

    #[test]
    fn growing_pool_runs_a_task_while_slow_ones_occupy_its_usual_threads() {
        let pool = Pool::growing("test", 1, 4, TaskTracker::new().token());
        let gates: Vec<mpsc::Sender<()>> = (0..3)
            .map(|_| {
                let (gate, opened) = mpsc::channel();
                pool.spawn(move || assert!(opened.recv().is_err())).unwrap();
                gate
            })
            .collect();
        let (sender, ran) = mpsc::channel();
        pool.spawn(move || sender.send(()).unwrap()).unwrap();
        ran.recv_timeout(Duration::from_secs(60)).expect("the quick task runs");
        drop(gates);
    }

    /// State machine with an endless snapshot.
    struct Endless;

    impl StateMachine for Endless {
        fn applied(&self) -> Applied {
            Applied { applied: Index(1), flushed: Index(0) }
        }
        fn apply(&mut self, _: &[EntryBatch], _: &mut Vec<Bytes>) -> coracle_storage::Result<()> {
            Ok(())
        }
        fn query(&mut self, _: &[u8]) -> coracle_storage::Result<Bytes> {
            Ok(Bytes::new())
        }
        fn flush(&mut self) -> coracle_storage::Result<Index> {
            Ok(Index(1))
        }
        fn is_durable(&self) -> bool {
            false
        }
        fn snapshot(&mut self) -> coracle_storage::Result<Box<dyn SnapshotSource>> {
            Ok(Box::new(Endless))
        }
        fn install(&mut self, _: Index, _: &mut SnapshotReader<'_>) -> coracle_storage::Result<()> {
            Ok(())
        }

        fn roles(&mut self) -> Option<&mut dyn coracle_storage::MachineRoles> {
            None
        }
    }

    impl SnapshotSource for Endless {
        fn read(&mut self, _: usize) -> coracle_storage::Result<Option<Bytes>> {
            Ok(Some(Bytes::from_static(b"more")))
        }
    }

    #[tokio::test]
    async fn a_snapshot_of_a_group_that_has_ended_is_abandoned() {
        let (tracker, (sender, _recorded)) = (TaskTracker::new(), mpsc::channel());
        let token = tracker.token();
        let pool = Pool::new("test", 1, token.clone());
        let inbox = Arc::new(open_inbox());
        let queue = pool.queue(Recorder(sender), inbox.clone(), token.clone()).unwrap();
        let snapshots = MemoryStore::new().snapshots(GroupId(0)).unwrap();
        let meta = SnapshotMeta {
            content: 0,
            last_included_index: Index(1),
            last_included_term: Term(1),
            membership_index: Index(1),
            membership: Membership::of_voters([NodeId(1)]),
            size: 0,
            checksum: 0,
        };
        let work = StateWorker::new(Box::new(Endless), snapshots).run(StateEffect::TakeSnapshot { meta: meta.into() });
        let Work::Snapshot(job) = work else { panic!("expected a job that writes the snapshot") };
        pool.run(job, false, inbox.clone(), token);
        inbox.close();
        drop((queue, pool));
        tracker.close();
        timeout(Duration::from_secs(60), tracker.wait()).await.unwrap();
    }
}
