//! Shares a replica's state with the threads that run procedures.

use std::{
    fmt, mem,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{
    ClusterFormat::{V0_1_2, V0_1_3, V0_1_4, V0_2_0},
    LogTime, WallTime,
};
use coracle_kv::{
    Error, KeyRange, Result, Revision, ScanPage, User,
    procedure::{KeyCount, Margin, Notice, StateReader, StoredKey},
};
use coracle_storage::{
    KvStore, ScanRange, StorageError,
    internal::{STORAGE_FAILED, panics},
};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{sync::broadcast, time::Instant};

use super::{
    LevelMachine, UserFeed,
    collections::SPACES_MAX,
    expiry::whole_steps,
    head::ValueHead,
    layout,
    past::{hidden::Clears, pins::Pins},
    read::{Budget, PageLimits, Pager, PinnedRevision, View},
};
use crate::internal::probes;
use crate::layout::RangeRows;

/// Number of applied batches whose notices a slow subscriber can still receive.
const BATCHES_MAX: usize = 4096;
/// Approximate page size limit.
const PAGE_BYTES: usize = 1 << 20;

/// The [`StateReader`] for a [`LevelMachine`].
pub struct ProcedureFeed {
    /// Weak, because the store must close along with its machine.
    kv: Weak<dyn KvStore>,
    pins: Arc<Pins>,
    users: UserFeed,
    is_supported: AtomicBool,
    /// Whether the cluster format is at least 15.
    is_v0_1_3: AtomicBool,
    is_v0_1_4: AtomicBool,
    has_history: AtomicBool,
    has_default_events: AtomicBool,
    /// Odd while the state is incomplete.
    epoch: AtomicU64,
    totals: Mutex<Totals>,
    /// The last storage error that was logged.
    last_failure: Mutex<Option<String>>,
    /// Allocated by the first subscriber.
    notices: OnceLock<broadcast::Sender<Arc<[Notice]>>>,
}

/// The state that is not in rows.
struct Totals {
    /// Incremented on each publish.
    generation: u64,
    /// The last entry in the store.
    applied: Revision,
    /// [Key time](super::outages) as of the last time entry.
    time: LogTime,
    /// The wall time at which key time was zero.
    origin: Option<WallTime>,
    /// See [`View::expired_at`].
    expired_at: Option<LogTime>,
    hidden: Clears,
    /// The latest known key time, and the local time at which it was read.
    reading: (LogTime, Instant),
    /// Key counts by space, if `is_counted`.
    key_counts: Vec<KeyCount>,
    is_counted: bool,
    /// No key was deleted before this revision.
    first_deletion: Revision,
    /// The room within each [`Margin`].
    rooms: [u64; 3],
}

impl fmt::Debug for ProcedureFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcedureFeed").finish_non_exhaustive()
    }
}

impl ProcedureFeed {
    fn read<T>(&self, at: Option<Revision>, read: impl FnOnce(View<'_>) -> coracle_storage::Result<T>) -> Result<T> {
        let kv = self.kv.upgrade().ok_or(Error::Closed)?;
        let pinned = at.map(|revision| PinnedRevision { revision: revision.0, pins: &self.pins });
        // A range is removed after its last rows, so it must be looked up before them.
        let totals = self.totals.lock();
        let newest = totals.expired_at;
        let hidden = totals.hidden.clone();
        drop(totals);
        let expired_at = at.map_or(newest, |revision| self.pins.expired_at(revision.0));
        probes::PROCEDURE_READ.widen();
        let found = panics::catch(|| read(View { kv: &*kv, pinned, expired_at, hidden: &hidden }));
        let found = found.unwrap_or_else(|| Err(StorageError::Stopped("a read panicked".to_owned())));
        // The read may have seen a partial batch. Wait, so that the next read sees all of it.
        drop(self.pins.lock_write());
        match at {
            Some(revision) if !self.pins.is_readable(revision.0) => Err(Error::SnapshotGone(revision)),
            _ => found.map_err(|error| self.failed(&error)),
        }
    }

    /// Logs a failed read, unless it repeats the previous failure, and returns the error for the client.
    fn failed(&self, error: &StorageError) -> Error {
        let text = error.to_string();
        if self.last_failure.lock().replace(text.clone()) != Some(text) {
            tracing::error!(%error, "cannot read the state");
        }
        Error::Unavailable(STORAGE_FAILED.to_owned())
    }
}

impl StateReader for ProcedureFeed {
    fn is_supported(&self) -> bool {
        self.is_supported.load(Ordering::Acquire)
    }

    fn has_margin(&self) -> bool {
        self.is_v0_1_3.load(Ordering::Acquire)
    }

    fn has_third_layout(&self) -> bool {
        self.is_v0_1_3.load(Ordering::Acquire)
    }

    fn has_edits(&self) -> bool {
        self.is_v0_1_4.load(Ordering::Acquire)
    }

    fn has_default_events(&self) -> bool {
        self.has_default_events.load(Ordering::Acquire)
    }

    fn has_history(&self) -> bool {
        self.has_history.load(Ordering::Acquire)
    }

    fn has_same_roles(&self, one: &[u8], other: &[u8]) -> bool {
        let rights = |user: &User, key| [false, true].map(|is_write| user.check_key(key, is_write).is_ok());
        self.users.table().values().all(|user| rights(user, one) == rights(user, other))
    }

    fn room(&self, margin: Margin) -> u64 {
        let margin = if self.has_margin() { margin } else { Margin::None };
        self.totals.lock().rooms[margin as usize]
    }

    fn epoch(&self) -> Option<u64> {
        Some(self.epoch.load(Ordering::SeqCst)).filter(|epoch| epoch.is_multiple_of(2))
    }

    fn generation(&self) -> u64 {
        let _between_batches = self.pins.lock_write();
        self.totals.lock().generation
    }

    fn applied(&self) -> Revision {
        self.totals.lock().applied
    }

    fn is_quick(&self) -> bool {
        self.kv.upgrade().is_none_or(|kv| kv.is_quick(0))
    }

    fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<StoredKey>> {
        let found = self.read(at, |view| view.get(key))?;
        Ok(found.map(|it| StoredKey { value: it.value, modified: it.head.modified, expiry: it.head.expiry.into() }))
    }

    fn page(&self, range: &KeyRange, reverse: bool, limit: usize, at: Option<Revision>) -> Result<ScanPage> {
        if at.is_none() && limit > 0 {
            return self.read(at, |view| newest_page(view, range.data(reverse), limit));
        }
        let mut pager =
            Pager::new(range.clone(), reverse, PageLimits { entries: limit, bytes: PAGE_BYTES, values: true });
        let more = self.read(at, |view| pager.advance(view, Budget { rows: usize::MAX, bytes: usize::MAX }))?;
        let entries = pager.take_entries().into_iter().map(|(key, stored)| (key, stored.value)).collect();
        Ok(ScanPage { entries, more: more.unwrap_or(true) })
    }

    fn key_count(&self, space: u32) -> Option<KeyCount> {
        let totals = self.totals.lock();
        let space = space as usize;
        (totals.is_counted && space < SPACES_MAX).then(|| totals.key_counts.get(space).copied().unwrap_or_default())
    }

    fn has_no_deletions_through(&self, revision: Revision) -> bool {
        let totals = self.totals.lock();
        revision <= totals.applied && revision < totals.first_deletion
    }

    fn log_time(&self) -> Duration {
        self.totals.lock().time.since(LogTime::ZERO)
    }

    fn probable_time(&self) -> Duration {
        let Totals { time, reading: (reading, read_at), .. } = *self.totals.lock();
        time.since(LogTime::ZERO) + whole_steps(reading.since(time) + read_at.elapsed(), self.time_resolution())
    }

    fn unix_start(&self) -> Option<(i64, i64)> {
        self.totals.lock().origin.map(|origin| (origin.earliest, origin.latest))
    }

    fn time_resolution(&self) -> Duration {
        if self.is_v0_1_4.load(Ordering::Acquire) { V0_1_4 } else { V0_1_3 }.time_resolution()
    }

    fn subscribe(&self) -> broadcast::Receiver<Arc<[Notice]>> {
        self.notices.get_or_init(|| broadcast::Sender::new(BATCHES_MAX)).subscribe()
    }
}

/// Reads a page at the latest state into one buffer.
///
/// Unlike a [`Pager`], this does not read ahead, because the next row may lie behind many deleted rows.
fn newest_page(view: View<'_>, rows: ScanRange, limit: usize) -> coracle_storage::Result<ScanPage> {
    let mut buffer = Vec::new();
    let mut lengths = SmallVec::<(usize, usize), 8>::new();
    let mut more = false;
    layout::visit(view.kv, rows, limit, |row, bytes| {
        let (key, (head, value)) = (layout::user_key(row), ValueHead::decode(row, bytes)?);
        if view.shows(key, head) {
            buffer.reserve(key.len() + value.len());
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(value);
            lengths.push((key.len(), value.len()));
        }
        more = lengths.len() == limit || buffer.len() >= PAGE_BYTES;
        Ok(!more)
    })?;
    let mut buffer = Bytes::from(buffer);
    let entries = lengths.into_iter().map(|(key, value)| (buffer.split_to(key), buffer.split_to(value))).collect();
    Ok(ScanPage { entries, more })
}

/// The machine's write side of a [`ProcedureFeed`].
pub(super) struct ProcedurePublisher {
    feed: Arc<ProcedureFeed>,
    /// Notices for entries that are not in the store yet.
    notices: Vec<Notice>,
}

impl ProcedurePublisher {
    pub(super) fn new(kv: &Arc<dyn KvStore>, pins: Arc<Pins>, users: UserFeed) -> ProcedurePublisher {
        let totals = Totals {
            generation: 0,
            applied: Revision(0),
            time: LogTime::ZERO,
            origin: None,
            expired_at: None,
            hidden: Clears::default(),
            reading: (LogTime::ZERO, Instant::now()),
            key_counts: Vec::new(),
            is_counted: false,
            first_deletion: Revision(0),
            rooms: [u64::MAX; 3],
        };
        let feed = ProcedureFeed {
            kv: Arc::downgrade(kv),
            pins,
            users,
            is_supported: AtomicBool::new(false),
            is_v0_1_3: AtomicBool::new(false),
            is_v0_1_4: AtomicBool::new(false),
            has_history: AtomicBool::new(false),
            has_default_events: AtomicBool::new(false),
            epoch: AtomicU64::new(0),
            totals: Mutex::new(totals),
            last_failure: Mutex::default(),
            notices: OnceLock::new(),
        };
        ProcedurePublisher { feed: Arc::new(feed), notices: Vec::new() }
    }

    /// Returns whether anyone has ever subscribed.
    pub(super) fn is_used(&self) -> bool {
        self.feed.notices.get().is_some()
    }

    pub(super) fn has_subscribers(&self) -> bool {
        self.feed.notices.get().is_some_and(|sender| sender.receiver_count() > 0)
    }

    pub(super) fn notify(&mut self, notice: impl FnOnce() -> Notice) {
        if self.has_subscribers() {
            self.notices.push(notice());
        }
    }

    /// Invalidates all reads until the state is published again.
    pub(super) fn hide(&self) {
        self.feed.epoch.fetch_or(1, Ordering::SeqCst);
    }
}

impl LevelMachine {
    /// Returns the reader for procedures on this replica.
    pub fn procedures(&self) -> Arc<ProcedureFeed> {
        self.procedures.feed.clone()
    }

    /// Publishes the time and key counts for the entries in the store. Either the caller holds the batch write lock or
    /// the state is hidden, so a reader that has seen a row from these entries also sees their totals.
    pub(super) fn publish_totals(&self) {
        let mut totals = self.procedures.feed.totals.lock();
        let outages = self.expiry.outages;
        let time = self.expiry.key_time();
        let counts = self.exact_key_counts();
        // A new leader's clock may resume from an earlier reading, so even an unchanged one is published again.
        if totals.time != time || self.expiry.current.is_some() {
            totals.reading = (self.expiry.current.map_or(time, |current| outages.key_time(current)), Instant::now());
        }
        // Log time never outruns wall time, so the last agreed start stays a lower bound while the clocks disagree.
        totals.origin = outages.origin().or(totals.origin.map(|last| WallTime { latest: i64::MAX, ..last }));
        (totals.time, totals.expired_at, totals.is_counted) = (time, self.expiry.expired_at(), counts.is_some());
        (totals.generation, totals.applied) = (totals.generation + 1, Revision(self.applied.0));
        totals.rooms = [Margin::None, Margin::Half, Margin::Full].map(|margin| self.size.room(margin));
        totals.first_deletion = Revision(self.past.deletions.none_before());
        totals.hidden.clone_from(&self.past.hidden.clears);
        counts.unwrap_or_default().clone_into(&mut totals.key_counts);
    }

    /// Publishes the replica's log clock reading, if it has one.
    pub(super) fn publish_current_time(&self) {
        if let Some(time) = self.expiry.current {
            self.procedures.feed.totals.lock().reading = (self.expiry.outages.key_time(time), Instant::now());
        }
    }

    /// Publishes the applied entries, which must be in the store.
    pub(super) fn publish_for_procedures(&mut self) {
        let ProcedurePublisher { feed, notices } = &mut self.procedures;
        let notices = mem::take(notices);
        if self.health.is_hidden() {
            return;
        }
        feed.is_v0_1_4.store(self.format >= V0_1_4, Ordering::Release);
        feed.has_history.store(self.past.history.is_enabled(), Ordering::Release);
        feed.has_default_events.store(self.format < V0_2_0, Ordering::Release);
        feed.is_v0_1_3.store(self.format >= V0_1_3, Ordering::Release);
        feed.is_supported.store(self.format >= V0_1_2, Ordering::Release);
        if feed.epoch().is_none() {
            feed.epoch.fetch_add(1, Ordering::SeqCst);
        }
        if let Some(sender) = feed.notices.get().filter(|_| !notices.is_empty()) {
            // The last subscriber may have left.
            let _ = sender.send(notices.into());
        }
    }
}
