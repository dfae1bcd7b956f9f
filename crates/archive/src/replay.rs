//! Finds a target in an archive, and streams the state there as a backup.

use std::{
    env, fmt,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

use coracle::{
    core::ClusterId,
    storage::{MachineKind, StateMachine},
};

use crate::{
    Archive, ArchiveError, Point, TimelineId, Until,
    catalog::History,
    points::Found,
    read_ahead::{Pieces, Prefetched},
    rebuild::{Destination, Observer, Rebuilt},
    timelines::id_of,
};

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

impl Replay {
    /// Chooses among [several timelines](Archive::timelines). Call it again to choose the timeline of the key-value
    /// store beside a typed state machine. Default: the only one that covers the target.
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

    /// Sets the directory in which keys and tables are rebuilt, which needs room for the whole state.
    /// Default: the system's temporary directory.
    pub fn scratch(self, directory: impl Into<PathBuf>) -> Replay {
        Replay { scratch: directory.into(), ..self }
    }

    /// Rebuilds the key-value store. To get the one beside a typed state machine, choose its timeline. This blocks.
    ///
    /// # Errors
    /// Fails if the target cannot be restored exactly, or if the timeline belongs to another state machine.
    pub fn key_values(self) -> Result<Replayed, ArchiveError> {
        self.run(Destination::Scratch(&self.scratch))
    }

    /// Rebuilds a custom state machine, and the key-value store beside it if there is one. This blocks, so call it
    /// outside the async runtime.
    ///
    /// Create `machine` as for starting a new node. If it has its own files or database, give it temporary ones.
    ///
    /// # Errors
    /// See [`Replay::key_values`].
    pub fn state_machine(self, machine: impl StateMachine + 'static) -> Result<Replayed, ArchiveError> {
        self.run(Destination::Machine(Box::new(machine), &self.scratch))
    }

    fn run(&self, mut destination: Destination<'_>) -> Result<Replayed, ArchiveError> {
        let archive = &self.archive;
        let all = archive.open()?;
        if let Some(id) = self.timelines.iter().find(|id| all.iter().all(|history| id_of(history, &all) != **id)) {
            return Err(ArchiveError::NotFound { requested: Some(*id) });
        }
        let is_chosen_store = |it: &History| it.tip.group.is_store && self.timelines.contains(&id_of(it, &all));
        let wants_store = destination.kind() == MachineKind::KeyValue && all.iter().any(is_chosen_store);
        let candidates = self.candidates(&all, |history| history.tip.group.is_store == wants_store);
        let main = archive.choose(self.target, &candidates, &all)?;
        let mut found = self.locate(main, &all)?.ok_or_else(|| archive.unreachable(self.target, &[main], &all))?;
        let mut end = archive.last_point(main, main.start()..=main.end())?;
        let mut rebuilt = archive.rebuild(main, destination, found.point.index, &self.observer)?;
        let reached = rebuilt.state.index();
        if reached < found.point.index {
            if let Until::Index(index) = self.target {
                return Err(ArchiveError::InsideRun {
                    index,
                    before: reached,
                    after: archive.end_of_run(main, index)?,
                });
            }
            if end.index == found.point.index {
                end.index = reached;
            }
            found.point.index = reached;
        }
        let mut store = None;
        let mut store_point = None;
        if rebuilt.state.has_store() {
            let history = self.choose_store(main, &all).map_err(|error| match error {
                ArchiveError::NotFound { .. } => ArchiveError::StoreMissing,
                error => error,
            })?;
            let target = match (self.target, found.point.time) {
                (Until::Index(_), time) => time.map(Until::Time),
                (target, _) => Some(target),
            };
            let in_store = target.map(|target| archive.find(history, target)).transpose()?.flatten();
            // An index counts in the typed state's log, so the store follows as far as it can.
            let is_by_index = matches!(self.target, Until::Index(_));
            let in_store = in_store.filter(|found| !found.is_beyond || is_by_index || self.may_be_idle(history, &all));
            let in_store = in_store.ok_or_else(|| archive.unreachable(self.target, &[history], &all))?;
            let index = store_point.insert(in_store.point).index;
            store = Some(archive.rebuild(history, Destination::Scratch(&self.scratch), index, &self.observer)?);
        }
        let backup = rebuilt.state.backup(store.as_mut().map(|store| &mut store.state), main.tip.timeline.0)?;
        Ok(Replayed {
            timeline: id_of(main, &all),
            point: found.point,
            end,
            store_point,
            backup: Pieces::new(Prefetched::new(backup)),
            _states: (rebuilt, store),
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
        if candidates.iter().any(|history| is_own(history) && self.archive.may_have_begun(history, self.target)) {
            candidates.retain(is_own);
        }
        candidates
    }

    fn choose_store<'a>(&self, main: &History, all: &'a [History]) -> Result<&'a History, ArchiveError> {
        let fits =
            |history: &History| history.tip.group.is_store && history.tip.group.cluster == main.tip.group.cluster;
        let candidates = self.candidates(all, fits);
        // An index counts in the typed state's log.
        let ambiguous = || ArchiveError::Ambiguous { timelines: candidates.iter().map(|it| id_of(it, all)).collect() };
        match self.archive.choose(self.target, &candidates, all) {
            _ if candidates.len() > 1 && matches!(self.target, Until::Index(_)) => Err(ambiguous()),
            Err(ArchiveError::Unreachable { .. }) => Err(ambiguous()),
            chosen => chosen,
        }
    }

    /// Returns the target's place in a history, if it can be restored.
    fn locate(&self, history: &History, all: &[History]) -> Result<Option<Found>, ArchiveError> {
        let Some(found) = self.archive.find(history, self.target)? else { return Ok(None) };
        if !found.is_beyond {
            return Ok(Some(found));
        }
        if history.tip.group.is_store || !self.may_be_idle(history, all) {
            return Ok(None);
        }
        // After a write to the store, the typed state is taken to be idle rather than behind.
        let store = self.choose_store(history, all).ok();
        let in_store = store.map(|store| self.archive.find(store, self.target)).transpose()?.flatten();
        Ok(in_store.filter(|in_store| !in_store.is_beyond).map(|_| found))
    }

    /// Returns whether a history's silence is taken for idleness. Only version 0.1.4 uploads nothing then, and its
    /// group may also have gone on in another timeline.
    fn may_be_idle(&self, history: &History, all: &[History]) -> bool {
        let is_superseded = all.iter().any(|other| other.tip.group == history.tip.group && other.end() > history.end());
        history.label.is_none() && (!is_superseded || self.timelines.contains(&id_of(history, all)))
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
}

/// A rebuilt state, which reads as a backup for [`Recovery::restore`](coracle::Recovery::restore). Dropping it deletes
/// the temporary data.
pub struct Replayed {
    timeline: TimelineId,
    point: Point,
    end: Point,
    store_point: Option<Point>,
    // Each field must be dropped before the next one.
    backup: Pieces<Prefetched>,
    _states: (Rebuilt, Option<Rebuilt>),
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
    /// For an index, and in an archive of version 0.1.4, the store may end earlier, so compare the two points' times.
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
