//! One viewer's event stream: node updates and, on request, Raft messages (`messages`) and a flat key list (`prefix`).

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::level::{
    Error, KeyRange, Result, Revision,
    store::{ChangeStream, Kv, WatchSpec},
};
use futures_util::{StreamExt, future::OptionFuture, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use serde_json::{Value as Json, json};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, broadcast},
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use super::{
    keys::{self, Query},
    port::Served,
    respond::{Response, with_type},
};
use crate::{auth::Caller, listener::InFlight, text};

/// Minimum interval between key list updates.
const KEYS_INTERVAL: Duration = Duration::from_millis(500);
/// Polling interval for keys that cannot be watched.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns a viewer's event stream, which lasts until the viewer disconnects or the node stops.
///
/// # Errors
/// [`Error::Busy`] if there are too many viewers.
pub(super) fn stream(served: &Served, caller: Caller, query: &Query, request: InFlight) -> Result<Response> {
    let busy = |_| Error::Busy { retry_after: RETRY_INTERVAL };
    let place = Arc::clone(&served.feed.places).try_acquire_owned().map_err(busy)?;
    let keys = query.range().map(|range| WatchedKeys::new(caller.kv(), range, Arc::clone(&served.feed.reading)));
    let (history, updates) = served.feed.subscribe(caller.name());
    let messages = query.bytes("messages").map(|_| served.feed.messages.subscribe());
    let viewer = Viewer { caller, history: Some(history), updates, messages, keys, _place: place, _request: request };
    let events = stream::unfold(viewer, |mut viewer| async move {
        let event = viewer.next().await?;
        Some((Ok::<_, Infallible>(Frame::data(event)), viewer))
    });
    Ok(with_type("text/event-stream", StreamBody::new(events.boxed())))
}

/// Formats a server-sent event. The data is a single line, because JSON escapes newlines.
pub(super) fn event(name: &str, data: &Json) -> Bytes {
    format!("event: {name}\ndata: {}\n\n", text::printable(data)).into()
}

struct Viewer {
    caller: Caller,
    /// The initial event, with the recent samples and events.
    history: Option<Bytes>,
    updates: broadcast::Receiver<Bytes>,
    messages: Option<broadcast::Receiver<Bytes>>,
    keys: Option<WatchedKeys>,
    _place: OwnedSemaphorePermit,
    /// Keeps the connection from being evicted as idle.
    _request: InFlight,
}

impl Viewer {
    /// Waits for the next event. Returns `None` when the node stops or the user loses access.
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(history) = self.history.take() {
            return Some(history);
        }
        loop {
            let keys = &mut self.keys;
            let keys = async move {
                match keys {
                    Some(keys) => keys.next().await,
                    None => pending().await,
                }
            };
            let messages = OptionFuture::from(self.messages.as_mut().map(broadcast::Receiver::recv));
            let update = tokio::select! {
                update = self.updates.recv() => update,
                Some(messages) = messages => messages,
                keys = keys => return Some(keys),
            };
            match update {
                Ok(update) => return self.caller.user().is_ok().then_some(update),
                // The viewer is too slow, and continues with the latest updates.
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

/// The keys that a viewer displays.
struct WatchedKeys {
    kv: Arc<dyn Kv>,
    range: KeyRange,
    /// Held during a read, so that all viewers together build only one list at a time.
    reading: Arc<Semaphore>,
    changes: ChangeStream,
    has_changed: bool,
    /// The earliest time for the next read.
    next_read: Instant,
    /// The read in progress. It runs in its own task, because a slow viewer's stream is not polled while other viewers
    /// wait for the semaphore.
    read: Option<JoinHandle<Result<(Revision, Json)>>>,
}

impl WatchedKeys {
    fn new(kv: Arc<dyn Kv>, range: KeyRange, reading: Arc<Semaphore>) -> WatchedKeys {
        let changes = stream::pending().boxed();
        WatchedKeys { kv, range, reading, changes, has_changed: true, next_read: Instant::now(), read: None }
    }

    /// Waits for a change, and returns an event with the current list. Cancel safe.
    async fn next(&mut self) -> Bytes {
        while !self.has_changed {
            match self.changes.next().await {
                // The first item is a report without changes.
                Some(Ok(changes)) => self.has_changed = !changes.changes.is_empty(),
                // The node may not support watches, or may have dropped some changes.
                Some(Err(_)) | None => {
                    self.has_changed = true;
                    self.next_read = Instant::now() + RETRY_INTERVAL;
                }
            }
        }
        sleep_until(self.next_read).await;
        let read = self.read.get_or_insert_with(|| {
            let kv = Arc::clone(&self.kv);
            let range = self.range.clone();
            let reading = Arc::clone(&self.reading);
            tokio::spawn(async move {
                // The semaphore is never closed.
                let _reading = reading.acquire().await;
                keys::page(&*kv, &range).await
            })
        });
        let read = read.await.unwrap_or_else(|error| Err(Error::Unavailable(error.to_string())));
        (self.read, self.has_changed) = (None, false);
        self.next_read = Instant::now() + KEYS_INTERVAL;
        match read {
            Ok((revision, keys)) => {
                let spec = WatchSpec { range: self.range.clone(), after: Some(revision), values: false };
                self.changes = self.kv.watch(spec);
                event("keys", &keys)
            }
            Err(error) => {
                self.changes = stream::empty().boxed();
                event("keys", &json!({ "error": error.to_string() }))
            }
        }
    }
}
