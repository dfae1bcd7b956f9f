//! Skips polls of futures that have not been woken.
//!
//! A task polls everything that it waits for each time it runs. A connection runs several times per request, and most
//! of what it waits for, such as a shutdown, takes a lock in each poll and almost never happens.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Passes polls on to one future or stream, but only if they may make progress.
#[derive(Debug, Default)]
pub struct WakeGate {
    /// The signal for the task that has polled last, and a waker that raises it.
    signal: Option<(Arc<Signal>, Waker)>,
}

#[derive(Debug)]
struct Signal {
    is_raised: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Signal>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Signal>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl WakeGate {
    /// Calls `poll`, unless it returned `Pending` last time and has not been woken since.
    #[inline]
    pub fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let (signal, waker) = match &self.signal {
            Some(known) if known.0.task.will_wake(cx.waker()) => known,
            _ => {
                let signal = Arc::new(Signal { is_raised: AtomicBool::new(true), task: cx.waker().clone() });
                self.signal.insert((signal.clone(), signal.into()))
            }
        };
        // The load is much cheaper than the swap.
        if !signal.is_raised.load(Ordering::Relaxed) || !signal.is_raised.swap(false, Ordering::Acquire) {
            return Poll::Pending;
        }
        let polled = poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            signal.is_raised.store(true, Ordering::Relaxed);
        }
        polled
    }
}

/// Runs `future` behind a [`WakeGate`].
pub async fn gated<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut gate = WakeGate::default();
    poll_fn(|cx| gate.poll(cx, |cx| future.as_mut().poll(cx))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> (Arc<Signal>, Waker) {
        let signal = Arc::new(Signal { is_raised: AtomicBool::new(false), task: Waker::noop().clone() });
        (signal.clone(), signal.into())
    }

    /// Returns the waker that the inner future received, if it was polled.
    fn poll(gate: &mut WakeGate, task: &Waker, result: Poll<()>) -> Option<Waker> {
        let mut received = None;
        let _ = gate.poll(&Context::from_waker(task), |cx| {
            received = Some(cx.waker().clone());
            result
        });
        received
    }

    #[test]
    fn poll_passes_only_after_a_wake_or_a_result() {
        let mut gate = WakeGate::default();
        let (woken, task) = task();
        let inner = poll(&mut gate, &task, Poll::Pending).unwrap();
        assert!(poll(&mut gate, &task, Poll::Pending).is_none());
        inner.wake();
        assert!(woken.is_raised.load(Ordering::Relaxed));
        assert!(poll(&mut gate, &task, Poll::Ready(())).is_some());
        assert!(poll(&mut gate, &task, Poll::Pending).is_some());
        assert!(poll(&mut gate, &task, Poll::Pending).is_none());
    }

    #[test]
    fn wake_reaches_the_task_that_polled_last() {
        let mut gate = WakeGate::default();
        poll(&mut gate, &task().1, Poll::Pending);
        let (woken, other) = task();
        poll(&mut gate, &other, Poll::Pending).unwrap().wake();
        assert!(woken.is_raised.load(Ordering::Relaxed));
    }
}
