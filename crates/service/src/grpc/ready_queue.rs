//! Tracks which parts of a task have been woken, so that the task polls only those.
//!
//! `FuturesUnordered` and `SelectAll` do not fit a stream with thousands of watches: `SelectAll` allocates for every
//! item it yields, and neither can find or remove one stream in constant time, which closing or merging a watch
//! requires.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use parking_lot::Mutex;

/// The woken parts' numbers, in wake order. Each part is queued at most once.
#[derive(Default)]
pub(super) struct ReadyQueue {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    numbers: VecDeque<u64>,
    /// The task's waker, while it waits for a part.
    task: Option<Waker>,
}

impl ReadyQueue {
    /// Returns the next part to poll. If there is none, registers `cx` to be woken by the next part.
    pub(super) fn poll_next(&self, cx: &Context<'_>) -> Poll<u64> {
        let mut state = self.state.lock();
        let Some(number) = state.numbers.pop_front() else {
            state.task = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(number)
    }
}

/// The waker for one part.
pub(super) struct PartWaker {
    number: u64,
    is_queued: AtomicBool,
    queue: Arc<ReadyQueue>,
}

impl PartWaker {
    /// Returns the waker for a new part, which is queued at once.
    pub(super) fn new(number: u64, queue: &Arc<ReadyQueue>) -> Arc<PartWaker> {
        let part = Arc::new(PartWaker { number, is_queued: AtomicBool::new(false), queue: Arc::clone(queue) });
        part.wake_by_ref();
        part
    }

    /// Records that the part is about to be polled. From here on, it can be queued again.
    pub(super) fn begin_poll(&self) {
        // The swap acquires everything that happened before the last wake. A plain store would not.
        self.is_queued.swap(false, Ordering::AcqRel);
    }
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut state = self.queue.state.lock();
        state.numbers.push_back(self.number);
        let task = state.task.take();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn task_wakes_once_and_gets_each_woken_part_once() {
        let woken = Arc::new(ReadyQueue::default());
        let task = Arc::new(Task::default());
        let waker = Waker::from(Arc::clone(&task));
        let cx = Context::from_waker(&waker);
        let parts = [7, 8, 9].map(|number| PartWaker::new(number, &woken));
        assert_eq!([(); 3].map(|()| woken.poll_next(&cx)), [7, 8, 9].map(Poll::Ready), "new parts are polled");
        parts.iter().for_each(|part| part.begin_poll());
        assert_eq!(woken.poll_next(&cx), Poll::Pending);
        for part in [2, 0, 2, 0] {
            parts[part].wake_by_ref();
        }
        assert_eq!(task.0.load(Ordering::Relaxed), 1);
        assert_eq!([(); 3].map(|()| woken.poll_next(&cx)), [Poll::Ready(9), Poll::Ready(7), Poll::Pending]);
        // A part that wakes while it is polled is polled again.
        parts[0].begin_poll();
        parts[0].wake_by_ref();
        assert_eq!((woken.poll_next(&cx), task.0.load(Ordering::Relaxed)), (Poll::Ready(7), 2));
    }
}
