//! Holds a node's threads in the middle of their work, as a busy machine does.
//!
//! Without this, a thread runs until it waits, and so two adjacent critical sections are atomic. A thread can be
//! preempted wherever it allocates, frees or compares memory, wakes another thread, or reaches a gap. The depth of
//! its stack identifies such a site. Sites of one kind get about the same number of holds, so that hot loops do not
//! take them all.

use std::{cell::Cell, ptr, time::Duration};

use fastrand::Rng;

use super::{
    CLIENTS, kernel,
    scheduler::{self, Event},
    simulated, with_kernel,
};

/// The number of counters. Sites that share one are held less often.
const SITES: usize = 1 << 18;
const FIRST_GAIN: f64 = 0.02;
/// The factors by which a thread's gain changes after a hold, and after one that its budget has refused.
const GAIN_STEPS: (f64, f64) = (1.2, 0.93);
/// A thread is held for at most this fraction of the time.
const BUDGET_DIVISOR: u32 = 3;
/// The time over which a thread can save up its budget.
const BUDGET_PERIOD: Duration = Duration::from_millis(50);
/// Time in which released threads leave their critical sections.
const RELEASE_TIME: Duration = Duration::from_millis(1);

thread_local! {
    /// An address at the start of this thread's stack, or `None` while the thread must not be preempted.
    static STACK_START: Cell<Option<usize>> = const { Cell::new(None) };
    /// The chance of a hold at a site's first visit. It adapts to the thread's budget.
    static GAIN: Cell<f64> = const { Cell::new(FIRST_GAIN) };
    /// The time up to which the budget is spent.
    static SPENT_UNTIL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Whether the thread has woken no other one since its last hold.
    static WAS_HELD: Cell<bool> = const { Cell::new(false) };
}

/// A kind of place at which a thread can be preempted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Point {
    Allocation,
    Deallocation,
    Comparison,
    /// Often the release of a lock that another thread waits for.
    WakeUp,
    Gap,
}

pub(super) struct Preemption {
    seed: u64,
    hold_max: Duration,
    /// No thread is held before this time.
    from: Duration,
    until: Duration,
    visits: Vec<u32>,
    holds: u64,
}

impl Preemption {
    /// Returns the end of a hold, if this visit to a site has one.
    fn draw(&mut self, point: Point, depth: usize, now: Duration) -> Option<Duration> {
        // A thread that has waited for a lock during the hold gets its turn before the next critical section.
        if point == Point::WakeUp && WAS_HELD.take() {
            return Some(now + RELEASE_TIME / 2);
        }
        let site = (depth / 2 + point as usize) % SITES;
        self.visits[site] = self.visits[site].saturating_add(1);
        let visits = self.visits[site];
        let mut rng = Rng::with_seed(self.seed ^ ((site as u64) << 32 | u64::from(visits)));
        let weight = match point {
            Point::Gap => 50.0,
            Point::WakeUp => 4.0,
            _ => 1.0,
        };
        if rng.f64() * f64::from(visits) >= GAIN.get() * weight {
            return None;
        }
        if now < SPENT_UNTIL.get() {
            GAIN.set(GAIN.get() * GAIN_STEPS.1);
            return None;
        }
        GAIN.set(GAIN.get() * GAIN_STEPS.0);
        let hold = self.hold_max.mul_f64(rng.f64().powi(2));
        SPENT_UNTIL.set(SPENT_UNTIL.get().max(now.saturating_sub(BUDGET_PERIOD)) + hold * BUDGET_DIVISOR);
        WAS_HELD.set(true);
        self.holds += 1;
        Some(now + hold)
    }
}

/// Preempts the nodes' threads from now to `until`, each time for up to `hold_max`.
pub(crate) fn preempt_until(until: Duration, hold_max: Duration) {
    with_kernel(|kernel| {
        let seed = kernel.rng.u64(..);
        let visits = vec![0; SITES];
        kernel.preemption = Some(Preemption { seed, hold_max, from: Duration::ZERO, until, visits, holds: 0 });
    });
}

/// Returns the number of holds so far.
pub(crate) fn preemptions() -> u64 {
    with_kernel(|kernel| kernel.preemption.as_ref().map_or(0, |preemption| preemption.holds))
}

/// Waits until a thread of the calling process is preempted, if it has this name.
pub(crate) fn wait_for_preemption_of(name: &str) {
    while simulated(false, || {
        let process = kernel().scheduler.process_id();
        scheduler::wait(Some(Event::Preemption(process)), None);
        !kernel().scheduler.is_waiting(name, Event::Release(process))
    }) {}
}

/// May preempt the calling thread, which has reached a gap.
pub(crate) fn may_preempt_in_gap() {
    simulated(false, || reach(Point::Gap));
}

/// Runs `work` in one piece. The simulator's own code needs this where it holds a lock that all nodes share.
pub(crate) fn without_preemption<T>(work: impl FnOnce() -> T) -> T {
    let before = STACK_START.take();
    let result = work();
    STACK_START.set(before);
    result
}

fn stack_position() -> usize {
    let marker = 0_u8;
    ptr::from_ref(std::hint::black_box(&marker)).addr()
}

/// Makes a new thread preemptible if it belongs to a node.
pub(super) fn start_thread() {
    STACK_START.set((kernel().scheduler.process().host != CLIENTS).then(stack_position));
}

/// May hold the running thread. Its calls must not be intercepted meanwhile.
pub(super) fn reach(point: Point) {
    let Some(start) = STACK_START.get() else { return };
    let (process, end) = {
        let kernel = &mut *kernel();
        let now = kernel.scheduler.now;
        let Some(preemption) = kernel.preemption.as_mut().filter(|it| (it.from..it.until).contains(&now)) else {
            return;
        };
        if kernel.scheduler.process().host == CLIENTS {
            return;
        }
        let Some(end) = preemption.draw(point, start.abs_diff(stack_position()), now) else { return };
        let process = kernel.scheduler.process_id();
        kernel.scheduler.wake(Event::Preemption(process), usize::MAX);
        // Both threads are then in the middle of their work.
        if point == Point::Gap && kernel.rng.bool() {
            kernel.scheduler.wake(Event::Release(process), usize::MAX);
        }
        (process, end)
    };
    scheduler::suspend(Some(Event::Release(process)), Some(end));
}

/// Lets all held threads continue. One that was killed instead might keep a static lock, which all nodes share.
pub(super) fn release_all() {
    let is_any_held = {
        let kernel = &mut *kernel();
        let now = kernel.scheduler.now;
        let Some(preemption) = kernel.preemption.as_mut().filter(|it| now < it.until + it.hold_max) else { return };
        preemption.from = now + RELEASE_TIME * 2;
        kernel.scheduler.process_ids().map(|id| kernel.scheduler.wake(Event::Release(id), usize::MAX)).sum::<usize>()
            > 0
    };
    if is_any_held {
        scheduler::pause(RELEASE_TIME);
    }
}
