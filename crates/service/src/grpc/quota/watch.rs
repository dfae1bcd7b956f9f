//! Byte accounting and activity tracking for watch streams.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle::level::{Error, Result};
use coracle_listener::{Account, Purpose, Reservation, cpu};
use futures_util::{FutureExt, future::BoxFuture};
use tonic::codegen::http;

use super::{InFlight, Meter, stream_meter};

/// Maximum reservation for one entry. A larger one is sent in parts, and must not fail on a small node.
const ENTRY_BYTES_MAX: usize = 16 << 20;

/// Accounts for the changes that a stream has fetched from the store but not yet sent. Also marks the connection as
/// busy while the stream waits for changes.
///
/// While a message is waiting for the client, the connection counts as idle, so a client that stops reading is
/// eventually disconnected.
pub(crate) struct WatchQuota {
    requests: Arc<Meter>,
    changes: Reservation,
    /// Set while the stream waits for memory.
    reserving: Option<BoxFuture<'static, Result<Reservation>>>,
    waiting: Option<InFlight>,
}

impl WatchQuota {
    /// Creates the quota for a new stream.
    pub(crate) fn open(extensions: &http::Extensions) -> Result<WatchQuota> {
        let requests = stream_meter(extensions)?;
        let changes = requests.activity.account().reservation(Purpose::Read);
        Ok(WatchQuota { requests, changes, reserving: None, waiting: None })
    }

    pub(crate) fn account(&self) -> &Account {
        self.changes.account()
    }

    /// Releases the bytes held by requests that have arrived.
    pub(crate) fn requests_read(&mut self) {
        self.requests.release_all();
        cpu::settle();
    }

    /// Reserves memory for fetched changes. Until that succeeds, each call must pass the same size.
    pub(crate) fn poll_reserve(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let bytes = bytes.min(ENTRY_BYTES_MAX);
        if self.reserving.is_none() && self.changes.try_add(bytes) {
            return Poll::Ready(Ok(()));
        }
        let account = self.account().clone();
        let reserve = || async move { account.reserve(Purpose::Read, bytes).await }.boxed();
        let reserved = ready!(self.reserving.get_or_insert_with(reserve).poll_unpin(cx));
        self.reserving = None;
        // The client resumes its watch, perhaps on another node.
        let unavailable = |_| Error::Unavailable("the node has no memory for the watch's changes".to_owned());
        Poll::Ready(reserved.map(|reserved| self.changes.merge(reserved)).map_err(unavailable))
    }

    /// Releases the bytes held by all changes.
    pub(crate) fn release(&mut self) {
        self.changes.resize(0);
    }

    /// Records whether the stream is waiting for changes rather than for its client.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        if is_waiting != self.waiting.is_some() {
            self.waiting = is_waiting.then(|| self.requests.activity.begin_request());
        }
    }
}
