//! Reports when a watch loses and regains its connection to the cluster.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use coracle_kv::{Attempts, Changes, Error, KvExt, ReadAt, Result};
use futures_core::Stream;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::Watch;

/// Pause after a failed connection check.
const CHECK_PAUSE: Duration = Duration::from_millis(500);

/// An event from [`Watch::next_event`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEvent<C = Changes> {
    /// The changes made by one log entry.
    Changes(C),
    /// The watch cannot reach a node that has a leader, so its view may be stale. It keeps retrying and will not skip
    /// any change.
    Disconnected(Error),
    /// The watch is receiving changes again, starting with those it missed.
    Reconnected,
}

/// A watch's connection state.
#[derive(Default)]
pub(super) struct Health {
    /// Whether a stream has failed since the last successful check.
    pub(super) is_suspect: bool,
    /// The error from an attempt that no node accepted.
    pub(super) refusal: Option<Error>,
    /// Linearizable read in flight. A node without a leader accepts watches too, so only a read proves the connection.
    check: Option<BoxFuture<'static, Result<()>>>,
    /// Whether the last reported event was `Disconnected`.
    is_disconnected: bool,
}

impl Watch {
    /// Like [`Watch::next`], but also reports outages.
    ///
    /// Each outage yields one [`WatchEvent::Disconnected`] and, when it is over, one [`WatchEvent::Reconnected`].
    /// Moving to another node is not an outage. This method is cancel safe.
    pub async fn next_event(&mut self) -> Option<Result<WatchEvent>> {
        poll_fn(|context| self.poll_event(context)).await
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<WatchEvent>>> {
        if let Some(event) = self.health_event(context) {
            return Poll::Ready(Some(Ok(event)));
        }
        match Pin::new(&mut *self).poll_next(context) {
            Poll::Ready(changes) => Poll::Ready(changes.map(|changes| changes.map(WatchEvent::Changes))),
            // Polling may have ended or opened a stream.
            Poll::Pending => self.health_event(context).map_or(Poll::Pending, |event| Poll::Ready(Some(Ok(event)))),
        }
    }

    fn health_event(&mut self, context: &mut Context<'_>) -> Option<WatchEvent> {
        if self.has_ended() {
            return None;
        }
        let error = self.health.refusal.take();
        let error = self.poll_check(context).or(error);
        let is_connected = !self.health.is_suspect && self.is_receiving();
        let (event, is_disconnected) = match (error, self.health.is_disconnected) {
            (Some(error), false) => (WatchEvent::Disconnected(error), true),
            (None, true) if is_connected => (WatchEvent::Reconnected, false),
            _ => return None,
        };
        self.health.is_disconnected = is_disconnected;
        Some(event)
    }

    /// Probes a suspect connection until a check succeeds. Returns the error if a check fails.
    fn poll_check(&mut self, context: &mut Context<'_>) -> Option<Error> {
        let mut failure = None;
        while self.health.is_suspect {
            let check = self.health.check.get_or_insert_with(|| {
                let store = self.store.clone();
                let is_retry = failure.is_some();
                Box::pin(async move {
                    if is_retry {
                        sleep(CHECK_PAUSE).await;
                    }
                    let mut attempts = Attempts::new(&store.options);
                    attempts.retry(|| store.kv().contains_many(ReadAt::Linearizable, Vec::new())).await.map(drop)
                })
            });
            let Poll::Ready(checked) = check.as_mut().poll(context) else { break };
            self.health.check = None;
            self.health.is_suspect = checked.is_err();
            failure = checked.err();
        }
        failure
    }
}
