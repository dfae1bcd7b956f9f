//! Turns a typed state machine into a raw one, whether its state is in memory or in tables.
//!
//! `entries.rs` applies the log, `queries.rs` answers queries, and `roles.rs` has the optional features.

pub(crate) mod conversion;
mod entries;
mod queries;
mod roles;

use std::fmt;

use bytes::Bytes;
use coracle_core::{EntryBatch, Index};
use coracle_storage::{Applied, MachineCall, MachineRoles, Result, SnapshotReader, SnapshotSource, StateMachine};

use crate::{
    CustomSnapshot, State, TypedMachine,
    compare::{Dump, StateCopy},
    in_memory::InMemory,
    initial::INITIAL_BYTES_MAX,
    ledger::Ledger,
    link::Link,
    options::Options,
    state::Layout,
    state_storage::WithCustom,
    tables::{calls::InTables, stored::StoredTables},
};

/// Turns a [`TypedMachine`] into a [`StateMachine`] that executes each command exactly once.
///
/// The machine runs on a worker thread, so a slow call delays later commands and queries, but never a heartbeat.
pub struct Typed<M> {
    pub(crate) machine: M,
    pub(crate) ledger: Ledger,
    kept: Kept<M>,
    applied: Applied,
    is_inline: bool,
}

/// The storage for the state.
enum Kept<M> {
    Memory(InMemory<M>),
    Tables(Box<InTables<M>>),
}

impl<M: TypedMachine> Typed<M> {
    /// Creates a state machine that is kept in memory and serialized with serde, or in [tables](crate::tables).
    ///
    /// `machine` is a new cluster's initial state. It is stored with the data, so restarts and new members start from
    /// that value, whatever they pass. If the first nodes pass different values, one of them wins. Above 1 MiB or
    /// before cluster format 19, each node instead stores its own, so all must pass the same value until each has
    /// caught up once. Tables must start with at most 1 MiB.
    ///
    /// In memory, installing a snapshot replaces the whole value, including fields marked `#[serde(skip)]`, and so does
    /// a stored initial state that differs from `machine`. Each new snapshot is also loaded into a temporary value, on
    /// another thread, before the log is compacted behind it.
    ///
    /// # Panics
    /// Panics if two tables have the same name.
    pub fn new(mut machine: M) -> Typed<M>
    where
        M: State,
    {
        let list = match M::layout().0 {
            Layout::Memory(keep) => return Typed::in_memory(keep(&machine), machine),
            Layout::Tables(list) => list,
        };
        let link = Link::new::<M>(M::VERSION);
        link.publish_table_bytes(0);
        let (stored, rows) = StoredTables::new(link.clone(), &mut |fields| list(&mut machine, fields));
        link.initial_value.get_or_init(|| Some(rows));
        Typed::with(
            machine,
            Ledger::new(link, true),
            Kept::Tables(Box::new(InTables { stored, list, forbids_growth: false })),
        )
    }

    /// Creates a state machine that encodes its own snapshots.
    pub fn with_custom_snapshots(machine: M) -> Typed<M>
    where
        M: CustomSnapshot,
    {
        Typed::in_memory(InMemory::with(Box::new(WithCustom)), machine)
    }

    fn in_memory(memory: InMemory<M>, machine: M) -> Typed<M> {
        let link = Link::new::<M>(M::VERSION);
        if memory.storage.initial(&machine).is_some_and(|initial| initial.len() > INITIAL_BYTES_MAX) {
            link.initial_value.get_or_init(|| None);
        }
        Typed::with(machine, Ledger::new(link, false), Kept::Memory(memory))
    }

    fn with(machine: M, ledger: Ledger, kept: Kept<M>) -> Typed<M> {
        const { assert!(M::VERSION >= 1, "versions start at 1") };
        // This publishes the empty state's status.
        Typed { machine, ledger, kept, applied: Applied::default(), is_inline: false }.configure(|_| {})
    }

    /// Runs the machine on the task that sends heartbeats, which saves two thread switches per batch.
    ///
    /// Use this only if every call returns within a few milliseconds, and the state is small enough to serialize in
    /// that time. A call that outlasts the election timeout costs the leader its term. It has no effect with tables.
    #[must_use]
    pub fn inline(self) -> Typed<M> {
        Typed { is_inline: matches!(self.kept, Kept::Memory(_)), ..self }
    }

    crate::option_setters!();

    fn configure(mut self, change: impl FnOnce(&mut Options)) -> Typed<M> {
        self.ledger.configure(change);
        self
    }

    fn copy(&self) -> std::result::Result<StateCopy, String> {
        match &self.kept {
            Kept::Memory(memory) => memory.copy(&self.machine, &self.ledger),
            Kept::Tables(tables) => tables.stored.pin().map(StateCopy::Tables).map_err(|error| error.to_string()),
        }
    }

    pub(crate) fn dump(&self) -> std::result::Result<Dump, String> {
        Dump::new(self.applied.applied, self.copy()?, self.ledger.is_exact()).map_err(|error| error.to_string())
    }

    /// Continues with a state at `index` that was opened, installed or reset.
    fn adopt(&mut self, mut ledger: Ledger, index: Index) {
        ledger.publish_new(index);
        self.applied = Applied { applied: index, flushed: ledger.compactable(index) };
        self.ledger = ledger;
    }

    /// Continues with the tables that the engine holds now.
    fn load_tables(&mut self) -> Result<()> {
        let Kept::Tables(tables) = &mut self.kept else { return Ok(()) };
        let index = tables.stored.engine()?.applied().applied;
        let ledger = tables.stored.load()?;
        self.adopt(ledger, index);
        Ok(())
    }
}

impl<M: TypedMachine> StateMachine for Typed<M> {
    fn applied(&self) -> Applied {
        self.applied
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.apply_entries(entries, replies)
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.respond_to_any(query)
    }

    fn flush(&mut self) -> Result<Index> {
        if let Kept::Tables(tables) = &mut self.kept {
            tables.stored.note_flush();
            self.applied.flushed = self.ledger.compactable(tables.stored.engine()?.flush()?);
        }
        Ok(self.applied.flushed)
    }

    fn is_durable(&self) -> bool {
        matches!(&self.kept, Kept::Tables(tables) if tables.stored.engine().is_ok_and(|engine| engine.is_durable()))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.ledger.check_snapshot()?;
        match &self.kept {
            Kept::Memory(memory) => memory.snapshot(&self.machine, &self.ledger),
            Kept::Tables(tables) => tables.stored.snapshot(),
        }
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        match &mut self.kept {
            Kept::Memory(memory) => {
                let ledger = memory.install(&mut self.machine, &self.ledger, index, snapshot)?;
                self.adopt(ledger, index);
                Ok(())
            }
            Kept::Tables(tables) => {
                tables.stored.engine()?.install(index, snapshot)?;
                self.load_tables()
            }
        }
    }

    fn is_quick(&self, _: MachineCall<'_>) -> bool {
        self.is_inline
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl<M: fmt::Debug> fmt::Debug for Typed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Typed").field("machine", &self.machine).field("applied", &self.applied).finish_non_exhaustive()
    }
}
