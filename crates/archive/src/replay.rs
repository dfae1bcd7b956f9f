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
    points::{Found, to_millis},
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
        Replay {
            archive: self.clone(),
            target,
            timelines: Vec::new(),
            cluster: None,
            scratch: env::temp_dir(),
            observer: Observer::default(),
        }
    }
}

/// Options for rebuilding a state. Created by [`Archive::replay`].
#[derive(Clone, Debug)]
#[must_use = "a replay does nothing until it is given a state machine"]
pub struct Replay {
    archive: Archive,
    target: Until,
    timelines: Vec<TimelineId>,
    cluster: Option<ClusterId>,
    scratch: PathBuf,
    observer: Observer,
}

/// Receives the number of bytes that a replay has read, and their total.
#[derive(Clone)]
pub(crate) struct Observer(Arc<dyn Fn(u64, u64) + Send + Sync>);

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

impl Replay {
    /// Chooses among [several timelines](Archive::timelines). Call it again to choose the timeline of the key-value
    /// store beside a typed state machine. Default: the only one that had begun at the target.
    pub fn timeline(mut self, id: TimelineId) -> Replay {
        self.timelines.push(id);
        self
    }

    /// Ignores other clusters' timelines, unless the target precedes this cluster's, or a timeline is chosen.
    pub fn prefer_cluster(self, cluster: ClusterId) -> Replay {
        Replay { cluster: Some(cluster), ..self }
    }

    /// Reports the number of archived bytes that have been replayed, and their total. A store beside a typed state
    /// machine starts from zero again.
    pub fn on_progress(self, report: impl Fn(u64, u64) + Send + Sync + 'static) -> Replay {
        Replay { observer: Observer(Arc::new(report)), ..self }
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
        let candidates = self.candidates(&all, |history| history.tip.group.is_store == wants_store);
        let main = self.choose(&candidates, &all)?;
        let found = self.locate(main, &all)?.ok_or_else(|| archive.unreachable(self.target, &[main], &all))?;
        let end = archive.last_point(main, main.start()..=main.end())?;
        let mut state = archive.rebuild(main, machine, found.point.index, &self.observer)?;
        let mut store = None;
        let mut store_point = None;
        if state.has_store() {
            let history = self.choose_store(main, &all).map_err(|error| match error {
                ArchiveError::NotFound { .. } => ArchiveError::StoreMissing,
                error => error,
            })?;
            let target = match (self.target, found.point.time) {
                (Until::Index(_), time) => time.map(Until::Time),
                (target, _) => Some(target),
            };
            let in_store = target.map(|target| archive.find(history, target)).transpose()?.flatten();
            let in_store = in_store.filter(|found| !(found.is_beyond && self.is_superseded(history, &all)));
            let in_store = in_store.ok_or_else(|| archive.unreachable(self.target, &[history], &all))?;
            let index = store_point.insert(in_store.point).index;
            let (directory, machine) = Scratch::create(&self.scratch)?;
            scratch.push(directory);
            store = Some(archive.rebuild(history, machine, index, &self.observer)?);
        }
        let backup = state.backup(store.as_mut())?;
        Ok(Replayed {
            timeline: id_of(main, &all),
            point: found.point,
            end,
            store_point,
            backup,
            _states: (state, store),
            _scratch: scratch,
        })
    }

    /// Returns the histories that fit, narrowed to the chosen timelines or else to the preferred cluster.
    fn candidates<'a>(&self, all: &'a [History], fits: impl Fn(&History) -> bool) -> Vec<&'a History> {
        let mut candidates = Vec::from_iter(all.iter().filter(|history| fits(history)));
        let is_chosen = |history: &&History| self.timelines.contains(&id_of(history, all));
        let is_own = |history: &&History| Some(history.tip.group.cluster) == self.cluster;
        if candidates.iter().any(is_chosen) {
            candidates.retain(is_chosen);
        }
        if candidates.iter().any(|history| is_own(history) && self.may_have_begun(history)) {
            candidates.retain(is_own);
        }
        candidates
    }

    /// Returns the only candidate, or the only one that had begun at the target.
    fn choose<'a>(&self, candidates: &[&'a History], all: &[History]) -> Result<&'a History, ArchiveError> {
        let first = match candidates {
            [] => return Err(ArchiveError::NotFound { requested: None }),
            [only] => return Ok(only),
            [first, ..] => first,
        };
        // The groups of one process hold unrelated states.
        let has_groups = candidates.iter().any(|history| history.tip.group.number != first.tip.group.number);
        let covering = Vec::from_iter(candidates.iter().copied().filter(|it| has_groups || self.may_have_begun(it)));
        match covering[..] {
            [] => Err(self.archive.unreachable(self.target, candidates, all)),
            [history] => Ok(history),
            _ => Err(ArchiveError::Ambiguous { timelines: covering.iter().map(|it| id_of(it, all)).collect() }),
        }
    }

    fn choose_store<'a>(&self, main: &History, all: &'a [History]) -> Result<&'a History, ArchiveError> {
        let fits =
            |history: &History| history.tip.group.is_store && history.tip.group.cluster == main.tip.group.cluster;
        let candidates = self.candidates(all, fits);
        // An index counts in the typed state's log.
        let ambiguous = || ArchiveError::Ambiguous { timelines: candidates.iter().map(|it| id_of(it, all)).collect() };
        match self.choose(&candidates, all) {
            _ if candidates.len() > 1 && matches!(self.target, Until::Index(_)) => Err(ambiguous()),
            Err(ArchiveError::Unreachable { .. }) => Err(ambiguous()),
            chosen => chosen,
        }
    }

    /// Returns false only if the target certainly precedes the history. Otherwise pruning, damage or an idle cluster
    /// would select another timeline.
    fn may_have_begun(&self, history: &History) -> bool {
        let is_whole =
            history.segments.first().is_some_and(|it| it.name.run.parent == 0 && it.first == it.name.run.first);
        match self.target {
            Until::Index(index) if is_whole => history.start() <= index,
            Until::Time(time) if is_whole => {
                history.segments.iter().any(|span| (1..=to_millis(time)).contains(&span.time))
                    || !matches!(self.archive.find(history, self.target), Ok(None))
            }
            _ => true,
        }
    }

    /// Returns the target's place in a history, if it can be restored.
    fn locate(&self, history: &History, all: &[History]) -> Result<Option<Found>, ArchiveError> {
        let Some(found) = self.archive.find(history, self.target)? else { return Ok(None) };
        if !found.is_beyond {
            return Ok(Some(found));
        }
        if history.tip.group.is_store || self.is_superseded(history, all) {
            return Ok(None);
        }
        // After a write to the store, the typed state is taken to be idle rather than behind.
        let store = self.choose_store(history, all).ok();
        let in_store = store.map(|store| self.archive.find(store, self.target)).transpose()?.flatten();
        Ok(in_store.filter(|in_store| !in_store.is_beyond).map(|_| found))
    }

    /// Returns whether the group has gone on in another timeline, so that this one's silence proves nothing.
    fn is_superseded(&self, history: &History, all: &[History]) -> bool {
        !self.timelines.contains(&id_of(history, all))
            && all.iter().any(|other| other.tip.group == history.tip.group && other.end() > history.end())
    }
}

impl Archive {
    /// Returns the error for a target that none of the candidates covers.
    pub(crate) fn unreachable(&self, target: Until, candidates: &[&History], all: &[History]) -> ArchiveError {
        let describe = |history: &&History| {
            let timeline = self.describe(history, all)?;
            let ranges = timeline.ranges.iter().map(|range| format!("{} to {}", range.start(), range.end()));
            let ranges = Vec::from_iter(ranges).join(", and ");
            Ok((timeline.id, if ranges.is_empty() { "nothing, because it has no snapshot".to_owned() } else { ranges }))
        };
        let mut described = match candidates.iter().map(describe).collect::<Result<Vec<_>, _>>() {
            Ok(described) => described.into_iter(),
            Err(error) => return error,
        };
        let Some((timeline, covered)) = described.next() else { return ArchiveError::NotFound { requested: None } };
        let covered = described.fold(covered, |text, (id, covered)| format!("{text}; timeline {id} covers {covered}"));
        ArchiveError::Unreachable { target, timeline, covered }
    }

    /// Replays up to `index`, which must be restorable, from the newest intact snapshot.
    fn rebuild(
        &self,
        history: &History,
        machine: Box<dyn StateMachine>,
        index: Index,
        observer: &Observer,
    ) -> Result<StagedState, ArchiveError> {
        let start = history.range_with(index).map_or(index, |range| *range.start());
        let mut damage = None;
        for base in history.bases_in(start..=index).rev() {
            // A state machine may not survive a failed installation, so the snapshot is read twice.
            match self.check_base(base) {
                Ok(head) => return self.replay_from(history, base, head, machine, index, observer),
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
        Observer(report): &Observer,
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
        let next = base.index.next();
        let total = history.segments_in(next..=index).map(|span| span.bytes).fold(base.bytes, u64::saturating_add);
        let part_bytes = base.bytes / base.parts.max(1);
        let names = base.parts().zip(0..).map(|(name, number)| {
            report(number * part_bytes, total);
            name
        });
        let mut snapshot = PartReader { archive: self, names, part: Bytes::new(), failure: None };
        let installed = StagedState::install(machine, origin, &mut snapshot);
        let mut state = snapshot.failure.map_or(installed.map_err(ArchiveError::from), Err)?;
        let mut done = base.bytes;
        report(done, total);
        for span in history.segments_in(next..=index) {
            let entries = self.read_segment(&span.name)?.entries;
            state.apply(&Vec::from_iter(entries.iter().filter_map(|batch| batch.slice(next, index))))?;
            done = done.saturating_add(span.bytes);
            report(done, total);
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
    timeline: TimelineId,
    point: Point,
    end: Point,
    store_point: Option<Point>,
    // Each field must be dropped before the next one.
    backup: Box<dyn Read + Send>,
    _states: (StagedState, Option<StagedState>),
    _scratch: Vec<Scratch>,
}

impl Replayed {
    /// Returns the timeline that was replayed.
    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// Returns the last entry in that timeline.
    pub fn end(&self) -> Point {
        self.end
    }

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
