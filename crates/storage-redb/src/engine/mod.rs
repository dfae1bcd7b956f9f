//! The database of all groups, and the thread that commits to it.
//!
//! | Thread | Work |
//! |---|---|
//! | The caller | Reads, buffers writes, installs snapshots, and runs an explicit defragmentation |
//! | `coracle-commit` | Commits and merges buffers, and warms the page cache |
//! | `coracle-scrub` | Scrubs, collects the value log, and copies the file |
//!
//! `Group::layers` protects one group's buffers. Reads release it before disk I/O on rows or values, but `update` and
//! `stage` do not. The `dirty`, `readers` and `queue` locks are taken after a group's lock, never before.
//! `Database::writer` admits one redb transaction or copy step at a time; reads never take it, and `turnstile` prevents
//! starvation. `Maintenance::job` admits one copy or garbage collection, and is taken before `Database::writer`.

pub(crate) mod aside;
pub(crate) mod collect;
pub(crate) mod commit;
pub(crate) mod deferral;
mod delete;
pub(crate) mod group;
mod incoming;
pub(crate) mod kv;
mod maintenance;
pub(crate) mod rewrite;
mod room;
mod scan;
mod warm;

use std::{
    collections::{HashMap, HashSet, VecDeque},
    mem,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use coracle_core::GroupId;
use coracle_storage::{Result, StorageError, files::Directory};
use parking_lot::{Condvar, Mutex};

use self::{
    commit::{Pacing, TICK},
    group::{Group, Layers},
    maintenance::Maintenance,
};
use crate::{
    RedbOptions,
    database::{Database, Mode, Part, journal, transaction::Transaction},
    file::{
        device::Space,
        disk::{FileSystem, with_suffix},
    },
    internal::probes,
    value_log,
};

/// Minimum buffer size per group.
const BUFFER_BYTES_MIN: usize = 64 * 1024;

/// The database with its commit and maintenance threads. Dropping it joins the threads.
pub(crate) struct Engine {
    pub(crate) shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// State that the groups share with the commit thread.
pub(crate) struct Shared {
    pub(crate) database: Database,
    pub(crate) path: PathBuf,
    options: RedbOptions,
    pub(crate) pacing: Pacing,
    /// Whether buffers may go to the journal, and large values to the value log. Older versions support neither, so
    /// this is set only for a file that they refuse to open.
    pub(crate) has_journal: AtomicBool,
    pub(crate) space: Arc<Space>,
    /// The disk space that the node keeps free.
    reserve: AtomicU64,
    pub(crate) maintenance: Maintenance,
    groups: Mutex<HashMap<GroupId, Arc<Group>>>,
    /// Serializes the opening of groups.
    opening: Mutex<()>,
    /// Groups that opened their table since the last commit. Locked after a group, never before.
    readers: Mutex<Vec<Arc<Group>>>,
    /// Groups that may have unmerged changes. They share the write buffer. Locked after a group, never before.
    dirty: Mutex<VecDeque<Arc<Group>>>,
    /// Set when the number of dirty groups has doubled, so that some may exceed their buffer share.
    is_crowded: AtomicBool,
    /// Maximum size of one group's buffer.
    buffer_bytes: AtomicUsize,
    queue: Mutex<Queue>,
    /// Notified when there is something to commit, and when the engine is being dropped.
    wake: Condvar,
    /// The first error. Once it is set, the engine rejects all calls.
    stopped: OnceLock<StorageError>,
    /// Held while the database file is renamed. A stopped engine must not start a rename.
    pub(crate) renaming: Mutex<()>,
}

#[derive(Default)]
struct Queue {
    /// Groups with frozen buffers.
    groups: Vec<Arc<Group>>,
    is_closing: bool,
}

impl Engine {
    pub(crate) fn open(dir: &Directory, path: &Path, options: RedbOptions, mode: Mode) -> Result<Engine> {
        crate::file::rename::recover(dir, path)?;
        let damaged = damaged_path(path);
        if !dir.exists(path)? {
            if dir.exists(&damaged)? {
                return Err(StorageError::damaged(damaged.display().to_string(), "damage was found earlier"));
            }
            aside::keep_orphaned_values(dir, path)?;
        }
        let database = Database::open(Arc::new(FileSystem(dir.clone())), path, options.cache_bytes, mode)?;
        let mut engine = Engine::with_database(database, path.to_owned(), (options, Pacing::default()))?;
        if mode == Mode::Temporary {
            engine.shared.space.close();
        }
        if mode != Mode::Inspect {
            engine.spawn("coracle-scrub", Shared::maintain)?;
        }
        Ok(engine)
    }

    /// Starts an engine without maintenance.
    pub(crate) fn with_database(
        database: Database,
        path: PathBuf,
        (options, pacing): (RedbOptions, Pacing),
    ) -> Result<Engine> {
        let shared = Arc::new(Shared {
            has_journal: AtomicBool::new(database.has_checksums()),
            space: database.space.clone(),
            reserve: room::DEFAULT_RESERVE.into(),
            maintenance: Maintenance::default(),
            database,
            path,
            pacing,
            groups: Mutex::default(),
            opening: Mutex::default(),
            readers: Mutex::default(),
            dirty: Mutex::default(),
            is_crowded: AtomicBool::new(false),
            buffer_bytes: AtomicUsize::new(options.buffer_bytes.max(BUFFER_BYTES_MIN)),
            options,
            queue: Mutex::default(),
            wake: Condvar::new(),
            stopped: OnceLock::new(),
            renaming: Mutex::default(),
        });
        shared.space.enable_waiting();
        let mut engine = Engine { shared, threads: Vec::new() };
        engine.spawn("coracle-commit", Shared::run)?;
        Ok(engine)
    }

    fn spawn(&mut self, name: &str, run: fn(&Shared)) -> Result<()> {
        let shared = self.shared.clone();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || run(&shared));
        self.threads.push(thread.map_err(|error| StorageError::io("start a thread", error))?);
        Ok(())
    }

    /// Opens a group's data, and reloads its journal.
    pub(crate) fn group(&self, id: GroupId) -> Result<Arc<Group>> {
        self.shared.check()?;
        let _one = self.shared.opening.lock();
        if let Some(found) = self.shared.open_group(id) {
            return Ok(found);
        }
        let database = &self.shared.database;
        let view = database.view()?;
        let (applied, table, incoming) = self.shared.read("open a group", || {
            Ok((view.applied(id)?, view.table(id, Part::Rows)?, view.table(id, Part::Incoming)?))
        })?;
        let journal = self.shared.read("open a group", || view.table(id, Part::Journal))?;
        let journal = journal.map(|journal| journal::load(database, &journal, applied.unwrap_or_default()));
        let journal = journal.transpose().inspect_err(|error| self.shared.stop(error))?;
        if incoming.map(|table| self.shared.label(&table)).transpose()? == Some(None) {
            // A crash interrupted a snapshot's transfer or installation.
            probes::INCOMPLETE_SNAPSHOT_DELETED.reach();
            drop(view);
            self.shared
                .transact("delete an incomplete snapshot", |transaction| transaction.clear(id, Part::Incoming))?;
        }
        let group = Arc::new(Group::new(id, table.is_some(), applied.unwrap_or_default()));
        if let Some((mut changes, chunks)) = journal.filter(|(_, chunks)| !chunks.is_empty()) {
            probes::JOURNAL_REPLAYED.reach();
            changes.segments = database.values.segments();
            let mut layers = group.lock();
            layers.frozen.push_back((Arc::new(changes), 0));
            (layers.journaled, layers.journal) = (1, chunks);
            self.shared.mark_dirty(&group, &mut layers);
        }
        self.shared.groups.lock().insert(id, group.clone());
        // For a small database, the first step reads everything.
        self.shared.continue_warming(&group)?;
        Ok(group)
    }
}

impl Drop for Engine {
    /// Commits the frozen buffers. The remaining changes are still in the Raft log.
    fn drop(&mut self) {
        self.shared.close();
        self.shared.queue.lock().is_closing = true;
        self.shared.wake.notify_all();
        for thread in self.threads.drain(..) {
            // The panic was already reported when it occurred.
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// Queues a group with frozen buffers for the commit thread.
    pub(crate) fn queue_commit(&self, group: &Arc<Group>) {
        let mut queue = self.queue.lock();
        if !group.is_queued.swap(true, Ordering::Relaxed) {
            queue.groups.push(group.clone());
        }
        self.wake.notify_all();
    }

    fn run(&self) {
        let mut next_tick = Instant::now() + TICK;
        while let Some((groups, is_closing)) = self.next(next_tick) {
            if Instant::now() >= next_tick {
                self.dirty_groups().iter().for_each(|group| self.tick(group));
                self.prune_dirty();
                next_tick = Instant::now() + TICK;
            }
            if self.is_crowded.swap(false, Ordering::Relaxed) {
                self.dirty_groups().iter().for_each(|group| self.enforce_share(group));
            }
            // The journal keeps an unfinished merge for the next start.
            let merge = |group| {
                if is_closing { Ok(()) } else { self.continue_merge(group).and_then(|()| self.continue_warming(group)) }
            };
            if self.check().is_ok()
                && let Err(error) = self.commit(&groups).and_then(|()| groups.iter().try_for_each(merge))
            {
                self.stop(&error);
            }
        }
    }

    /// Waits until `deadline` for groups to commit. Returns them and whether the engine is being dropped, or `None` if
    /// it is being dropped and no work is left.
    fn next(&self, deadline: Instant) -> Option<(Vec<Arc<Group>>, bool)> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let is_idle = |queue: &mut Queue| queue.groups.is_empty() && !queue.is_closing;
        let mut queue = self.queue.lock();
        self.wake.wait_while_for(&mut queue, is_idle, timeout);
        queue.groups.iter().for_each(|group| group.is_queued.store(false, Ordering::Relaxed));
        (!queue.groups.is_empty() || !queue.is_closing).then(|| (mem::take(&mut queue.groups), queue.is_closing))
    }

    /// Returns the open groups.
    pub(crate) fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.lock().values().cloned().collect()
    }

    /// Returns a group, if it is open.
    pub(crate) fn open_group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.groups.lock().get(&id).cloned()
    }

    /// Forgets a group whose data was deleted.
    pub(crate) fn forget_group(&self, id: GroupId) {
        self.groups.lock().remove(&id);
    }

    /// Adds a group to the dirty list before it changes. Idle groups cost the commit thread nothing.
    pub(crate) fn mark_dirty(&self, group: &Arc<Group>, layers: &mut Layers) {
        if !mem::replace(&mut layers.is_dirty, true) {
            let mut dirty = self.dirty.lock();
            dirty.push_back(group.clone());
            self.share_buffer(dirty.len());
            if dirty.len() > 1 && dirty.len().is_power_of_two() {
                self.is_crowded.store(true, Ordering::Relaxed);
                self.queue_commit(group);
            }
        }
    }

    /// Removes fully merged groups from the dirty list.
    fn prune_dirty(&self) {
        let mut clean = HashSet::new();
        for group in self.dirty_groups() {
            let mut layers = group.lock();
            if !layers.has_unmerged() && !layers.is_staging {
                layers.is_dirty = false;
                clean.insert(Arc::as_ptr(&group));
            }
        }
        // A group that was written meanwhile is listed twice, so only its first entry is removed.
        let mut dirty = self.dirty.lock();
        dirty.retain(|group| !clean.remove(&Arc::as_ptr(group)));
        self.share_buffer(dirty.len());
    }

    fn share_buffer(&self, groups: usize) {
        let bytes = (self.options.buffer_bytes / groups.max(1)).max(BUFFER_BYTES_MIN);
        self.buffer_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the groups that may have unmerged changes.
    pub(crate) fn dirty_groups(&self) -> Vec<Arc<Group>> {
        self.dirty.lock().iter().cloned().collect()
    }

    /// Returns the next `count` dirty groups in round-robin order, or none if there are fewer.
    pub(crate) fn next_dirty_groups(&self, count: usize) -> Vec<Arc<Group>> {
        let mut dirty = self.dirty.lock();
        if dirty.len() < count {
            return Vec::new();
        }
        dirty.rotate_left(count);
        dirty.iter().rev().take(count).cloned().collect()
    }

    /// Opens a group's committed rows if necessary. After an error, the caller must release the group lock and then
    /// stop the engine.
    pub(crate) fn open_table(&self, group: &Arc<Group>, layers: &mut Layers) -> Result<()> {
        if !layers.is_table_open {
            // List the group first, so that any commit after the view closes the table again.
            self.readers.lock().push(group.clone());
            let view = self.database.view()?;
            layers.table = self.database.read("read the data", || view.table(group.id, Part::Rows))?.map(Arc::new);
            layers.is_table_open = true;
        }
        Ok(())
    }

    /// Returns whether buffers may go to the journal.
    pub(crate) fn has_journal(&self) -> bool {
        self.has_journal.load(Ordering::Relaxed)
    }

    /// Returns whether large values should go to the value log now. The disk reserve counts the database's free pages
    /// as available, so values must fill those before they use up the disk.
    pub(crate) fn prefers_value_log(&self) -> bool {
        let is_ample = |available| available >= self.database.reusable_bytes();
        self.has_journal() && self.database.disk.available_bytes(&self.path).map_or(true, is_ample)
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.space.len()
    }

    /// Commits changes. An error stops the engine.
    pub(crate) fn transact(
        &self,
        operation: &str,
        change: impl FnOnce(&Transaction<'_>) -> std::result::Result<(), redb::Error>,
    ) -> Result<()> {
        self.check()?;
        self.database.transact(operation, change).map_err(|error| self.fail(error))
    }

    /// Closes the tables that groups opened before the last commit, so that redb can reuse older pages.
    pub(crate) fn close_tables(&self) {
        let readers = mem::take(&mut *self.readers.lock());
        readers.iter().for_each(|group| group.lock().close_table());
        self.database.values.close_deleted();
    }

    /// Runs a redb read. An error stops the engine. The caller must not hold a group lock.
    pub(crate) fn read<T>(
        &self,
        operation: &str,
        call: impl FnOnce() -> std::result::Result<T, redb::Error>,
    ) -> Result<T> {
        self.database.read(operation, call).map_err(|error| self.fail(error))
    }

    /// Stops the engine, and returns the error to report. Damage that another thread found takes precedence, because it
    /// makes calls in progress fail with I/O errors.
    pub(crate) fn fail(&self, error: StorageError) -> StorageError {
        self.stop(&error);
        self.check().err().filter(StorageError::is_damage).unwrap_or(error)
    }

    /// Returns whether a group other than `id` is open, or has data in the file.
    pub(crate) fn has_other_groups(&self, id: GroupId) -> Result<bool> {
        let view = self.database.view().map_err(|error| self.fail(error))?;
        let is_stored = self.read("list the groups", || view.has_other_groups(id))?;
        Ok(is_stored || self.groups().iter().any(|group| group.id != id))
    }

    /// Returns an error if the engine has stopped.
    pub(crate) fn check(&self) -> Result<()> {
        self.stopped.get().map_or(Ok(()), |error| Err(later_error(error)))
    }

    /// Stops the engine after an error. A damaged database is also renamed, so that the next start does not use it.
    pub(crate) fn stop(&self, error: &StorageError) {
        let renaming = self.renaming.lock();
        if self.stopped.set(later_error(error)).is_ok() {
            tracing::error!(place = %self.database.place(), %error, "key-value store stopped");
            if error.is_damage() {
                self.database.detach();
                self.database.values.detach();
                if let Err(error) =
                    value_log::rename_database(&*self.database.disk, &self.path, &damaged_path(&self.path))
                {
                    tracing::warn!(%error, "failed to rename the damaged key-value data");
                }
            }
        }
        drop(renaming);
        self.notify_groups();
    }

    /// Moves the database aside to make room for a new one, and stops the engine. Does nothing if it was already moved.
    pub(crate) fn set_aside(&self, dir: &Directory, reason: &str) -> Result<()> {
        let renaming = self.renaming.lock();
        match self.check() {
            Ok(()) => {
                self.database.values.detach_after(|| aside::keep_diverged(dir, &self.path, reason))?;
                let what = format!("the database was set aside: {reason}");
                self.stopped.get_or_init(|| StorageError::damaged(self.database.place(), what));
            }
            Err(error) if error.is_damage() => aside::keep_damaged_database(dir, &self.path, reason)?,
            Err(error) => return Err(error),
        }
        drop(renaming);
        self.close();
        self.notify_groups();
        // A rewrite deletes its copy when it ends, and the next engine uses the same name.
        drop(self.maintenance.begin_job());
        Ok(())
    }

    fn notify_groups(&self) {
        self.groups().iter().for_each(|group| group.notify());
    }

    /// Returns the maximum size of one group's buffer.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes.load(Ordering::Relaxed)
    }

    /// Returns [`StorageError::Full`] while a commit waits for space.
    pub(crate) fn check_space(&self) -> Result<()> {
        let Some(needed) = self.space.missing() else { return Ok(()) };
        // The threads that normally do this are waiting for the commit.
        self.database.values.close_deleted();
        Err(self.full(needed))
    }

    pub(crate) fn full(&self, needed: u64) -> StorageError {
        StorageError::Full { place: self.database.place().to_owned(), needed }
    }

    /// Stops maintenance, and stops waiting for space. A commit that is blocked on a full disk fails.
    pub(crate) fn close(&self) {
        self.maintenance.close();
        self.space.close();
    }

    /// Returns whether the whole database fits into the page cache, so that reads do not wait for the device. The value
    /// log counts too, although the operating system caches it.
    pub(crate) fn is_cached(&self) -> bool {
        self.space.len() + self.database.values.bytes() <= self.options.cache_bytes as u64
    }
}

/// Returns the error for calls after `error` has stopped the engine. Damage stays recognizable.
fn later_error(error: &StorageError) -> StorageError {
    match error {
        StorageError::Damaged { place, what } => StorageError::damaged(place, what),
        StorageError::Stopped(why) => StorageError::Stopped(why.clone()),
        other => StorageError::Stopped(other.to_string()),
    }
}

/// Returns the path that the database at `path` is renamed to when damage is found.
pub(crate) fn damaged_path(path: &Path) -> PathBuf {
    with_suffix(path, ".damaged")
}
