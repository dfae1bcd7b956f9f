//! The stream that carries a client's typed waits.
//!
//! It has no task of its own: polling it for events is what reads further requests, so a client that does not read
//! cannot open more waits.

use std::{
    collections::{HashMap, VecDeque},
    future::pending,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use coracle::{
    client::{
        pb::{
            self,
            typed_wait_event::{Event, Granted, Started},
        },
        status,
    },
    level::{Error, Result},
};
use coracle_listener::Reservation;
use futures_util::{
    FutureExt, Stream, StreamExt,
    future::{AbortHandle, Abortable, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Request, Status, Streaming};

use super::{TypedService, value_bytes_max};
use crate::{
    grpc::{
        kv::{after_login, to_status},
        protocol::connection_closes,
        watch::{Intake, MESSAGE_BYTES_TARGET},
    },
    typed::calls::{Waited, reserve_wait},
};

/// Unsent events, each with the memory that covers it.
type Outbox = Arc<Mutex<VecDeque<(pb::TypedWaitEvent, Option<Reservation>)>>>;

pub(super) struct WaitStream {
    service: TypedService,
    requests: Streaming<pb::TypedWaitRequest>,
    /// Whether the client can send further requests.
    has_requests: bool,
    intake: Intake,
    value_bytes_max: usize,
    /// The open waits and permits, by ID.
    open: HashMap<u64, AbortHandle>,
    /// Each of them yields its ID when it has ended.
    running: FuturesUnordered<Abortable<BoxFuture<'static, u64>>>,
    outbox: Outbox,
    /// Completes when the user loses access.
    revoked: BoxFuture<'static, Error>,
    /// Status that ends the stream.
    end: Option<Status>,
}

impl WaitStream {
    pub(super) fn open(service: TypedService, request: Request<Streaming<pb::TypedWaitRequest>>) -> Result<WaitStream> {
        Ok(WaitStream {
            intake: Intake::new(request.extensions(), service.api()?.stopping.clone())?,
            revoked: service.calls()?.caller.clone().revoked().boxed(),
            value_bytes_max: value_bytes_max(&request),
            service,
            requests: request.into_inner(),
            has_requests: true,
            open: HashMap::new(),
            running: FuturesUnordered::new(),
            outbox: Outbox::default(),
            end: None,
        })
    }

    /// Reads requests until one causes an event, so that a client cannot fill memory with errors that it does not read.
    fn read_requests(&mut self, cx: &mut Context<'_>) {
        while self.has_requests && self.end.is_none() && self.outbox.lock().is_empty() {
            match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(request))) => self.end = self.accept(request).err().map(to_status),
                Poll::Ready(Some(Err(status))) => self.end = Some(status),
                Poll::Ready(None) => self.has_requests = false,
                Poll::Pending => break,
            }
        }
    }

    fn accept(&mut self, request: pb::TypedWaitRequest) -> Result<()> {
        let max = self.service.api()?.limits.calls_max as u64;
        let got = request.open.len() as u64;
        if got > max {
            return Err(Error::LimitExceeded { limit: "waits per message".to_owned(), max, got });
        }
        request.open.into_iter().try_for_each(|wait| self.start(wait))?;
        request.close.iter().filter_map(|id| self.open.remove(id)).for_each(|wait| wait.abort());
        self.intake.quota.requests_read();
        Ok(())
    }

    fn start(&mut self, mut wait: pb::TypedWait) -> Result<()> {
        let id = wait.id;
        if self.open.contains_key(&id) {
            return Err(Error::Protocol(format!("duplicate wait ID {id} on this stream")));
        }
        let outbox = Arc::clone(&self.outbox);
        let send =
            move |event, memory| outbox.lock().push_back((pb::TypedWaitEvent { id, event: Some(event) }, memory));
        let place = match reserve_wait(self.intake.quota.account(), &wait) {
            Ok(place) => place,
            Err(error) => {
                send(failed(error), None);
                return Ok(());
            }
        };
        // The query would otherwise keep the whole message in memory.
        wait.query = wait.query.to_vec().into();
        let service = self.service.clone();
        let bytes_max = self.value_bytes_max;
        let waiting = async move {
            let waited =
                async { service.calls()?.wait(&wait, bytes_max, || send(Event::Started(Started {}), None)).await };
            match waited.await {
                Ok(Waited::Answered(answered)) => send(Event::Response(answered.response), Some(answered.memory.0)),
                Ok(Waited::Granted(_permit)) => {
                    send(Event::Granted(Granted {}), None);
                    pending().await
                }
                Err(error) => send(failed(error), Some(place)),
            }
            id
        };
        let (waiting, handle) = abortable(waiting.boxed());
        self.open.insert(id, handle);
        self.running.push(waiting);
        Ok(())
    }

    fn next_message(&self) -> Option<pb::TypedWaitResponse> {
        let mut outbox = self.outbox.lock();
        let mut events = Vec::new();
        let mut bytes = 0;
        // A large answer travels alone, because it may fill the client's largest message.
        while let Some((event, _)) =
            outbox.pop_front_if(|(event, _)| events.is_empty() || bytes + event.encoded_len() <= MESSAGE_BYTES_TARGET)
        {
            bytes += event.encoded_len();
            events.push(event);
        }
        (!events.is_empty()).then_some(pb::TypedWaitResponse { events })
    }
}

fn failed(error: Error) -> Event {
    Event::Error(status::to_wire(&after_login(error)))
}

impl Stream for WaitStream {
    type Item = std::result::Result<pb::TypedWaitResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.end.is_none() && this.intake.is_stopping(cx) {
            this.end = Some(connection_closes());
        }
        if this.end.is_none()
            && let Poll::Ready(error) = this.revoked.poll_unpin(cx)
        {
            // The client authenticates again when it reopens the stream.
            this.end = Some(to_status(error));
        }
        this.read_requests(cx);
        if let Some(status) = &this.end {
            return Poll::Ready(Some(Err(status.clone())));
        }
        while let Poll::Ready(Some(ended)) = this.running.poll_next_unpin(cx) {
            // A closed wait's ID may be in use again.
            if let Ok(id) = ended {
                this.open.remove(&id);
            }
        }
        let message = this.next_message();
        this.intake.quota.set_waiting(message.is_none() && !this.open.is_empty());
        match message {
            Some(message) => Poll::Ready(Some(Ok(message))),
            None if this.open.is_empty() && !this.has_requests => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}
