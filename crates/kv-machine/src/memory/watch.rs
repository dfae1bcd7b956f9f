//! A watch on an in-memory store. It also drives key expiry while the store is otherwise idle.

use std::{
    future::Future,
    pin::Pin,
    sync::Weak,
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_kv::{ChangeStream, Changes, Result};
use coracle_storage::Timed;
use futures_core::Stream;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{Instant, Sleep, sleep_until},
};

use super::Inner;

pub(super) struct ExpiringWatch {
    changes: ChangeStream,
    store: Weak<Mutex<Inner>>,
    /// Time at which the next key expires.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ExpiringWatch {
    pub(super) fn new(changes: ChangeStream, store: &std::sync::Arc<Mutex<Inner>>) -> ExpiringWatch {
        ExpiringWatch { changes, store: std::sync::Arc::downgrade(store), timer: None }
    }

    /// Deletes expired keys. Returns the next expiry time.
    fn expire(&self) -> Option<Instant> {
        let store = self.store.upgrade()?;
        let mut inner = store.lock();
        // Any error is left for the next store operation to report.
        let _ = inner.expire();
        let next = inner.machine.next_deadline()?;
        inner.started.checked_add(Duration::from_millis(next.as_millis()))
    }
}

impl Stream for ExpiringWatch {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        loop {
            // Setting an expiry changes the key and wakes its watchers, so their timers are always rearmed in time.
            let next = self.expire().filter(|_| Handle::try_current().is_ok());
            if let Poll::Ready(changes) = self.changes.as_mut().poll_next(cx) {
                return Poll::Ready(changes);
            }
            let Some(next) = next else { return Poll::Pending };
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(next)));
            if timer.deadline() != next {
                timer.as_mut().reset(next);
            }
            ready!(timer.as_mut().poll(cx));
        }
    }
}
