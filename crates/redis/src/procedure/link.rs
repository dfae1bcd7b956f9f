//! Connects the executor's thread to the runtime.
//!
//! Waking a thread costs more than most procedures. A task on the runtime therefore wakes the executor once for all
//! jobs in a turn, and answers the clients itself when their entries have been applied.

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    task::{Context, Poll},
    thread::Thread,
};

use coracle_level::{
    Result,
    store::{Call, Pipeline, WriteResponse},
};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::AbortHandle};

use super::{job::Job, message::TicketKey, tickets::Tickets};
use crate::data::Block;

/// An input to the executor.
pub(super) enum Event {
    Job(Job),
    /// A client has found nothing on its own replica.
    Blocked {
        waiter: u64,
        is_local: bool,
        block: Block,
    },
    /// The blocked client with this ID has stopped waiting.
    Left(u64),
    /// A request to show that the executor is responsive.
    Ping(oneshot::Sender<()>),
    /// The answer to the entry with this number. It arrives before any job that its client sends in response.
    Answer(u64, Result<WriteResponse>),
}

/// The executor's pipeline, which the task polls.
pub(super) struct Link {
    /// The pipeline, and the ticket of each entry in it.
    calls: Mutex<(Box<dyn Pipeline>, HashMap<u64, TicketKey>)>,
    task: AtomicWaker,
    has_jobs: AtomicBool,
}

impl Link {
    pub(super) fn new(pipeline: Box<dyn Pipeline>) -> Link {
        Link {
            calls: Mutex::new((pipeline, HashMap::new())),
            task: AtomicWaker::new(),
            has_jobs: AtomicBool::new(false),
        }
    }

    /// Adds a call to the next batch. [`Link::submit`] must follow.
    pub(super) fn push(&self, number: u64, ticket: Option<TicketKey>, call: Call) {
        let mut calls = self.calls.lock();
        calls.0.push(number, call);
        calls.1.extend(ticket.map(|ticket| (number, ticket)));
    }

    pub(super) fn submit(&self) {
        self.calls.lock().0.submit();
        self.task.wake();
    }

    /// Delivers the answers. Returns whether there were any.
    fn deliver(&self, cx: &mut Context<'_>, events: &mpsc::Sender<Event>, tickets: &Tickets) -> bool {
        // The executor may be encoding a large entry. It wakes this task again when it submits that.
        let Some(mut calls) = self.calls.try_lock() else { return false };
        let mut answers = Vec::new();
        if calls.0.poll_answers(cx, &mut answers).is_pending() {
            return false;
        }
        for (number, answer) in answers {
            let Some(ticket) = calls.1.remove(&number) else { continue };
            let answer = answer.and_then(WriteResponse::try_from);
            // This fails only if the executor has stopped.
            let _ = events.send(Event::Answer(number, answer.clone()));
            if let Ok(WriteResponse::Completed(revision, kept)) = answer {
                tickets.complete(ticket, revision, &kept);
            }
        }
        true
    }
}

/// A handle to an executor. Dropping it stops the task and the thread.
pub(super) struct ExecutorHandle {
    link: Arc<Link>,
    events: mpsc::Sender<Event>,
    task: AbortHandle,
    /// Declared last, so that it is dropped after the sender.
    _thread: Unpark,
}

/// Wakes the thread when it is dropped, so that the thread notices when its channel closes.
struct Unpark(Thread);

impl Drop for Unpark {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

impl ExecutorHandle {
    /// Starts the task. Must be called within a tokio runtime.
    pub(super) fn new(
        link: Arc<Link>,
        events: mpsc::Sender<Event>,
        thread: Thread,
        tickets: Arc<Tickets>,
    ) -> ExecutorHandle {
        let polled = link.clone();
        let executor = (events.clone(), Unpark(thread.clone()));
        let task = tokio::spawn(poll_fn(move |cx| {
            let (events, Unpark(thread)) = &executor;
            polled.task.register(cx.waker());
            let has_answers = polled.deliver(cx, events, &tickets);
            if has_answers {
                // The pipeline wakes the task only after it has returned `Pending`.
                cx.waker().wake_by_ref();
            }
            if polled.has_jobs.swap(false, Ordering::AcqRel) || has_answers {
                thread.unpark();
            }
            Poll::<()>::Pending
        }));
        ExecutorHandle { link, events, task: task.abort_handle(), _thread: Unpark(thread) }
    }

    /// Queues an event. Returns `false` if the executor has stopped.
    pub(super) fn send(&self, event: Event) -> bool {
        let is_sent = self.events.send(event).is_ok();
        if !self.link.has_jobs.swap(true, Ordering::AcqRel) {
            self.link.task.wake();
        }
        is_sent
    }
}

impl Drop for ExecutorHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}
