//! Watch streams.
//!
//! A stream fetches changes from the store only after its client has read the previous message, so a slow client costs
//! no more than a fast one. The store retains changes for a limited time, and a client that falls further behind loses
//! its watch.

use std::{
    ops::Bound,
    pin::Pin,
    task::{Context, Poll, ready},
    vec,
};

use bytes::Bytes;
use coracle::{
    client::{pb, status, wire},
    level::{
        Change, Changes, Error, KeyRange, Result,
        store::{ChangeStream, Kv},
    },
};
use coracle_listener::{Purpose, Reservation};
use futures_util::{Stream, future::BoxFuture};
use tokio::sync::watch;
use tonic::{Request, Status, codegen::http};

use super::{
    kv::after_login,
    protocol::connection_closes,
    quota::{WatchQuota, stopped},
};

/// Target message size. A single change may be larger.
pub(super) const MESSAGE_BYTES_TARGET: usize = 16 << 10;
/// Upper bound on the encoding overhead per change or entry, excluding keys and values.
pub(super) const OVERHEAD: usize = 64;
/// Approximate memory for a watch, excluding its range.
const WATCH_BYTES: usize = 1 << 10;

fn bound_len(bound: &Bound<Bytes>) -> usize {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => key.len(),
        Bound::Unbounded => 0,
    }
}

/// Decides when a stream accepts watches, and when it sends their changes.
pub(super) struct Intake {
    pub(super) quota: WatchQuota,
    /// Completes when the server stops.
    stopping: BoxFuture<'static, ()>,
}

impl Intake {
    pub(super) fn new(extensions: &http::Extensions, mut stopping: watch::Receiver<bool>) -> Result<Intake> {
        let stopping = Box::pin(async move { stopped(&mut stopping).await });
        Ok(Intake { quota: WatchQuota::open(extensions)?, stopping })
    }

    /// Reserves the memory for a new watch. The store and the stream each keep a copy of its range.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if there are too many, so that the client tries another node.
    pub(super) fn reserve_watch(&self, range: &KeyRange) -> Result<Reservation> {
        let bytes = WATCH_BYTES + 2 * (bound_len(&range.from) + bound_len(&range.to));
        self.quota.account().try_reserve(Purpose::Stream, bytes).map_err(|_| {
            Error::Unavailable(
                "too many watches: client memory is exhausted; close some, or raise --client-memory".to_owned(),
            )
        })
    }

    /// Returns whether the server is shutting down. Must not be called again once it has returned `true`.
    pub(super) fn is_stopping(&mut self, cx: &mut Context<'_>) -> bool {
        self.stopping.as_mut().poll(cx).is_ready()
    }

    /// Waits until an entry's memory is reserved.
    pub(super) fn poll_room(&mut self, entry: &mut Entry, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.quota.poll_reserve(entry.unreserved, cx))?;
        entry.unreserved = 0;
        Poll::Ready(Ok(()))
    }
}

/// A log entry whose changes have not all been sent.
pub(super) struct Entry {
    revision: u64,
    changes: vec::IntoIter<Change>,
    /// The changes' size, until it is reserved.
    unreserved: usize,
}

impl Entry {
    pub(super) fn new(Changes { revision, changes }: Changes) -> Entry {
        let unreserved = OVERHEAD + changes.iter().map(size).sum::<usize>();
        Entry { revision: revision.0, changes: changes.into_iter(), unreserved }
    }

    /// Returns whether the entry holds no reserved memory yet.
    pub(super) fn is_unreserved(&self) -> bool {
        self.unreserved > 0
    }

    /// Returns the next changes for a message that already holds `bytes`, and adds their size.
    pub(super) fn next_part(&mut self, bytes: &mut usize) -> pb::Changes {
        let mut part = pb::Changes { revision: self.revision, ..pb::Changes::default() };
        *bytes += OVERHEAD;
        while *bytes < MESSAGE_BYTES_TARGET
            && let Some(change) = self.changes.next()
        {
            *bytes += size(&change);
            part.changes.push(wire::change_to_wire(change));
        }
        part.is_partial = self.changes.len() > 0;
        part
    }
}

pub(crate) struct WatchStream {
    changes: ChangeStream,
    intake: Intake,
    entry: Option<Entry>,
    /// Error that ends the stream after the last message.
    error: Option<Error>,
    _place: Reservation,
}

impl WatchStream {
    /// Opens a watch.
    ///
    /// # Errors
    /// Same as [`Intake::reserve_watch`].
    pub(super) fn open(
        kv: &dyn Kv,
        request: Request<pb::WatchRequest>,
        stopping: watch::Receiver<bool>,
    ) -> Result<WatchStream> {
        let intake = Intake::new(request.extensions(), stopping)?;
        let spec = wire::watch_from_wire(request.into_inner());
        let place = intake.reserve_watch(&spec.range)?;
        Ok(WatchStream { changes: kv.watch(spec), intake, entry: None, error: None, _place: place })
    }

    /// Returns the rest of the current entry, or fetches the next one from the store.
    fn poll_entry(&mut self, cx: &mut Context<'_>) -> Poll<Result<Entry>> {
        let mut entry = match self.entry.take() {
            Some(entry) => entry,
            None => Entry::new(ready!(self.changes.as_mut().poll_next(cx)).unwrap_or(Err(Error::Closed))?),
        };
        if self.intake.poll_room(&mut entry, cx)?.is_pending() {
            self.entry = Some(entry);
            return Poll::Pending;
        }
        Poll::Ready(Ok(entry))
    }

    /// Returns a message with the changes that are ready. Returns `None` if there are none.
    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<pb::WatchResponse> {
        if self.error.is_none() && self.intake.is_stopping(cx) {
            self.error = Some(Error::Closed);
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES_TARGET {
            if self.error.is_some() && self.entry.as_ref().is_none_or(Entry::is_unreserved) {
                break;
            }
            match self.poll_entry(cx) {
                Poll::Ready(Ok(mut entry)) => {
                    let part = entry.next_part(&mut bytes);
                    self.entry = part.is_partial.then_some(entry);
                    entries.push(part);
                }
                Poll::Ready(Err(error)) => self.error = Some(after_login(error)),
                Poll::Pending => break,
            }
        }
        (!entries.is_empty()).then_some(pb::WatchResponse { entries })
    }
}

impl Stream for WatchStream {
    type Item = std::result::Result<pb::WatchResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        // The client has room again, so it has read the last message.
        if this.entry.as_ref().is_none_or(Entry::is_unreserved) {
            this.intake.quota.release();
        }
        let message = this.next_message(cx);
        this.intake.quota.set_waiting(message.is_none() && this.error.is_none());
        match (message, &this.error) {
            (Some(message), _) => Poll::Ready(Some(Ok(message))),
            (None, Some(Error::Closed)) => Poll::Ready(Some(Err(connection_closes()))),
            (None, Some(error)) => Poll::Ready(Some(Err(status::from_error(error)))),
            (None, None) => Poll::Pending,
        }
    }
}

/// Returns a change's approximate encoded size.
fn size(change: &Change) -> usize {
    let value = if let Change::Put { value, .. } = change { value.value.len() } else { 0 };
    OVERHEAD + change.key().len() + value
}
