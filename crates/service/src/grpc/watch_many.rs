//! Streams that multiplex many watches.
//!
//! Like a single-watch stream, they fetch changes from the store only after the client has read the previous message.
//! Watches on the same keys share a source, so each event is fetched, encoded and sent once for all of them. Only woken
//! sources are polled, in turn.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use coracle::{
    client::{
        pb::{self, watch_event::Event},
        status, wire,
    },
    level::{
        Changes, Error, KeyRange, Result,
        store::{ChangeStream, Kv},
    },
};
use coracle_listener::Reservation;
use futures_util::{Stream, StreamExt};
use tokio::sync::watch;
use tonic::{Request, Status, Streaming};

use super::{
    kv::after_login,
    protocol::connection_closes,
    ready_queue::{PartWaker, ReadyQueue},
    watch::{Entry, Intake, MESSAGE_BYTES_TARGET, OVERHEAD},
};

/// Maximum number of fruitless source polls before yielding to other tasks.
const POLLS_MAX: usize = 256;
/// Approximate encoded size per watch number.
const NUMBER_BYTES: usize = 2;

pub(crate) struct WatchManyStream {
    requests: Streaming<pb::WatchManyRequest>,
    /// Whether the client can send further requests.
    has_requests: bool,
    kv: Arc<dyn Kv>,
    intake: Intake,
    /// Maps each open watch to its source's number.
    watches: HashMap<u64, u64>,
    sources: HashMap<u64, Source>,
    /// For each key range, the source that other watches can join.
    main_sources: HashMap<Keys, u64>,
    last_source: u64,
    /// The sources to poll, by number.
    ready: Arc<ReadyQueue>,
    /// Errors, each with the watches that it closed.
    failures: VecDeque<(Vec<u64>, Error)>,
    /// The entry that is being sent, with the watches that receive it.
    entry: Option<(Vec<u64>, Entry)>,
    /// Status that ends the stream after the last message.
    end: Option<Status>,
}

/// Watched keys, and whether their values are sent.
type Keys = (KeyRange, bool);

/// A change feed shared by watches on the same keys.
struct Source {
    changes: ChangeStream,
    keys: Keys,
    part: Arc<PartWaker>,
    /// `part` as a waker.
    waker: Waker,
    /// The latest revision from a change or progress report.
    revision: u64,
    /// Whether other watches can join.
    is_main: bool,
    watches: BTreeMap<u64, OpenWatch>,
}

struct OpenWatch {
    /// The revision up to which the watch had all changes when it joined the source, or `None` for a source's first
    /// watch.
    joined_after: Option<u64>,
    _place: Reservation,
}

impl WatchManyStream {
    /// Opens a stream without watches.
    pub(super) fn open(
        request: Request<Streaming<pb::WatchManyRequest>>,
        kv: &Arc<dyn Kv>,
        stopping: watch::Receiver<bool>,
    ) -> Result<WatchManyStream> {
        let intake = Intake::new(request.extensions(), stopping)?;
        Ok(WatchManyStream {
            requests: request.into_inner(),
            has_requests: true,
            kv: Arc::clone(kv),
            intake,
            watches: HashMap::new(),
            sources: HashMap::new(),
            main_sources: HashMap::new(),
            last_source: 0,
            ready: Arc::default(),
            failures: VecDeque::new(),
            entry: None,
            end: None,
        })
    }

    /// Reads the requests that have arrived. Stops at the first that fails, so that a client cannot fill memory with
    /// errors that it does not read.
    fn read_requests(&mut self, cx: &mut Context<'_>) {
        while self.has_requests && self.end.is_none() && self.failures.is_empty() {
            match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(request))) => self.accept(request),
                Poll::Ready(Some(Err(status))) => self.end = Some(status),
                Poll::Ready(None) => self.has_requests = false,
                Poll::Pending => break,
            }
        }
    }

    /// Closes and opens watches.
    fn accept(&mut self, request: pb::WatchManyRequest) {
        for number in request.close {
            self.close_watch(number);
        }
        for pb::NumberedWatch { number, watch } in request.open {
            if self.watches.contains_key(&number) {
                let error = Error::Protocol(format!("duplicate watch number {number} on this stream"));
                self.end = Some(status::from_error(&error));
                return;
            }
            let Err(error) = self.open_watch(number, watch.unwrap_or_default()) else { continue };
            match self.failures.back_mut() {
                // A request may have many watches beyond a limit. Equal errors share an event.
                Some((watches, last)) if *last == error => watches.push(number),
                _ => self.failures.push_back((vec![number], error)),
            }
        }
        self.intake.quota.requests_read();
    }

    /// Opens a watch with its own source, because it may start at any past revision.
    fn open_watch(&mut self, number: u64, request: pb::WatchRequest) -> Result<()> {
        let mut spec = wire::watch_from_wire(request);
        let place = self.intake.reserve_watch(&spec.range)?;
        // This copies the keys, which would otherwise keep the whole request in memory.
        spec.range = KeyRange::new((spec.range.from, spec.range.to));
        let keys = (spec.range.clone(), spec.values);
        self.last_source += 1;
        let part = PartWaker::new(self.last_source, &self.ready);
        let waker = Waker::from(Arc::clone(&part));
        let watches = BTreeMap::from([(number, OpenWatch { joined_after: None, _place: place })]);
        let changes = self.kv.watch(spec);
        let source = Source { changes, keys, part, waker, revision: 0, is_main: false, watches };
        self.sources.insert(self.last_source, source);
        self.watches.insert(number, self.last_source);
        Ok(())
    }

    fn close_watch(&mut self, number: u64) {
        let Some(source) = self.watches.remove(&number) else { return };
        let Some(Source { watches, .. }) = self.sources.get_mut(&source) else { return };
        watches.remove(&number);
        if watches.is_empty() {
            self.remove_source(source);
        }
    }

    /// Removes a source, and returns its watch numbers.
    fn remove_source(&mut self, number: u64) -> Vec<u64> {
        let Some(source) = self.sources.remove(&number) else { return Vec::new() };
        if source.is_main {
            self.main_sources.remove(&source.keys);
        }
        let watches: Vec<u64> = source.watches.into_keys().collect();
        for watch in &watches {
            self.watches.remove(watch);
        }
        watches
    }

    /// Merges a secondary source that has just sent changes into the main source for its keys, unless the main source
    /// is further ahead. If there is no main source, this source becomes it.
    fn join_main_source(&mut self, number: u64) {
        let Some(source) = self.sources.get_mut(&number) else { return };
        let revision = source.revision;
        let main = match self.main_sources.entry(source.keys.clone()) {
            hash_map::Entry::Occupied(main) => *main.get(),
            hash_map::Entry::Vacant(main) => {
                source.is_main = true;
                main.insert(number);
                return;
            }
        };
        if self.sources.get(&main).is_none_or(|main| main.revision > revision) {
            return;
        }
        let joining = self.sources.remove(&number).map(|source| source.watches).unwrap_or_default();
        self.watches.extend(joining.keys().map(|watch| (*watch, main)));
        if let Some(main) = self.sources.get_mut(&main) {
            let joined = |watch: OpenWatch| OpenWatch { joined_after: Some(revision), ..watch };
            main.watches.extend(joining.into_iter().map(|(number, watch)| (number, joined(watch))));
        }
    }

    /// Polls sources in turn until one has an entry or has ended.
    fn poll_sources(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..POLLS_MAX {
            let number = ready!(self.ready.poll_next(cx));
            // The watches may have been closed since their source woke.
            let Some(source) = self.sources.get_mut(&number) else { continue };
            match source.poll_changes() {
                Poll::Ready(Ok(changes)) => {
                    // The source may have more changes, or needs to register its waker.
                    source.waker.wake_by_ref();
                    let watches = source.watches_before(changes.revision.0);
                    if !source.is_main {
                        self.join_main_source(number);
                    }
                    if watches.is_empty() {
                        continue;
                    }
                    self.entry = Some((watches, Entry::new(changes)));
                }
                // The client reauthenticates by opening another stream.
                Poll::Ready(Err(error @ Error::Unauthenticated(_))) => {
                    self.end = Some(status::from_error(&after_login(error)));
                }
                Poll::Ready(Err(error)) => {
                    let watches = self.remove_source(number);
                    self.failures.push_back((watches, error));
                }
                Poll::Pending => continue,
            }
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns a message with the events that are ready. Returns `None` if there are none.
    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<pb::WatchManyResponse> {
        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES_TARGET {
            if let Some((_, entry)) = &mut self.entry {
                match self.intake.poll_room(entry, cx) {
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(error)) => (self.entry, self.end) = (None, Some(status::from_error(&error))),
                    Poll::Pending => break,
                }
            }
            let (watches, event) = if let Some((watches, mut entry)) = self.entry.take() {
                let changes = entry.next_part(&mut bytes);
                self.entry = changes.is_partial.then(|| (watches.clone(), entry));
                (watches, Event::Changes(changes))
            } else if let Some((watches, error)) = self.failures.pop_front() {
                let error = status::to_wire(&error);
                bytes += OVERHEAD + error.message.len();
                (watches, Event::Error(error))
            } else if self.end.is_none() && self.poll_sources(cx).is_ready() {
                continue;
            } else {
                break;
            };
            bytes += NUMBER_BYTES * watches.len();
            events.push(pb::WatchEvent { watches, event: Some(event) });
        }
        (!events.is_empty()).then_some(pb::WatchManyResponse { events })
    }
}

impl Stream for WatchManyStream {
    type Item = std::result::Result<pb::WatchManyResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        // The client has room again, so it has read the last message.
        if this.entry.as_ref().is_none_or(|(_, entry)| entry.is_unreserved()) {
            this.intake.quota.release();
        }
        if this.end.is_none() && this.intake.is_stopping(cx) {
            this.end = Some(connection_closes());
        }
        this.read_requests(cx);
        let message = this.next_message(cx);
        let is_idle = this.watches.is_empty();
        this.intake.quota.set_waiting(message.is_none() && this.end.is_none() && !is_idle);
        match (message, &this.end) {
            (Some(message), _) => Poll::Ready(Some(Ok(message))),
            (None, Some(status)) => Poll::Ready(Some(Err(status.clone()))),
            (None, None) if is_idle && !this.has_requests => Poll::Ready(None),
            (None, None) => Poll::Pending,
        }
    }
}

impl Source {
    /// Polls for the next changes, and registers the source's waker if there are none.
    fn poll_changes(&mut self) -> Poll<Result<Changes>> {
        self.part.begin_poll();
        let changes = self.changes.as_mut().poll_next(&mut Context::from_waker(&self.waker));
        changes.map(|changes| changes.unwrap_or(Err(Error::Closed)))
    }

    /// Records the latest changes' revision, and returns the watches that have not received them.
    fn watches_before(&mut self, revision: u64) -> Vec<u64> {
        self.revision = revision;
        let needs = |watch: &OpenWatch| watch.joined_after.is_none_or(|after| after < revision);
        self.watches.iter().filter(|(_, watch)| needs(watch)).map(|(number, _)| *number).collect()
    }
}
