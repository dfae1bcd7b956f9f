//! Rebuilds the state at a point in an archive, and streams it as a backup.

use std::{
    env, fmt,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Buf, Bytes};
use coracle::{
    RecoveryError, StateEngine, StorageUrl, StoreOptions,
    core::{ClusterId, GroupId, Index, Term},
    internal::{SnapshotOrigin, StagedState},
    level::machine::{LevelMachine, LevelOptions},
    storage::{MachineId, MachineKind, StateMachine, StorageError, Store},
};
use tempfile::TempDir;

use crate::{
    Archive, ArchiveError, Point, TimelineId, Until,
    catalog::{Base, History},
    name::Name,
    object::Head,
    timelines::id_of,
};

/// The temporary store is open beside the one that is being restored, so it gets the smallest default budget.
const SCRATCH_MEMORY_BYTES: u64 = 32 << 20;

impl Archive {
    /// Prepares to rebuild the state at `target`. The result is an ordinary backup:
    ///
    /// ```no_run
    /// use coracle::{Recovery, StoreOptions};
    /// use coracle_archive::{Archive, Directory, Keys, Until};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let archive = Archive::encrypted(Directory::new("/mnt/backups/shop"), Keys::read("archive.key")?);
    /// let backup = archive.replay(Until::Latest).key_values()?;
    /// Recovery::open(&"file:./data".parse()?, &StoreOptions::default())?.restore(1, backup)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn replay(&self, target: Until) -> Replay {
        Replay { archive: self.clone(), target, timelines: Vec::new(), scratch: env::temp_dir() }
    }
}

/// Options for rebuilding a state. Created by [`Archive::replay`].
#[derive(Clone, Debug)]
#[must_use = "a replay does nothing until it is given a state machine"]
pub struct Replay {
    archive: Archive,
    target: Until,
    timelines: Vec<TimelineId>,
    scratch: PathBuf,
}

impl Replay {
    /// Chooses among [several timelines](Archive::timelines). Call it again to choose the timeline of the key-value
    /// store beside a typed state machine.
    pub fn timeline(mut self, id: TimelineId) -> Replay {
        self.timelines.push(id);
        self
    }

    /// Sets the directory in which key-value data is rebuilt, which needs room for the whole state.
    /// Default: the system's temporary directory.
    pub fn scratch(self, directory: impl Into<PathBuf>) -> Replay {
        Replay { scratch: directory.into(), ..self }
    }

    /// Rebuilds the key-value store. To get the one beside a typed state machine, choose its timeline. This blocks.
    ///
    /// # Errors
    /// Fails if the target cannot be restored exactly, or if the timeline belongs to another state machine.
    pub fn key_values(self) -> Result<Replayed, ArchiveError> {
        let (scratch, machine) = Scratch::create(&self.scratch)?;
        self.run(machine, vec![scratch])
    }

    /// Rebuilds a custom state machine, and the key-value store beside it if there is one. This blocks, so call it
    /// outside the async runtime.
    ///
    /// Create `machine` as for starting a new node. If it has its own files or database, give it temporary ones.
    ///
    /// # Errors
    /// See [`Replay::key_values`].
    pub fn state_machine(self, machine: impl StateMachine + 'static) -> Result<Replayed, ArchiveError> {
        self.run(Box::new(machine), Vec::new())
    }

    fn run(self, machine: Box<dyn StateMachine>, mut scratch: Vec<Scratch>) -> Result<Replayed, ArchiveError> {
        let archive = &self.archive;
        let all = archive.open()?;
        if let Some(id) = self.timelines.iter().find(|id| all.iter().all(|history| id_of(history, &all) != **id)) {
            return Err(ArchiveError::NotFound { requested: Some(*id) });
        }
        let is_chosen_store = |it: &History| it.tip.group.is_store && self.timelines.contains(&id_of(it, &all));
        let wants_store = machine.kind() == MachineKind::KeyValue && all.iter().any(is_chosen_store);
        let main = self.choose(&all, |history| history.tip.group.is_store == wants_store)?;
        let cluster = main.tip.group.cluster;
        let choose_store = || self.choose(&all, |it| it.tip.group.is_store && it.tip.group.cluster == cluster);
        let Some(found) = archive.find(main, self.target)? else { return Err(self.unreachable(main, &all)) };
        if found.is_beyond {
            // After a write to the store, the typed state is taken to be idle rather than behind.
            let in_store = choose_store().ok().map(|store| archive.find(store, self.target)).transpose()?.flatten();
            if in_store.is_none_or(|found| found.is_beyond) {
                return Err(self.unreachable(main, &all));
            }
        }
        let mut state = archive.rebuild(main, machine, found.point.index)?;
        let mut store = None;
        let mut store_point = None;
        if state.has_store() {
            let history = choose_store().map_err(|error| match error {
                ArchiveError::NotFound { .. } => ArchiveError::StoreMissing,
                error => error,
            })?;
            let target = match (self.target, found.point.time) {
                (Until::Index(_), time) => time.map(Until::Time),
                (target, _) => Some(target),
            };
            let in_store = target.map(|target| archive.find(history, target)).transpose()?.flatten();
            let index = store_point.insert(in_store.ok_or_else(|| self.unreachable(history, &all))?.point).index;
            let (directory, machine) = Scratch::create(&self.scratch)?;
            scratch.push(directory);
            store = Some(archive.rebuild(history, machine, index)?);
        }
        let backup = state.backup(store.as_mut())?;
        Ok(Replayed { point: found.point, store_point, backup, _states: (state, store), _scratch: scratch })
    }

    /// Returns the only candidate, or the one that was chosen.
    fn choose<'a>(
        &self,
        all: &'a [History],
        is_candidate: impl Fn(&History) -> bool,
    ) -> Result<&'a History, ArchiveError> {
        let mut candidates: Vec<&History> = all.iter().filter(|history| is_candidate(history)).collect();
        let is_chosen = |history: &&History| self.timelines.contains(&id_of(history, all));
        if candidates.iter().any(is_chosen) {
            candidates.retain(is_chosen);
        }
        match candidates[..] {
            [] => Err(ArchiveError::NotFound { requested: None }),
            [history] => Ok(history),
            _ => Err(ArchiveError::Ambiguous { timelines: candidates.iter().map(|it| id_of(it, all)).collect() }),
        }
    }

    fn unreachable(&self, history: &History, all: &[History]) -> ArchiveError {
        let timeline = match self.archive.describe(history, all) {
            Ok(timeline) => timeline,
            Err(error) => return error,
        };
        let ranges =
            Vec::from_iter(timeline.ranges.iter().map(|range| format!("{} to {}", range.start(), range.end())));
        let covered =
            if ranges.is_empty() { "nothing, because it has no snapshot".to_owned() } else { ranges.join(", and ") };
        ArchiveError::Unreachable { target: self.target, timeline: timeline.id, covered }
    }
}

impl Archive {
    /// Replays up to `index`, which must be restorable, from the newest intact snapshot.
    fn rebuild(
        &self,
        history: &History,
        machine: Box<dyn StateMachine>,
        index: Index,
    ) -> Result<StagedState, ArchiveError> {
        let start = history.range_with(index).map_or(index, |range| *range.start());
        let mut damage = None;
        for base in history.bases_in(start..=index).rev() {
            // A state machine may not survive a failed installation, so the snapshot is read twice.
            match self.check_base(base) {
                Ok(head) => return self.replay_from(history, base, head, machine, index),
                Err(error) if error.is_unreadable() => {
                    tracing::warn!(%error, "trying an earlier snapshot");
                    damage.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        Err(damage.unwrap_or(ArchiveError::NotFound { requested: None }))
    }

    pub(crate) fn replay_from(
        &self,
        history: &History,
        base: &Base,
        head: Head,
        machine: Box<dyn StateMachine>,
        index: Index,
    ) -> Result<StagedState, ArchiveError> {
        if head.machine.kind != machine.kind() {
            return Err(ArchiveError::WrongMachine {
                found: head.machine,
                expected: MachineId::new(machine.kind(), None),
            });
        }
        let origin = SnapshotOrigin {
            machine: head.machine,
            cluster: ClusterId(head.cluster),
            index: base.index,
            term: Term(head.term),
            format: head.format,
        };
        let mut snapshot = PartReader { archive: self, names: base.parts(), part: Bytes::new(), failure: None };
        let installed = StagedState::install(machine, origin, &mut snapshot);
        let mut state = snapshot.failure.map_or(installed.map_err(ArchiveError::from), Err)?;
        let next = base.index.next();
        for span in history.segments_in(next..=index) {
            let entries = self.read_segment(&span.name)?.entries;
            state.apply(&Vec::from_iter(entries.iter().filter_map(|batch| batch.slice(next, index))))?;
        }
        Ok(state)
    }
}

/// Reads a snapshot's parts as one stream.
struct PartReader<'a, I> {
    archive: &'a Archive,
    names: I,
    part: Bytes,
    /// The cause, which the state machine's own error would obscure.
    failure: Option<ArchiveError>,
}

impl<I: Iterator<Item = Name>> Read for PartReader<'_, I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            let Some(name) = self.names.next() else { return Ok(0) };
            let part = self.archive.get(&name);
            self.part = part.map_err(|error| io::Error::other(self.failure.insert(error).to_string()))?;
        }
        let len = out.len().min(self.part.len());
        self.part.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

/// A temporary store for key-value data, so that a replay needs little memory.
pub(crate) struct Scratch {
    store: Arc<dyn Store>,
    _directory: TempDir,
}

impl Scratch {
    pub(crate) fn create(parent: &Path) -> Result<(Scratch, Box<dyn StateMachine>), RecoveryError> {
        let failed = |error| StorageError::io(format!("create a directory in {}", parent.display()), error);
        let directory = TempDir::with_prefix_in("coracle-replay-", parent).map_err(failed)?;
        let url = StorageUrl::File { path: directory.path().join("data"), state: StateEngine::default() };
        let options = StoreOptions::default().memory_budget(SCRATCH_MEMORY_BYTES);
        let scratch = Scratch { store: coracle::open_store_with(&url, &options)?, _directory: directory };
        let machine = LevelMachine::open(scratch.store.kv(GroupId(1))?, LevelOptions::default())?;
        Ok((scratch, Box::new(machine)))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.store.close();
    }
}

/// A rebuilt state, which reads as a backup for [`Recovery::restore`](coracle::Recovery::restore). Dropping it deletes
/// the temporary data.
pub struct Replayed {
    point: Point,
    store_point: Option<Point>,
    // Each field must be dropped before the next one.
    backup: Box<dyn Read + Send>,
    _states: (StagedState, Option<StagedState>),
    _scratch: Vec<Scratch>,
}

impl Replayed {
    /// Returns the point that the state has reached.
    pub fn point(&self) -> Point {
        self.point
    }

    /// Returns the point that the key-value store beside a typed state machine has reached.
    ///
    /// A group whose archive ends before the target is taken to be idle, as long as the other's does not. If it was
    /// busy, compare the two points' times.
    pub fn store_point(&self) -> Option<Point> {
        self.store_point
    }
}

impl Read for Replayed {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.backup.read(out)
    }
}

impl fmt::Debug for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replayed").field("point", &self.point).finish_non_exhaustive()
    }
}
