//! Keeps client requests on any port from monopolizing the runtime, which other clients need, and which may also send
//! the node's heartbeats.
//!
//! Code whose cost a client controls declares that cost with [`spend`] before it does the work. A task that exceeds its
//! budget in one poll is offloaded: it is polled on a blocking thread until it calls [`settle`]. All other tasks share
//! a time slice, after which they wait until the runtime has served its timers and sockets.
//!
//! Costs are rough estimates, in the time to copy or compare one byte.

use std::{
    cell::Cell,
    future::poll_fn,
    panic,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread,
    time::Instant,
};

use tokio::{
    sync::{Notify, Semaphore},
    task::{spawn_blocking, yield_now},
};

use crate::Account;

/// Maximum cost per poll on the runtime's thread.
pub const BUDGET: usize = 2_000_000;
/// Cost of handling one argument, key or collection element, excluding its bytes.
pub const ITEM: usize = 200;
/// Time slice that all tasks share before they yield to the runtime, in nanoseconds.
const SLICE_NANOS: u64 = 10_000_000;

thread_local! {
    /// The current poll's state, if a [`Scheduler`] started it on this thread.
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Turn {
    spent: usize,
    /// Whether the next poll belongs on a blocking thread.
    is_heavy: bool,
    /// Whether this poll runs on a blocking thread.
    is_offloaded: bool,
}

/// Charges for work that cannot wait. The next [`spend`] takes it into account.
pub fn charge(cost: usize) {
    TURN.set(TURN.get().map(|turn| Turn { spent: turn.spent.saturating_add(cost), ..turn }));
}

/// Declares upcoming work. If it exceeds the budget, the task yields and continues on a blocking thread.
pub async fn spend(cost: usize) {
    charge(cost);
    poll_fn(|cx| match TURN.get() {
        Some(turn) if turn.spent > BUDGET => {
            TURN.set(Some(Turn { is_heavy: true, ..turn }));
            cx.waker().wake_by_ref();
            Poll::Pending
        }
        _ => Poll::Ready(()),
    })
    .await;
}

/// Offloads the task unless it is offloaded already. Returns whether it is, and otherwise wakes it.
pub fn poll_offloaded(cx: &Context<'_>) -> Poll<()> {
    // A task that has settled is about to leave its blocking thread, and has to ask again.
    let Some(turn) = TURN.get().filter(|turn| !(turn.is_heavy && turn.is_offloaded)) else { return Poll::Ready(()) };
    TURN.set(Some(Turn { is_heavy: true, ..turn }));
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Lets an offloaded task return to the runtime's thread. All declared work must be done.
pub fn settle() {
    TURN.set(TURN.get().map(|turn| Turn { is_heavy: false, ..turn }));
}

/// Runs the tasks that serve clients.
#[derive(Debug)]
pub struct Scheduler {
    /// Time used in the current slice, in nanoseconds.
    used: AtomicU64,
    next_slice: Notify,
    /// Permits for blocking threads. A task holds one for a single poll, so offloaded tasks take turns.
    threads: Arc<Semaphore>,
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Task {
    work: Work,
    /// The connection that is charged for the time.
    account: Option<Account>,
}

/// Reason why a task is no longer polled on the runtime's thread.
enum Interruption {
    Done,
    SliceUsed,
    Heavy,
}

impl Default for Scheduler {
    fn default() -> Scheduler {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads = Arc::new(Semaphore::new((cores / 2).max(2)));
        Scheduler { used: AtomicU64::new(0), next_slice: Notify::new(), threads }
    }
}

impl Scheduler {
    /// Runs a task that serves many clients.
    pub fn run(self: Arc<Scheduler>, work: Work) -> impl Future<Output = ()> + Send {
        self.run_task(Task { work, account: None })
    }

    /// Runs a task for a connection.
    pub fn run_for(account: Account, work: Work) -> impl Future<Output = ()> + Send {
        account.budget().scheduler().clone().run_task(Task { work, account: Some(account) })
    }

    async fn run_task(self: Arc<Scheduler>, mut task: Task) {
        loop {
            match poll_fn(|cx| self.poll_inline(&mut task, cx)).await {
                Interruption::Done => return,
                Interruption::SliceUsed => {
                    let next_slice = self.next_slice.notified();
                    if self.is_slice_used() {
                        next_slice.await;
                    }
                }
                Interruption::Heavy => match self.offload(task).await {
                    Some(settled) => task = settled,
                    None => return,
                },
            }
        }
    }

    fn is_slice_used(&self) -> bool {
        self.used.load(Ordering::SeqCst) >= SLICE_NANOS
    }

    fn poll_inline(self: &Arc<Scheduler>, task: &mut Task, cx: &mut Context<'_>) -> Poll<Interruption> {
        if self.is_slice_used() {
            return Poll::Ready(Interruption::SliceUsed);
        }
        let (poll, is_heavy, nanos) = take_turn(task, cx, false);
        let before = self.used.fetch_add(nanos, Ordering::SeqCst);
        if before < SLICE_NANOS && before + nanos >= SLICE_NANOS {
            let scheduler = self.clone();
            tokio::spawn(async move {
                // Tokio polls its timers and sockets before it resumes a task that has yielded.
                yield_now().await;
                scheduler.used.store(0, Ordering::SeqCst);
                scheduler.next_slice.notify_waiters();
            });
        }
        match poll {
            Poll::Ready(()) => Poll::Ready(Interruption::Done),
            Poll::Pending if is_heavy => Poll::Ready(Interruption::Heavy),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Polls a task on blocking threads. Returns it once it has settled, or `None` if it has finished.
    async fn offload(&self, mut task: Task) -> Option<Task> {
        let woken = Arc::new(Woken::default());
        loop {
            let thread = self.threads.clone().acquire_owned();
            let waker = Waker::from(woken.clone());
            let permit = match task.account.clone() {
                Some(account) => account.in_turn(thread).await.ok()?,
                None => thread.await.ok()?,
            };
            let polled = spawn_blocking(move || {
                let (poll, is_heavy, _) = take_turn(&mut task, &mut Context::from_waker(&waker), true);
                drop(permit);
                poll.is_pending().then_some((task, is_heavy))
            });
            match polled.await {
                Ok(Some((unfinished, true))) => task = unfinished,
                Ok(settled) => return settled.map(|(task, _)| task),
                Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => return None,
            }
            woken.0.notified().await;
        }
    }
}

/// Polls a task with a fresh budget. Also returns whether its next poll belongs on a blocking thread, and the
/// nanoseconds that this one took.
fn take_turn(task: &mut Task, cx: &mut Context<'_>, is_heavy: bool) -> (Poll<()>, bool, u64) {
    /// Ends the turn, even if the task panics.
    struct End;

    impl Drop for End {
        fn drop(&mut self) {
            TURN.set(None);
        }
    }

    TURN.set(Some(Turn { spent: 0, is_heavy, is_offloaded: is_heavy }));
    let _end = End;
    let began = Instant::now();
    let poll = task.work.as_mut().poll(cx);
    let nanos = began.elapsed().as_nanos() as u64;
    task.account.iter().for_each(|account| account.record_cpu(nanos));
    (poll, TURN.get().is_some_and(|turn| turn.is_heavy), nanos)
}

/// Waker for an offloaded task. It remembers a wake-up that arrives during a poll.
#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn task_over_its_budget_is_offloaded_until_it_settles() {
        let runtime = thread::current().id();
        let is_inline = move || thread::current().id() == runtime;
        let task = async move {
            for _ in 0..3 {
                spend(BUDGET).await;
                yield_now().await;
                assert!(is_inline(), "each poll has its own budget");
            }
            charge(BUDGET);
            spend(1).await;
            assert!(!is_inline());
            yield_now().await;
            assert!(!is_inline());
            settle();
            yield_now().await;
            assert!(is_inline());
        };
        Arc::new(Scheduler::default()).run(Box::pin(task)).await;
    }

    #[tokio::test]
    async fn other_tasks_run_after_each_time_slice() {
        let scheduler = Arc::new(Scheduler::default());
        let done = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..4 {
            let done = done.clone();
            tasks.spawn(scheduler.clone().run(Box::pin(async move {
                let began = Instant::now();
                while began.elapsed().as_nanos() < u128::from(SLICE_NANOS) {}
                done.fetch_add(1, Ordering::Relaxed);
            })));
        }
        // This task is behind all others in the runtime's queue.
        let seen = tokio::spawn(async move { done.load(Ordering::Relaxed) });
        assert_eq!(seen.await.unwrap(), 1);
        tasks.join_all().await;
    }
}
