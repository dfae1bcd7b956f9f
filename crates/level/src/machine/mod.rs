//! The replicated state machine behind the store, and its backup format.
//!
//! A node runs [`LevelMachine`] for you. Use this module to assemble a node from parts, or to read backups.

pub(crate) mod backup;
mod backup_writer;
mod batch;
mod changes;
mod collections;
pub(crate) mod command;
mod commit;
mod compare;
pub(crate) mod comparison;
mod cost;
pub(crate) mod deadlines;
mod deletions;
mod effects;
mod execute;
mod expiry;
mod first_layout;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod garbage;
mod hash;
mod head;
mod history;
mod key_counts;
mod layout;
mod leases;
mod long_read;
pub(crate) mod map_store;
pub(crate) mod memory;
mod owners;
mod pins;
pub(crate) mod procedure_feed;
mod put;
mod queries;
mod read;
mod rebuild;
mod recognize;
mod replies;
#[doc(hidden)]
pub mod session_table;
mod sessions;
pub(crate) mod size;
mod snapshot;
mod sweep;
mod transaction;
mod updates;
mod user_feed;
mod users;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, Index, LogTime};
use coracle_storage::{
    Applied, FlushJob, KvStore, Page, Queried, Rebuild, Result, SnapshotReader, SnapshotSource, StateMachine,
    StorageError,
};

pub use self::{
    backup::{BackupCopy, BackupExpiry, BackupFeed, BackupKey, BackupLease, BackupSummary, read_backup},
    backup_writer::BackupWriter,
    changes::ChangeFeed,
    comparison::{ComparedReplica, Comparison, Standing, StateHash, Verdict},
    size::DataSize,
    user_feed::UserFeed,
};
use self::{
    batch::Batch,
    changes::ChangeRecorder,
    compare::Comparisons,
    deletions::Deletions,
    expiry::Expiry,
    garbage::Garbage,
    history::{Blocks, History, Trim},
    key_counts::KeyCounts,
    owners::Actor,
    pins::Pins,
    procedure_feed::ProcedurePublisher,
    sessions::Sessions,
    size::{Size, SizeFeed},
    sweep::Sweep,
    users::Users,
};
use crate::api::{Limits, UserId};

/// Kinds of the rows of tables that are also in memory.
const TABLES: [u8; 16] = [
    compare::COMPARISON,
    layout::SESSION,
    layout::REPLY,
    pins::PIN,
    deletions::DELETION,
    users::USER,
    owners::OWNER,
    expiry::TIME,
    expiry::SUMMARY,
    leases::LEASE,
    size::SIZE,
    garbage::QUEUE,
    key_counts::KEY_COUNTS,
    history::EXTENT,
    history::BLOCK,
    leases::LEASE_OWNER,
];
/// Number of rows that find expiring keys, after which an installation writes them.
const INDEX_ROWS: usize = 65_536;

/// Options for a [`LevelMachine`]. They may differ between replicas, because none of them affects what a log entry
/// does.
#[derive(Clone, Debug)]
pub struct LevelOptions {
    /// Read limits. Writes are checked against [`Limits::CEILING`].
    pub limits: Limits,
    /// Maximum number of revisions that clients can hold as snapshots at once. Default: 1,024.
    ///
    /// With authentication enabled, each user gets at most half of what the other users leave free, and admins get an
    /// extra eighth.
    pub holds_max: usize,
    /// Approximate size limit for one storage write. Larger groups of entries are split into several writes. Default: 4
    /// MiB.
    pub write_bytes_max: usize,
}

impl Default for LevelOptions {
    fn default() -> LevelOptions {
        LevelOptions { limits: Limits::default(), holds_max: 1024, write_bytes_max: 4 << 20 }
    }
}

/// The key-value state machine, on top of any [`KvStore`].
///
/// It applies encoded commands from the log and answers encoded queries.
/// A write's revision is the index of its log entry.
pub struct LevelMachine {
    kv: Arc<dyn KvStore>,
    options: LevelOptions,
    pins: Arc<Pins>,
    applied: Index,
    flushed: Index,
    /// Cluster format in force at `applied`.
    format: u32,
    sessions: Sessions,
    expiry: Expiry,
    deletions: Deletions,
    users: Users,
    size: Size,
    size_feed: SizeFeed,
    key_counts: KeyCounts,
    garbage: Garbage,
    history: History,
    blocks: Blocks,
    trim: Trim,
    /// Sender of the command that is being executed.
    actor: Actor,
    /// User named by the command that is being executed.
    author: UserId,
    changes: ChangeRecorder,
    procedures: ProcedurePublisher,
    backups: BackupFeed,
    health: rebuild::Health,
    comparisons: Comparisons,
    batch: Batch,
    sweep: Sweep,
    /// Reusable buffer for the key of a row.
    row: Vec<u8>,
    /// Whether any revision may be pinned. Checked when `apply` is called, and set when an entry pins its revision.
    is_any_pinned: bool,
}

impl LevelMachine {
    /// Opens the state stored in `kv`. If a snapshot installation was interrupted, the state starts empty.
    ///
    /// # Errors
    /// Fails if `kv` cannot be read or written, or its data is corrupt.
    pub fn open(kv: Arc<dyn KvStore>, options: LevelOptions) -> Result<LevelMachine> {
        if kv.applied()?.is_none() || !kv.is_durable() {
            // A partly installed snapshot is useless. The log already begins after that snapshot (C8), so the replica
            // installs one again. A store that is not durable may have been used before in this process, and the whole
            // log will be applied again.
            kv.replace_begin()?;
            kv.replace_end(Index::ZERO)?;
        }
        let flushed = kv.flush()?;
        let pins = Arc::new(Pins::default());
        pins.load(&*kv)?;
        layout::check_version(&*kv)?;
        let mut machine = LevelMachine {
            sessions: Sessions::load(&*kv)?,
            expiry: Expiry::load(&*kv)?,
            deletions: Deletions::load(&*kv)?,
            users: Users::load(&*kv, UserFeed::default())?,
            size: Size::load(&*kv)?,
            size_feed: SizeFeed::default(),
            key_counts: KeyCounts::load(&*kv)?,
            garbage: Garbage::load(&*kv)?,
            history: History::default(),
            blocks: Blocks::default(),
            trim: Trim::default(),
            actor: Actor::Anyone,
            author: UserId::ANYONE,
            changes: ChangeRecorder::new(flushed.0),
            backups: BackupFeed::default(),
            health: rebuild::Health::default(),
            comparisons: Comparisons::default(),
            format: 1,
            options: LevelOptions { limits: options.limits.clamped(), ..options },
            procedures: ProcedurePublisher::new(&kv, pins.clone()),
            pins,
            applied: flushed,
            flushed,
            batch: Batch::new(kv.is_durable()),
            sweep: Sweep::default(),
            row: Vec::new(),
            is_any_pinned: false,
            kv,
        };
        machine.users.feed().set_stored(flushed > Index::ZERO);
        machine.load_history()?;
        machine.sweep = Sweep::open(&*machine.kv, &machine.pins, flushed)?;
        machine.comparisons.load(&*machine.kv)?;
        machine.restore_format(format::load(&*machine.kv)?, flushed.0);
        Ok(machine)
    }

    /// Returns the feed of applied changes, which serves watches on this replica.
    pub fn changes(&self) -> ChangeFeed {
        self.changes.feed()
    }

    /// Returns the feed that publishes the user table.
    pub fn users(&self) -> UserFeed {
        self.users.feed()
    }

    /// Returns the feed through which backups are requested.
    pub fn backups(&self) -> BackupFeed {
        self.backups.clone()
    }

    /// Returns a snapshot of the present state.
    fn source(&self) -> snapshot::Source {
        let pin = self.pins.pin_for_snapshot(self.applied.0).retaining(self.history.span().map(|(floor, _)| floor));
        snapshot::Source::new(self.kv.clone(), pin, self.format, self.table_rows(), self.garbage.queued_rows())
    }

    /// Writes the collected changes to the store, with the index of the last executed entry.
    fn write(&mut self) -> Result<()> {
        self.sessions.write(&mut self.batch);
        self.size.write(&mut self.batch);
        self.key_counts.write(&mut self.batch);
        self.garbage.write(&mut self.batch);
        self.deletions.write(&mut self.batch);
        self.expiry.write(&mut self.batch);
        self.history.write(&mut self.batch);
        self.blocks.write(&mut self.batch);
        let batch = self.batch.take();
        let _guard = self.pins.lock_write();
        if let span @ Some(_) = self.history.span() {
            self.pins.set_history(span);
        }
        self.kv.write(batch, self.applied)?;
        self.publish_totals();
        Ok(())
    }

    /// Writes the changes of earlier entries, if there are any. Called before an entry is executed that reads ranges of
    /// rows.
    fn write_pending(&mut self) -> Result<()> {
        if self.batch.is_empty() && !self.sessions.is_dirty() { Ok(()) } else { self.write() }
    }

    /// Returns the rows of all tables in memory, for a snapshot or a hash.
    fn table_rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> + Send + use<> {
        let tables =
            [self.sessions.rows(), self.pins.rows(), self.deletions.rows(), self.users.rows(), self.history.rows()];
        let size = (self.format >= format::QUOTA).then(|| self.size.row());
        let single = format::row(self.format).into_iter().chain(size).chain(self.comparisons.row());
        let counts = (self.format >= format::PROCEDURES).then(|| self.key_counts.row());
        let single = single.chain(counts).chain(self.garbage.row());
        single.chain(tables.into_iter().flatten()).chain(self.expiry.rows())
    }
}

impl StateMachine for LevelMachine {
    fn applied(&self) -> Applied {
        Applied { applied: self.applied, flushed: self.flushed }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.is_any_pinned = self.pins.is_any_pinned();
        let written = self.applied.0;
        for entry_batch in entries {
            if entry_batch.first() != self.applied.next() {
                let (first, last) = (entry_batch.first(), self.applied);
                return Err(StorageError::Invalid(format!(
                    "entries from {first} do not follow the applied index {last}"
                )));
            }
            for (index, entry) in entry_batch.iter() {
                match entry.kind {
                    EntryKind::Command => replies.push(self.execute(index, &entry.data)?),
                    EntryKind::Membership => self.apply_membership(index, &entry.data)?,
                    EntryKind::Noop => {
                        // Older versions ignore the time, so it counts only where the format allows it.
                        if let Some(time) = entry.log_time().filter(|_| self.format >= format::UPDATES) {
                            self.apply_time(index.0, time)?;
                        }
                    }
                }
                self.applied = index;
                self.changes.end_entry((entry_batch.last().0 - index.0) as usize);
                if self.batch.bytes() >= self.options.write_bytes_max {
                    self.write()?;
                }
            }
            self.changes.end_run(entry_batch, self.expiry.time());
        }
        self.sweep.step(&*self.kv, &self.pins, &mut self.batch)?;
        self.trim_history(written)?;
        self.write()?;
        self.blocks.split(&*self.kv)?;
        // After a crash, a node without a quorum authenticates clients with the stored table.
        if self.users.is_changed() && self.kv.is_durable() {
            self.flushed = self.kv.flush()?;
        }
        // A watch checks the users before it returns changes.
        self.users.publish();
        self.publish_size();
        self.publish_for_procedures();
        self.changes.publish(self.applied.0);
        self.publish_if_rebuilt();
        Ok(())
    }

    fn log_time(&self) -> Option<LogTime> {
        Some(self.expiry.time())
    }

    fn next_deadline(&self) -> Option<LogTime> {
        let time = self.expiry.time();
        let work = [self.is_counting().then_some(time), self.garbage.next_deadline(time)];
        [self.expiry.next_deadline(), self.pins.next_deadline()].into_iter().chain(work).flatten().min()
    }

    fn is_overdue(&self) -> bool {
        self.expiry.expired_at().is_some() || self.garbage.is_overdue()
    }

    fn set_current_time(&mut self, time: Option<LogTime>) {
        // The time changes once per millisecond, so few queries pay for publishing it.
        if std::mem::replace(&mut self.expiry.current, time) != time {
            self.publish_current_time();
        }
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.begin_query(query)?.finish()
    }

    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        match command::read_key(query) {
            Some(key) => self.get(key).map(Queried::Answer),
            None => self.answer(query),
        }
    }

    fn flush(&mut self) -> Result<Index> {
        self.write_tail()?;
        self.flushed = self.kv.flush()?;
        Ok(self.flushed)
    }

    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        self.kv.begin_flush()
    }

    fn is_durable(&self) -> bool {
        self.kv.is_durable()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        Ok(Box::new(self.source()))
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut reader = snapshot::Reader::open(snapshot)?;
        reader.check_revision(index.0)?;
        self.comparisons.feed.forget_copy();
        self.procedures.hide();
        self.pins.clear();
        self.kv.replace_begin()?;
        let mut expiring = Page::new();
        while let Some(page) = reader.rows()? {
            expiry::index_rows(&page, &mut expiring)?;
            self.kv.replace_add(page)?;
            // A store adds rows fastest in the order of their keys, so these come in few and large pages.
            if expiring.len() >= INDEX_ROWS {
                self.kv.replace_add(std::mem::take(&mut expiring))?;
            }
        }
        self.kv.replace_add(expiring)?;
        self.kv.replace_end(index)?;
        self.pins.load(&*self.kv)?;
        self.load_history()?;
        self.sweep = Sweep::open(&*self.kv, &self.pins, index)?;
        self.sessions = Sessions::load(&*self.kv)?;
        self.expiry = Expiry::load(&*self.kv)?;
        self.deletions = Deletions::load(&*self.kv)?;
        self.size = Size::load(&*self.kv)?;
        self.key_counts = KeyCounts::load(&*self.kv)?;
        self.garbage = Garbage::load(&*self.kv)?;
        self.users = Users::load(&*self.kv, self.users.feed())?;
        self.comparisons.load(&*self.kv)?;
        let format = format::load(&*self.kv)?;
        self.batch = Batch::new(self.kv.is_durable());
        if !self.batch.keeps_tables() {
            for kind in TABLES {
                sweep::delete_all(&*self.kv, kind, index)?;
            }
        }
        self.applied = index;
        self.flushed = index;
        self.restore_format(format, index.0);
        self.publish_if_rebuilt();
        Ok(())
    }

    fn size_hint(&self) -> Option<u64> {
        self.size.total()
    }

    fn state_hash(&mut self) -> Option<u64> {
        hash::state(self).ok()
    }

    fn rebuild(&self) -> Rebuild {
        self.rebuild_source()
    }

    fn check_health(&self) -> Result<()> {
        self.find_damage()
    }

    fn maintain(&mut self) -> Result<()> {
        self.sweep_idle()
    }

    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        self.start_rebuild(reason, required)
    }

    fn kind(&self) -> coracle_storage::MachineKind {
        coracle_storage::MachineKind::KeyValue
    }

    fn never_blocks(&self) -> bool {
        self.kv.never_blocks()
    }

    fn is_quick(&self, bytes: usize) -> bool {
        self.kv.is_quick(bytes)
    }

    fn is_quick_query(&self, query: &[u8]) -> bool {
        cost::Estimate::new(self).query(query).is_some()
    }

    fn is_quick_apply(&self, entries: &[EntryBatch]) -> bool {
        cost::Estimate::new(self).entries(entries).is_some()
    }
}
