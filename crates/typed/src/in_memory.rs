//! Typed state machines in memory.

use std::{
    any::Any,
    fmt,
    io::{self, BufReader, Read},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use coracle_core::{EntryBatch, Index, LogTime};
use coracle_storage::{Applied, MachineKind, Result, SnapshotReader, SnapshotSource, StateMachine, StorageError};
use serde::{Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    CustomSnapshot, SnapshotError, TypedMachine, codec,
    ledger::{Ledger, Step},
    link::Link,
    snapshot,
};

/// Initial room for each reply in a batch.
const REPLY_BYTES: usize = 16;

type Save<M> = fn(&M, u32, &mut Vec<u8>) -> std::result::Result<(), SnapshotError>;
type Load<M> = fn(&mut M, u32, &mut dyn Read) -> std::result::Result<(), SnapshotError>;

/// Turns a [`TypedMachine`] into a [`StateMachine`] that executes each command exactly once.
///
/// The machine runs on a worker thread, so a slow call delays later commands and queries, but never a heartbeat.
pub struct Typed<M> {
    machine: M,
    ledger: Ledger,
    save: Save<M>,
    load: Load<M>,
    applied: Applied,
    is_inline: bool,
}

impl<M: TypedMachine> Typed<M> {
    /// Creates a state machine whose snapshots are serialized with serde. `machine` is the initial state, which must be
    /// the same on every node.
    ///
    /// Installing a snapshot replaces the whole value, including fields marked `#[serde(skip)]`.
    pub fn new(machine: M) -> Typed<M>
    where
        M: Serialize + DeserializeOwned,
    {
        let load: Load<M> = |machine, _, snapshot| {
            // Any depth that could be saved must also load.
            let mut deserializer = rmp_serde::Deserializer::new(snapshot);
            deserializer.set_max_depth(usize::MAX);
            *machine = M::deserialize(&mut deserializer)?;
            Ok(())
        };
        Typed::with(machine, |machine, _, out| Ok(codec::encode(machine, out)?), load)
    }

    /// Creates a state machine that encodes its own snapshots.
    pub fn with_custom_snapshots(machine: M) -> Typed<M>
    where
        M: CustomSnapshot,
    {
        Typed::with(machine, M::save, M::load)
    }

    fn with(machine: M, save: Save<M>, load: Load<M>) -> Typed<M> {
        const { assert!(M::VERSION >= 1, "versions start at 1") };
        let ledger = Ledger::new(Link::new::<M>(M::VERSION));
        Typed { machine, ledger, save, load, applied: Applied::default(), is_inline: false }
    }

    /// Runs the machine on the task that sends heartbeats, which saves two thread switches per batch.
    ///
    /// Use this only if every call returns within a few milliseconds, and the state is small enough to serialize in
    /// that time. A call that outlasts the election timeout costs the leader its term.
    #[must_use]
    pub fn inline(self) -> Typed<M> {
        Typed { is_inline: true, ..self }
    }

    fn encode(&self) -> Result<Vec<u8>> {
        let mut out = snapshot::write_head(&self.ledger);
        let saved = (self.save)(&self.machine, self.ledger.version(), &mut out);
        saved.map_err(|error| StorageError::io("serialize the state", io::Error::other(error)))?;
        Ok(out)
    }
}

impl<M: TypedMachine> StateMachine for Typed<M> {
    fn applied(&self) -> Applied {
        self.applied
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        let mut buffer = BytesMut::with_capacity(REPLY_BYTES * entries.iter().map(EntryBatch::len).sum::<usize>());
        for (index, entry) in entries.iter().flat_map(EntryBatch::iter) {
            match self.ledger.step(index, entry)? {
                Step::Nothing => {}
                Step::Reply(reply) => replies.push(reply),
                Step::Apply(command, mut call) => {
                    call.migrations.clone().for_each(|version| self.machine.migrate(version));
                    let reply = self.machine.apply(command, &mut call.context);
                    replies.push(self.ledger.finish(call, &reply, &mut buffer));
                }
                Step::Wake(mut context) => {
                    self.machine.wake(&mut context);
                    self.ledger.schedule(&context);
                }
            }
            self.applied.applied = index;
        }
        Ok(())
    }

    fn log_time(&self) -> Option<LogTime> {
        Some(self.ledger.time())
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.ledger.next_deadline()
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        Ok(match self.ledger.query(query) {
            Ok(query) => Ledger::answer(self.applied.applied, &self.machine.query(query)),
            Err(response) => response,
        })
    }

    fn flush(&mut self) -> Result<Index> {
        Ok(self.applied.flushed)
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        Ok(Box::new(Bytes::from(self.encode()?)))
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        let mut snapshot = BufReader::new(snapshot);
        let ledger = Ledger::load(self.ledger.link().clone(), snapshot::read_head(&mut snapshot, M::VERSION)?, false)?;
        let loaded = (self.load)(&mut self.machine, ledger.version(), &mut snapshot);
        loaded.map_err(|error| StorageError::io("deserialize the snapshot", io::Error::other(error)))?;
        // The last read verifies the checksum.
        io::copy(&mut snapshot, &mut io::sink()).map_err(snapshot::unreadable)?;
        (self.ledger, self.applied) = (ledger, Applied { applied: index, flushed: index });
        Ok(())
    }

    /// Ignores the order of the application's bytes, because each replica serializes a `HashMap` in its own order.
    fn state_hash(&mut self) -> Option<u64> {
        Some(self.encode().ok()?.iter().fold(0, |hash, byte| xxh3_64(&[*byte]).wrapping_add(hash)))
    }

    fn never_blocks(&self) -> bool {
        self.is_inline
    }

    fn kind(&self) -> MachineKind {
        MachineKind::Typed
    }

    fn typed_link(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        Some(self.ledger.link().clone())
    }
}

impl<M: fmt::Debug> fmt::Debug for Typed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Typed").field("machine", &self.machine).field("applied", &self.applied).finish_non_exhaustive()
    }
}
