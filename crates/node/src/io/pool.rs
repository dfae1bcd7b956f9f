//! A thread pool with serial queues: each queue's work is done in order, and the queues take turns on a few threads.

use std::{
    io, mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, mpsc},
    thread,
};

use coracle_replica::{Completion, Input, SnapshotJob};
use parking_lot::Mutex;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::inbox::Inbox;

/// Processes the items of a [`SerialQueue`].
pub(crate) trait Worker<T>: Send {
    /// Processes all items that have queued up, in order, and passes each completion to `done` at once.
    fn work(&mut self, items: Vec<T>, done: &mut dyn FnMut(Completion));

    /// Called after the last item.
    fn finish(&mut self) {}
}

/// Work that runs on any thread of the pool.
trait Task: Send + Sync {
    fn run(self: Arc<Self>);
}

type TaskSender = mpsc::Sender<Arc<dyn Task>>;
type TaskReceiver = Arc<Mutex<mpsc::Receiver<Arc<dyn Task>>>>;

/// A limited number of threads. They end after the pool and all its queues are dropped.
pub(crate) struct Pool {
    name: &'static str,
    threads_max: usize,
    tasks: TaskSender,
    scheduled: TaskReceiver,
    threads: Mutex<usize>,
    token: TaskTrackerToken,
}

impl Pool {
    /// Creates a pool without threads. Each later thread holds `token`.
    pub(crate) fn new(name: &'static str, threads_max: usize, token: TaskTrackerToken) -> Pool {
        let (tasks, scheduled) = mpsc::channel();
        Pool { name, threads_max, tasks, scheduled: Arc::new(Mutex::new(scheduled)), threads: Mutex::new(0), token }
    }

    /// Creates a queue for `worker`, which holds `token`. Starts another thread if the limit allows it.
    pub(crate) fn queue<T: Send + 'static>(
        &self,
        worker: impl Worker<T> + 'static,
        inbox: Arc<Inbox>,
        token: TaskTrackerToken,
    ) -> io::Result<SerialQueue<T>> {
        self.add_thread()?;
        Ok(SerialQueue(Arc::new(Queue {
            name: self.name,
            inbox,
            tasks: self.tasks.clone(),
            state: Mutex::new(QueueState { items: Vec::new(), is_scheduled: false, is_closed: false }),
            worker: Mutex::new(Some(TrackedWorker { worker: Box::new(worker), _token: token })),
        })))
    }

    /// Runs `job` in steps between other tasks. The pool must have a queue, and so a thread, already.
    pub(crate) fn run(&self, job: SnapshotJob, inbox: Arc<Inbox>, token: TaskTrackerToken) {
        let job = Mutex::new(Some((job, token)));
        schedule(&self.tasks, Arc::new(SnapshotTask { inbox, tasks: self.tasks.clone(), job }));
    }

    /// Runs `work`, which must not panic, after the tasks that are already scheduled. Starts another thread if the
    /// limit allows it.
    pub(crate) fn spawn(&self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.add_thread()?;
        schedule(&self.tasks, Arc::new(OnceTask(Mutex::new(Some(work)))));
        Ok(())
    }

    fn add_thread(&self) -> io::Result<()> {
        let mut threads = self.threads.lock();
        if *threads < self.threads_max {
            let (scheduled, token) = (self.scheduled.clone(), self.token.clone());
            thread::Builder::new().name(self.name.to_owned()).spawn(move || {
                run_tasks(&scheduled);
                drop(token);
            })?;
            *threads += 1;
        }
        Ok(())
    }
}

fn run_tasks(scheduled: &Mutex<mpsc::Receiver<Arc<dyn Task>>>) {
    loop {
        // One thread holds the lock while it waits for a task. The others wait for the lock.
        let next = scheduled.lock().recv();
        let Ok(next) = next else { return };
        next.run();
    }
}

fn schedule(tasks: &TaskSender, task: Arc<dyn Task>) {
    // The threads keep the receiver as long as there is a sender.
    let _ = tasks.send(task);
}

/// Queue of a worker that runs on the pool's threads, on one at a time. After it is dropped, the worker processes the
/// remaining items and ends.
pub(crate) struct SerialQueue<T: Send + 'static>(Arc<Queue<T>>);

struct Queue<T> {
    name: &'static str,
    inbox: Arc<Inbox>,
    tasks: TaskSender,
    state: Mutex<QueueState<T>>,
    /// `None` once the worker has ended.
    worker: Mutex<Option<TrackedWorker<T>>>,
}

/// Fields are dropped in order: the worker releases the store before the tracker sees its end.
struct TrackedWorker<T> {
    worker: Box<dyn Worker<T>>,
    _token: TaskTrackerToken,
}

struct QueueState<T> {
    items: Vec<T>,
    /// Whether the queue is scheduled or running, which it is at most once at a time.
    is_scheduled: bool,
    is_closed: bool,
}

impl<T: Send + 'static> SerialQueue<T> {
    /// Adds an item. The item is dropped if the worker has panicked, which the event loop knows from a completion.
    pub(crate) fn push(&self, item: T) {
        self.0.clone().update(|state| state.items.push(item));
    }
}

impl<T: Send + 'static> Drop for SerialQueue<T> {
    fn drop(&mut self) {
        self.0.clone().update(|state| state.is_closed = true);
    }
}

impl<T: Send + 'static> Queue<T> {
    fn update(self: Arc<Self>, change: impl FnOnce(&mut QueueState<T>)) {
        let was_scheduled = {
            let mut state = self.state.lock();
            change(&mut state);
            mem::replace(&mut state.is_scheduled, true)
        };
        if !was_scheduled {
            self.schedule();
        }
    }

    fn schedule(self: Arc<Self>) {
        let tasks = self.tasks.clone();
        schedule(&tasks, self);
    }

    /// Lets the worker process `items`, and finish if they are the last. A panic ends the worker, and is reported as a
    /// failure.
    fn work(&self, items: Vec<T>, is_last: bool) {
        let mut slot = self.worker.lock();
        let Some(TrackedWorker { worker, .. }) = &mut *slot else { return };
        let mut done = |completion| self.inbox.push_input(Input::Done(completion));
        let worked = catch_unwind(AssertUnwindSafe(|| worker.work(items, &mut done)));
        if worked.is_err() {
            done(panicked(self.name));
        } else if is_last && catch_unwind(AssertUnwindSafe(|| worker.finish())).is_err() {
            tracing::error!(thread = self.name, "a storage worker panicked during shutdown");
        }
        if is_last || worked.is_err() {
            *slot = None;
        }
    }
}

impl<T: Send + 'static> Task for Queue<T> {
    fn run(self: Arc<Self>) {
        let (items, is_last) = {
            let mut state = self.state.lock();
            (mem::take(&mut state.items), state.is_closed)
        };
        self.work(items, is_last);
        let has_more = {
            let mut state = self.state.lock();
            state.is_scheduled = !state.items.is_empty() || state.is_closed != is_last;
            state.is_scheduled
        };
        if has_more {
            self.schedule();
        }
    }
}

struct OnceTask<F>(Mutex<Option<F>>);

impl<F: FnOnce() + Send> Task for OnceTask<F> {
    fn run(self: Arc<Self>) {
        let work = self.0.lock().take();
        if let Some(work) = work {
            work();
        }
    }
}

/// Writes a snapshot step by step.
struct SnapshotTask {
    inbox: Arc<Inbox>,
    tasks: TaskSender,
    /// `None` once the job has ended.
    job: Mutex<Option<(SnapshotJob, TaskTrackerToken)>>,
}

impl Task for SnapshotTask {
    fn run(self: Arc<Self>) {
        let mut slot = self.job.lock();
        if self.inbox.is_closed() {
            // The group has ended. Dropping the job deletes the incomplete snapshot.
            *slot = None;
        }
        let Some((job, _)) = &mut *slot else { return };
        let done = match catch_unwind(AssertUnwindSafe(|| job.step())) {
            Ok(done) => done,
            Err(_) => Some(panicked("the snapshot thread")),
        };
        match done {
            Some(done) => {
                self.inbox.push_input(Input::Done(done));
                *slot = None;
            }
            None => schedule(&self.tasks, self.clone()),
        }
    }
}

pub(crate) fn panicked(what: &str) -> Completion {
    Completion::Failed { what: format!("{what} panicked"), is_log: false, is_damage: false }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        let (bad, good) = (queue(0), queue(1));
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
        pool.run(job, inbox.clone(), token);
        inbox.close();
        drop((queue, pool));
        tracker.close();
        timeout(Duration::from_secs(60), tracker.wait()).await.unwrap();
    }
}
