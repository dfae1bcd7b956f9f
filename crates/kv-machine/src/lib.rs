//! The replicated state machine behind Coracle's key-value store, and its backup format.
//!
//! A node runs [`LevelMachine`] for you. Use this crate to assemble a node from parts, or to read backups.
//! `coracle-level` re-exports it as `machine`.

mod awaited;
mod backup;
mod backup_writer;
mod capped_store;
mod collections;
mod command;
mod commit;
mod comparison;
mod cost;
mod current;
mod deadlines;
mod effects;
mod execute;
mod expiry;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod hash;
mod head;
mod incoming;
mod kept_users;
mod layout;
mod leases;
mod long_read;
mod memory;
mod outages;
mod owners;
mod past;
mod prefetch;
mod procedure_feed;
mod put;
mod queries;
mod read;
mod rebuild;
mod recognize;
mod roles;
mod row_engine;
mod salvage;
mod sessions;
mod size;
mod snapshot;
mod tables;
mod transaction;
mod updates;
mod user_feed;
mod users;
pub mod wire;

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_tables::{
        comparison::{Comparer, ComparerOptions, ComparisonFeed, Pace, RoomRequest},
        session::ReplyExpiry,
    };

    pub use crate::{
        backup::BackupRequest,
        deadlines::HoldDeadlines,
        salvage::{Losses, PartialState},
        size::SizeFeed,
    };
}

#[cfg(test)]
#[path = "tests/map_store.rs"]
mod map_store;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{
    ClusterFormat::{self, V0_1_0},
    EntryBatch, EntryKind, Index,
};
use coracle_kv::{Limits, UserId};
use coracle_storage::{
    Applied, KvStore, MachineCall, MachineRoles, Queried, Result, SnapshotReader, SnapshotSource, StateMachine,
    StorageError,
};
use coracle_tables::batch;
pub use coracle_tables::comparison::{ComparedReplica, Comparison, Standing, StateHash, Verdict};

use self::{
    awaited::Awaited,
    batch::Batch,
    collections::{garbage::Garbage, key_counts::KeyCounts},
    comparison::Comparisons,
    current::Meter,
    expiry::Expiry,
    incoming::{Converter, Incoming},
    owners::Actor,
    past::Past,
    procedure_feed::ProcedurePublisher,
    sessions::Sessions,
    size::{Size, SizeFeed},
    users::Users,
};
pub use self::{
    backup::{BackupCopy, BackupExpiry, BackupFeed, BackupKey, BackupLease, BackupSummary, read_backup},
    backup_writer::BackupWriter,
    past::changes::ChangeFeed,
    size::DataSize,
    user_feed::UserFeed,
};
pub use self::{memory::MemoryKv, procedure_feed::ProcedureFeed};
use crate::internal::probes;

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
    applied: Index,
    flushed: Index,
    /// The cluster format at `applied`.
    format: ClusterFormat,
    /// Its number, which snapshots and hashes include.
    format_number: u32,
    // The replicated state, which `tables` lists.
    sessions: Sessions,
    expiry: Expiry,
    users: Users,
    size: Size,
    key_counts: KeyCounts,
    garbage: Garbage,
    comparisons: Comparisons,
    past: Past,
    /// The current command's sender.
    actor: Actor,
    /// The user named by the current command.
    author: UserId,
    /// The bytes that the current entry has read.
    meter: Meter,
    size_feed: SizeFeed,
    awaited: Arc<Awaited>,
    procedures: ProcedurePublisher,
    backups: BackupFeed,
    health: rebuild::Health,
    incoming: Arc<Incoming>,
    batch: Batch,
    /// Reusable row key buffer.
    row: Vec<u8>,
}

/// Everything that a [`LevelMachine`] shares with its node, even through a wrapper.
pub struct Feeds {
    /// Applied changes, for watches.
    pub changes: ChangeFeed,
    /// The user table.
    pub users: UserFeed,
    /// Requests for backups.
    pub backups: BackupFeed,
    /// The state that procedures read.
    pub procedures: Arc<procedure_feed::ProcedureFeed>,
    /// Replica comparisons.
    pub comparisons: coracle_tables::comparison::ComparisonFeed,
    /// The data size and the quota.
    pub size: SizeFeed,
    /// The history's size.
    pub history_bytes: Arc<std::sync::atomic::AtomicU64>,
}

impl LevelMachine {
    /// Opens the state stored in `kv`. If a snapshot installation was interrupted, the state starts empty.
    ///
    /// # Errors
    /// Fails if `kv` cannot be read or written, or its data is corrupt.
    pub fn open(kv: Arc<dyn KvStore>, options: LevelOptions) -> Result<LevelMachine> {
        if kv.applied()?.is_none() || !kv.is_durable() {
            // A partly installed snapshot is useless. The log already starts after that snapshot (C8), so the replica
            // installs one again. A non-durable store may have been used earlier in this process, and the whole log
            // will be replayed.
            kv.replace_begin()?;
            kv.replace_end(Index::ZERO)?;
        }
        let flushed = kv.flush()?;
        layout::check_version(&*kv)?;
        let past = Past::new(flushed.0);
        let comparisons = Comparisons::default();
        let users = Users::default();
        let mut machine = LevelMachine {
            options: LevelOptions { limits: options.limits.clamped(), ..options },
            applied: flushed,
            flushed,
            format: V0_1_0,
            format_number: 1,
            sessions: Sessions::default(),
            expiry: Expiry::default(),
            size: Size::default(),
            key_counts: KeyCounts::default(),
            garbage: Garbage::default(),
            incoming: Incoming::open(&kv, comparisons.feed.clone())?,
            comparisons,
            actor: Actor::Anyone,
            author: UserId::ANYONE,
            meter: Meter::default(),
            size_feed: SizeFeed::default(),
            awaited: Arc::new(Awaited::new(past.changes.feed())),
            procedures: ProcedurePublisher::new(&kv, past.pins.clone(), users.feed()),
            users,
            backups: BackupFeed::default(),
            health: rebuild::Health::default(),
            batch: Batch::new(kv.is_durable()),
            row: Vec::new(),
            past,
            kv,
        };
        machine.users.feed().set_stored(flushed > Index::ZERO);
        machine.resume_hiding()?;
        machine.load(flushed)?;
        Ok(machine)
    }

    /// Loads the stored state, which is durable and ends at `index`.
    fn load(&mut self, index: Index) -> Result<()> {
        self.load_tables()?;
        self.past.restart(&*self.kv, index)?;
        let format = format::load(&*self.kv)?;
        self.batch = Batch::new(self.kv.is_durable());
        if !self.batch.keeps_tables() {
            tables::kinds().try_for_each(|kind| layout::delete_all(&*self.kv, kind, index))?;
        }
        (self.applied, self.flushed) = (index, index);
        // The users come first: a format that supports them would admit anyone while their table is empty.
        self.users.publish();
        self.restore_format(format, index.0);
        self.past.publish(index.0);
        Ok(())
    }

    /// Replaces the stored data with the rows that `add` writes, which end at `index`.
    fn replace(&mut self, index: Index, add: impl FnOnce(&dyn KvStore) -> Result<()>) -> Result<()> {
        self.reload(index, |LevelMachine { kv, incoming, .. }| {
            incoming.replace(|_| kv.replace_begin().and_then(|()| add(&**kv)).and_then(|()| kv.replace_end(index)))
        })
    }

    /// Ends all reads, lets `change` replace the stored data, and loads the result.
    fn reload(&mut self, index: Index, change: impl FnOnce(&LevelMachine) -> Result<()>) -> Result<()> {
        self.comparisons.feed.forget_copy();
        self.procedures.hide();
        self.past.pins.clear();
        change(self)?;
        self.load(index)?;
        self.publish_if_rebuilt();
        Ok(())
    }

    /// Returns the feed of applied changes, which serves watches on this replica.
    pub fn changes(&self) -> ChangeFeed {
        self.past.changes.feed()
    }

    /// Returns the feed that publishes the user table.
    pub fn users(&self) -> UserFeed {
        self.users.feed()
    }

    /// Returns the feed through which backups are requested.
    pub fn backups(&self) -> BackupFeed {
        self.backups.clone()
    }

    /// Returns a snapshot source for the current state.
    fn source(&self) -> snapshot::Source {
        let pin =
            self.past.pins.pin_for_snapshot(self.applied.0).retaining(self.past.history.span().map(|(floor, _)| floor));
        snapshot::Source::new(self, pin)
    }

    /// Writes the batch to the store, with the last executed entry's index.
    fn write(&mut self) -> Result<()> {
        self.write_tables();
        let batch = self.batch.take();
        let copies = self.batch.take_copies();
        let _guard = self.past.pins.lock_write();
        if let span @ Some(_) = self.past.history.span() {
            self.past.pins.set_history(span);
        }
        self.kv.write_with_copies(batch, copies, self.applied)?;
        probes::BATCH_WRITTEN.widen();
        self.publish_totals();
        Ok(())
    }

    /// Publishes the users if they have changed. The change must have been written to the store.
    fn publish_users(&mut self) -> Result<()> {
        // After a crash, a node without a quorum authenticates clients with the stored table.
        if self.users.is_changed() && self.kv.is_durable() {
            match self.kv.flush() {
                // The store is waiting for space, and a revocation must not wait with it (C18).
                Err(StorageError::Full { .. }) => {}
                flushed => self.flushed = flushed?,
            }
        }
        self.users.publish();
        Ok(())
    }

    /// Writes any pending changes from earlier entries. Called before executing an entry that reads row ranges.
    fn write_pending(&mut self) -> Result<()> {
        if self.batch.is_empty() && !self.sessions.is_dirty() { Ok(()) } else { self.write() }
    }
}

/// The last arm of a match on a non-exhaustive enum from `coracle-kv`, whose version is pinned to this crate's.
///
/// Such a match denies `clippy::wildcard_enum_match_arm`, so that a new variant cannot end up here unnoticed.
fn unknown_variant() -> ! {
    unreachable!("coracle-kv has a variant that coracle-kv-machine does not handle")
}

impl StateMachine for LevelMachine {
    fn applied(&self) -> Applied {
        Applied { applied: self.applied, flushed: self.flushed }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.past.is_any_pinned = self.past.pins.is_any_pinned();
        let written = self.applied.0;
        if let Some(store) = self.kv.roles().prefetch {
            store.prefetch(&prefetch::rows(entries))?;
        }
        for entry_batch in entries {
            if entry_batch.first() != self.applied.next() {
                let first = entry_batch.first();
                let last = self.applied;
                return Err(StorageError::Invalid(format!(
                    "entries from {first} do not follow the applied index {last}"
                )));
            }
            for (index, entry) in entry_batch.iter() {
                // Other threads read the store directly, and must not see a later write under the old users.
                if self.users.is_changed() {
                    self.write()?;
                    self.publish_users()?;
                }
                match entry.kind {
                    EntryKind::Command => replies.push(self.execute(index.0, &entry.data)?),
                    EntryKind::Membership => self.apply_membership(index, &entry.data)?,
                    EntryKind::Noop => self.apply_noop(index.0, entry)?,
                }
                self.applied = index;
                self.past.changes.end_entry((entry_batch.last().0 - index.0) as usize);
                if self.batch.bytes() >= self.options.write_bytes_max {
                    self.write()?;
                }
            }
            self.past.changes.end_run(entry_batch, self.expiry.time());
        }
        self.past.collect_garbage(&*self.kv, written, &mut self.batch)?;
        self.write()?;
        if let Some(store) = self.kv.roles().prefetch {
            store.prefetch(&[])?;
        }
        self.past.blocks.split(&*self.kv)?;
        probes::BATCH_UNPUBLISHED.widen();
        // A watch checks the users before it returns changes.
        self.publish_users()?;
        self.publish_size();
        self.awaited.update(&self.expiry);
        self.publish_for_procedures();
        self.past.publish(self.applied.0);
        self.publish_if_rebuilt();
        Ok(())
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.begin_query(query)?.finish()
    }

    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        let (cap, query) = command::split_cap(query);
        let cap = cap.unwrap_or(usize::MAX);
        let queried = match command::read_key(query) {
            Some(key) => Queried::Answer(self.get(key, cap)?),
            None => self.answer(query, cap)?,
        };
        Ok(command::apply_cap(queried, query, cap, self.options.limits.answer_bytes_max))
    }

    fn flush(&mut self) -> Result<Index> {
        self.write_tail()?;
        self.flushed = self.kv.flush()?;
        Ok(self.flushed)
    }

    fn is_durable(&self) -> bool {
        self.kv.is_durable()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        Ok(Box::new(self.source()))
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut reader = snapshot::Reader::open(snapshot)?;
        reader.move_to(index.0)?;
        let mut converter = Converter::new(&*self.kv, index)?;
        self.replace(index, |kv| {
            while let Some(page) = reader.rows()? {
                converter.convert(page, |page| kv.replace_add(page))?;
            }
            kv.replace_add(converter.finish())
        })
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }

    fn is_quick(&self, call: MachineCall<'_>) -> bool {
        let is_ready = |bytes| self.kv.is_quick(bytes) && !self.incoming.is_obsolete(self.applied);
        match call {
            MachineCall::Apply(entries) => {
                is_ready(entries.iter().map(EntryBatch::size).sum())
                    && cost::Estimate::new(self).entries(entries).is_some()
            }
            MachineCall::Query(query) => {
                is_ready(0) && cost::Estimate::new(self).query(command::split_cap(query).1).is_some()
            }
            _ => is_ready(0),
        }
    }
}
