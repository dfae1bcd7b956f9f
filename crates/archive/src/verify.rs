//! Checks every object in an archive, and replays the key-value data.

use std::path::Path;

use coracle::{core::Index, storage::MachineKind};

use crate::{
    Archive, ArchiveError, Timeline, catalog::History, name::Name, object::damaged, replay::Scratch,
    timelines::are_related,
};

/// A timeline whose objects are all intact.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The timeline.
    pub timeline: Timeline,
    /// Whether all its entries were applied too. For a custom state machine, that takes [`Archive::replay`].
    pub is_replayed: bool,
}

impl Archive {
    /// Reads every timeline's objects, and replays those of the key-value store in a temporary directory below
    /// `scratch`.
    ///
    /// # Errors
    /// Returns the first damage that it finds. Also fails if the archive is empty.
    pub fn verify(&self, scratch: &Path) -> Result<Vec<Verified>, ArchiveError> {
        let all = self.open()?;
        if all.is_empty() {
            return Err(ArchiveError::NotFound { requested: None });
        }
        let verify = |history| {
            check_ancestry(history, &all)?;
            self.check_objects(history)?;
            Ok(Verified { is_replayed: self.replay_ranges(history, scratch)?, timeline: self.describe(history, &all)? })
        };
        all.iter().map(verify).collect()
    }

    fn check_objects(&self, history: &History) -> Result<(), ArchiveError> {
        for (earlier, later) in history.segments.iter().zip(history.segments.iter().skip(1)) {
            let run = later.name.run;
            let is_known_gap = (run.fork, run.first) == (earlier.last, later.first);
            if earlier.last.next() != later.first && !is_known_gap {
                return Err(missing_before(&later.name, earlier.last));
            }
        }
        history.segments.iter().try_for_each(|span| self.read_segment(&span.name).map(drop))?;
        history.bases.iter().try_for_each(|base| self.check_base(base).map(drop))
    }

    /// Returns whether the history belongs to the key-value store, and has a range to replay.
    fn replay_ranges(&self, history: &History, scratch: &Path) -> Result<bool, ArchiveError> {
        let mut is_replayed = false;
        for range in history.ranges() {
            let Some(base) = history.bases_in(range.clone()).next() else { continue };
            let head = self.read_head(base)?;
            if head.machine.kind != MachineKind::KeyValue {
                return Ok(false);
            }
            let (_scratch, machine) = Scratch::create(scratch)?;
            self.replay_from(history, base, head, machine, *range.end())?;
            is_replayed = true;
        }
        Ok(is_replayed)
    }
}

/// Fails if a history has lost the objects that connect it to an earlier part of its timeline.
fn check_ancestry(history: &History, all: &[History]) -> Result<(), ArchiveError> {
    let earlier = all.iter().find(|other| are_related(other, history) && other.end().next() < history.start());
    match earlier.zip(history.segments.first()) {
        Some((earlier, first)) => Err(missing_before(&first.name, earlier.end())),
        None => Ok(()),
    }
}

fn missing_before(name: &Name, last_found: Index) -> ArchiveError {
    damaged(name, format!("the entries between {last_found} and it are missing"))
}
