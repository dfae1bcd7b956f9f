//! Watches on a [`LevelMachine`](crate::LevelMachine): the buffer of recent changes, and the streams that read
//! it.
//!
//! The machine publishes each entry's effects after writing them. All watchers on a node share one buffer, each with
//! its own cursor.

mod index;
mod recent;
mod stream;
mod ticker;

use std::{
    fmt,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
};

use bytes::Bytes;
use coracle_core::{EntryBatch, LogTime};
use coracle_kv::{
    Change, ChangeStream, Error, KeyRange, Revision, WatchSpec,
    collection::{RESERVED, SPACES},
    ended_watch,
};
use parking_lot::{Mutex, MutexGuard};

use self::{
    index::{Place, WatcherIndex},
    recent::{Block, Effect, Effects, Recent},
    stream::{Registration, Watch},
    ticker::Ticker,
};
use super::{hidden::Clear, history::Tail};

/// The changes applied by a [`LevelMachine`](crate::LevelMachine). Any thread can watch them while the machine
/// runs on another.
///
/// Its buffer holds up to 16 MiB or 10 minutes of changes, in log time. It is reset when the machine is opened or
/// installs a snapshot.
#[derive(Clone)]
pub struct ChangeFeed {
    state: Arc<Mutex<State>>,
    ticker: Arc<Ticker>,
    /// Number of open watches that tell a client about expired keys.
    expiry_watches: Arc<AtomicUsize>,
}

struct State {
    recent: Recent,
    watchers: WatcherIndex,
    /// Number of watchers ever added.
    watchers_added: u64,
    /// The buffer is complete up to this revision.
    newest: u64,
    condition: Condition,
    /// In revision order.
    gaps: Vec<Gap>,
}

/// A revision whose changes the buffer lacks for some ranges, because it has hidden them. Their watchers wait before
/// it, and then have to read it from the history.
struct Gap {
    clear: Clear,
    /// The revision since which waiting is pointless, because the history has all the changes or never will.
    settled_at: Option<u64>,
}

/// Returns the first gap in a range after `revision`.
fn next_gap<'a>(gaps: &'a [Gap], range: &KeyRange, revision: u64) -> Option<&'a Gap> {
    gaps.iter().find(|gap| gap.clear.revision > revision && gap.clear.overlaps(range))
}

/// The machine's status, as seen by watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// The cluster is at format 1, which has no watches.
    Unsupported,
    Running,
    /// The state was damaged, and is being rebuilt.
    Rebuilding,
    Closed,
}

/// Returns the error that sends a watch to another node during a rebuild.
fn rebuilding() -> Error {
    Error::Unavailable("the node is rebuilding its data".to_owned())
}

impl ChangeFeed {
    /// Watches a key range, as described for [`Kv::watch`](coracle_kv::Kv::watch).
    ///
    /// While only other keys change, the stream sends a progress notification every few seconds. This requires a tokio
    /// runtime with timers enabled.
    pub fn watch(&self, spec: WatchSpec) -> ChangeStream {
        self.open(spec, None, false)
    }

    /// Like [`ChangeFeed::watch`], for a node that may lose its leader.
    ///
    /// A node without a leader receives no changes, so the stream fails with [`Error::Unavailable`] once `has_leader`
    /// has returned `false` for a few seconds. The client can then resume on another node.
    pub fn watch_with_leader(&self, spec: WatchSpec, has_leader: impl Fn() -> bool + Send + 'static) -> ChangeStream {
        self.open(spec, Some(Box::new(has_leader)), false)
    }

    /// Like [`ChangeFeed::watch`], but omits the keys of a large range delete instead of waiting for them. An item
    /// follows once they are reclaimed.
    pub fn watch_without_large_deletes(&self, spec: WatchSpec) -> ChangeStream {
        self.open(spec, None, true)
    }

    /// Returns the number of open watches.
    pub fn watch_count(&self) -> usize {
        self.state.lock().watchers.len()
    }

    /// Returns whether an open watch would tell a client about an expired key.
    pub(crate) fn reports_expiry(&self) -> bool {
        self.expiry_watches.load(Ordering::Relaxed) > 0
    }

    fn open(
        &self,
        spec: WatchSpec,
        has_leader: Option<Box<dyn Fn() -> bool + Send>>,
        skips_gaps: bool,
    ) -> ChangeStream {
        let WatchSpec { range, after, values } = spec;
        let mut state = self.state.lock();
        let position = after.map_or(state.newest, |after| after.0);
        let error = match state.condition {
            Condition::Closed => Some(Error::Closed),
            Condition::Unsupported => Some(crate::command::unsupported()),
            Condition::Rebuilding => Some(rebuilding()),
            Condition::Running => state.check_start(&range, position).err(),
        };
        if let Some(error) = error {
            return ended_watch(error);
        }
        let place = Place::from(&range);
        let newest = state.newest;
        let wakeups = state.watchers.add(&place, newest);
        state.watchers_added += 1;
        // The Redis port always watches some internal rows, and each blocked command waits for a write to its key.
        let reports_expiry = !(is_internal(&range) || skips_gaps && range.single_key().is_some());
        self.expiry_watches.fetch_add(reports_expiry.into(), Ordering::Relaxed);
        let registration = Registration { place, number: state.watchers_added, wakeups, reports_expiry };
        drop(state);
        Box::pin(Watch::new(self.clone(), registration, range, values, position, has_leader, skips_gaps))
    }
}

/// Returns whether a range lies within the Redis port's internal rows, and not in one of its databases.
fn is_internal(range: &KeyRange) -> bool {
    [&range.from, &range.to].into_iter().all(|bound| match bound {
        Bound::Included(key) | Bound::Excluded(key) => key.starts_with(RESERVED) && !key.starts_with(SPACES),
        Bound::Unbounded => false,
    })
}

impl fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeFeed").field("newest", &self.state.lock().newest).finish_non_exhaustive()
    }
}

impl State {
    /// Checks that the buffer has all changes after `revision`, or that the watcher has to wait before the next one.
    fn check_start(&self, range: &KeyRange, revision: u64) -> coracle_kv::Result<()> {
        let oldest = self.recent.start();
        let is_waiting = |gap: &Gap| gap.clear.revision - 1 == revision && gap.settled_at.is_none();
        if revision >= oldest || next_gap(&self.gaps, range, revision).is_some_and(is_waiting) {
            return Ok(());
        }
        Err(Error::Compacted { after: Revision(revision), oldest: Revision(oldest) })
    }

    /// Returns the revision after which the buffer has all changes to all keys.
    fn complete_after(&self) -> u64 {
        self.gaps.last().map_or(0, |gap| gap.clear.revision).max(self.recent.start())
    }

    /// Adds and settles gaps, and moves the affected watchers' wakers to `woken`.
    fn update_gaps(&mut self, added: Vec<Clear>, unsettled: &[Clear], woken: &mut Vec<Waker>) {
        let State { gaps, watchers, recent, newest, .. } = self;
        // After a restart or a snapshot installation, the unsettled clears are new too.
        for clear in added.iter().chain(unsettled) {
            if let Err(at) = gaps.binary_search_by_key(&clear.revision, |gap| gap.clear.revision) {
                watchers.gap_changed(clear, woken);
                gaps.insert(at, Gap { clear: clear.clone(), settled_at: None });
            }
        }
        for gap in gaps.iter_mut().filter(|gap| gap.settled_at.is_none()) {
            if !unsettled.iter().any(|clear| clear.revision == gap.clear.revision) {
                watchers.gap_changed(&gap.clear, woken);
                gap.settled_at = Some(*newest);
            }
        }
        gaps.retain(|gap| gap.settled_at.is_none_or(|settled| settled >= recent.start()));
    }
}

/// The machine's write side of a [`ChangeFeed`]. Dropping it ends all watches.
pub(crate) struct ChangeRecorder {
    feed: ChangeFeed,
    is_on: bool,
    effects: Effects,
    /// Blocks that are not published yet.
    blocks: Vec<Block>,
    /// Gaps that are not published yet.
    gaps: Vec<Clear>,
    /// Scratch space for evicted blocks.
    removed: Vec<Block>,
    /// Scratch space for the affected watchers' wakers.
    woken: Vec<Waker>,
}

impl ChangeRecorder {
    /// Returns a recorder that begins after `revision`, and records nothing until [`start`](ChangeRecorder::start).
    pub(crate) fn new(revision: u64) -> ChangeRecorder {
        let mut recent = Recent::default();
        recent.restart(revision);
        let watchers = WatcherIndex::default();
        let condition = Condition::Unsupported;
        let state = State { recent, watchers, watchers_added: 0, newest: revision, condition, gaps: Vec::new() };
        let feed =
            ChangeFeed { state: Arc::new(Mutex::new(state)), ticker: Arc::default(), expiry_watches: Arc::default() };
        let blocks = Vec::new();
        let removed = Vec::new();
        let woken = Vec::new();
        ChangeRecorder { feed, is_on: false, effects: Effects::default(), blocks, gaps: Vec::new(), removed, woken }
    }

    pub(crate) fn feed(&self) -> ChangeFeed {
        self.feed.clone()
    }

    /// Returns the revision after which the feed has all changes.
    pub(crate) fn oldest(&self) -> u64 {
        self.feed.state.lock().complete_after()
    }

    /// Returns the most recently changed keys, up to about `bytes_max` in total, or `None` if the feed has never had a
    /// watcher.
    pub(crate) fn last_keys(&self, bytes_max: usize) -> Option<Tail> {
        let state = Some(self.feed.state.lock()).filter(|state| self.is_on && state.watchers_added > 0)?;
        let mut after = state.complete_after();
        let mut keys = Vec::new();
        let mut bytes = 0;
        for block in state.recent.newest_first() {
            block.for_each_key(|revision, key| {
                bytes += 16 + key.len();
                keys.extend((bytes <= bytes_max).then(|| (revision, Bytes::copy_from_slice(key))));
            });
            if bytes > bytes_max {
                after = after.max(block.last());
                break;
            }
        }
        Some(Tail { after, last: state.newest, keys })
    }

    /// Returns whether changes are recorded. This differs between replicas, so an entry's effect must not depend on it.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Starts recording after `revision`. Watches that need earlier changes fail.
    pub(crate) fn start(&mut self, revision: u64) {
        let mut state = self.feed.state.lock();
        if state.condition == Condition::Rebuilding {
            return;
        }
        self.is_on = true;
        self.blocks.clear();
        self.gaps.clear();
        state.condition = Condition::Running;
        state.newest = revision;
        state.recent.restart(revision);
        restart_watchers(state);
    }

    /// Ends all watches and stops recording, because the state is about to go back in time.
    pub(crate) fn pause(&mut self) {
        (self.is_on, self.effects) = (false, Effects::default());
        self.blocks.clear();
        self.gaps.clear();
        let mut state = self.feed.state.lock();
        state.condition = Condition::Rebuilding;
        restart_watchers(state);
    }

    /// Resumes at `revision`, which is `None` in a format without watches. The buffer can be kept only if it ends at
    /// that revision.
    pub(crate) fn resume(&mut self, revision: Option<u64>, keeps_buffer: bool) {
        let mut state = self.feed.state.lock();
        state.condition = if revision.is_some() { Condition::Running } else { Condition::Unsupported };
        self.is_on = revision.is_some();
        if let Some(revision) = revision.filter(|revision| !keeps_buffer || *revision != state.newest) {
            state.newest = revision;
            state.recent.restart(revision);
            restart_watchers(state);
        }
    }

    /// Records that the current entry is a put with this result.
    pub(crate) fn put(&mut self, created: Revision, version: u64) {
        self.effects.set(Effect::Put { created, version });
    }

    /// Records the current entry's changes.
    pub(crate) fn list(&mut self, changes: Vec<Change>) {
        self.effects.set(Effect::List(changes.into()));
    }

    /// Records that the current entry has deleted ranges whose keys it cannot list.
    pub(crate) fn skip(&mut self, clear: Clear) {
        self.gaps.extend(self.is_on.then_some(clear));
    }

    /// Finishes an entry. `following` is the number of entries left in its run.
    pub(crate) fn end_entry(&mut self, following: usize) {
        if self.is_on {
            self.effects.end_entry(following);
        }
    }

    /// Finishes a run at log time `time`.
    pub(crate) fn end_run(&mut self, run: &EntryBatch, time: LogTime) {
        if self.is_on {
            self.blocks.extend(self.effects.end_run(run, time));
        }
    }

    /// Publishes the changes up to `revision`, which are in the store now. The history is still recording the changes
    /// from the `unsettled` clears.
    pub(crate) fn publish(&mut self, revision: u64, unsettled: &[Clear]) {
        if !self.is_on {
            return;
        }
        let mut state = self.feed.state.lock();
        let State { recent, watchers, newest, .. } = &mut *state;
        if !watchers.is_empty() {
            watchers.blocks_changed(&self.blocks, &mut self.woken);
        }
        for block in self.blocks.drain(..) {
            recent.push(block, &mut self.removed);
        }
        *newest = revision;
        state.update_gaps(std::mem::take(&mut self.gaps), unsettled, &mut self.woken);
        drop(state);
        self.removed.clear();
        self.woken.drain(..).for_each(Waker::wake);
    }
}

/// Restarts all watchers at the newest revision, and wakes them after releasing the lock.
fn restart_watchers(mut state: MutexGuard<'_, State>) {
    let newest = state.newest;
    let woken = state.watchers.restart(newest);
    drop(state);
    woken.into_iter().for_each(Waker::wake);
}

impl Drop for ChangeRecorder {
    fn drop(&mut self) {
        let mut state = self.feed.state.lock();
        state.condition = Condition::Closed;
        restart_watchers(state);
    }
}

#[cfg(test)]
mod tests;
