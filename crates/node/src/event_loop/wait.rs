//! Lets the event loop wait for its next deadline, or for a batch of items to fill up.

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use coracle_core::Time;
use tokio::{runtime::Handle, time::Sleep};

use crate::{clock::Clock, inbox::Inbox};

/// Maximum number of further passes over the ready tasks while items keep arriving.
const TASK_PASSES_MAX: usize = 3;
/// Maximum number of I/O driver polls while items keep arriving. Peer responses wait in the meantime.
const SOCKET_PASSES_MAX: usize = 4;

/// A timer that may fire early, but never late. Deadlines move with every message, and resetting a timer costs more
/// than an idle turn.
pub(crate) struct Alarm {
    clock: Clock,
    sleep: Pin<Box<Sleep>>,
    /// The deadline of `sleep`, if it is armed.
    set: Option<Time>,
}

impl Alarm {
    pub(crate) fn new(clock: Clock) -> Alarm {
        Alarm { clock, sleep: Box::pin(tokio::time::sleep(Duration::ZERO)), set: None }
    }

    /// Waits until the inbox has changed, but not beyond `at`.
    pub(crate) async fn wait(&mut self, at: Option<Time>, inbox: &Inbox) {
        poll_fn(|context| match inbox.poll_ready(context) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => self.poll_reached(at, context),
        })
        .await;
    }

    /// Returns `Ready` at `at` or earlier. Without `at`, it may stay `Pending` forever.
    fn poll_reached(&mut self, at: Option<Time>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(at) = at
            && self.set.is_none_or(|set| at < set)
            && let Some(instant) = self.clock.instant(at)
        {
            self.sleep.as_mut().reset(instant.into());
            self.set = Some(at);
        }
        if self.set.is_none() || self.sleep.as_mut().poll(context).is_pending() {
            return Poll::Pending;
        }
        self.set = None;
        Poll::Ready(())
    }
}

/// Lets each ready task run once. Unlike `yield_now`, this does not wait for the runtime to poll its sockets.
pub async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Sources of further items that the event loop waits for before a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gathering {
    /// The tasks that are ready now. On a multi-threaded runtime, each further yield may wake another thread, which
    /// costs more than it gains.
    ReadyTasks,
    /// Also the tasks that these wake or spawn. A connection may spawn a task for each of its requests.
    WokenTasks,
    /// Also requests that have since arrived on sockets. Polling the I/O driver takes a system call, which is cheap
    /// compared with syncing a batch.
    Sockets,
}

impl Gathering {
    /// Chooses the sources for an event loop on the current runtime.
    pub(crate) fn new(log_blocks: bool) -> Gathering {
        match Handle::current().metrics().num_workers() {
            1 if log_blocks => Gathering::Sockets,
            1 => Gathering::WokenTasks,
            _ => Gathering::ReadyTasks,
        }
    }

    /// Lets other tasks add their items first, so that the loop processes them in one turn, with fewer messages and
    /// writes. Returns as soon as a pass adds nothing, and never waits for a timer.
    pub(crate) async fn gather(self, inbox: &Inbox) {
        if self != Gathering::Sockets {
            yield_once().await;
        }
        let mut waiting = inbox.len();
        let passes = match self {
            Gathering::ReadyTasks => 0,
            Gathering::WokenTasks => TASK_PASSES_MAX,
            Gathering::Sockets => SOCKET_PASSES_MAX,
        };
        for _ in 0..passes {
            if self == Gathering::Sockets {
                // Unlike the next yield, this one lets the runtime poll its I/O driver.
                tokio::task::yield_now().await;
            }
            yield_once().await;
            if mem::replace(&mut waiting, inbox.len()) == waiting {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, task::Waker};

    use super::*;
    use crate::{inbox::Control, tests::open_inbox};

    async fn wait(alarm: &mut Alarm, at: Time) {
        let reached = poll_fn(|context| alarm.poll_reached(Some(at), context));
        tokio::time::timeout(Duration::from_secs(60), reached).await.expect("the alarm fires");
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_fires_at_its_deadline_or_earlier() {
        let clock = Clock::start();
        let mut alarm = Alarm::new(clock);
        let soon = Duration::from_millis(20);
        let late = Duration::from_secs(3600);
        // The deadline moves earlier.
        let mut context = Context::from_waker(Waker::noop());
        assert!(alarm.poll_reached(None, &mut context).is_pending());
        assert!(alarm.poll_reached(Some(clock.now().plus(late)), &mut context).is_pending());
        let at = clock.now().plus(soon);
        wait(&mut alarm, at).await;
        assert!(clock.now() >= at);
        // The deadline moves later: the alarm may fire at the old deadline, and then waits for the new one.
        wait(&mut alarm, clock.now()).await;
        assert!(alarm.poll_reached(Some(clock.now().plus(soon)), &mut context).is_pending());
        wait(&mut alarm, clock.now().plus(late)).await;
        assert!(alarm.poll_reached(Some(clock.now().plus(late)), &mut context).is_pending());
    }

    #[tokio::test]
    async fn a_batch_includes_items_of_tasks_that_other_tasks_spawn() {
        for (sources, expected) in [(Gathering::ReadyTasks, 1), (Gathering::WokenTasks, 2), (Gathering::Sockets, 2)] {
            let inbox = Arc::new(open_inbox());
            let gathering = inbox.clone();
            let gathered = tokio::spawn(async move {
                sources.gather(&gathering).await;
                gathering.len()
            });
            let early = inbox.clone();
            tokio::spawn(async move { early.push_control(Control::PeersHinted) });
            let late = async move { inbox.push_control(Control::PeersHinted) };
            tokio::spawn(async { drop(tokio::spawn(late)) });
            assert_eq!(gathered.await.unwrap(), expected);
        }
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn a_batch_for_a_disk_includes_requests_that_wait_on_sockets() {
        for (log_blocks, expected) in [(false, 0), (true, 1)] {
            let inbox = Arc::new(open_inbox());
            let (client, server) = tokio::net::UnixStream::pair().unwrap();
            client.writable().await.unwrap();
            let receiver = inbox.clone();
            tokio::spawn(async move {
                server.readable().await.unwrap();
                receiver.push_control(Control::PeersHinted);
            });
            let gathered = tokio::spawn(async move {
                client.try_write(b"request").unwrap();
                Gathering::new(log_blocks).gather(&inbox).await;
                inbox.len()
            });
            assert_eq!(gathered.await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn gathering_ends_although_items_keep_arriving() {
        let inbox = Arc::new(open_inbox());
        let receiver = inbox.clone();
        let client = tokio::spawn(async move {
            for _ in 0..10_000 {
                receiver.push_control(Control::PeersHinted);
                yield_once().await;
            }
        });
        let gathered = tokio::spawn(async move {
            Gathering::Sockets.gather(&inbox).await;
            client.is_finished()
        });
        assert!(!gathered.await.unwrap());
    }
}
