//! Checks every object in an archive, and replays its data.

use std::{ops::RangeInclusive, path::Path};

use coracle::{
    RecoveryError,
    core::Index,
    storage::{MachineKind, StateMachine, StorageError},
};

use crate::{
    Archive, ArchiveError, Timeline, TimelineId, Until,
    catalog::History,
    name::Name,
    object::damaged,
    rebuild::{Destination, Observer, Rebuild, temporary_directory},
    timelines::{are_related, id_of},
};

/// A timeline whose objects are all intact, and whose end can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The timeline.
    pub timeline: Timeline,
    /// Whether all its entries were applied too. For a custom state machine, that takes [`Archive::check_with`].
    pub is_replayed: bool,
}

/// The result of checking one timeline.
#[derive(Debug)]
#[non_exhaustive]
pub struct Findings {
    /// The timeline.
    pub timeline: Timeline,
    /// Whether all its entries were applied, which is tried only without damage. A custom state machine needs
    /// [`Archive::check_with`].
    pub is_replayed: bool,
    /// The indexes after its first snapshot that cannot be restored. A long outage leaves a gap without any damage.
    pub gaps: Vec<RangeInclusive<Index>>,
    /// All missing and unreadable objects, a failed replay, and [`ArchiveError::Unreachable`] if the end is in a gap.
    pub errors: Vec<ArchiveError>,
}

/// Creates an empty state machine whose files are in a directory.
type NewMachine<'a> = &'a dyn Fn(&Path) -> Result<Box<dyn StateMachine>, StorageError>;

impl Archive {
    /// Like [`Archive::check`] for all timelines, but fails if that finds an error.
    ///
    /// # Errors
    /// Returns the first error that was found.
    pub fn verify(&self, scratch: &Path) -> Result<Vec<Verified>, ArchiveError> {
        let verify = |Findings { timeline, is_replayed, errors, .. }| {
            errors.into_iter().next().map_or(Ok(Verified { timeline, is_replayed }), Err)
        };
        self.check(None, scratch)?.into_iter().map(verify).collect()
    }

    /// Reads the objects in one timeline or in all, and replays the key-value store in a temporary directory below
    /// `scratch`.
    ///
    /// # Errors
    /// Fails if the store cannot be read, if the keys are wrong, or if there is no such timeline.
    pub fn check(&self, timeline: Option<TimelineId>, scratch: &Path) -> Result<Vec<Findings>, ArchiveError> {
        self.check_all(timeline, scratch, None)
    }

    /// Like [`Archive::check`], but also replays a custom state machine. This blocks, so call it outside the async
    /// runtime.
    ///
    /// `machine` creates it as for starting a new node, and receives an empty temporary directory for any files.
    ///
    /// # Errors
    /// See [`Archive::check`].
    pub fn check_with(
        &self,
        timeline: Option<TimelineId>,
        scratch: &Path,
        machine: impl Fn(&Path) -> Result<Box<dyn StateMachine>, StorageError>,
    ) -> Result<Vec<Findings>, ArchiveError> {
        self.check_all(timeline, scratch, Some(&machine))
    }

    fn check_all(
        &self,
        timeline: Option<TimelineId>,
        scratch: &Path,
        machine: Option<NewMachine<'_>>,
    ) -> Result<Vec<Findings>, ArchiveError> {
        let all = self.open()?;
        let chosen = Vec::from_iter(all.iter().filter(|history| timeline.is_none_or(|id| id == id_of(history, &all))));
        if chosen.is_empty() {
            return Err(ArchiveError::NotFound { requested: timeline });
        }
        let check = |history: &History| {
            let mut errors = missing_entries(history, &all);
            errors.extend(self.unreadable_objects(history)?);
            let replayed = if errors.is_empty() { self.replay_ranges(history, scratch, machine) } else { Ok(false) };
            let is_replayed = keep_error(replayed, &mut errors)?.unwrap_or(false);
            if history.range_with(history.end()).is_none() {
                errors.push(self.unreachable(Until::Latest, &[history], &all));
            }
            Ok(Findings { timeline: self.describe(history, &all)?, is_replayed, gaps: gaps(history), errors })
        };
        chosen.into_iter().map(check).collect()
    }

    fn unreadable_objects(&self, history: &History) -> Result<Vec<ArchiveError>, ArchiveError> {
        let mut errors = Vec::new();
        for segment in self.read_ahead(history.segments.iter().map(|span| span.name), Archive::read_segment) {
            keep_error(segment, &mut errors)?;
        }
        for base in &history.bases {
            if base.is_complete {
                let mut parts = self.read_ahead(base.parts(), Archive::get);
                parts.try_for_each(|part| keep_error(part, &mut errors).map(drop))?;
                keep_error(self.read_head(base), &mut errors)?;
            } else {
                // This stops at the first missing part, because the name may claim any number.
                keep_error(self.check_base(base), &mut errors)?;
            }
        }
        Ok(errors)
    }

    /// Returns whether the history has a range, and a state machine to replay it.
    fn replay_ranges(
        &self,
        history: &History,
        scratch: &Path,
        machine: Option<NewMachine<'_>>,
    ) -> Result<bool, ArchiveError> {
        let mut is_replayed = false;
        for range in history.ranges() {
            let Some(base) = history.bases_in(range.clone()).next() else { continue };
            let directory;
            let destination = match (self.read_head(base)?.machine.kind, machine) {
                (MachineKind::KeyValue, _) => Destination::Scratch(scratch),
                (_, Some(machine)) => {
                    directory = temporary_directory(scratch)?;
                    Destination::Machine(machine(directory.path()).map_err(RecoveryError::from)?, scratch)
                }
                (_, None) => return Ok(false),
            };
            let rebuild = Rebuild { archive: self, history, index: *range.end(), observer: &Observer::default() };
            rebuild.apply_after(base, rebuild.install(base, destination)?)?;
            is_replayed = true;
        }
        Ok(is_replayed)
    }
}

/// Adds an error to the findings, unless the store has failed, which says nothing about the archive.
fn keep_error<T>(result: Result<T, ArchiveError>, errors: &mut Vec<ArchiveError>) -> Result<Option<T>, ArchiveError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error @ ArchiveError::Store { .. }) => Err(error),
        Err(error) => {
            errors.push(error);
            Ok(None)
        }
    }
}

/// Returns an error for each hole that no leader has declared, including one after an earlier part of the timeline.
pub(crate) fn missing_entries(history: &History, all: &[History]) -> Vec<ArchiveError> {
    let earlier = all.iter().find(|other| are_related(other, history) && other.end().next() < history.start());
    let lost = earlier.zip(history.segments.first()).map(|(earlier, first)| missing_before(&first.name, earlier.end()));
    // Interrupted pruning may leave holes before the first snapshot.
    let kept = history.bases.first().map_or(Index::ZERO, |base| base.index);
    let holes = history.segments.iter().zip(history.segments.iter().skip(1)).filter(|(earlier, later)| {
        // A former leader's late upload may fill the beginning of a gap.
        let is_declared = later.name.run.fork <= earlier.last && later.name.run.first == later.first;
        earlier.last.next() != later.first && !is_declared && later.first > kept
    });
    lost.into_iter().chain(holes.map(|(earlier, later)| missing_before(&later.name, earlier.last))).collect()
}

fn gaps(history: &History) -> Vec<RangeInclusive<Index>> {
    let ends = history.ranges().skip(1).map(|range| range.start().prev()).chain([history.end()]);
    history.ranges().zip(ends).map(|(range, end)| range.end().next()..=end).filter(|gap| !gap.is_empty()).collect()
}

fn missing_before(name: &Name, last_found: Index) -> ArchiveError {
    damaged(name, format!("the entries between {last_found} and it are missing"))
}
