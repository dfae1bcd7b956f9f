//! Handles that outlive a database.
//!
//! A stopped engine never recovers. Setting its database aside starts a new engine, and each group switches over when
//! it calls `set_aside` itself. An intact database with several groups stays in use, and only the calling group's data
//! is set aside.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{
    BackgroundWrites, Detail, FlushJob, IncomingData, KvBatch, KvFiles, KvRepair, KvRoles, KvStore, MakeValue, Page,
    Result, ScanRange, VisitRow, VisitValue, files::Directory,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::{
    RedbOptions,
    database::Mode,
    engine::{Engine, aside, kv::RedbKv},
    internal::probes,
};

/// The successive engines at one path.
pub(crate) struct Engines {
    dir: Directory,
    path: PathBuf,
    options: RedbOptions,
    current: Mutex<Arc<Engine>>,
    /// Each open group's data. Locked while a database is set aside.
    groups: Mutex<HashMap<GroupId, Weak<RwLock<Attached>>>>,
    /// Held while a single group's data is set aside.
    exporting: Mutex<()>,
    is_closed: AtomicBool,
    /// Whether older damaged databases may exist that can be deleted once all groups have data again.
    has_superseded: AtomicBool,
    pub(crate) is_sole_group: OnceLock<Box<dyn Fn(GroupId) -> bool + Send + Sync>>,
}

/// A group's data, and the engine that it belongs to.
struct Attached {
    engine: Arc<Engine>,
    kv: RedbKv,
    /// Number of times that the data was set aside.
    generation: u64,
}

impl Attached {
    fn new(engine: Arc<Engine>, group: GroupId) -> Result<Attached> {
        Ok(Attached { kv: RedbKv::new(engine.clone(), engine.group(group)?), engine, generation: 0 })
    }
}

impl Engines {
    pub(crate) fn open(dir: Directory, path: &Path, options: RedbOptions, mode: Mode) -> Result<Engines> {
        Ok(Engines {
            path: path.to_owned(),
            current: Mutex::new(Arc::new(Engine::open(&dir, path, options.clone(), mode)?)),
            options,
            groups: Mutex::default(),
            exporting: Mutex::default(),
            is_closed: AtomicBool::new(false),
            has_superseded: AtomicBool::new(mode != Mode::Inspect && aside::has_superseded(&dir, path)),
            is_sole_group: OnceLock::new(),
            dir,
        })
    }

    pub(crate) fn current(&self) -> Arc<Engine> {
        self.current.lock().clone()
    }

    /// Stops waiting for space, also in later engines.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.current().shared.close();
    }

    /// Deletes a group's data, and the copies that were set aside for this group alone.
    pub(crate) fn delete_group(&self, group: GroupId) -> Result<()> {
        self.current().shared.delete_group(group)?;
        self.groups.lock().remove(&group);
        let _one = self.exporting.lock();
        aside::delete_diverged(&self.dir, &self.path, group)
    }

    /// Returns the engine that replaces `old`. Sets the database aside, unless another group already has.
    fn successor(&self, old: &Arc<Engine>, reason: &str) -> Result<Arc<Engine>> {
        let current = self.current();
        if !Arc::ptr_eq(&current, old) && current.shared.check().is_ok() {
            return Ok(current);
        }
        current.shared.set_aside(&self.dir, reason)?;
        probes::DATABASE_SET_ASIDE.reach();
        self.has_superseded.store(aside::has_superseded(&self.dir, &self.path), Ordering::Relaxed);
        let mode = if current.shared.database.has_checksums() { Mode::Checksums } else { Mode::Plain };
        let new = Arc::new(Engine::open(&self.dir, &self.path, self.options.clone(), mode)?);
        new.shared.inherit_reserve(&current.shared);
        *self.current.lock() = new.clone();
        if self.is_closed.load(Ordering::SeqCst) {
            new.shared.close();
        }
        Ok(new)
    }

    /// Deletes the damaged databases between the first and the newest, once every open group has durable data in an
    /// intact database.
    fn delete_superseded(&self) {
        if !self.has_superseded.load(Ordering::Relaxed) {
            return;
        }
        let groups = self.groups.lock();
        let shared = &self.current().shared;
        let is_restored = |id| shared.open_group(id).is_some_and(|group| group.lock().flushed > Index::ZERO);
        if groups.iter().all(|(id, attached)| attached.strong_count() == 0 || is_restored(*id))
            && shared.check().is_ok()
        {
            self.has_superseded.store(false, Ordering::Relaxed);
            if let Err(error) = aside::delete_superseded(&self.dir, &self.path) {
                tracing::warn!(%error, "failed to delete old damaged key-value data");
            }
        }
    }
}

/// A group's data, in whichever engine the group currently uses.
pub(crate) struct Handle {
    engines: Arc<Engines>,
    group: GroupId,
    attached: Arc<RwLock<Attached>>,
}

impl Handle {
    pub(crate) fn open(engines: &Arc<Engines>, group: GroupId) -> Result<Handle> {
        let mut groups = engines.groups.lock();
        let current = engines.current();
        let attached = match groups.get(&group).and_then(Weak::upgrade) {
            Some(attached) if Arc::ptr_eq(&attached.read().engine, &current) => attached,
            // Handles to an earlier engine keep failing, because their owners do not know that the data is gone.
            _ => Arc::new(RwLock::new(Attached::new(current, group)?)),
        };
        groups.insert(group, Arc::downgrade(&attached));
        Ok(Handle { engines: engines.clone(), group, attached })
    }

    fn read(&self) -> RwLockReadGuard<'_, Attached> {
        self.attached.read()
    }

    fn is_sole_group(&self) -> bool {
        self.engines.is_sole_group.get().is_some_and(|is_sole| is_sole(self.group))
    }

    /// Sets this group's data aside, and leaves the other groups alone.
    fn set_group_aside(&self, reason: &str) -> Result<()> {
        let _one = self.engines.exporting.lock();
        let kv = self.read().kv.clone();
        aside::keep_diverged_group(&self.engines.dir, &self.engines.path, self.group, &kv, reason)?;
        kv.replace_begin()?;
        kv.replace_end(Index::ZERO)?;
        self.attached.write().generation += 1;
        Ok(())
    }
}

// A method that is not forwarded would silently fall back to its default.
#[deny(clippy::missing_trait_methods)]
impl KvStore for Handle {
    fn applied(&self) -> Result<Option<Index>> {
        self.read().kv.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.read().kv.write(batch, applied)
    }

    fn write_with_copies(&self, batch: KvBatch, copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        self.read().kv.write_with_copies(batch, copies, applied)
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        self.read().kv.update(key, applied, make)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        self.read().kv.stage(key, make)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.read().kv.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.read().kv.scan(range, count_max, bytes_max)
    }

    fn flush(&self) -> Result<Index> {
        let flushed = self.read().kv.flush()?;
        self.engines.delete_superseded();
        Ok(flushed)
    }

    fn replace_begin(&self) -> Result<()> {
        self.read().kv.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.read().kv.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.read().kv.replace_end(applied)?;
        self.engines.delete_superseded();
        Ok(())
    }

    fn is_quick(&self, bytes: usize) -> bool {
        self.read().kv.is_quick(bytes)
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        self.read().kv.inspect(key, detail, visit)
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.read().kv.visit(range, detail, count_max, bytes_max, visit)
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.background = Some(self);
        roles.incoming = Some(self);
        roles.files = Some(self);
        roles.repair = Some(self);
        roles
    }
}

impl BackgroundWrites for Handle {
    fn begin_flush(&self) -> Result<FlushJob> {
        let attached = self.read();
        let job = attached.kv.begin_flush()?;
        let generation = attached.generation;
        let attached = self.attached.clone();
        let engines = self.engines.clone();
        Ok(Box::new(move || {
            let flushed = job();
            engines.delete_superseded();
            // Neither an index nor an error from the old data says anything about the new data.
            if generation == attached.read().generation { flushed } else { Ok(Index::ZERO) }
        }))
    }

    fn is_congested(&self) -> bool {
        self.read().kv.is_congested()
    }
}

impl KvFiles for Handle {
    fn defragment(&self) -> Result<()> {
        let engine = self.read().engine.clone();
        engine.shared.defragment()
    }

    fn enable_checksums(&self) {
        self.read().engine.shared.maintenance.enable_checksums();
    }
}

impl KvRepair for Handle {
    fn check_health(&self) -> Result<()> {
        self.read().engine.shared.check()
    }

    fn set_aside(&self, reason: &str) -> Result<()> {
        let mut groups = self.engines.groups.lock();
        let old = self.read().engine.clone();
        // If this check fails, the engine has stopped, and `successor` handles that.
        if old.shared.has_other_groups(self.group).unwrap_or(false) && old.shared.check().is_ok() {
            drop(groups);
            match self.set_group_aside(reason) {
                Err(_) if old.shared.check().is_err() => groups = self.engines.groups.lock(),
                result => return result,
            }
        }
        let new = Attached::new(self.engines.successor(&old, reason)?, self.group)?;
        // Calls in progress return soon, because their engine has stopped.
        let mut attached = self.attached.write();
        *attached = Attached { generation: attached.generation + 1, ..new };
        groups.insert(self.group, Arc::downgrade(&self.attached));
        Ok(())
    }
}

impl IncomingData for Handle {
    fn begin(&self, bytes: u64) -> Result<()> {
        self.read().kv.with_group(|shared, group| shared.begin_incoming(group, bytes))
    }

    fn add(&self, page: Page) -> Result<()> {
        self.read().kv.with_group(|shared, group| shared.add_incoming(group, page))
    }

    fn seal(&self, label: Bytes) -> Result<()> {
        self.read().kv.with_group(|shared, group| shared.seal_incoming(group, &label))
    }

    fn label(&self) -> Result<Option<Bytes>> {
        self.read().kv.with_group(|shared, group| shared.incoming_label(group))
    }

    fn switch(&self, applied: Index) -> Result<()> {
        self.read().kv.with_group(|shared, group| {
            shared.discard_changes(group).and_then(|()| shared.switch_to_incoming(group, applied, true))
        })?;
        self.engines.delete_superseded();
        Ok(())
    }

    fn abort(&self) -> Result<()> {
        self.read().kv.with_group(|shared, group| shared.discard_incoming(group))
    }

    fn disposable_bytes(&self) -> Result<u64> {
        let engine = self.read().engine.clone();
        let database = &engine.shared.database;
        if !self.is_sole_group() {
            return Ok(database.writer().usage.group_bytes(self.group));
        }
        // The free pages already count as room.
        let current = aside::database_bytes(&self.engines.path).saturating_sub(database.reusable_bytes());
        Ok(current + aside::damaged_bytes(&self.engines.path))
    }

    fn delete_damaged(&self) -> Result<()> {
        let _unchanged = self.engines.groups.lock();
        if self.is_sole_group() { aside::delete_damaged(&self.engines.dir, &self.engines.path) } else { Ok(()) }
    }
}
