//! Delivers lines of text to connections on this node: commands to monitors, and events to Sentinel subscribers.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use coracle_listener::Activity;
use parking_lot::Mutex;

use super::Usage;

/// A receiver that falls this far behind is disconnected. Receivers share their lines, so this also bounds the feed.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// Approximate memory overhead per line.
const LINE_BYTES: usize = 64;

/// A channel name and a text.
type Line = (&'static str, Arc<str>);

#[derive(Default)]
pub(crate) struct Feed {
    queues: Mutex<Vec<Arc<Queue>>>,
    is_active: AtomicBool,
}

struct Queue {
    usage: Arc<Usage>,
    /// The lines and their total size.
    lines: Mutex<(VecDeque<Line>, usize)>,
}

/// One connection's end of a feed. A new line wakes the connection.
pub(crate) struct Receiver {
    feed: Arc<Feed>,
    queue: Arc<Queue>,
}

impl Feed {
    /// Returns whether there are receivers. This takes no lock.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    pub(crate) fn receiver(self: &Arc<Feed>, usage: Arc<Usage>) -> Receiver {
        let queue = Arc::new(Queue { usage, lines: Mutex::default() });
        let mut queues = self.queues.lock();
        queues.push(queue.clone());
        self.is_active.store(true, Relaxed);
        Receiver { feed: self.clone(), queue }
    }

    pub(crate) fn send(&self, channel: &'static str, text: &str) {
        let text = Arc::<str>::from(text);
        self.retain(|queue| {
            let (lines, bytes) = &mut *queue.lines.lock();
            if *bytes >= BACKLOG_BYTES_MAX {
                (*lines, *bytes) = Default::default();
                queue.usage.evict();
                return false;
            }
            *bytes += LINE_BYTES + text.len();
            lines.push_back((channel, text.clone()));
            queue.usage.wake();
            true
        });
    }

    fn retain(&self, is_kept: impl FnMut(&Arc<Queue>) -> bool) {
        let mut queues = self.queues.lock();
        queues.retain(is_kept);
        self.is_active.store(!queues.is_empty(), Relaxed);
    }
}

impl Receiver {
    pub(crate) fn pop(&self) -> Option<Line> {
        let (lines, bytes) = &mut *self.queue.lines.lock();
        lines.pop_front().inspect(|(_, text)| *bytes -= LINE_BYTES + text.len())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.feed.retain(|queue| !Arc::ptr_eq(queue, &self.queue));
    }
}
