//! Rebuilds the state at an index from a snapshot and the segments after it.

use std::{
    fmt,
    io::{self, Read},
    path::Path,
    sync::Arc,
};

use bytes::{Buf, Bytes};
use coracle::{
    RecoveryError, StateEngine, StorageUrl,
    core::{ClusterId, GroupId, Index, Term},
    internal::{SnapshotOrigin, StagedState},
    level::machine::{LevelMachine, LevelOptions},
    storage::{MachineId, MachineKind, StateMachine, StorageError, Store},
};
use tempfile::TempDir;

use crate::{
    Archive, ArchiveError,
    catalog::{Base, History},
};

/// Receives the number of bytes that a replay has read, and their total.
#[derive(Clone)]
pub(crate) struct Observer(pub(crate) Arc<dyn Fn(u64, u64) + Send + Sync>);

impl Default for Observer {
    fn default() -> Observer {
        Observer(Arc::new(|_, _| {}))
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}

/// The place in which a state is rebuilt.
pub(crate) enum Destination<'a> {
    /// A temporary key-value store below this directory.
    Scratch(&'a Path),
    Machine(Box<dyn StateMachine>),
}

impl Destination<'_> {
    pub(crate) fn kind(&self) -> MachineKind {
        match self {
            Destination::Scratch(_) => MachineKind::KeyValue,
            Destination::Machine(machine) => machine.kind(),
        }
    }
}

pub(crate) struct Rebuilt {
    pub(crate) state: StagedState,
    /// Must be dropped after the state.
    _scratch: Option<Scratch>,
}

/// A replay of one history up to an index.
pub(crate) struct Rebuild<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) history: &'a History,
    pub(crate) index: Index,
    pub(crate) observer: &'a Observer,
}

impl Archive {
    /// Replays up to `index`, which must be restorable, from the newest intact snapshot.
    pub(crate) fn rebuild(
        &self,
        history: &History,
        destination: Destination<'_>,
        index: Index,
        observer: &Observer,
    ) -> Result<Rebuilt, ArchiveError> {
        let rebuild = Rebuild { archive: self, history, index, observer };
        let (base, rebuilt) = match destination {
            Destination::Scratch(parent) => {
                rebuild.newest(|base| rebuild.install(base, Destination::Scratch(parent)))?
            }
            // The caller's state machine may not survive a failed installation, so its snapshot is read twice.
            machine => {
                let (base, _) = rebuild.newest(|base| self.check_base(base))?;
                (base, rebuild.install(base, machine)?)
            }
        };
        rebuild.apply_after(base, rebuilt)
    }
}

impl Rebuild<'_> {
    /// Returns the newest snapshot that `read` finds readable, and its result.
    fn newest<T>(&self, read: impl Fn(&Base) -> Result<T, ArchiveError>) -> Result<(&Base, T), ArchiveError> {
        let start = self.history.range_with(self.index).map_or(self.index, |range| *range.start());
        let mut damage = None;
        for base in self.history.bases_in(start..=self.index).rev() {
            match read(base) {
                Err(error) if error.is_unreadable() => {
                    tracing::warn!(%error, "trying an earlier snapshot");
                    damage.get_or_insert(error);
                }
                result => return result.map(|read| (base, read)),
            }
        }
        Err(damage.unwrap_or(ArchiveError::NotFound { requested: None }))
    }

    pub(crate) fn install(&self, base: &Base, destination: Destination<'_>) -> Result<Rebuilt, ArchiveError> {
        let head = self.archive.read_head(base)?;
        if head.machine.kind != destination.kind() {
            let expected = MachineId::new(destination.kind(), None);
            return Err(ArchiveError::WrongMachine { found: head.machine, expected });
        }
        let (scratch, machine) = match destination {
            Destination::Scratch(parent) => {
                Scratch::create(parent).map(|(scratch, machine)| (Some(scratch), machine))?
            }
            Destination::Machine(machine) => (None, machine),
        };
        let origin = SnapshotOrigin {
            machine: head.machine,
            cluster: ClusterId(head.cluster),
            index: base.index,
            term: Term(head.term),
            format: head.format,
        };
        let total = self.total_bytes(base);
        let part_bytes = base.bytes / base.parts.max(1);
        let parts = self.archive.read_ahead(base.parts(), Archive::get).zip(0..).map(|(part, number)| {
            (self.observer.0)(number * part_bytes, total);
            part
        });
        let mut snapshot = PartReader { parts, part: Bytes::new(), failure: None };
        let installed = StagedState::install(machine, origin, &mut snapshot);
        let state = snapshot.failure.map_or(installed.map_err(ArchiveError::from), Err)?;
        Ok(Rebuilt { state, _scratch: scratch })
    }

    /// Applies the entries after an installed snapshot.
    pub(crate) fn apply_after(&self, base: &Base, mut rebuilt: Rebuilt) -> Result<Rebuilt, ArchiveError> {
        let next = base.index.next();
        let spans = || self.history.segments_in(next..=self.index);
        let total = self.total_bytes(base);
        let mut done = base.bytes;
        (self.observer.0)(done, total);
        for (span, segment) in spans().zip(self.archive.read_ahead(spans().map(|it| it.name), Archive::read_segment)) {
            let entries = Vec::from_iter(segment?.entries.iter().filter_map(|batch| batch.slice(next, self.index)));
            rebuilt.state.apply(&entries)?;
            done = done.saturating_add(span.bytes);
            (self.observer.0)(done, total);
        }
        Ok(rebuilt)
    }

    fn total_bytes(&self, base: &Base) -> u64 {
        let segments = self.history.segments_in(base.index.next()..=self.index);
        segments.map(|span| span.bytes).fold(base.bytes, u64::saturating_add)
    }
}

/// Reads a snapshot's parts as one stream.
struct PartReader<I> {
    parts: I,
    part: Bytes,
    /// The cause, which the state machine's own error would obscure.
    failure: Option<ArchiveError>,
}

impl<I: Iterator<Item = Result<Bytes, ArchiveError>>> Read for PartReader<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            let Some(part) = self.parts.next() else { return Ok(0) };
            self.part = part.map_err(|error| io::Error::other(self.failure.insert(error).to_string()))?;
        }
        let len = out.len().min(self.part.len());
        self.part.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

/// A temporary store for key-value data, so that a replay needs little memory.
struct Scratch {
    store: Arc<dyn Store>,
    _directory: TempDir,
}

impl Scratch {
    fn create(parent: &Path) -> Result<(Scratch, Box<dyn StateMachine>), RecoveryError> {
        let failed = |error| StorageError::io(format!("create a directory in {}", parent.display()), error);
        let directory = TempDir::with_prefix_in("coracle-replay-", parent).map_err(failed)?;
        let url = StorageUrl::File { path: directory.path().join("data"), state: StateEngine::default() };
        let scratch = Scratch { store: coracle::open_store(&url)?, _directory: directory };
        let kv = scratch.store.kv(GroupId(1))?;
        // The engine migrates an empty file at once. Otherwise it would copy every row after the installation.
        kv.enable_checksums();
        kv.incoming().map(|incoming| incoming.begin(0)).transpose()?;
        Ok((scratch, Box::new(LevelMachine::open(kv, LevelOptions::default())?)))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.store.close();
    }
}
