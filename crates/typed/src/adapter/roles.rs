//! The optional features that a typed state machine offers to its replica. Those of tables come from their engine.

use std::{any::Any, sync::Arc};

use coracle_core::{Index, LogTime};
use coracle_storage::{
    ExpiringKeys, FlushJob, Health, MachineKind, MachineRoles, Rebuild, Rebuildable, Result, RowEngine,
    SnapshotReceiver, StateMachine, StorageError, Streamed, TableMachine, Timed,
};

use super::{Kept, Typed};
use crate::{TypedMachine, compare, initial::INITIAL_BYTES_MAX};

impl<M: TypedMachine> Typed<M> {
    /// Calls the engine, if the state has tables.
    fn with_engine<T>(&self, call: impl FnOnce(&mut dyn StateMachine) -> T) -> Option<T> {
        let Kept::Tables(tables) = &self.kept else { return None };
        Some(call(&mut *tables.stored.engine().ok()?))
    }
}

impl<M: TypedMachine> MachineRoles for Typed<M> {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }

    fn kind(&mut self) -> MachineKind {
        match self.kept {
            Kept::Memory(_) => MachineKind::Typed,
            Kept::Tables(_) => MachineKind::Tables,
        }
    }

    fn size_hint(&mut self) -> Option<u64> {
        if let Kept::Tables(tables) = &self.kept { Some(tables.stored.bytes()) } else { None }
    }

    fn state_hash(&mut self) -> Option<u64> {
        let ledger = self.ledger.hash() ^ self.ledger.session_hash();
        let copy = self.copy().ok().filter(|_| self.ledger.check_snapshot().is_ok())?;
        compare::simulated_hash(copy, ledger, self.ledger.is_exact())
    }

    fn begin_flush(&mut self) -> Result<Option<FlushJob>> {
        let Kept::Tables(tables) = &mut self.kept else { return Ok(None) };
        tables.stored.note_flush();
        let job = tables.stored.engine()?.roles().map_or(Ok(None), MachineRoles::begin_flush)?;
        // The job may also flush later entries, whose skips it cannot know.
        let compactable = self.ledger.compactable(self.applied.applied);
        Ok(job.map(|job| Box::new(move || Ok(job()?.min(compactable))) as FlushJob))
    }

    fn link(&mut self) -> Option<Arc<dyn Any + Send + Sync>> {
        Some(self.ledger.link().clone())
    }

    fn timed(&mut self) -> Option<&mut dyn Timed> {
        Some(self)
    }

    fn rebuildable(&mut self) -> Option<&mut dyn Rebuildable> {
        Some(self)
    }

    fn streamed(&mut self) -> Option<&mut dyn Streamed> {
        self.with_engine(|engine| engine.streamed().is_some())?.then_some(self)
    }

    fn tables(&mut self) -> Option<&mut dyn TableMachine> {
        matches!(self.kept, Kept::Tables(_)).then_some(self)
    }
}

impl<M: TypedMachine> TableMachine for Typed<M> {
    fn attach(&mut self, engine: Box<dyn RowEngine>) -> Result<()> {
        let link = self.ledger.link();
        if let Some(len) = link.initial_value().map(<[u8]>::len).filter(|len| *len > INITIAL_BYTES_MAX) {
            return Err(StorageError::Suspended(format!(
                "the initial state of {} is too large: {len} bytes, maximum {INITIAL_BYTES_MAX}; add its rows with commands",
                link.type_name()
            )));
        }
        if let Kept::Tables(tables) = &mut self.kept {
            tables.stored.attach(engine);
        }
        self.load_tables()
    }
}

impl<M: TypedMachine> Timed for Typed<M> {
    fn log_time(&self) -> LogTime {
        self.ledger.time()
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.ledger.next_deadline()
    }

    fn is_overdue(&self) -> bool {
        false
    }

    fn set_current_time(&mut self, _: Option<LogTime>) {}

    fn expiring_keys(&self) -> Option<Arc<dyn ExpiringKeys>> {
        None
    }
}

impl<M: TypedMachine> Rebuildable for Typed<M> {
    fn rebuild(&mut self) -> Rebuild {
        match (self.ledger.wrongly_applied(), &self.kept) {
            (Some(wrong_since), _) => Rebuild::WithEarlierSnapshots { wrong_since },
            (None, Kept::Memory(memory)) if memory.storage.initial(&self.machine).is_none() => Rebuild::Unsupported,
            (None, _) => Rebuild::WithOwnSnapshots,
        }
    }

    fn maintain(&mut self) -> Result<Health> {
        if self.with_engine(|engine| engine.maintain()).transpose()? == Some(Health::MayDiscard) {
            return Ok(Health::MayDiscard);
        }
        if let Kept::Tables(tables) = &mut self.kept {
            self.ledger.link().comparisons().take_damage().map_or(Ok(()), Err)?;
            tables.stored.reclaim()?;
        }
        Ok(Health::Fine)
    }

    fn set_aside(&mut self, reason: &str, required: Index) -> Result<()> {
        if let Kept::Memory(memory) = &mut self.kept {
            let ledger = memory.reset(&mut self.machine, &self.ledger)?;
            self.adopt(ledger, Index::ZERO);
        }
        self.with_engine(|engine| engine.set_aside(reason, required)).transpose()?;
        self.load_tables()
    }
}

impl<M: TypedMachine> Streamed for Typed<M> {
    fn receiver(&self) -> Arc<dyn SnapshotReceiver> {
        let Some(Some(receiver)) = self.with_engine(|engine| engine.receiver()) else {
            unreachable!("only an engine with a receiver has this role")
        };
        receiver
    }

    fn install_received(&mut self, index: Index) -> Result<()> {
        self.with_engine(|engine| engine.streamed().map(|engine| engine.install_received(index)))
            .flatten()
            .transpose()?;
        self.load_tables()
    }

    fn begin_discard(&mut self) -> bool {
        self.with_engine(|engine| engine.streamed().is_some_and(Streamed::begin_discard)) == Some(true)
    }
}
