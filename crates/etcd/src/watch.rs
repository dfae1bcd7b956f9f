//! The `Watch` service.
//!
//! A watcher is a position in the store's history, from which it reads all its events. The underlying store watch only
//! signals when to read and how far to skip ahead, so a slow client needs no queue.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle_kv::{
    Change, Changes, Error, ReadAt, Revision,
    history::{Event, EventPage, EventQuery, Position},
    internal::simulation::Bug,
    store::{ReadRequest, WatchSpec},
};
use futures_util::{
    Stream, StreamExt,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::coop::consume_budget,
    time::Instant,
};
use tonic::Code;

use crate::{
    convert::{self, signed},
    error::{Result, etcd, status},
    pb::{self, watch_create_request::FilterType, watch_request::RequestUnion},
    store::Store,
};

/// The watch ID for responses that are not specific to a watcher.
const NO_WATCHER: i64 = -1;
/// Minimum time between a watcher's progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Responses above this size are fragmented, if the client allows it.
const FRAGMENT_BYTES: usize = 3 << 19;
/// A watcher takes one extra permit for each this many key bytes.
const PERMIT_KEY_BYTES: usize = 256;

struct Watcher {
    /// Starts at the first event that has not been sent.
    query: EventQuery,
    request: pb::WatchCreateRequest,
    /// The last revision reported by the store watch, once that has started.
    reported: Option<Revision>,
    /// Whether the watcher is queued for a read.
    is_queued: bool,
    /// The last response's time and revision.
    responded: (Instant, Revision),
    /// Cancels the store watch.
    signals: AbortHandle,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.signals.abort();
    }
}

/// The watchers on one gRPC stream.
struct Watchers {
    store: Store,
    requests: BoxStream<'static, Result<pb::WatchRequest>>,
    /// Whether the client wants an error if the node has no leader.
    requires_leader: bool,
    /// Limits the node's watchers.
    permits: Arc<Semaphore>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    signals: SelectAll<BoxStream<'static, (i64, coracle_kv::Result<Changes>)>>,
    queue: VecDeque<i64>,
    /// A pending progress request: the revision to report, and the watchers that have not reached it.
    progress: Option<(Revision, Vec<i64>)>,
    responses: VecDeque<pb::WatchResponse>,
}

pub(crate) fn watch(
    store: Store,
    requests: BoxStream<'static, Result<pb::WatchRequest>>,
    requires_leader: bool,
    permits: Arc<Semaphore>,
) -> impl Stream<Item = Result<pb::WatchResponse>> {
    let watchers = Watchers {
        store,
        requests: requests.fuse().boxed(),
        requires_leader,
        permits,
        watchers: BTreeMap::new(),
        next_id: 0,
        signals: SelectAll::new(),
        queue: VecDeque::new(),
        progress: None,
        responses: VecDeque::new(),
    };
    stream::try_unfold(watchers, async |mut watchers| Ok(watchers.next().await?.map(|response| (response, watchers))))
}

impl Watchers {
    /// Returns the next response, or `None` once there are neither requests nor watchers.
    async fn next(&mut self) -> Result<Option<pb::WatchResponse>> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(Some(response));
            }
            consume_budget().await;
            if self.progress.is_some() {
                self.advance_progress().await?;
                continue;
            }
            tokio::select! {
                Some(request) = self.requests.next() => match request?.request_union {
                    Some(RequestUnion::CreateRequest(request)) => self.create(request).await?,
                    Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, None).await?,
                    Some(RequestUnion::ProgressRequest(_)) => {
                        self.progress = Some((self.store.latest().await?, self.watchers.keys().copied().collect()));
                    }
                    None => {}
                },
                Some((id, signal)) = self.signals.next() => self.receive(id, signal).await?,
                () = async {}, if !self.queue.is_empty() => self.read_queued().await?,
                else => return Ok(None),
            }
        }
    }

    fn response(&self, watch_id: i64, revision: Revision) -> pb::WatchResponse {
        pb::WatchResponse { header: self.store.header(revision), watch_id, ..pb::WatchResponse::default() }
    }

    async fn create(&mut self, mut request: pb::WatchCreateRequest) -> Result<()> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(b"\0");
        }
        request.filters = [FilterType::Noput, FilterType::Nodelete]
            .map(i32::from)
            .into_iter()
            .filter(|it| request.filters.contains(it))
            .collect();
        // A slice would keep the whole receive buffer in memory.
        let [key, range_end] = [&mut request.key, &mut request.range_end].map(|it| Bytes::copy_from_slice(&take(it)));
        let (range, weight) = (convert::range(&key, &range_end)?, 1 + (key.len() + range_end.len()) / PERMIT_KEY_BYTES);
        let end = Position::before(Revision(u64::MAX));
        let mut query = EventQuery { range, from: end, values: true, previous: request.prev_kv };
        // This reads no events, but checks the client's roles.
        let probe = self.store.read::<EventPage>(ReadAt::Stale, ReadRequest::Events(query.clone())).await;
        let reason = match (probe, self.permits.clone().try_acquire_many_owned(weight as u32)) {
            (Err(error @ (Error::PermissionDenied(_) | Error::Unauthenticated(_))), _) => reason(error),
            (Err(error), _) => return Err(status(error)),
            _ if query.range.is_empty() => "mvcc: watcher range is empty".to_owned(),
            _ if request.watch_id == NO_WATCHER
                || request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) =>
            {
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
            }
            (_, Err(_)) => "too many watchers on this node".to_owned(),
            (Ok(EventPage { latest, .. }), Ok(permit)) => {
                while request.watch_id == 0 && self.watchers.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                let id = if request.watch_id == 0 { self.next_id } else { request.watch_id };
                self.next_id += i64::from(request.watch_id == 0);
                let start = convert::revision(request.start_revision);
                query.from = start.map_or(Position::after(latest), Position::before);
                if Bug::WatchOmitsStart.is_on() {
                    query.from = start.filter(|start| *start <= latest).map_or(query.from, Position::after);
                }
                let (signals, responded) = (self.listen(id, &query), (Instant::now(), latest));
                let watcher =
                    Watcher { query, request, reported: None, is_queued: false, responded, signals, _permit: permit };
                self.watchers.insert(id, watcher);
                self.responses.push_back(pb::WatchResponse { created: true, ..self.response(id, latest) });
                return Ok(());
            }
        };
        let latest = self.store.latest().await.unwrap_or_default();
        let refusal = self.response(NO_WATCHER, latest);
        self.responses.push_back(pb::WatchResponse { created: true, canceled: true, cancel_reason: reason, ..refusal });
        Ok(())
    }

    /// Opens the store's watch for a watcher.
    fn listen(&mut self, id: i64, query: &EventQuery) -> AbortHandle {
        let changes = self.store.kv.watch(WatchSpec { range: query.range.clone(), after: None, values: false });
        let (signals, handle) = stream::abortable(changes.map(move |signal| (id, signal)));
        self.signals.push(signals.boxed());
        handle
    }

    /// Cancels a watcher, at the client's request or after an error. Node-level errors close the whole stream.
    async fn cancel(&mut self, id: i64, error: Option<Error>) -> Result<()> {
        if self.watchers.remove(&id).is_none() {
            return Ok(());
        }
        let (compact_revision, cancel_reason) = match error {
            None => (0, String::new()),
            Some(Error::Compacted { oldest, .. }) => (signed(oldest.0 + 1), String::new()),
            Some(error @ Error::PermissionDenied(_)) => (0, reason(error)),
            // Without that header, Go's client would give up after "no leader" instead of trying another node.
            Some(error @ (Error::Unavailable(_) | Error::Busy { .. }))
                if !self.requires_leader || matches!(error, Error::Busy { .. }) =>
            {
                return Err(etcd(Code::Unavailable, "leader changed"));
            }
            Some(error) => return Err(status(error)),
        };
        let latest = self.store.latest().await?;
        let response = self.response(id, latest);
        self.responses.push_back(pb::WatchResponse { canceled: true, compact_revision, cancel_reason, ..response });
        Ok(())
    }

    /// Handles an item from the store's watch.
    async fn receive(&mut self, id: i64, signal: coracle_kv::Result<Changes>) -> Result<()> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let Changes { revision, changes } = match signal {
            Ok(changes) => changes,
            Err(error) if watcher.can_resume_after(&error, self.requires_leader) => {
                let query = watcher.query.clone();
                let signals = self.listen(id, &query);
                self.watchers.entry(id).and_modify(|watcher| (watcher.signals, watcher.reported) = (signals, None));
                return Ok(());
            }
            Err(error) => return self.cancel(id, Some(error)).await,
        };
        if watcher.is_following() || Bug::WatchSkipsRevision.is_on() && watcher.is_queued {
            let unchanged = if changes.is_empty() { Position::after(revision) } else { Position::before(revision) };
            watcher.query.from = watcher.query.from.max(unchanged);
        }
        watcher.reported = Some(revision);
        let is_due = watcher.request.progress_notify && watcher.responded.0.elapsed() >= PROGRESS_INTERVAL;
        if (is_due || !watcher.is_following()) && !std::mem::replace(&mut watcher.is_queued, true) {
            self.queue.push_back(id);
        }
        Ok(())
    }

    async fn read_queued(&mut self) -> Result<()> {
        let Some(id) = self.queue.pop_front() else { return Ok(()) };
        let Some(query) = self.watchers.get(&id).map(|watcher| watcher.query.clone()) else { return Ok(()) };
        let page = self.store.revisions(&query).await;
        let more = self.send(id, page, None).await?;
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.is_queued = more;
            self.queue.extend(more.then_some(id));
        }
        Ok(())
    }

    /// Takes the next step towards answering a progress request.
    async fn advance_progress(&mut self) -> Result<()> {
        let Some((revision, mut ids)) = self.progress.take() else { return Ok(()) };
        let Some(id) = ids.pop() else {
            self.responses.push_back(self.response(NO_WATCHER, revision));
            return Ok(());
        };
        if let Some(watcher) = self.watchers.get(&id) {
            // The client would resume this watcher before its start.
            if watcher.starts_after(revision) {
                return Ok(());
            }
            if watcher.query.from <= Position::before(revision) {
                let query = watcher.query.clone();
                match self.store.revisions(&query).await {
                    // The store watch will report how far the watcher can skip. Meanwhile, the client retries.
                    Err(Error::Compacted { .. }) if watcher.is_following() => return Ok(()),
                    page => ids.extend(self.send(id, page, Some(revision)).await?.then_some(id)),
                }
            }
        }
        self.progress = Some((revision, ids));
        Ok(())
    }

    /// Sends the events in a page, up to the revision `last`. Returns whether more follow.
    async fn send(&mut self, id: i64, page: coracle_kv::Result<EventPage>, last: Option<Revision>) -> Result<bool> {
        let EventPage { events, next, more, latest } = match page {
            Ok(page) => page,
            Err(error) => return self.cancel(id, Some(error)).await.map(|()| false),
        };
        let empty = self.response(id, last.unwrap_or(latest));
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(false) };
        let end = last.map_or(next, |last| next.min(Position::after(last)));
        watcher.query.from = end;
        let events = events.into_iter().filter(|event| event.revision < end.revision && watcher.wants(event));
        let mut events = events.map(convert::event).peekable();
        let (sent_at, sent) = watcher.responded;
        let is_progress = watcher.request.progress_notify && last.is_none() && !more && latest > sent;
        if events.peek().is_none()
            && !(is_progress && sent_at.elapsed() >= PROGRESS_INTERVAL && !watcher.starts_after(latest))
        {
            return Ok(more && end == next);
        }
        let (mut response, mut bytes) = (empty.clone(), 0);
        for event in events {
            bytes += if watcher.request.fragment { event.encoded_len() } else { 0 };
            if bytes > FRAGMENT_BYTES && !response.events.is_empty() {
                self.responses
                    .push_back(pb::WatchResponse { fragment: true, ..std::mem::replace(&mut response, empty.clone()) });
                bytes = event.encoded_len();
            }
            response.events.push(event);
        }
        self.responses.push_back(response);
        watcher.responded = (Instant::now(), last.unwrap_or(latest));
        Ok(more && end == next)
    }
}

impl Watcher {
    /// Returns whether the store's watch will report every change that the watcher has not sent.
    fn is_following(&self) -> bool {
        self.reported.is_some_and(|reported| self.query.from.revision > reported)
    }

    /// Returns whether a failed store watch can be reopened. A leaderless node accepts each watch and closes it seconds
    /// later, whereas a node that is rebuilding its data rejects it.
    fn can_resume_after(&self, error: &Error, requires_leader: bool) -> bool {
        match error {
            Error::Unavailable(_) => !requires_leader && self.reported.is_some(),
            error => matches!(error, Error::Compacted { .. }),
        }
    }

    fn starts_after(&self, revision: Revision) -> bool {
        convert::revision(self.request.start_revision).is_some_and(|start| start > Position::after(revision).revision)
    }

    fn wants(&self, event: &Event) -> bool {
        let filter = if matches!(event.change, Change::Put { .. }) { FilterType::Noput } else { FilterType::Nodelete };
        !self.request.filters.contains(&filter.into())
    }
}

/// Returns the cancel reason for an error. The Go client matches it against its own error strings.
fn reason(error: Error) -> String {
    let status = status(error);
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
