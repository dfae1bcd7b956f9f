//! Client-side watches.

use std::{
    future::{Future, poll_fn},
    mem,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    vec,
};

use coracle_level::{Change, Changes, Error, Result};
use parking_lot::Mutex;
use tokio_stream::Stream;
use tonic::Status;

use crate::{
    connection::{
        Endpoint, Messages,
        failure::{Failure, RequestKind, RpcResult},
    },
    pb, restored,
    routing::{Inner, Target},
    wire,
};

/// Changes from one node, which is chosen when the stream is first polled.
pub(crate) struct Watch {
    client: Arc<Inner>,
    /// The request that resumes after the last revision.
    request: pb::WatchRequest,
    state: State,
    /// How often a node has accepted `request`, and then found the next changes compacted.
    compactions: usize,
}

enum State {
    Opening(Pin<Box<dyn Future<Output = Result<OpenWatch>> + Send>>),
    Open(Box<OpenWatch>),
    Ended,
}

impl State {
    fn opening(client: &Arc<Inner>, request: &pb::WatchRequest) -> State {
        let opening = open(client.clone(), request.clone());
        State::Opening(Box::pin(restored::check(client.clone(), request.after, opening)))
    }
}

impl Watch {
    pub(crate) fn new(client: Arc<Inner>, request: pb::WatchRequest) -> Watch {
        let state = State::opening(&client, &request);
        Watch { client, request, state, compactions: 0 }
    }
}

impl Stream for Watch {
    type Item = Result<Changes>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        let this = self.get_mut();
        let changes = loop {
            match &mut this.state {
                State::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(watch) => this.state = State::Open(Box::new(watch)),
                    Err(error) => break Err(error),
                },
                State::Open(watch) => match ready!(watch.poll_changes(cx)) {
                    Ok(Some(changes)) => {
                        if this.request.after.replace(changes.revision.0) != Some(changes.revision.0) {
                            this.compactions = 0;
                        }
                        break Ok(changes);
                    }
                    Ok(None) => {
                        this.state = State::opening(&this.client, &this.request);
                    }
                    // Another node may still have the changes. Each may accept the watch first, such as before a large
                    // delete, so the attempts need a limit of their own.
                    Err(Error::Compacted { .. }) if this.compactions < this.client.node_count() => {
                        this.compactions += 1;
                        this.client.avoid(&watch.node);
                        this.state = State::opening(&this.client, &this.request);
                    }
                    Err(error) => {
                        // The next watch begins at another node.
                        this.client.avoid(&watch.node);
                        break Err(error);
                    }
                },
                State::Ended => return Poll::Ready(None),
            }
        };
        if changes.is_err() {
            this.state = State::Ended;
        }
        Poll::Ready(Some(changes))
    }
}

/// Watch that a node has accepted.
struct OpenWatch {
    /// Dropped before the node, which closes the shared stream once it has no watches.
    messages: Messages,
    node: Arc<Endpoint>,
    /// Entries from the last message.
    entries: vec::IntoIter<pb::Changes>,
    /// Changes from an entry whose remaining parts have not arrived yet.
    partial: Vec<Change>,
}

impl OpenWatch {
    /// Receives the next entries. Returns `false` if the watch must be reopened.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<RpcResult<bool>> {
        let entries = ready!(self.messages.poll_next(cx))?;
        let goes_on = entries.is_some();
        self.entries = entries.unwrap_or_default().into_iter();
        Poll::Ready(Ok(goes_on))
    }

    /// Returns the next changes, or `None` if the watch must be reopened.
    fn poll_changes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Changes>>> {
        loop {
            for entry in self.entries.by_ref() {
                let is_partial = entry.is_partial;
                let mut changes = wire::changes_from_wire(entry)?;
                if !self.partial.is_empty() {
                    self.partial.append(&mut changes.changes);
                    changes.changes = mem::take(&mut self.partial);
                }
                if !is_partial {
                    return Poll::Ready(Ok(Some(changes)));
                }
                self.partial = changes.changes;
            }
            match ready!(self.poll_message(cx)) {
                Ok(true) => {}
                Ok(false) => return Poll::Ready(Ok(None)),
                Err(status) => return Poll::Ready(Err(self.error(&status))),
            }
        }
    }

    fn error(&self, status: &Status) -> Error {
        match Failure::from_status(status) {
            Failure::Error(error) => error,
            Failure::NotSent(why) | Failure::NoResponse(why) | Failure::Refused(why) => {
                Error::Unavailable(format!("the watch on {} was interrupted: {why}", self.node.address))
            }
        }
    }
}

/// Opens a watch at one node after another until one has all changes that the request needs.
async fn open(client: Arc<Inner>, request: pb::WatchRequest) -> Result<OpenWatch> {
    // A node only has the changes since it started, and others may have been running longer.
    let compacted = Mutex::new(Vec::new());
    let opened = client.call(RequestKind::Read, Target::Any, |node| {
        let client = &client;
        let request = request.clone();
        let compacted = &compacted;
        async move {
            let messages = node.watch(request).await?;
            let mut watch = OpenWatch { messages, node, entries: Vec::new().into_iter(), partial: Vec::new() };
            // The first message, or an error, arrives immediately.
            let first = poll_fn(|cx| watch.poll_message(cx)).await;
            first.map_err(|status| note_compacted(status.into(), &watch.node, client.node_count(), compacted))?;
            Ok(watch)
        }
    });
    let opened = opened.await;
    let compacted = compacted.into_inner().pop();
    let opened = opened.map_err(|error| compacted.map_or(error, |(_, compacted)| compacted));
    match &opened {
        Ok(watch) if client.are_watches_cut_off.swap(false, Ordering::Relaxed) => {
            tracing::info!(endpoint = %watch.node.address, "watches reconnected");
        }
        Err(error @ Error::Unavailable(_)) if !client.are_watches_cut_off.swap(true, Ordering::Relaxed) => {
            tracing::warn!(%error, "watch disconnected: no node is reachable");
        }
        _ => {}
    }
    opened
}

/// Records a node that has compacted the changes. Returns a failure that triggers a retry on another node, unless all
/// known nodes were tried.
fn note_compacted(failure: Failure, node: &Endpoint, known: usize, compacted: &Mutex<Vec<(String, Error)>>) -> Failure {
    let Failure::Error(error @ Error::Compacted { .. }) = &failure else { return failure };
    let mut compacted = compacted.lock();
    compacted.retain(|(address, _)| *address != node.address);
    compacted.push((node.address.clone(), error.clone()));
    if compacted.len() < known { Failure::Error(Error::Unavailable(error.to_string())) } else { failure }
}
