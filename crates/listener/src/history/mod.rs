//! Reads the history on behalf of all watchers.
//!
//! A watcher that finds no page in the cache leaves a request. Each read covers the key ranges of all waiting requests,
//! and moves every request that has no event in it forward. Lagging watchers therefore catch up in one pass, and
//! watchers that are up to date share each change. The two kinds have separate lanes, so that neither waits for the
//! other.

mod page;

use std::{collections::VecDeque, fmt, sync::Arc, time::Duration};

use coracle_kv::{
    Error, HandleOptions, Kv, KvExt, ReadAt, ReadRequest, Result, Revision,
    history::{EventPage, EventQuery, Position},
    internal::simulator::limit,
    retry,
};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    task::yield_now,
    time::{Instant, sleep},
};

pub use self::page::{Encoding, Entry, Interest, Page};
use crate::{Account, Purpose, cpu, internal::probes};

/// A request that starts within this many revisions of the newest is up to date.
const LIVE_REVISIONS: u64 = 1024;
const PAGES_MAX: usize = 256;
/// Minimum time for which a page waits for the watchers that it was read for.
const CLAIM_TIME: Duration = Duration::from_millis(100);
/// Time after which the cache drops a page that it has room for.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Pause while the cache is full of claimed pages, or while all requests are postponed.
const PAUSE: Duration = Duration::from_millis(5);
/// Minimum time until a request whose events are not readable yet is tried again. Each other request adds a pause.
const POSTPONEMENT: Duration = Duration::from_millis(100);
/// Maximum size of a page, unless a quarter of the budget is more. Only a single large revision comes near it.
const PAGE_BYTES_MAX: usize = 32 << 20;
/// Size that each lagging request adds to a read. A page wakes each of its watchers, and should be worth that.
const READ_BYTES_PER_REQUEST: usize = 4 << 10;
/// The store's default page size.
const READ_BYTES: usize = 1 << 20;
/// A read's events exist this many times at once: as the store's answer, decoded, and in the page.
const READ_COPIES: usize = 3;
/// [Cost](cpu) of encoding an event, or of searching a page for one request.
const ITEM_COST: usize = 2 * cpu::ITEM;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Live,
    Lagging,
}

/// The revision at which a watcher continues. It has had no events since the one that it asked for.
#[derive(Debug)]
pub struct Advance {
    /// The first revision that the watcher has not passed.
    pub from: Revision,
    /// Keeps the page with the watcher's next event in the cache for a while.
    _claim: Option<Arc<()>>,
}

struct Request {
    interest: Interest,
    from: Revision,
    /// An applied revision. The request ends at its next event, or after this revision.
    through: Revision,
    /// The turn in which the request arrived, or last moved.
    turn: u64,
    /// Set if a shared read has failed to move the request. It is then read alone, from this time on.
    alone_at: Option<Instant>,
    /// Whether its own read has failed too.
    is_postponed: bool,
    reply: oneshot::Sender<Result<Advance>>,
}

struct Cached<E: Encoding> {
    page: Arc<Page<E>>,
    claimed_until: Instant,
}

#[derive(Default)]
struct Queue {
    requests: Vec<Request>,
    turn: u64,
    is_running: bool,
}

#[derive(Default)]
struct State<E: Encoding> {
    lanes: [Queue; 2],
    /// Oldest first.
    cache: VecDeque<Cached<E>>,
    is_expiring: bool,
    newest: Revision,
}

/// The read that a lane makes next.
struct Plan {
    interest: Interest,
    from: Revision,
    /// Whether the read is for a postponed request. If it succeeds, the others at its revision can share a read again.
    is_retry: bool,
}

/// Reads the history for the watchers whose events have one encoding.
pub struct Hub<E: Encoding> {
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    account: Account,
    is_local: bool,
    state: Mutex<State<E>>,
}

impl<E: Encoding> fmt::Debug for Hub<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}

impl<E: Encoding> Hub<E> {
    /// Creates a hub that reserves its pages in `account`. Only a node's own store `is_local`: an application's
    /// wrapper may not know the request for a large page.
    pub fn new(kv: Arc<dyn Kv>, account: Account, is_local: bool) -> Arc<Hub<E>> {
        Arc::new(Hub { kv, account, is_local, state: Mutex::default() })
    }

    /// Returns the store.
    pub fn kv(&self) -> &Arc<dyn Kv> {
        &self.kv
    }

    /// Returns a page that has all of an interest's events from a revision on. The caller must not keep it.
    pub fn cached(&self, interest: &Interest, from: Revision) -> Option<Arc<Page<E>>> {
        self.state.lock().cache.iter().rev().find(|it| it.page.covers(interest, from)).map(|it| it.page.clone())
    }

    /// Skips to an interest's next event, which is then [cached](Hub::cached), or else past `through`.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`] if a revision is too large for the node's memory, and otherwise as for [`EventQuery`].
    pub fn advance(
        self: &Arc<Self>,
        interest: Interest,
        from: Revision,
        through: Revision,
    ) -> impl Future<Output = Result<Advance>> + use<E> {
        let ((reply, replied), state) = (oneshot::channel(), &mut *self.state.lock());
        state.newest = state.newest.max(through);
        let lane = if from.0.saturating_add(limit(LIVE_REVISIONS as usize, 4) as u64) > state.newest.0 {
            Lane::Live
        } else {
            probes::WATCHER_LAGS.reach();
            Lane::Lagging
        };
        self.enqueue(
            state,
            lane,
            [Request { interest, from, through, turn: 0, alone_at: None, is_postponed: false, reply }],
        );
        async { replied.await.unwrap_or(Err(Error::Closed)) }
    }

    fn enqueue(self: &Arc<Self>, state: &mut State<E>, lane: Lane, requests: impl IntoIterator<Item = Request>) {
        let Queue { requests: queued, turn, is_running } = &mut state.lanes[lane as usize];
        queued.extend(requests.into_iter().map(|request| Request { turn: *turn, ..request }));
        if !queued.is_empty() && !std::mem::replace(is_running, true) {
            tokio::spawn(self.account.budget().scheduler().clone().run(Box::pin(self.clone().run(lane))));
        }
    }

    /// Serves a lane until it has no requests.
    async fn run(self: Arc<Self>, lane: Lane) {
        loop {
            cpu::settle();
            // Other streams have usually been woken by the same change.
            yield_now().await;
            let (plan, waiting) = {
                let state = &mut *self.state.lock();
                let has_room = self.trim(state) || lane == Lane::Live;
                let queue = &mut state.lanes[lane as usize];
                queue.requests.retain(|request| !request.reply.is_closed());
                if queue.requests.is_empty() {
                    *queue = Queue::default();
                    return;
                }
                (has_room.then(|| queue.plan()).flatten(), queue.requests.len())
            };
            let Some(plan) = plan else {
                sleep(PAUSE).await;
                continue;
            };
            let began = Instant::now();
            let read = self.read(&plan, lane, waiting).await;
            let page_bytes = read.iter().flatten().map(Page::bytes).sum::<usize>();
            cpu::spend(ITEM_COST * waiting + page_bytes).await;
            probes::HISTORY_PAGE_READ.widen();
            self.deliver(lane, &plan, read, began);
        }
    }

    /// Reads whole revisions. Returns `None` if the first one is too large for this lane, or for the node's memory.
    async fn read(&self, plan: &Plan, lane: Lane, waiting: usize) -> Result<Option<Page<E>>> {
        let mut page = Page::new(plan.interest.clone(), plan.from, self.account.reservation(Purpose::Read));
        let (Interest { range, has_values, has_previous }, from) = (plan.interest.clone(), Position::before(plan.from));
        let mut query = EventQuery { range, from, values: has_values, previous: has_previous };
        let is_shared = lane == Lane::Lagging && self.is_local;
        let bytes = (waiting * READ_BYTES_PER_REQUEST).min(self.cache_bytes_max() / 2);
        let is_large = is_shared && bytes > READ_BYTES && page.memory.try_add(READ_COPIES * bytes);
        loop {
            let request = match is_large {
                true => ReadRequest::ManyEvents { query: query.clone(), bytes_max: bytes as u32 },
                false => ReadRequest::Events(query.clone()),
            };
            // The answer is decoded as soon as it arrives.
            cpu::spend(if is_large { READ_COPIES * bytes } else { 0 }).await;
            let look_up = || self.kv.lookup(ReadAt::Stale, request.clone());
            let EventPage { events, next, more, latest } =
                retry(&HandleOptions::default(), look_up).await?.value.try_into()?;
            cpu::spend(ITEM_COST * events.len()).await;
            let is_whole = next.revision > plan.from || !more;
            events.into_iter().filter(|it| !is_whole || it.revision < next.revision).for_each(|it| page.push(it));
            // Waiting could deadlock with the streams that wait for this page. Each lane builds only one at a time.
            page.memory.resize(page.bytes());
            if is_whole {
                (page.revisions.end, page.latest) = (next.revision.max(plan.from), latest);
                return Ok(Some(page));
            }
            if lane == Lane::Live || page.bytes() > self.page_bytes_max() {
                return Ok(None);
            }
            query.from = next;
        }
    }

    /// Moves the requests that a read covers, and answers those that have ended.
    fn deliver(self: &Arc<Self>, lane: Lane, plan: &Plan, read: Result<Option<Page<E>>>, began: Instant) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let requests = std::mem::take(&mut state.lanes[lane as usize].requests);
        let read = read.map(|page| page.map(Arc::new));
        let page = read.as_ref().ok().and_then(Option::as_ref).filter(|page| !page.revisions.is_empty());
        if let Some(page) = page {
            // A large revision takes as long to send as to read.
            state.cache.push_back(Cached { page: page.clone(), claimed_until: now + CLAIM_TIME + 4 * (now - began) });
            if !std::mem::replace(&mut state.is_expiring, true) {
                tokio::spawn(self.clone().expire());
            }
        }
        // Searching takes long if there are many requests, and streams need the lock meanwhile.
        drop(state);
        let postponed_until = now + POSTPONEMENT + PAUSE * requests.len() as u32;
        let mut waiting = Vec::with_capacity(requests.len());
        let mut lagging = Vec::new();
        for mut request in requests {
            let from = request.from;
            let is_planned = from == plan.from && plan.interest.covers(&request.interest);
            let is_own = is_planned && request.interest == plan.interest;
            let end = match (&read, page) {
                (Err(error @ Error::Compacted { oldest, .. }), _) => {
                    (is_planned || from <= *oldest).then(|| Err(error.clone()))
                }
                (Err(error), _) => Some(Err(error.clone())),
                (_, Some(page)) if !probes::REQUEST_NOT_COVERED.finds(!page.covers(&request.interest, from)) => {
                    request.pass(page).map(Ok)
                }
                (Ok(None), _) if lane == Lane::Live => None,
                (Ok(None), _) if is_own => Some(Err(self.too_large())),
                // A large delete's events appear gradually, and hold back every read whose range overlaps it.
                _ if is_planned => {
                    (request.alone_at, request.is_postponed) =
                        (Some(if is_own { postponed_until } else { now }), is_own);
                    None
                }
                (_, Some(_)) if plan.is_retry && from == plan.from => {
                    (request.alone_at, request.is_postponed) = (None, false);
                    None
                }
                _ => None,
            };
            match end {
                // The watcher may have been canceled.
                Some(end) => drop(request.reply.send(end)),
                None if is_planned || request.from > from => lagging.push(request),
                None => waiting.push(request),
            }
        }
        let state = &mut *self.state.lock();
        state.lanes[lane as usize].requests.append(&mut waiting);
        self.enqueue(state, Lane::Lagging, lagging);
    }

    fn page_bytes_max(&self) -> usize {
        PAGE_BYTES_MAX.max(self.account.budget().bytes_max() / 4)
    }

    /// Returns the error for a revision that exceeds the largest page, by an unknown amount.
    fn too_large(&self) -> Error {
        let max = self.page_bytes_max() as u64;
        Error::LimitExceeded { limit: "client_memory".to_owned(), max, got: max + 1 }
    }

    fn cache_bytes_max(&self) -> usize {
        (self.account.budget().bytes_max() / 16).min(32 << 20)
    }

    /// Drops the pages that exceed the cache's limits, unless they are claimed. Returns whether it has room for more.
    fn trim(&self, state: &mut State<E>) -> bool {
        let now = Instant::now();
        let bytes_max = self.cache_bytes_max();
        let mut bytes: usize = state.cache.iter().map(|cached| cached.page.memory.bytes()).sum();
        let mut pages = state.cache.len();
        state.cache.retain(|Cached { page, claimed_until }| {
            let is_claimed = Arc::strong_count(&page.claims) > 1 && now < *claimed_until;
            let is_kept = is_claimed || bytes <= bytes_max && pages <= PAGES_MAX && now < *claimed_until + PAGE_TIME;
            if !is_kept {
                (bytes, pages) = (bytes - page.memory.bytes(), pages - 1);
            }
            is_kept
        });
        bytes <= bytes_max
    }

    /// Empties the cache once the lanes have stopped.
    async fn expire(self: Arc<Self>) {
        loop {
            sleep(PAGE_TIME).await;
            let state = &mut *self.state.lock();
            self.trim(state);
            if state.cache.is_empty() {
                state.is_expiring = false;
                return;
            }
        }
    }
}

impl Queue {
    /// Starts at the request that is furthest behind, so that it joins those ahead of it. Every other turn goes to the
    /// one that has waited longest instead, so that new arrivals cannot hold it back for ever.
    fn plan(&mut self) -> Option<Plan> {
        self.turn += 1;
        let now = Instant::now();
        let ready = self.requests.iter().filter(|request| request.alone_at.is_none_or(|at| at <= now));
        let is_by_age = self.turn.is_multiple_of(2);
        let first = ready.min_by_key(|request| (if is_by_age { request.turn } else { 0 }, request.from))?;
        let mut interest = first.interest.clone();
        if first.alone_at.is_none() {
            self.requests.iter().filter(|other| other.alone_at.is_none()).for_each(|it| interest.extend(&it.interest));
        }
        Some(Plan { is_retry: first.is_postponed, interest, from: first.from })
    }
}

impl Request {
    /// Moves through a page that covers the request. Returns the reply if the request has ended.
    fn pass(&mut self, page: &Page<impl Encoding>) -> Option<Advance> {
        if page.has_events(&self.interest.range, self.from) {
            return Some(Advance { from: self.from, _claim: Some(page.claims.clone()) });
        }
        (self.from, self.alone_at, self.is_postponed) = (page.revisions.end, None, false);
        (self.from > self.through).then_some(Advance { from: self.from, _claim: None })
    }
}
