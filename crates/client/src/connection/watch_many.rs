//! One gRPC stream for all watches on a node.
//!
//! A task reads the stream, and never waits for a watch. A watch whose consumer is too slow is closed, and reopened
//! once the consumer has caught up.

#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::task;
use tokio_stream::Stream;
use tonic::Status;

use super::{ClusterChannel, failure::RpcResult};
use crate::{
    pb::{self, change::Change, key_value_store_client::KeyValueStoreClient, watch_event::Event},
    status,
};

/// Maximum watch request size on the shared stream. A larger request could exceed the node's limit, which would close
/// all watches.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Maximum size for a message that batches requests.
const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// Maximum overhead per request in a message: tags, lengths and number.
const REQUEST_OVERHEAD: usize = 32;
/// Bytes that a watch may queue before it counts as too slow.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Approximate memory overhead per change.
const CHANGE_OVERHEAD: usize = 128;
/// Keys and values up to this length are copied out of their message.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// Opens watches on one node. Their shared stream opens with the first watch, and reopens after it breaks.
pub(super) struct SharedWatches {
    stub: KeyValueStoreClient<ClusterChannel>,
    stream: Mutex<Option<Arc<WatchSet>>>,
}

impl SharedWatches {
    /// Returns a closed stream.
    pub(super) fn new(stub: KeyValueStoreClient<ClusterChannel>) -> SharedWatches {
        SharedWatches { stub, stream: Mutex::default() }
    }

    /// Opens a watch. Returns `None` if it needs a stream of its own. Must be called within a tokio runtime.
    pub(crate) async fn open(&self, request: &pb::WatchRequest) -> Option<SharedWatch> {
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return None;
        }
        let watch = self.stream().add(request.clone())?;
        poll_fn(|cx| watch.poll_opened(cx)).await;
        Some(watch)
    }

    /// Returns the open stream, or opens one.
    fn stream(&self) -> Arc<WatchSet> {
        let mut current = self.stream.lock();
        if let Some(stream) = current.as_ref().filter(|stream| !stream.watches.lock().is_closed) {
            return Arc::clone(stream);
        }
        let stream = Arc::new(WatchSet::default());
        *current = Some(Arc::clone(&stream));
        let stub = self.stub.clone();
        let reader = Reader(Arc::clone(&stream));
        task::spawn(async move {
            let end = reader.run(stub).await;
            reader.0.finish(&end);
        });
        stream
    }
}

impl Drop for SharedWatches {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.get_mut().take() {
            stream.close();
        }
    }
}

/// The reason a watch closed.
#[derive(Clone)]
enum End {
    Failed(Status),
    /// The consumer was too slow.
    Paused,
}

/// Reads a stream. Watches may belong to other runtimes, so they also close if this is dropped with its runtime.
struct Reader(Arc<WatchSet>);

impl Reader {
    /// Opens the stream, and distributes its events until it ends.
    async fn run(&self, mut stub: KeyValueStoreClient<ClusterChannel>) -> End {
        let mut responses = match stub.watch_many(Requests(Arc::clone(&self.0))).await {
            Ok(response) => response.into_inner(),
            Err(status) => return End::Failed(status),
        };
        loop {
            match responses.message().await {
                Ok(Some(message)) => self.0.deliver(message),
                Ok(None) => return End::Failed(Status::unavailable("the node closed the watch stream")),
                Err(status) => return End::Failed(status),
            }
            // Let the watches drain their changes, so that only slow consumers fill their queues.
            task::yield_now().await;
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.finish(&End::Failed(Status::unavailable("the runtime has shut down")));
    }
}

/// The watches on one stream, over its lifetime.
#[derive(Default)]
struct WatchSet {
    watches: Mutex<Watches>,
}

#[derive(Default)]
struct Watches {
    /// The application's watches by number, including unsent ones.
    open: HashMap<u64, Received>,
    last_number: u64,
    /// Unsent requests, ordered by number.
    to_open: VecDeque<pb::NumberedWatch>,
    /// Watches that are still open on the node, but that the application no longer needs.
    to_close: Vec<u64>,
    /// The sending task's waker, while there are no requests.
    sender: Option<Waker>,
    /// Whether the stream accepts no further watches.
    is_closed: bool,
}

/// Changes that a watch has received, but its consumer has not taken yet.
#[derive(Default)]
struct Received {
    entries: Vec<pb::Changes>,
    bytes: usize,
    /// Whether `entries` has the last part of an entry.
    has_whole_entry: bool,
    end: Option<End>,
    waker: Option<Waker>,
}

impl WatchSet {
    /// Adds a watch. Returns `None` if the stream is closed.
    fn add(self: &Arc<Self>, watch: pb::WatchRequest) -> Option<SharedWatch> {
        let mut watches = self.watches.lock();
        if watches.is_closed {
            return None;
        }
        watches.last_number += 1;
        let number = watches.last_number;
        watches.to_open.push_back(pb::NumberedWatch { number, watch: Some(watch) });
        watches.open.insert(number, Received::default());
        let sender = watches.sender.take();
        drop(watches);
        sender.into_iter().for_each(Waker::wake);
        Some(SharedWatch { set: Arc::clone(self), number })
    }

    /// Passes events to their watches.
    fn deliver(&self, message: pb::WatchManyResponse) {
        let mut woken = Vec::new();
        let mut watches = self.watches.lock();
        let Watches { open, to_close, sender, .. } = &mut *watches;
        for pb::WatchEvent { watches: numbers, event } in message.events {
            for number in numbers {
                // The application may have dropped the watch.
                let Some(watch) = open.get_mut(&number).filter(|watch| watch.end.is_none()) else { continue };
                match &event {
                    Some(Event::Changes(changes)) if !watch.is_full() => watch.push(changes.clone()),
                    Some(Event::Error(error)) => watch.end = Some(End::Failed(status::from_details(error))),
                    other => {
                        watch.end = Some(match other {
                            Some(Event::Changes(_)) => End::Paused,
                            _ => End::Failed(Status::unknown("unknown watch event type")),
                        });
                        // The node still has the watch.
                        to_close.push(number);
                        woken.extend(sender.take());
                    }
                }
                woken.extend(watch.waker.take());
            }
        }
        drop(watches);
        woken.into_iter().for_each(Waker::wake);
    }

    /// Stops accepting watches, and lets the node end the stream once it has none.
    fn close(&self) {
        let mut watches = self.watches.lock();
        watches.is_closed = true;
        let sender = watches.sender.take();
        drop(watches);
        sender.into_iter().for_each(Waker::wake);
    }

    /// Closes all watches that are still open.
    fn finish(&self, end: &End) {
        let mut watches = self.watches.lock();
        let mut woken = Vec::from_iter(watches.sender.take());
        watches.is_closed = true;
        watches.to_open.clear();
        watches.to_close.clear();
        for watch in watches.open.values_mut().filter(|watch| watch.end.is_none()) {
            watch.end = Some(end.clone());
            woken.extend(watch.waker.take());
        }
        drop(watches);
        woken.into_iter().for_each(Waker::wake);
    }
}

impl Watches {
    /// Removes the next message from the queues. Returns `None` if they are empty.
    fn take_message(&mut self) -> Option<pb::WatchManyRequest> {
        let mut bytes = 0;
        let mut fits = |len: usize| {
            bytes += len + REQUEST_OVERHEAD;
            bytes <= MESSAGE_BYTES_MAX
        };
        let closed = self.to_close.iter().take_while(|_| fits(0)).count();
        let opened = self.to_open.iter().take_while(|watch| fits(watch.encoded_len())).count();
        let open = self.to_open.drain(..opened).collect();
        let close = self.to_close.drain(..closed).collect();
        (opened + closed > 0).then_some(pb::WatchManyRequest { open, close })
    }
}

impl Received {
    /// Returns whether the watch must be closed. It can only resume after a whole entry, so one large entry never
    /// counts as too much.
    fn is_full(&self) -> bool {
        self.has_whole_entry && self.bytes >= QUEUE_BYTES_MAX
    }

    fn push(&mut self, mut entry: pb::Changes) {
        if !self.entries.is_empty() {
            // The consumer may be slow.
            entry.changes.iter_mut().for_each(copy_change);
        }
        self.bytes += CHANGE_OVERHEAD + entry.changes.iter().map(size).sum::<usize>();
        self.has_whole_entry |= !entry.is_partial;
        self.entries.push(entry);
    }
}

fn size(change: &pb::Change) -> usize {
    let value = if let Some(Change::Put(value)) = &change.change { value.value.len() } else { 0 };
    CHANGE_OVERHEAD + change.key.len() + value
}

/// Copies a short key and value, which would otherwise keep the whole message with the changes of all watches in
/// memory.
fn copy_change(change: &mut pb::Change) {
    let copy = |bytes: &mut Bytes| {
        if bytes.len() <= COPIED_BYTES_MAX {
            *bytes = Bytes::copy_from_slice(bytes);
        }
    };
    copy(&mut change.key);
    if let Some(Change::Put(value)) = &mut change.change {
        copy(&mut value.value);
    }
}

/// Watch on a shared stream. Dropping it closes the watch.
pub(crate) struct SharedWatch {
    set: Arc<WatchSet>,
    number: u64,
}

impl SharedWatch {
    /// Waits for the first event, or for the watch to close.
    fn poll_opened(&self, cx: &Context<'_>) -> Poll<()> {
        let mut watches = self.set.watches.lock();
        match watches.open.get_mut(&self.number) {
            Some(Received { entries, end: None, waker, .. }) if entries.is_empty() => {
                *waker = Some(cx.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Returns the next entries, or `None` if the consumer was too slow and the watch must be reopened after the last
    /// revision.
    pub(crate) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<RpcResult<Option<Vec<pb::Changes>>>> {
        let mut watches = self.set.watches.lock();
        let Some(watch) = watches.open.get_mut(&self.number) else { return Poll::Ready(Ok(None)) };
        if !watch.entries.is_empty() {
            watch.bytes = 0;
            watch.has_whole_entry = false;
            return Poll::Ready(Ok(Some(mem::take(&mut watch.entries))));
        }
        match &watch.end {
            None => {
                watch.waker = Some(cx.waker().clone());
                Poll::Pending
            }
            Some(End::Paused) => Poll::Ready(Ok(None)),
            Some(End::Failed(status)) => Poll::Ready(Err(status.clone())),
        }
    }
}

impl Drop for SharedWatch {
    fn drop(&mut self) {
        let mut watches = self.set.watches.lock();
        let watch = watches.open.remove(&self.number);
        if let Ok(position) = watches.to_open.binary_search_by_key(&self.number, |watch| watch.number) {
            watches.to_open.remove(position);
        } else if watch.is_some_and(|watch| watch.end.is_none()) {
            watches.to_close.push(self.number);
        }
        let sender = watches.sender.take();
        drop(watches);
        sender.into_iter().for_each(Waker::wake);
    }
}

/// Stream of request messages, built from the queues.
struct Requests(Arc<WatchSet>);

impl Stream for Requests {
    type Item = pb::WatchManyRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<pb::WatchManyRequest>> {
        let mut watches = self.0.watches.lock();
        if let Some(message) = watches.take_message() {
            return Poll::Ready(Some(message));
        }
        // A watch that outlives its client still has to be closed on the node.
        if watches.is_closed && watches.open.values().all(|watch| watch.end.is_some()) {
            return Poll::Ready(None);
        }
        watches.sender = Some(cx.waker().clone());
        Poll::Pending
    }
}
