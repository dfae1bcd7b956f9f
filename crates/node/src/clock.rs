//! The clock shared by all replicas in a process. It uses tokio's clock, so tests can pause it.
//!
//! A paused clock jumps to the next timer whenever its runtime is idle, even if a thread is still working for a node.
//! Work for other threads therefore carries a [`ClockHold`].

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Weak, mpsc},
    task::{Context, Wake, Waker},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle_core::Time;
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::Instant};

/// Real time after which a hold expires. A thread that waits for its test would otherwise deadlock with the test's
/// next sleep.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// Interval at which [`sleep_if_paused`] checks for cancellation.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// Monotonic time since the process started, in nanoseconds. All groups of a process share one clock, so that their
/// heartbeats are due together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock(Instant::now())
    }

    pub(crate) fn now(self) -> Time {
        Time::ZERO.plus(self.0.elapsed())
    }

    /// Returns a reading of this clock, and the system time at that moment in milliseconds since the Unix epoch. The
    /// latter stops and jumps along with a paused clock.
    pub(crate) fn system_time(self) -> (Time, i64) {
        let read = |_| (std::time::Instant::now(), SystemTime::now(), std::time::Instant::now());
        // A thread that is preempted between two clocks would see a right one as wrong.
        let [first, second] = [(); 2].map(read);
        let (instant, system, _) = std::cmp::min_by_key(first, second, |(before, _, after)| *after - *before);
        let now = Instant::now();
        let system = system + now.into_std().duration_since(instant) - instant.duration_since(now.into_std());
        let unix_millis = system.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        (Time::ZERO.plus(now - self.0), i64::try_from(unix_millis).unwrap_or(i64::MAX))
    }

    /// Converts `at`, unless it overflows the system clock.
    pub(crate) fn instant(self, at: Time) -> Option<std::time::Instant> {
        self.0.into_std().checked_add(at.since(Time::ZERO))
    }
}

/// Returns whether the current runtime's clock is paused.
pub(crate) fn is_paused() -> bool {
    let tokio_start = Instant::now();
    let start = std::time::Instant::now();
    while start.elapsed().is_zero() {}
    tokio_start.elapsed().is_zero()
}

/// The test runtime whose clock is paused. Empty with a real clock, where holds cost nothing.
#[derive(Clone, Debug)]
pub(crate) struct PausedClock(Option<Handle>);

impl PausedClock {
    /// Checks the current runtime's clock. This reads the system clock several times, so keep the result.
    pub(crate) fn current() -> PausedClock {
        PausedClock(Handle::try_current().ok().filter(|_| is_paused()))
    }

    /// Keeps the clock from advancing until the hold is dropped.
    pub(crate) fn hold(&self) -> ClockHold {
        ClockHold(self.0.as_ref().map(|runtime| {
            let state = HoldState { blocker: Some(block_clock(runtime)), is_woken: false };
            Arc::new(Hold { runtime: runtime.clone(), state: Mutex::new(state) })
        }))
    }
}

/// Guard that keeps a paused clock from advancing. The default holds nothing.
#[derive(Default)]
pub(crate) struct ClockHold(Option<Arc<Hold>>);

struct Hold {
    runtime: Handle,
    state: Mutex<HoldState>,
}

struct HoldState {
    /// `None` while the thread waits for a future.
    blocker: Option<mpsc::Sender<()>>,
    /// Whether that future was woken since its last poll began.
    is_woken: bool,
}

thread_local! {
    /// The hold for the work that this thread is running.
    static CURRENT: RefCell<Weak<Hold>> = const { RefCell::new(Weak::new()) };
}

impl ClockHold {
    /// Runs `work`, which sees the paused time, and then releases the clock.
    pub(crate) fn run(self, work: impl FnOnce()) {
        let Some(hold) = self.0 else { return work() };
        let _entered = hold.runtime.enter();
        CURRENT.set(Arc::downgrade(&hold));
        work();
    }
}

/// Stops the clock until the sender is dropped: tokio does not advance it while a blocking task runs.
fn block_clock(runtime: &Handle) -> mpsc::Sender<()> {
    let (blocker, released) = mpsc::channel();
    runtime.spawn_blocking(move || released.recv_timeout(HOLD_MAX));
    blocker
}

/// Like [`Handle::block_on`], but releases the thread's hold while `future` is pending, since it may be waiting for a
/// timer.
pub(crate) fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let Some(hold) = CURRENT.with_borrow(Weak::upgrade) else { return runtime.block_on(future) };
    let mut future = pin!(future);
    runtime.block_on(poll_fn(|context| {
        hold.state.lock().is_woken = false;
        let waker = Waker::from(Arc::new(Resume { hold: Arc::downgrade(&hold), thread: context.waker().clone() }));
        let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
        let mut state = hold.state.lock();
        if polled.is_pending() && !state.is_woken {
            state.blocker = None;
        }
        polled
    }))
}

/// Waker that stops the clock again before it wakes the thread.
struct Resume {
    hold: Weak<Hold>,
    thread: Waker,
}

impl Wake for Resume {
    fn wake(self: Arc<Self>) {
        if let Some(hold) = self.hold.upgrade() {
            let mut state = hold.state.lock();
            state.is_woken = true;
            state.blocker.get_or_insert_with(|| block_clock(&hold.runtime));
        }
        self.thread.wake_by_ref();
    }
}

/// Sleeps on the paused clock, if this thread holds one. Returns how much of `duration` is left to wait in real time.
pub(crate) fn sleep_if_paused(duration: Duration, is_cancelled: impl Fn() -> bool) -> Duration {
    let Some(hold) = CURRENT.with_borrow(Weak::upgrade) else { return duration };
    let mut left = duration;
    while !left.is_zero() && !is_cancelled() {
        let step = left.min(CANCEL_INTERVAL);
        // When the runtime shuts down, a task is cancelled, whereas a timer polled by this thread would panic.
        if block_on(&hold.runtime, hold.runtime.spawn(tokio::time::sleep(step))).is_err() {
            break;
        }
        left -= step;
    }
    left
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::{sync::oneshot, time::timeout};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs `work` on another thread, and returns how far the clock advanced in the meantime.
    async fn time_on_thread(work: impl FnOnce() + Send + 'static) -> Duration {
        let (clock, hold, (sender, elapsed)) = (Clock::start(), PausedClock::current().hold(), oneshot::channel());
        thread::spawn(move || {
            hold.run(|| {
                work();
                sender.send(clock.now().since(Time::ZERO)).unwrap();
            });
        });
        timeout(60 * MINUTE, elapsed).await.expect("the clock jumped to the timeout").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn paused_clock_stands_still_while_a_thread_works() {
        assert_eq!(time_on_thread(thread::yield_now).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn paused_clock_advances_exactly_as_far_as_a_thread_sleeps() {
        let work = || {
            block_on(&Handle::current(), tokio::time::sleep(MINUTE));
            assert_eq!(sleep_if_paused(Duration::from_secs(1), || false), Duration::ZERO);
            assert_eq!(sleep_if_paused(MINUTE, || true), MINUTE);
        };
        assert_eq!(time_on_thread(work).await, MINUTE + Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn system_time_follows_a_paused_clock() {
        let clock = Clock::start();
        let (_, before) = clock.system_time();
        tokio::time::sleep(60 * MINUTE).await;
        let (now, after) = clock.system_time();
        assert_eq!(now.since(Time::ZERO), 60 * MINUTE);
        assert!((after - before).abs_diff(3_600_000) < 60_000, "{before}, then {after}");
    }

    #[tokio::test]
    async fn real_clock_is_never_held() {
        let hold = PausedClock::current().hold();
        assert!(hold.0.is_none());
        hold.run(|| assert_eq!(sleep_if_paused(MINUTE, || false), MINUTE));
    }
}
