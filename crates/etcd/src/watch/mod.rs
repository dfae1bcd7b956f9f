//! The `Watch` service.
//!
//! A watcher is a position in the store's history, whose events it takes from the [`Hub`]. Its store watch only
//! signals when to read and how far to skip ahead, so a slow client needs no queue.

mod encoding;
mod output;
mod watcher;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    mem::take,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{Changes, Error, ReadAt, Revision, auth::Users, history::HistoryStatus, store::ReadRequest};
use coracle_listener::{
    Purpose, Reservation, SMALL_BYTES, cpu,
    history::{self, Advance, Interest},
};
use futures_util::{
    FutureExt, Stream, StreamExt,
    future::{self, AbortHandle, Aborted, BoxFuture},
    stream::{self, BoxStream, FuturesUnordered, SelectAll},
};
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep_until},
};
use tonic::Code;

pub(crate) use self::output::Output;
use self::{encoding::Messages, output::events_len, watcher::Watcher};
use crate::{
    convert::{self, signed},
    error::{Result, etcd, status},
    internal::probes,
    pb::{self, watch_create_request::FilterType, watch_request::RequestUnion},
    store::Store,
};

pub(crate) type Hub = history::Hub<Messages>;
type Page = history::Page<Messages>;

/// The watch ID for responses that are not specific to a watcher.
const NO_WATCHER: i64 = -1;
/// Approximate memory for a watcher, excluding its keys.
const WATCHER_BYTES: usize = 1 << 10;
/// Maximum number of signals or reads that a stream handles in one step.
const BATCH_MAX: usize = 4096;
/// Size above which a revision is searched and copied on another thread.
const LARGE_REVISION_BYTES: usize = 8 << 20;
/// Time for which a progress request may hold back the other watchers, and the time until it is then tried again.
const PROGRESS_ATTEMPT: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
/// Minimum time between two searches for watchers that are due a progress notification.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a response's events. Most gRPC libraries accept no more.
const RESPONSE_BYTES_MAX: usize = (2 << 30) - SMALL_BYTES;

type Read = BoxFuture<'static, std::result::Result<(i64, coracle_level::Result<Advance>), Aborted>>;

/// The watchers on one gRPC stream.
struct Watchers {
    store: Store,
    hub: Arc<Hub>,
    requests: BoxStream<'static, Result<pb::WatchRequest>>,
    /// Whether the client wants an error if the node has no leader.
    requires_leader: bool,
    /// The store's users, and their version when all watchers' ranges were last checked.
    users: Option<(Arc<dyn Users>, u64)>,
    /// Resolves when the users differ from that version.
    users_changed: BoxFuture<'static, ()>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    signals: SelectAll<BoxStream<'static, (i64, coracle_level::Result<Changes>)>>,
    reads: FuturesUnordered<Read>,
    /// The watchers to serve, each with the hub's answer if it has just received one.
    queue: VecDeque<(i64, Option<Advance>)>,
    /// A pending progress request: the revision to report, and the watchers that have not reached it.
    progress: Option<(Revision, BTreeSet<i64>)>,
    /// The time at which that request is suspended, or at which a suspended one is tried again.
    progress_timer: Option<Instant>,
    /// The time of the next search for watchers that are due a progress notification. An idle store sends no signals.
    idle_timer: Option<Instant>,
    output: Output,
    /// The memory for large responses, until the output is sent.
    memory: Reservation,
}

/// Returns a stream's responses as encoded messages, several at a time.
pub(crate) fn watch(
    store: Store,
    hub: Arc<Hub>,
    requests: BoxStream<'static, Result<pb::WatchRequest>>,
    requires_leader: bool,
) -> impl Stream<Item = Result<Output>> {
    let users = hub.kv().users().map(|users| (users.clone(), users.version()));
    // The stream moves its state for each response.
    let watchers = Box::new(Watchers {
        users_changed: users_changed(users.clone()).boxed(),
        users,
        memory: store.account.reservation(Purpose::Read),
        store,
        hub,
        requests: requests.fuse().boxed(),
        requires_leader,
        watchers: BTreeMap::new(),
        next_id: 0,
        signals: SelectAll::new(),
        reads: FuturesUnordered::new(),
        queue: VecDeque::new(),
        progress: None,
        progress_timer: None,
        idle_timer: None,
        output: Output::default(),
    });
    stream::try_unfold(watchers, async |mut watchers| Ok(watchers.next().await?.map(|output| (output, watchers))))
}

impl Watchers {
    /// Returns the next responses, or `None` once there are neither requests nor watchers.
    async fn next(&mut self) -> Result<Option<Output>> {
        loop {
            cpu::settle();
            self.finish_progress();
            if self.output.len() > 0 {
                self.output.memory = (self.memory.bytes() > 0).then(|| self.memory.split(self.memory.bytes()));
                return Ok(Some(take(&mut self.output)));
            }
            consume_budget().await;
            let is_free = self.progress.is_none();
            let timer = self.progress_timer;
            let idle_timer = self.idle_timer.filter(|_| is_free && !self.watchers.is_empty());
            tokio::select! {
                Some(request) = self.requests.next(), if is_free => match request?.request_union {
                    Some(RequestUnion::CreateRequest(request)) => self.create(request).await?,
                    Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, None).await?,
                    Some(RequestUnion::ProgressRequest(_)) => self.begin_progress().await?,
                    None => {}
                },
                Some((id, signal)) = self.signals.next(), if is_free => {
                    self.receive(id, signal).await?;
                    for _ in 0..BATCH_MAX {
                        let Some(Some((id, signal))) = self.signals.next().now_or_never() else { break };
                        self.receive(id, signal).await?;
                    }
                }
                Some(read) = self.reads.next() => self.finish_reads(read).await?,
                () = async {}, if !self.queue.is_empty() => {}
                () = async { sleep_until(timer.unwrap_or_else(Instant::now)).await }, if timer.is_some() => match is_free {
                    true => self.begin_progress().await?,
                    false => self.suspend_progress(),
                },
                () = async { sleep_until(idle_timer.unwrap_or_else(Instant::now)).await }, if idle_timer.is_some() => {
                    self.check_idle();
                }
                () = &mut self.users_changed, if !self.watchers.is_empty() => self.check_permissions().await?,
                else => return Ok(None),
            }
            self.serve_queue().await?;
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
        let range = convert::range(&key, &range_end)?;
        let bytes = WATCHER_BYTES + 2 * (key.len() + range_end.len());
        let reason = match (self.store.probe(&range).await, self.store.account.try_reserve(Purpose::Stream, bytes)) {
            (Err(error @ (Error::PermissionDenied(_) | Error::Unauthenticated(_))), _) => reason(error),
            (Err(error), _) => return Err(status(error)),
            _ if range.is_empty() => "mvcc: watcher range is empty".to_owned(),
            _ if request.watch_id == NO_WATCHER
                || request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) =>
            {
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
            }
            (_, Err(_)) => "too many watchers on this node".to_owned(),
            (Ok(latest), Ok(memory)) => {
                return self
                    .add(Interest { range, has_values: true, has_previous: request.prev_kv }, request, latest, memory)
                    .await;
            }
        };
        let latest = self.store.latest().await.unwrap_or_default();
        let refusal = self.response(NO_WATCHER, latest);
        self.output.push(&pb::WatchResponse { created: true, canceled: true, cancel_reason: reason, ..refusal }, &[]);
        Ok(())
    }

    async fn add(
        &mut self,
        interest: Interest,
        request: pb::WatchCreateRequest,
        latest: Revision,
        memory: Reservation,
    ) -> Result<()> {
        while request.watch_id == 0 && self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = if request.watch_id == 0 { self.next_id } else { request.watch_id };
        self.next_id += i64::from(request.watch_id == 0);
        probes::WATCHER_CREATED.widen();
        let mut from = convert::revision(request.start_revision).unwrap_or(after(latest));
        if probes::WATCH_OMITS_START.is_on() && from <= latest {
            from = after(from);
        }
        let signals = self.listen(id, &interest);
        let responded = (Instant::now(), latest);
        let reported = None;
        let is_queued = false;
        let read = None;
        let watcher =
            Watcher { interest, from, request, reported, is_queued, responded, signals, read, _memory: memory };
        self.idle_timer = self.idle_timer.or(watcher.progress_time());
        self.watchers.insert(id, watcher);
        self.output.push(&pb::WatchResponse { created: true, ..self.response(id, latest) }, &[]);
        // The hub may still have events from before a compaction.
        if from <= latest
            && let Ok(Some(HistoryStatus { oldest, .. })) = self.store.read(ReadAt::Stale, ReadRequest::History).await
            && from < oldest
        {
            let Some(start) = self.store.origin.replacement(from).await else {
                return self.cancel(id, Some(Error::Compacted { after: from, oldest: Revision(oldest.0 - 1) })).await;
            };
            self.watchers.entry(id).and_modify(|watcher| watcher.from = start);
        }
        Ok(())
    }

    /// Opens the store's watch for a watcher.
    fn listen(&mut self, id: i64, interest: &Interest) -> AbortHandle {
        let (signals, handle) = stream::abortable(self.store.signals(&interest.range).map(move |signal| (id, signal)));
        self.signals.push(signals.boxed());
        handle
    }

    /// Cancels a watcher, at the client's request or after an error. Node-level errors close the whole stream.
    async fn cancel(&mut self, id: i64, error: Option<Error>) -> Result<()> {
        if self.watchers.remove(&id).is_none() {
            return Ok(());
        }
        self.progress.iter_mut().for_each(|(_, behind)| _ = behind.remove(&id));
        let (compact_revision, cancel_reason) = match error {
            None => (0, String::new()),
            Some(Error::Compacted { oldest, .. }) => {
                probes::WATCHER_COMPACTED.reach();
                (signed(oldest.0 + 1), String::new())
            }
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
        self.output.push(&pb::WatchResponse { canceled: true, compact_revision, cancel_reason, ..response }, &[]);
        Ok(())
    }

    /// Cancels a watcher whose next events can never be sent. As after a compaction, the client lists its keys again.
    async fn cancel_too_large(&mut self, id: i64) -> Result<()> {
        let Some(revision) = self.watchers.get(&id).map(|watcher| watcher.from) else { return Ok(()) };
        tracing::warn!(
            revision = revision.0,
            "canceled an etcd watcher: its events need more memory; raise --client-memory"
        );
        self.cancel(id, Some(Error::Compacted { after: revision, oldest: revision })).await
    }

    /// Cancels the watchers whose keys the user may no longer read.
    async fn check_permissions(&mut self) -> Result<()> {
        self.users.iter_mut().for_each(|(users, version)| *version = users.version());
        self.users_changed = users_changed(self.users.clone()).boxed();
        let ranges = Vec::from_iter(self.watchers.iter().map(|(id, watcher)| (*id, watcher.interest.range.clone())));
        for (id, range) in ranges {
            if let Err(error) = self.store.probe(&range).await {
                self.cancel(id, Some(error)).await?;
            }
        }
        Ok(())
    }

    /// Handles an item from the store's watch.
    async fn receive(&mut self, id: i64, signal: coracle_level::Result<Changes>) -> Result<()> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let Changes { revision, changes } = match signal {
            Ok(changes) => changes,
            Err(error) if watcher.can_resume_after(&error, self.requires_leader) => {
                probes::SIGNALS_REOPENED.reach();
                if !(probes::WATCH_SKIPS_SNAPSHOT.is_on() && matches!(error, Error::Compacted { .. })) {
                    watcher.reported = None;
                }
                let interest = watcher.interest.clone();
                let signals = self.listen(id, &interest);
                self.watchers.entry(id).and_modify(|watcher| watcher.signals = signals);
                return Ok(());
            }
            Err(error) => return self.cancel(id, Some(error)).await,
        };
        if watcher.is_following() || probes::WATCH_SKIPS_REVISION.is_on() && watcher.is_queued {
            watcher.from = watcher.from.max(if changes.is_empty() { after(revision) } else { revision });
        }
        watcher.reported = Some(revision);
        if (!watcher.is_following() || watcher.is_progress_due()) && !std::mem::replace(&mut watcher.is_queued, true) {
            self.queue.push_back((id, None));
        }
        Ok(())
    }

    /// Handles the hub's answers that are ready.
    async fn finish_reads(&mut self, first: <Read as Future>::Output) -> Result<()> {
        let mut reads = vec![first];
        reads.extend(std::iter::from_fn(|| self.reads.next().now_or_never()?).take(BATCH_MAX));
        for (id, advance) in reads.into_iter().flatten() {
            let Some(watcher) = self.watchers.get_mut(&id) else { continue };
            watcher.read = None;
            match advance {
                Ok(advance) => {
                    watcher.from = watcher.from.max(advance.from);
                    self.queue.push_back((id, Some(advance)));
                }
                // The store watch will report how far the watcher can skip. Meanwhile, the client retries.
                Err(Error::Compacted { .. } | Error::LimitExceeded { .. }) if watcher.is_following() => {
                    watcher.is_queued = false;
                    self.end_progress();
                }
                Err(Error::LimitExceeded { .. }) => self.cancel_too_large(id).await?,
                Err(error) => self.cancel(id, Some(error)).await?,
            }
        }
        Ok(())
    }

    async fn serve_queue(&mut self) -> Result<()> {
        for _ in 0..BATCH_MAX {
            let Some((id, _claim)) = self.queue.pop_front() else { break };
            if let Some(bytes) = self.serve(id).await? {
                return self.wait_for_memory(id, bytes).await;
            }
            if self.output.len() >= SMALL_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Sends a watcher's next events if the hub has them, and otherwise asks for them. Returns their size if they
    /// have to wait for memory.
    async fn serve(&mut self, id: i64) -> Result<Option<usize>> {
        let Some(watcher) = self.watchers.get_mut(&id).filter(|it| it.is_queued && it.read.is_none()) else {
            return Ok(None);
        };
        let last = self.progress.as_ref().map(|(revision, _)| *revision);
        let Some(through) = last.or(watcher.reported).filter(|through| watcher.from <= *through) else {
            watcher.is_queued = false;
            self.progress.iter_mut().for_each(|(_, behind)| _ = behind.remove(&id));
            if last.is_none() && watcher.is_progress_due() {
                self.notify_progress(id).await?;
            }
            return Ok(None);
        };
        let Some(page) = self.hub.cached(&watcher.interest, watcher.from) else {
            let advance = self.hub.advance(watcher.interest.clone(), watcher.from, through);
            let (read, handle) = future::abortable(advance.map(move |advance| (id, advance)));
            watcher.read = Some(handle);
            self.reads.push(read.boxed());
            return Ok(None);
        };
        self.queue.push_back((id, None));
        if page.revision_bytes_max > LARGE_REVISION_BYTES {
            cpu::spend(page.revision_bytes_max).await;
        }
        probes::WATCHER_PAGE_FOUND.widen();
        // The store publishes user changes before later key changes, so this check must follow the read.
        let has_changed = self.users.as_ref().is_some_and(|(users, version)| users.version() != *version);
        if probes::WATCHER_ROLES_CHANGED.finds(has_changed) {
            return self.check_permissions().await.map(|()| None);
        }
        Ok(self.send(id, &page, last).err())
    }

    /// Reserves memory for the watcher at the end of the queue, and moves it to the front. Pending output goes first.
    async fn wait_for_memory(&mut self, id: i64, bytes: usize) -> Result<()> {
        self.queue.rotate_right(1);
        if self.output.len() > 0 {
            return Ok(());
        }
        self.memory.resize(0);
        match self.store.account.reserve(Purpose::Read, bytes).await {
            Ok(memory) if bytes <= RESPONSE_BYTES_MAX => self.memory = memory,
            Err(Error::Busy { .. }) => {}
            _ => self.cancel_too_large(id).await?,
        }
        Ok(())
    }

    /// Sends a watcher's events in a page, up to the revision `last`. Fails with their size if memory is short.
    fn send(&mut self, id: i64, page: &Page, last: Option<Revision>) -> std::result::Result<(), usize> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let (events, end) = watcher.next_events(page, last);
        let bytes = events_len(&events);
        let missing = if bytes > SMALL_BYTES { bytes.saturating_sub(self.memory.bytes()) } else { 0 };
        if bytes > RESPONSE_BYTES_MAX || !self.memory.try_add(missing) {
            return Err(bytes);
        }
        watcher.from = end;
        if !events.is_empty() {
            let revision = last.unwrap_or(page.latest.max(watcher.responded.1));
            let response =
                pb::WatchResponse { header: self.store.header(revision), watch_id: id, ..Default::default() };
            watcher.responded = (Instant::now(), revision);
            match watcher.request.fragment {
                true => self.output.push_fragments(response, &events),
                false => self.output.push(&response, &events),
            }
        }
        Ok(())
    }

    /// Tells a watcher that has sent all its events how far the store has advanced.
    async fn notify_progress(&mut self, id: i64) -> Result<()> {
        let latest = self.store.latest().await?;
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let revision = latest.min(Revision(watcher.from.0 - 1));
        if revision >= watcher.responded.1 && !watcher.starts_after(revision) {
            watcher.responded = (Instant::now(), revision);
            self.output.push(&self.response(id, revision), &[]);
        }
        Ok(())
    }

    fn check_idle(&mut self) {
        self.enqueue(Watcher::is_progress_due);
        let next = self.watchers.values().filter_map(Watcher::progress_time).min();
        self.idle_timer = next.map(|next| next.max(Instant::now() + IDLE_CHECK_INTERVAL));
    }

    /// Starts to bring all watchers to the latest revision, and no further, until that is reported.
    async fn begin_progress(&mut self) -> Result<()> {
        self.progress_timer = None;
        let revision = self.store.latest().await?;
        probes::PROGRESS_REVISION_READ.widen();
        // The client would resume such a watcher before its start.
        if self.watchers.values().any(|watcher| watcher.starts_after(revision)) {
            return Ok(());
        }
        let behind = self.watchers.iter().filter(|(_, watcher)| watcher.from <= revision);
        self.progress = Some((revision, behind.map(|(id, _)| *id).collect()));
        self.progress_timer = Some(Instant::now() + PROGRESS_ATTEMPT.0);
        self.enqueue(|watcher| watcher.from <= revision);
        Ok(())
    }

    fn finish_progress(&mut self) {
        if let Some((revision, _)) = self.progress.as_ref().filter(|(_, behind)| behind.is_empty()) {
            self.output.push(&self.response(NO_WATCHER, *revision), &[]);
            self.end_progress();
        }
    }

    fn suspend_progress(&mut self) {
        self.end_progress();
        self.progress_timer = Some(Instant::now() + PROGRESS_ATTEMPT.1);
    }

    fn end_progress(&mut self) {
        (self.progress, self.progress_timer) = (None, None);
        self.enqueue(|watcher| !watcher.is_following());
    }

    fn enqueue(&mut self, is_meant: impl Fn(&Watcher) -> bool) {
        for (id, watcher) in self.watchers.iter_mut().filter(|(_, watcher)| !watcher.is_queued && is_meant(watcher)) {
            watcher.is_queued = true;
            self.queue.push_back((*id, None));
        }
    }
}

async fn users_changed(users: Option<(Arc<dyn Users>, u64)>) {
    let Some((users, version)) = users else { return pending().await };
    users.changed(version).await;
}

fn after(revision: Revision) -> Revision {
    Revision(revision.0.saturating_add(1))
}

/// Returns the cancel reason for an error. The Go client matches it against its own error strings.
fn reason(error: Error) -> String {
    let status = status(error);
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
