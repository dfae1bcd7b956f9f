//! Keeps gRPC and HTTP tasks from delaying heartbeats, which run on the same threads.
//!
//! Tasks yield to timers and peers after a shared time slice. One poll cannot be interrupted, though, and decoding a
//! large message can take hundreds of milliseconds, so such tasks move to other threads permanently.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::future::BoxFuture;
use hyper::rt::Executor;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::{JoinSet, yield_now},
    time::Instant,
};

use super::Activity;

/// Time for which a port's tasks may run before timers and sockets are polled. A task that exceeds it in one poll is
/// offloaded.
const SLICE: Duration = Duration::from_millis(10);
/// A connection's requests are offloaded above this many bytes in flight.
const BYTES_MAX: usize = 256 << 10;

/// Threads for expensive tasks, started on first use.
static BULK: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(Handle::current().metrics().num_workers()).thread_name("coracle-bulk");
    // A cancelled task is dropped on these threads, so any cleanup that it spawns runs here, with its timeouts.
    builder.enable_time();
    builder.build().inspect_err(|error| tracing::warn!(%error, "cannot start threads for large requests")).ok()
});

/// Spawns one port's tasks. Clones share the time slice.
#[derive(Clone, Default)]
pub(crate) struct Scheduler {
    slice: Arc<Slice>,
    /// Connection whose requests the tasks serve.
    activity: Option<Activity>,
}

#[derive(Default)]
struct Slice {
    number: AtomicU64,
    /// Time used in the current slice, in nanoseconds.
    spent: AtomicU64,
}

/// Reason why a task stopped running on the node's threads.
enum Pause {
    Done,
    SliceUsed,
    Expensive,
}

impl Scheduler {
    /// Returns the scheduler for a connection's requests.
    pub(crate) fn for_requests(&self, activity: &Activity) -> Scheduler {
        Scheduler { slice: Arc::clone(&self.slice), activity: Some(activity.clone()) }
    }

    /// Runs a task. Dropping the future cancels it, even after it has been offloaded.
    pub(crate) async fn run(self, mut task: BoxFuture<'static, ()>) {
        loop {
            match self.run_slice(task.as_mut()).await {
                Pause::Done => return,
                Pause::Expensive => break,
                Pause::SliceUsed => {
                    // Tokio resumes the task only after it has polled timers and sockets.
                    let slice = self.slice.number.load(Ordering::Relaxed);
                    yield_now().await;
                    // Of all tasks that waited for this slice to end, only the first starts the next one.
                    if self
                        .slice
                        .number
                        .compare_exchange(slice, slice + 1, Ordering::Relaxed, Ordering::Relaxed)
                        .is_ok()
                    {
                        self.slice.spent.store(0, Ordering::Relaxed);
                    }
                }
            }
        }
        let Some(bulk) = &*BULK else { return task.await };
        let (home, mut moved) = (Handle::current(), JoinSet::new());
        let task = poll_fn(move |cx| {
            // Timers, sockets and tasks that it creates still belong to the node's runtime.
            let _home = home.enter();
            task.as_mut().poll(cx)
        });
        moved.spawn_on(task, bulk.handle());
        moved.join_next().await;
    }

    async fn run_slice(&self, mut task: Pin<&mut (dyn Future<Output = ()> + Send)>) -> Pause {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        poll_fn(|cx| {
            if self.activity.as_ref().is_some_and(|activity| activity.bytes() > BYTES_MAX) {
                return Poll::Ready(Pause::Expensive);
            }
            if self.slice.spent.load(Ordering::Relaxed) > nanos(SLICE) {
                return Poll::Ready(Pause::SliceUsed);
            }
            let began = Instant::now();
            let polled = task.as_mut().poll(cx);
            let time = began.elapsed();
            self.slice.spent.fetch_add(nanos(time), Ordering::Relaxed);
            match polled {
                Poll::Ready(()) => Poll::Ready(Pause::Done),
                // A connection's own task only moves bytes in small pieces: a long poll means that its thread was
                // preempted.
                Poll::Pending if time > SLICE && self.activity.is_some() => Poll::Ready(Pause::Expensive),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Scheduler {
    fn execute(&self, task: F) {
        tokio::spawn(self.clone().run(Box::pin(task)));
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicUsize, thread};

    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    /// Returns whether a request has left this thread after it has blocked for `time`.
    async fn has_moved(activity: &Activity, time: Duration) -> bool {
        let (sender, receiver) = oneshot::channel();
        Scheduler::default().for_requests(activity).execute(async move {
            thread::sleep(time);
            sleep(Duration::from_millis(1)).await;
            yield_now().await;
            sender.send(thread::current().id()).unwrap();
        });
        receiver.await.unwrap() != thread::current().id()
    }

    #[tokio::test]
    async fn large_and_slow_requests_leave_the_thread_of_the_node() {
        let activity = Activity::new();
        assert!(has_moved(&activity, 2 * SLICE).await);
        activity.add_bytes(BYTES_MAX + 1);
        assert!(has_moved(&activity, Duration::ZERO).await);
    }

    #[tokio::test]
    async fn timer_fires_between_many_busy_tasks() {
        const TASKS: usize = 20;
        let (scheduler, done) = (Scheduler::default(), Arc::new(AtomicUsize::new(0)));
        let seen = Arc::clone(&done);
        let heartbeat = tokio::spawn(async move {
            sleep(Duration::from_millis(1)).await;
            seen.load(Ordering::SeqCst)
        });
        for _ in 0..TASKS {
            let done = Arc::clone(&done);
            scheduler.execute(async move {
                thread::sleep(SLICE / 2);
                done.fetch_add(1, Ordering::SeqCst);
            });
        }
        let before_heartbeat = heartbeat.await.unwrap();
        assert!(before_heartbeat <= TASKS / 2, "{before_heartbeat} tasks ran first");
    }
}
