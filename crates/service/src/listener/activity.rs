//! Tracks whether a gRPC or HTTP connection is busy or idle.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use coracle_listener::Account;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// A connection's activity. A connection is busy while a request awaits its response, and idle if it has neither sent a
/// request nor read any response data for some time.
#[derive(Clone)]
pub(crate) struct Activity(Arc<ActivityState>);

struct ActivityState {
    in_flight: AtomicUsize,
    /// Number of in-flight requests whose responses are only waiting for the client to read them.
    answered: AtomicUsize,
    account: Account,
    last_use: Mutex<Instant>,
    /// Whether the connection must close.
    closing: tokio::sync::watch::Sender<bool>,
    draining: Notify,
}

impl coracle_listener::Activity for ActivityState {
    fn idle_since(&self) -> Option<Instant> {
        // Requests update the time before the counts, so it must be read after them.
        let is_idle = self.in_flight.load(Ordering::Acquire) == self.answered.load(Ordering::Acquire);
        is_idle.then(|| *self.last_use.lock())
    }

    fn bytes(&self) -> usize {
        self.account.bytes()
    }

    fn stalled_since(&self) -> Option<Instant> {
        // Other requests, such as a quiet watch, do not excuse an unread response.
        if self.answered.load(Ordering::Acquire) > 0 { Some(*self.last_use.lock()) } else { self.idle_since() }
    }

    fn account(&self) -> Option<&Account> {
        Some(&self.account)
    }

    fn evict(&self) {
        self.closing.send_replace(true);
    }

    fn drain(&self) {
        self.draining.notify_one();
    }
}

impl Activity {
    pub(crate) fn new(account: Account) -> Activity {
        Activity(Arc::new(ActivityState {
            in_flight: AtomicUsize::new(0),
            answered: AtomicUsize::new(0),
            account,
            last_use: Mutex::new(Instant::now()),
            closing: tokio::sync::watch::Sender::new(false),
            draining: Notify::new(),
        }))
    }

    /// Closes the connection once its in-flight requests finish.
    pub(crate) fn close(&self) {
        self.0.closing.send_replace(true);
    }

    /// Waits until the connection must close.
    pub(crate) async fn closing(&self) {
        // Cannot fail, because the sender lives as long as `self`.
        let _ = self.0.closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Waits until the server shuts down. Only the connection's own task may call this.
    pub(crate) async fn draining(&self) {
        self.0.draining.notified().await;
    }

    /// Returns this activity as the listener's trait object.
    pub(crate) fn for_listener(&self) -> Arc<dyn coracle_listener::Activity> {
        self.0.clone()
    }

    /// Returns the time of the client's last request or read, or `None` if a request awaits its response.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        coracle_listener::Activity::idle_since(&*self.0)
    }

    pub(crate) fn account(&self) -> &Account {
        &self.0.account
    }

    /// Restarts the idle time.
    pub(crate) fn touch(&self) {
        *self.0.last_use.lock() = Instant::now();
    }

    /// Returns whether more than one request is in flight.
    pub(crate) fn has_concurrent_requests(&self) -> bool {
        self.0.in_flight.load(Ordering::Acquire) > 1
    }

    /// Marks the connection as busy until the result is dropped.
    pub(crate) fn begin_request(&self) -> InFlight {
        self.0.in_flight.fetch_add(1, Ordering::AcqRel);
        InFlight { activity: self.clone(), is_answered: AtomicBool::new(false) }
    }
}

/// Marks a request as in flight until its response is written.
pub(crate) struct InFlight {
    pub(crate) activity: Activity,
    is_answered: AtomicBool,
}

impl InFlight {
    /// Records whether the request is only waiting for the client to read its response.
    pub(crate) fn set_answered(&self, is_answered: bool) {
        if self.is_answered.swap(is_answered, Ordering::AcqRel) == is_answered {
            return;
        }
        if is_answered {
            self.activity.touch();
            self.activity.0.answered.fetch_add(1, Ordering::AcqRel);
        } else {
            self.activity.0.answered.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.activity.touch();
        if *self.is_answered.get_mut() {
            self.activity.0.answered.fetch_sub(1, Ordering::AcqRel);
        }
        self.activity.0.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_idle_while_it_only_waits_for_its_client() {
        let activity = Activity::new(coracle_listener::Budget::default().account("test", None));
        let listener = activity.for_listener();
        let request = activity.begin_request();
        assert_eq!((listener.idle_since(), listener.stalled_since()), (None, None));
        request.set_answered(true);
        let other = activity.begin_request();
        assert!(listener.idle_since().is_none() && listener.stalled_since().is_some());
        drop(other);
        assert!(listener.idle_since().is_some());
        drop(request);
        assert!(listener.idle_since().is_some());
    }
}
