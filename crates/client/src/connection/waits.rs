//! One gRPC stream for all typed waits on a node. The connection's keepalive detects a node that has fallen silent.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle_level::Error;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::Stream;

use super::{
    ClusterChannel,
    failure::{AttemptResult, Failure, is_unsupported},
};
use crate::{
    pb::{self, typed_machine_client::TypedMachineClient, typed_wait_event::Event},
    status,
};

/// Size from which a message takes no further requests. With the overhead, that also limits their number.
const MESSAGE_BYTES: usize = 64 << 10;
/// Maximum overhead per request in a message.
const REQUEST_OVERHEAD: usize = 32;

enum Request {
    Open(pb::TypedWait),
    Close(u64),
}

/// Opens waits on one node. Their stream opens with the first wait, and reopens after it breaks.
pub(crate) struct SharedWaits {
    stub: TypedMachineClient<ClusterChannel>,
    stream: Mutex<Option<(UnboundedSender<Request>, SharedListeners)>>,
}

type SharedListeners = Arc<Mutex<Listeners>>;

/// The waits on one stream. Each receives at most two events.
#[derive(Default)]
struct Listeners {
    by_id: HashMap<u64, UnboundedSender<AttemptResult<Event>>>,
    last_id: u64,
    is_closed: bool,
}

/// An open wait or permit. Dropping it closes that.
pub(crate) struct Wait {
    id: u64,
    events: UnboundedReceiver<AttemptResult<Event>>,
    requests: UnboundedSender<Request>,
    listeners: SharedListeners,
}

impl SharedWaits {
    pub(super) fn new(stub: TypedMachineClient<ClusterChannel>) -> SharedWaits {
        SharedWaits { stub, stream: Mutex::default() }
    }

    /// Opens a wait under a new ID. Must be called within a tokio runtime.
    pub(crate) fn open(&self, wait: pb::TypedWait) -> Wait {
        let (requests, listeners) = self.stream();
        let (sender, events) = unbounded_channel();
        let id = {
            let mut listeners = listeners.lock();
            listeners.last_id += 1;
            let id = listeners.last_id;
            // If the stream has just closed, the dropped sender fails the wait.
            if !listeners.is_closed {
                listeners.by_id.insert(id, sender);
            }
            id
        };
        let _ = requests.send(Request::Open(pb::TypedWait { id, ..wait }));
        Wait { id, events, requests, listeners }
    }

    fn stream(&self) -> (UnboundedSender<Request>, SharedListeners) {
        let mut current = self.stream.lock();
        if let Some(stream) = current.as_ref().filter(|(_, listeners)| !listeners.lock().is_closed) {
            return stream.clone();
        }
        let (sender, requests) = unbounded_channel();
        let listeners = SharedListeners::default();
        let reader = Reader { listeners: Arc::clone(&listeners), end: closed() };
        tokio::spawn(reader.run(self.stub.clone(), Requests(requests)));
        current.insert((sender, listeners)).clone()
    }
}

impl Wait {
    /// Waits for the next event that is not an error.
    pub(crate) async fn next(&mut self) -> AttemptResult<Event> {
        self.events.recv().await.unwrap_or_else(|| Err(closed()))
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if self.listeners.lock().by_id.remove(&self.id).is_some() {
            let _ = self.requests.send(Request::Close(self.id));
        }
    }
}

fn closed() -> Failure {
    Failure::NoResponse("the stream for waits has closed".to_owned())
}

/// Distributes a stream's events. Dropping it, even with its runtime, fails all waits.
struct Reader {
    listeners: SharedListeners,
    end: Failure,
}

impl Reader {
    async fn run(mut self, mut stub: TypedMachineClient<ClusterChannel>, requests: Requests) {
        let reading = async {
            let mut responses = stub.wait(requests).await?.into_inner();
            while let Some(message) = responses.message().await? {
                self.deliver(message);
            }
            Ok(())
        };
        self.end = match reading.await {
            Ok(()) => closed(),
            Err(status) if is_unsupported(&status) => {
                Error::Unsupported("the node's Coracle version has no waits".to_owned()).into()
            }
            Err(status) => status.into(),
        };
    }

    fn deliver(&self, message: pb::TypedWaitResponse) {
        let mut listeners = self.listeners.lock();
        for pb::TypedWaitEvent { id, event } in message.events {
            let is_closed = matches!(event, Some(Event::Response(_) | Event::Error(_)));
            let event = match event {
                Some(Event::Error(error)) => Err(Failure::Error(status::from_wire(&error))),
                event => event.ok_or_else(|| Error::Protocol("unknown kind of event for a wait".to_owned()).into()),
            };
            if let Some(listener) = listeners.by_id.get(&id) {
                let _ = listener.send(event);
            }
            if is_closed {
                listeners.by_id.remove(&id);
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut listeners = self.listeners.lock();
        listeners.is_closed = true;
        listeners.by_id.drain().for_each(|(_, listener)| drop(listener.send(Err(self.end.clone()))));
    }
}

/// Batches requests into messages. It ends once the node's endpoint and all its waits are dropped.
struct Requests(UnboundedReceiver<Request>);

impl Stream for Requests {
    type Item = pb::TypedWaitRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<pb::TypedWaitRequest>> {
        let mut next = ready!(self.0.poll_recv(cx));
        let mut message = pb::TypedWaitRequest::default();
        let mut bytes = 0;
        while let Some(request) = next {
            bytes += REQUEST_OVERHEAD;
            match request {
                Request::Open(wait) => {
                    bytes += wait.encoded_len();
                    message.open.push(wait);
                }
                Request::Close(id) => message.close.push(id),
            }
            next = (bytes < MESSAGE_BYTES).then(|| self.0.try_recv().ok()).flatten();
        }
        Poll::Ready((bytes > 0).then_some(message))
    }
}
