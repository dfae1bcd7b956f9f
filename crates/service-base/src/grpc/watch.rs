//! Watch streams.
//!
//! A stream fetches changes from the store only after its client has read the previous message, so a slow client costs
//! no more than a fast one. The store retains changes for a limited time, and a client that falls further behind loses
//! its watch.

use std::{
    future::Future,
    ops::Bound,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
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
use futures_util::{Stream, future::BoxFuture};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Sleep, sleep},
};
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
/// Maximum total size of all watches' range bounds. Most bounds are a few dozen bytes.
const RANGE_BYTES_MAX: usize = 16 << 20;
/// Time for which a stream pauses while the byte budget is short.
const ROOM_PAUSE: Duration = Duration::from_millis(200);

/// Limits the watches across all clients.
#[derive(Clone)]
pub(crate) struct Watches {
    watches_max: usize,
    places: Arc<Semaphore>,
    range_bytes: Arc<Semaphore>,
}

/// A watch's slot, which is released on drop.
pub(super) struct Place {
    _watch: OwnedSemaphorePermit,
    _range: OwnedSemaphorePermit,
}

impl Watches {
    pub(crate) fn new(watches_max: usize) -> Watches {
        let (places, range_bytes) = (Semaphore::new(watches_max), Semaphore::new(RANGE_BYTES_MAX));
        Watches { watches_max, places: Arc::new(places), range_bytes: Arc::new(range_bytes) }
    }

    /// Reserves a slot for a new watch.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if there are too many, so that the client tries another node.
    pub(super) fn take_place(&self, range: &KeyRange) -> Result<Place> {
        let full = |_| Error::Unavailable(format!("too many watches: this node allows {}", self.watches_max));
        let watch = Arc::clone(&self.places).try_acquire_owned().map_err(full)?;
        let bytes = u32::try_from(bound_len(&range.from) + bound_len(&range.to)).unwrap_or(u32::MAX);
        let full =
            |_| Error::Unavailable("too many watches: their key ranges exceed this node's memory limit".to_owned());
        let range = Arc::clone(&self.range_bytes).try_acquire_many_owned(bytes).map_err(full)?;
        Ok(Place { _watch: watch, _range: range })
    }
}

fn bound_len(bound: &Bound<Bytes>) -> usize {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => key.len(),
        Bound::Unbounded => 0,
    }
}

/// Decides when a stream fetches changes from the store.
pub(super) struct Intake {
    pub(super) quota: WatchQuota,
    /// Set while the stream waits for room.
    pause: Option<Pin<Box<Sleep>>>,
    /// Completes when the server stops.
    stopping: BoxFuture<'static, ()>,
}

impl Intake {
    pub(super) fn new(extensions: &http::Extensions, mut stopping: watch::Receiver<bool>) -> Intake {
        let stopping = Box::pin(async move { stopped(&mut stopping).await });
        Intake { quota: WatchQuota::open(extensions), pause: None, stopping }
    }

    /// Returns whether the server is shutting down. Must not be called again once it has returned `true`.
    pub(super) fn is_stopping(&mut self, cx: &mut Context<'_>) -> bool {
        self.stopping.as_mut().poll(cx).is_ready()
    }

    /// Waits until the byte budget has room.
    pub(super) fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.quota.has_room() {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(ROOM_PAUSE)));
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }
}

/// A log entry whose changes have not all been sent.
pub(super) struct Entry {
    revision: u64,
    changes: vec::IntoIter<Change>,
}

impl Entry {
    /// Wraps changes fetched from the store, and charges their bytes to `quota`.
    pub(super) fn new(changes: Changes, quota: &mut WatchQuota) -> Entry {
        let Changes { revision, changes } = changes;
        quota.charge(OVERHEAD + changes.iter().map(size).sum::<usize>());
        Entry { revision: revision.0, changes: changes.into_iter() }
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
    _place: Place,
}

impl WatchStream {
    /// Opens a watch.
    ///
    /// # Errors
    /// Same as [`Watches::take_place`].
    pub(super) fn open(
        watches: &Watches,
        kv: &dyn Kv,
        request: Request<pb::WatchRequest>,
        stopping: watch::Receiver<bool>,
    ) -> Result<WatchStream> {
        let intake = Intake::new(request.extensions(), stopping);
        let spec = wire::watch_from_wire(request.into_inner());
        let place = watches.take_place(&spec.range)?;
        Ok(WatchStream { changes: kv.watch(spec), intake, entry: None, error: None, _place: place })
    }

    /// Fetches the next entry from the store.
    fn poll_entry(&mut self, cx: &mut Context<'_>) -> Poll<Result<Entry>> {
        ready!(self.intake.poll_room(cx));
        let changes = ready!(self.changes.as_mut().poll_next(cx)).unwrap_or(Err(Error::Closed))?;
        Poll::Ready(Ok(Entry::new(changes, &mut self.intake.quota)))
    }

    /// Returns a message with the changes that are ready. Returns `None` if there are none.
    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<pb::WatchResponse> {
        if self.error.is_none() && self.intake.is_stopping(cx) {
            self.error = Some(Error::Closed);
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while bytes < MESSAGE_BYTES_TARGET {
            let next = match self.entry.take() {
                Some(entry) => Poll::Ready(Ok(entry)),
                None if self.error.is_some() => break,
                None => self.poll_entry(cx),
            };
            match next {
                Poll::Ready(Ok(mut entry)) => {
                    let part = entry.next_part(&mut bytes);
                    self.entry = Some(entry).filter(|_| part.is_partial);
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
        if this.entry.is_none() {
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
