//! Delivers a turn's outcomes together, so that callers on other threads are woken once per batch.

use std::{sync::Arc, time::Duration};

use coracle_core::Time;
use tokio::sync::oneshot;

use crate::{
    inbox::Inbox,
    request::{Outcome, OutcomeQueue, Waiter},
};

/// Maximum time for which new requests wait for the other callers in a batch to run.
const CALLERS_WAIT_MAX: Duration = Duration::from_millis(1);

/// The outcomes whose callers are woken when the turn ends.
pub(crate) struct Outcomes {
    /// Whether the node has a dedicated runtime. Otherwise, [`Gathering`](super::wait::Gathering) lets the callers run.
    has_remote_callers: bool,
    pipelines: Vec<Arc<OutcomeQueue>>,
    unsent: Vec<(oneshot::Sender<Outcome>, Outcome)>,
    /// Time at which the inbox stops waiting for callers.
    wait_ends_at: Option<Time>,
}

impl Outcomes {
    pub(crate) fn new(has_remote_callers: bool) -> Outcomes {
        Outcomes { has_remote_callers, pipelines: Vec::new(), unsent: Vec::new(), wait_ends_at: None }
    }

    #[inline]
    pub(crate) fn add(&mut self, waiter: Waiter, outcome: Outcome) {
        match waiter {
            Waiter::One(caller) if self.has_remote_callers => self.unsent.push((caller, outcome)),
            waiter => self.pipelines.extend(waiter.complete_deferred(outcome)),
        }
    }

    /// Wakes the callers. Returns the time by which it must be called again.
    pub(crate) fn deliver(&mut self, now: Time, inbox: &Inbox) -> Option<Time> {
        self.pipelines.drain(..).for_each(|pipeline| pipeline.wake());
        if self.wait_ends_at.take_if(|at| *at <= now || !inbox.awaits_callers()).is_some() {
            inbox.stop_awaiting_callers();
        }
        // A batch of replies is usually followed by a batch of requests.
        if self.unsent.len() > 1 {
            inbox.await_callers(self.unsent.len());
            self.wait_ends_at.get_or_insert(now.plus(CALLERS_WAIT_MAX));
        }
        for (caller, outcome) in self.unsent.drain(..) {
            if caller.send(outcome).is_err() {
                inbox.note_caller();
            }
        }
        self.wait_ends_at
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use coracle_replica::{Input, RequestError, RequestId};

    use super::*;
    use crate::{
        request::{Origin, Request},
        tests::open_inbox,
    };

    /// Delivers outcomes to some callers. Returns the inbox after the next request has arrived.
    fn request_after_batch(outcomes: &mut Outcomes, running: usize, dropped: usize) -> Inbox {
        let inbox = open_inbox();
        inbox.take(&mut Vec::new());
        let mut receivers = Vec::new();
        for _ in 0..running + dropped {
            let (caller, receiver) = oneshot::channel();
            outcomes.add(Waiter::One(caller), Err(RequestError::Unknown));
            receivers.push(receiver);
        }
        receivers.truncate(running);
        outcomes.deliver(Time::ZERO, &inbox);
        assert!(receivers.iter_mut().all(|receiver| receiver.try_recv().is_ok()));
        let input = Input::Propose { request: RequestId(1), command: "a".into() };
        inbox.push_requests([Request { origin: Origin::Client, input, waiter: Waiter::One(oneshot::channel().0) }]);
        inbox
    }

    fn wakes_the_loop(inbox: &Inbox) -> bool {
        inbox.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn request_waits_until_the_last_caller_in_a_batch_has_run() {
        let inbox = request_after_batch(&mut Outcomes::new(true), 2, 1);
        inbox.note_caller();
        assert!(!wakes_the_loop(&inbox));
        inbox.note_caller();
        assert!(wakes_the_loop(&inbox));
    }

    #[test]
    fn caller_that_never_runs_delays_requests_only_until_the_deadline() {
        let mut outcomes = Outcomes::new(true);
        let inbox = request_after_batch(&mut outcomes, 2, 0);
        let deadline = outcomes.deliver(Time::ZERO, &inbox).unwrap();
        assert!(!wakes_the_loop(&inbox));
        assert_eq!(outcomes.deliver(deadline, &inbox), None);
        assert!(wakes_the_loop(&inbox));
        assert!(!inbox.awaits_callers());
    }

    #[test]
    fn request_does_not_wait_after_a_lone_outcome_or_on_a_shared_runtime() {
        assert!(wakes_the_loop(&request_after_batch(&mut Outcomes::new(true), 1, 0)));
        assert!(wakes_the_loop(&request_after_batch(&mut Outcomes::new(false), 2, 0)));
    }
}
