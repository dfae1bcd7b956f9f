//! The optional features that the key-value state machine offers to its replica.

use std::{any::Any, sync::Arc};

use coracle_core::{Index, LogTime};
use coracle_storage::{
    ExpiringKeys, FlushJob, Health, MachineKind, MachineRoles, Rebuild, Rebuildable, Result, SnapshotReceiver,
    Streamed, Timed,
};

use super::{Feeds, LevelMachine, hash, layout};

impl MachineRoles for LevelMachine {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn kind(&mut self) -> MachineKind {
        MachineKind::KeyValue
    }

    fn size_hint(&mut self) -> Option<u64> {
        Some(self.size.total()?.saturating_add(self.past.history.status().map_or(0, |status| status.bytes)))
    }

    fn state_hash(&mut self) -> Option<u64> {
        hash::state(self).ok()
    }

    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        self.kv.begin_flush()
    }

    fn link(&mut self) -> Option<Arc<dyn Any + Send + Sync>> {
        let changes = self.changes();
        let users = self.users();
        let backups = self.backups();
        let procedures = self.procedures();
        Some(Arc::new(Feeds {
            changes,
            users,
            backups,
            procedures,
            comparisons: self.comparisons(),
            size: self.size(),
            history_bytes: self.past.history_bytes.clone(),
        }))
    }

    fn timed(&mut self) -> Option<&mut dyn Timed> {
        Some(self)
    }

    fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        Some(self)
    }

    fn streamed(&mut self) -> Option<&mut dyn Streamed> {
        self.kv.roles().incoming.is_some().then_some(self)
    }
}

impl Timed for LevelMachine {
    fn log_time(&self) -> LogTime {
        self.expiry.time()
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.next_work()
    }

    fn is_overdue(&self) -> bool {
        self.expiry.is_overdue(&*self.kv) || self.garbage.is_overdue() || !self.past.hidden.is_empty()
    }

    fn set_current_time(&mut self, time: Option<LogTime>) {
        // The time changes once per millisecond, so few queries pay for publishing it.
        if std::mem::replace(&mut self.expiry.current, time) != time {
            self.publish_current_time();
        }
    }

    fn expiring_keys(&self) -> Option<Arc<dyn ExpiringKeys>> {
        Some(self.awaited.clone())
    }
}

impl Rebuildable for LevelMachine {
    /// Only divergence can reach snapshots undetected. Other damage may hit every replica at once, and they must not
    /// all discard their snapshots.
    fn rebuild(&mut self) -> Rebuild {
        if self.health.has_diverged { Rebuild::WithoutOwnSnapshots } else { Rebuild::WithOwnSnapshots }
    }

    fn maintain(&mut self) -> Result<Health> {
        self.find_damage()?;
        if self.comparisons().take_grant() {
            return Ok(Health::MayDiscard);
        }
        self.tidy_after_catching_up()?;
        self.past.collect_garbage_idle(&*self.kv, self.applied.0, &mut self.batch)?;
        self.garbage.trim(&*self.kv, layout::DELETED_ROWS as u64, &mut self.batch)?;
        self.write_pending()?;
        Ok(Health::Fine)
    }

    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        self.start_rebuild(reason, required)
    }
}

impl Streamed for LevelMachine {
    fn receiver(&self) -> Arc<dyn SnapshotReceiver> {
        self.incoming.clone()
    }

    fn install_received(&mut self, index: Index) -> Result<()> {
        self.reload(index, |machine| machine.incoming.switch(index))
    }

    fn begin_discard(&mut self) -> bool {
        self.health.is_given_up = !self.health.has_diverged && self.kv.check_health().is_ok();
        self.health.is_given_up
    }
}
