//! The state that an external state machine shares with its node.

use std::{
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};

use coracle_storage::StateMachine;
use parking_lot::{Condvar, Mutex};

use crate::{
    clock,
    inbox::{Control, Inbox},
    observe::event::StateFailure,
};

#[derive(Default)]
pub(crate) struct ExternalLink {
    /// The node's inbox, once it is running.
    inbox: OnceLock<Arc<Inbox>>,
    state: Mutex<LinkState>,
    ended: Condvar,
}

#[derive(Default)]
struct LinkState {
    failure: Option<StateFailure>,
    /// Whether the node is shutting down, in which case failed calls are no longer retried.
    has_ended: bool,
    /// Whether a snapshot installation has failed and must be retried.
    must_reinstall: bool,
}

impl ExternalLink {
    /// Returns the link if the machine keeps its state outside the store.
    pub(crate) fn of(machine: &mut dyn StateMachine) -> Option<Arc<ExternalLink>> {
        machine.external()?.link().downcast().ok()
    }

    /// Attaches the state to its running node. From now on, failed calls are retried.
    pub(crate) fn attach(&self, inbox: Arc<Inbox>) {
        // A state machine belongs to one node.
        let _ = self.inbox.set(inbox);
    }

    /// Returns the failed call that is being retried.
    pub(crate) fn failure(&self) -> Option<StateFailure> {
        self.state.lock().failure.clone()
    }

    /// Returns whether the node is running.
    pub(super) fn is_attached(&self) -> bool {
        self.inbox.get().is_some()
    }

    pub(super) fn request_reinstall(&self) {
        self.state.lock().must_reinstall = true;
    }

    /// Returns whether the installation that has just failed must be retried.
    pub(crate) fn take_reinstall(&self) -> bool {
        mem::take(&mut self.state.lock().must_reinstall)
    }

    pub(super) fn set_failure(&self, failure: Option<StateFailure>) {
        let is_new = failure.as_ref().is_some_and(|failure| failure.attempts == 1);
        self.state.lock().failure = failure;
        if is_new && let Some(inbox) = self.inbox.get() {
            inbox.push_control(Control::StateFailing);
        }
    }

    /// Stops retrying failed calls, because the node is shutting down.
    pub(crate) fn end(&self) {
        self.state.lock().has_ended = true;
        self.ended.notify_all();
    }

    /// Waits before the next attempt. Returns false if the call must not be retried.
    pub(super) fn pause(&self, pause: Duration) -> bool {
        let pause = clock::sleep_if_paused(pause, || self.state.lock().has_ended);
        let mut state = self.state.lock();
        self.ended.wait_while_for(&mut state, |state| !state.has_ended, pause);
        !state.has_ended
    }
}
