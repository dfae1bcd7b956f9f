//! Rebuilds the state at an index from a snapshot and the segments after it.

use std::{fmt, io, path::Path, sync::Arc};

use coracle::{
    RecoveryError,
    core::{ClusterId, EntryBatch, FillerGate, Index, Term},
    internal::{SnapshotOrigin, StagedState, temporary_key_values},
    storage::{MachineId, MachineKind, RowEngine, StateMachine, StorageError},
};
use tempfile::TempDir;

use crate::{
    Archive, ArchiveError,
    catalog::{Base, History},
    read_ahead::Pieces,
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
    /// The caller's state machine. Its tables go to a temporary store below this directory.
    Machine(Box<dyn StateMachine>, &'a Path),
}

impl Destination<'_> {
    pub(crate) fn kind(&mut self) -> MachineKind {
        match self {
            Destination::Scratch(_) => MachineKind::KeyValue,
            Destination::Machine(machine, _) => machine.kind(),
        }
    }
}

pub(crate) struct Rebuilt {
    pub(crate) state: StagedState,
    /// Must be dropped after the state.
    _scratch: Option<TempDir>,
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

    /// Returns the first index from `index` on that is no filler, if the archive has one.
    pub(crate) fn end_of_run(&self, history: &History, index: Index) -> Result<Option<Index>, ArchiveError> {
        let last = history.range_with(index).map_or(index, |range| *range.end());
        for span in history.segments_in(index..=last) {
            let segment = self.read_segment(&span.name)?;
            let mut entries = segment.entries.iter().flat_map(EntryBatch::iter);
            if let Some((end, _)) = entries.find(|(at, entry)| *at >= index && !entry.is_filler()) {
                return Ok(Some(end));
            }
        }
        Ok(None)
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

    pub(crate) fn install(&self, base: &Base, mut destination: Destination<'_>) -> Result<Rebuilt, ArchiveError> {
        let head = self.archive.read_head(base)?;
        if head.machine.kind != destination.kind() {
            let expected = MachineId::new(destination.kind(), None);
            return Err(ArchiveError::WrongMachine { found: head.machine, expected });
        }
        let (scratch, machine) = match destination {
            Destination::Scratch(parent) => scratch_in(parent).map(|(scratch, engine)| (Some(scratch), engine as _))?,
            Destination::Machine(mut machine, parent) => match machine.tables() {
                Some(tables) => {
                    let (scratch, engine) = scratch_in(parent)?;
                    tables.attach(engine).map_err(RecoveryError::from)?;
                    (Some(scratch), machine)
                }
                None => (None, machine),
            },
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
        // The state machine's own error would obscure this cause.
        let mut failure = None;
        let parts = self.archive.read_ahead(base.parts(), Archive::get).zip(0..).map(|(part, number)| {
            (self.observer.0)(number * part_bytes, total);
            part.map_err(|error| io::Error::other(failure.insert(error).to_string()))
        });
        let installed = StagedState::install(machine, origin, &mut Pieces::new(parts));
        let state = failure.map_or(installed.map_err(ArchiveError::from), Err)?;
        Ok(Rebuilt { state, _scratch: scratch })
    }

    /// Applies the entries after an installed snapshot. The state ends before a run that continues beyond the index.
    pub(crate) fn apply_after(&self, base: &Base, mut rebuilt: Rebuilt) -> Result<Rebuilt, ArchiveError> {
        let next = base.index.next();
        let spans = || self.history.segments_in(next..=self.index);
        let total = self.total_bytes(base);
        let mut done = base.bytes;
        let mut gate = FillerGate::default();
        (self.observer.0)(done, total);
        for (span, segment) in spans().zip(self.archive.read_ahead(spans().map(|it| it.name), Archive::read_segment)) {
            let entries = segment?.entries.iter().filter_map(|batch| batch.slice(next, self.index)).collect();
            rebuilt.state.apply(&gate.pass(entries))?;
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

/// Creates a temporary key-value store, so that a replay needs little memory.
fn scratch_in(parent: &Path) -> Result<(TempDir, Box<dyn RowEngine>), RecoveryError> {
    let directory = temporary_directory(parent)?;
    let machine = temporary_key_values(directory.path())?;
    Ok((directory, machine))
}

pub(crate) fn temporary_directory(parent: &Path) -> Result<TempDir, RecoveryError> {
    let failed = |error| StorageError::io(format!("create a directory in {}", parent.display()), error);
    Ok(TempDir::with_prefix_in("coracle-replay-", parent).map_err(failed)?)
}
