//! The background thread that scrubs the database, shrinks its file and value log, and migrates it to page checksums.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use coracle_storage::{Result, StorageError, internal::simulator::limit};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{Shared, collect::Pass, deferral::QUIET_TIME, group::Group};
use crate::database::{
    Writer,
    reader::{Commit, Position},
};

/// Polling interval while there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval while a job is deferred.
const DEFERRED_INTERVAL: Duration = Duration::from_millis(100);
/// Row bytes that one scrub step reads.
const SCRUB_BYTES: u64 = 1 << 20;
/// Minimum cost charged per table in a scrub step. Opening a table reads several pages, however few rows it has.
const SCRUB_TABLE_BYTES: u64 = 32 << 10;
/// Pause between two steps, which limits the scrub to 8 MiB of rows per second.
const SCRUB_INTERVAL: Duration = Duration::from_millis(125);
/// Minimum pause before each scrub pass.
const SCRUB_PAUSE_MIN: Duration = Duration::from_secs(10);
/// The pause after a scrub pass or a failed job is this many times as long as that work took.
const PAUSE_FACTOR: u32 = 10;
/// Minimum pause after a failed rewrite or collection.
const RETRY_MIN: Duration = Duration::from_secs(5);
/// A file is shrunk only after it has been wasteful for this long. A queue that refills sooner keeps its space.
const SHRINK_DELAY: Duration = Duration::from_secs(2);
/// Files below this size are not shrunk automatically.
const SHRINK_BYTES_MIN: u64 = 16 << 20;
/// Free space that an explicit defragmentation tolerates, on top of 25 % of the data size.
const DEFRAGMENT_SLACK: u64 = 2 << 20;
/// Maximum number of value log passes per defragmentation. On a full disk, each pass makes room for a larger one.
const DEFRAGMENT_PASSES_MAX: usize = 32;
/// Files below this size are migrated without regard to the disk reserve.
const SMALL_BYTES: u64 = 16 << 20;

/// State that the maintenance thread shares with the engine.
#[derive(Default)]
pub(crate) struct Maintenance {
    pub(crate) wants_checksums: AtomicBool,
    /// Held during a rewrite, and while the value log is collected.
    job: Mutex<()>,
    /// Number of threads that wait for `job`.
    waiting_jobs: AtomicUsize,
    /// The last time that a write had to wait for the commit thread.
    last_stall: Mutex<Option<Instant>>,
    /// Total time that deferred jobs have paused.
    paused: Mutex<Duration>,
    is_closing: Arc<AtomicBool>,
    is_woken: Mutex<bool>,
    wake: Condvar,
}

impl Maintenance {
    /// Waits for the current rewrite or collection to finish, and excludes others until the guard is dropped.
    pub(crate) fn begin_job(&self) -> MutexGuard<'_, ()> {
        self.waiting_jobs.fetch_add(1, Ordering::Relaxed);
        let guard = self.job.lock();
        self.waiting_jobs.fetch_sub(1, Ordering::Relaxed);
        guard
    }

    pub(crate) fn note_stall(&self, now: Instant) {
        *self.last_stall.lock() = Some(now);
    }

    /// Returns whether a write has stalled recently, and no other job waits for the current one.
    pub(crate) fn should_yield(&self) -> bool {
        self.last_stall.lock().is_some_and(|stall| stall.elapsed() < QUIET_TIME)
            && self.waiting_jobs.load(Ordering::Relaxed) == 0
    }

    /// Pauses a deferred job briefly.
    pub(super) fn pause(&self) {
        let begun = Instant::now();
        self.sleep(DEFERRED_INTERVAL);
        *self.paused.lock() += begun.elapsed();
    }

    pub(crate) fn paused(&self) -> Duration {
        *self.paused.lock()
    }

    /// Reads a clock that excludes pauses, which must not lengthen a backoff or the time between scrubs.
    fn now(&self) -> Instant {
        Instant::now() - self.paused()
    }

    /// Requests the migration to page checksums.
    pub(crate) fn enable_checksums(&self) {
        if !self.wants_checksums.swap(true, Ordering::SeqCst) {
            self.wake();
        }
    }

    /// Stops the thread, and aborts any rewrite that is not about to complete.
    pub(crate) fn close(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
        self.wake();
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }

    fn wake(&self) {
        *self.is_woken.lock() = true;
        self.wake.notify_all();
    }

    fn sleep(&self, time: Duration) {
        let mut is_woken = self.is_woken.lock();
        self.wake.wait_while_for(&mut is_woken, |is_woken| !*is_woken, time);
        *is_woken = false;
    }
}

/// Delays a job after it has failed.
#[derive(Default)]
struct Backoff {
    not_before: Option<Instant>,
}

impl Backoff {
    /// Runs `job` unless it is backing off. Returns only the first error in a series of failures.
    fn run<T>(&mut self, maintenance: &Maintenance, job: impl FnOnce() -> Result<T>) -> Option<StorageError> {
        let begun = maintenance.now();
        if self.not_before.is_some_and(|time| begun < time) {
            return None;
        }
        let error = job().err();
        let now = maintenance.now();
        let next = error.as_ref().map(|_| now + RETRY_MIN.max((now - begun) * PAUSE_FACTOR));
        let has_failed = mem::replace(&mut self.not_before, next).is_some();
        error.filter(|_| !has_failed)
    }
}

/// Decides when to rewrite the file.
#[derive(Default)]
struct Rewrites {
    wasteful_since: Option<Instant>,
    backoff: Backoff,
}

impl Shared {
    /// Runs the maintenance thread, until the engine stops or closes.
    pub(crate) fn maintain(&self) {
        let mut rewrites = Rewrites::default();
        let mut collections = Backoff::default();
        let now = || self.maintenance.now();
        let mut position = Position::default();
        let mut pass_start = now() + SCRUB_PAUSE_MIN;
        let mut next_merge = Instant::now();
        while self.check().is_ok() {
            // A node that stops right after the format switch still migrates a small file.
            let is_closing = self.maintenance.is_closing();
            self.rewrite_if_due(&mut rewrites);
            if is_closing {
                return;
            }
            self.database.close_replaced();
            if Instant::now() >= next_merge && self.is_low_on_space().unwrap_or(false) {
                self.merge_deletes();
                next_merge = Instant::now() + IDLE_INTERVAL;
            }
            let error = collections.run(&self.maintenance, || self.collect(Pass::Automatic));
            if let Some(error) = error.filter(|_| self.check_open().is_ok()) {
                tracing::warn!(%error, "cannot shrink the value log yet; will keep trying");
            }
            // An error has stopped the engine.
            if now() >= pass_start && self.scrub(&mut position, SCRUB_BYTES).unwrap_or(false) {
                tracing::debug!(place = self.database.place(), "scrubbed the key-value data");
                pass_start = now() + SCRUB_PAUSE_MIN.max((now() - pass_start) * PAUSE_FACTOR);
            }
            self.maintenance.sleep(if now() >= pass_start { SCRUB_INTERVAL } else { IDLE_INTERVAL });
        }
    }

    fn rewrite_if_due(&self, rewrites: &mut Rewrites) {
        let begun = Instant::now();
        let is_wasteful = !self.maintenance.is_closing() && self.is_wasteful();
        rewrites.wasteful_since = is_wasteful.then(|| rewrites.wasteful_since.unwrap_or(begun));
        let is_shrink_due = rewrites.wasteful_since.is_some_and(|since| since.elapsed() >= SHRINK_DELAY);
        let is_migration_due =
            self.maintenance.wants_checksums.load(Ordering::SeqCst) && !self.database.has_checksums();
        if !(is_shrink_due || is_migration_due) {
            return;
        }
        let error = rewrites.backoff.run(&self.maintenance, || {
            rewrites.wasteful_since = None;
            // A shrink may use the reserve, because it frees space.
            if is_wasteful { self.rewrite() } else { self.migrate() }
        });
        if let Some(error) = error.filter(|_| self.check_open().is_ok()) {
            let goal = if is_migration_due { "add page checksums to" } else { "shrink" };
            tracing::warn!(%error, "cannot {goal} the key-value data yet; will keep trying");
        }
    }

    /// Adds page checksums. All nodes migrate at the same time, so this leaves the disk reserve free.
    fn migrate(&self) -> Result<()> {
        if self.file_bytes() < SMALL_BYTES {
            return self.rewrite();
        }
        self.rewrite_leaving(self.reserve_bytes()?)
    }

    /// Migrates or shrinks a nearly empty file now, so that a snapshot's rows are written once, in the current layout.
    pub(super) fn renew_if_small(&self) -> Result<()> {
        let is_outdated = self.maintenance.wants_checksums.load(Ordering::SeqCst) && !self.database.has_checksums();
        let is_small = self.database.writer().usage.live_bytes().is_some_and(|live| live < SMALL_BYTES);
        match (is_small && (is_outdated || self.is_wasteful())).then(|| self.rewrite()) {
            None | Some(Err(StorageError::Full { .. })) => Ok(()),
            Some(result) => result,
        }
    }

    /// Returns whether the file should be shrunk.
    pub(crate) fn is_wasteful(&self) -> bool {
        self.database.writer().usage.is_wasteful(self.file_bytes(), SHRINK_BYTES_MIN)
    }

    /// Verifies the next rows in the file, their values, and the pages that lead to them. Returns whether the pass is
    /// complete. An error stops the engine.
    pub(crate) fn scrub(&self, position: &mut Position, bytes_max: u64) -> Result<bool> {
        let commit = self.last_commit(&self.database.writer())?;
        let reader = self.read_file(|| commit.open(false))?;
        let mut bytes = 0;
        let mut value = Vec::new();
        while bytes < bytes_max {
            let Some(slice) = self.read_file(|| reader.next(position, bytes_max - bytes, |_| true))? else {
                *position = Position::default();
                return self.read_file(|| reader.groups().map(|_| true));
            };
            for (key, row) in &slice.rows {
                let row = row.as_deref().unwrap_or_default();
                self.database.verify_row(&slice.table, key, row, &mut value).map_err(|error| self.fail(error))?;
            }
            bytes += slice.bytes.max(SCRUB_TABLE_BYTES);
        }
        Ok(false)
    }

    /// Merges all groups' changes, collects the value log, and rewrites the file unless it is already compact.
    pub(crate) fn defragment(&self) -> Result<()> {
        let dirty = self.dirty_groups();
        // Request all merges first, so that small groups share a commit.
        dirty.iter().for_each(|group| self.request_merge(group, &mut group.lock()));
        dirty.iter().try_for_each(|group| self.merge_all(group))?;
        self.check_open()?;
        let pass = Pass::Requested(self.database.values.segments().iter().map(|it| it.number).max().unwrap_or(0));
        let last_pass = (0..DEFRAGMENT_PASSES_MAX).map(|_| self.collect(pass)).find(|ran| !matches!(ran, Ok(true)));
        // There may be space for a rewrite even if there was none for the values.
        self.check_open()?;
        let live = self.database.writer().usage.live_bytes();
        if live.is_none_or(|live| self.file_bytes() > live.saturating_add(live / 4 + limit(DEFRAGMENT_SLACK, 0))) {
            self.rewrite()?;
        }
        last_pass.transpose().map(drop)
    }

    /// Waits until the changes that a group has written so far are merged into its rows.
    pub(crate) fn merge_all(&self, group: &Arc<Group>) -> Result<()> {
        let mut layers = group.lock();
        let target = layers.written;
        self.request_merge(group, &mut layers);
        while !layers.is_replacing
            && (layers.is_unfrozen(target) || layers.frozen.front().is_some_and(|(_, batch)| *batch <= target))
        {
            self.check_open()?;
            self.check_space()?;
            // An earlier merge may have consumed the request, or there may have been no room to freeze the changes.
            if layers.is_unfrozen(target) {
                self.request_merge(group, &mut layers);
            } else if layers.merge.is_none() {
                layers.is_merge_due = true;
                self.queue_commit(group);
            }
            layers = group.wait(layers);
        }
        self.check_open()
    }

    /// Returns an error if the engine has stopped or is closing.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.check()?;
        if self.maintenance.is_closing() { Err(StorageError::Stopped("it was closed".into())) } else { Ok(()) }
    }

    /// Returns the last commit, to be read directly from the file. An error stops the engine.
    pub(crate) fn last_commit(&self, writer: &Writer) -> Result<Commit> {
        self.database.last_commit(writer, self.maintenance.is_closing.clone()).inspect_err(|error| self.stop(error))
    }

    /// Reads from a [`Commit`]. An error stops the engine, unless closing the engine has caused it.
    pub(crate) fn read_file<T>(&self, call: impl FnOnce() -> std::result::Result<T, redb::Error>) -> Result<T> {
        self.database.read("verify the data", call).inspect_err(|error| {
            if error.is_damage() || !self.maintenance.is_closing() {
                self.stop(error);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_do_not_lengthen_a_backoff() {
        let maintenance = Maintenance::default();
        let mut backoff = Backoff::default();
        let begun = Instant::now();
        backoff.run(&maintenance, || {
            while maintenance.paused() * PAUSE_FACTOR < 2 * RETRY_MIN {
                maintenance.pause();
            }
            Err::<(), _>(StorageError::Invalid("a test".into()))
        });
        let worked = begun.elapsed() - maintenance.paused();
        assert!(backoff.not_before.unwrap() - maintenance.now() <= RETRY_MIN.max(worked * PAUSE_FACTOR));
    }
}
