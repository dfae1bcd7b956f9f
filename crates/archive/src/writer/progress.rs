//! A leader's knowledge of its archive, from which the node's status is derived.

use std::time::Duration;

use coracle::{ArchiveStatus, Problem, ProblemKind, core::Index};
use tokio::time::Instant;

use super::{Failure, notes::Notes};
use crate::name::Run;

/// Lag above which the diagnosis reports the archive. Three uploads have been missed by then.
const LAG_MAX: Duration = Duration::from_secs(30);

/// The end of the history that a leader continues.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) run: Run,
    /// The last entry that needs no upload.
    pub(super) end: Index,
    /// Whether the run has a segment, and thus exists for readers.
    pub(super) has_segment: bool,
    /// The first snapshot's index, if there is one since the last gap.
    pub(super) first_base: Option<Index>,
    pub(super) last_base: Option<LastBase>,
}

impl Position {
    /// Starts a run that needs a snapshot.
    pub(super) fn without_base(run: Run) -> Position {
        Position { run, end: run.first.prev(), has_segment: false, first_base: None, last_base: None }
    }

    /// Returns the run that readers see as the history's last, or 0 if there is none yet.
    pub(super) fn tip(&self) -> u64 {
        if self.has_segment { self.run.id } else { self.run.parent }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LastBase {
    pub(super) index: Index,
    /// The time of the snapshot, in Unix milliseconds.
    pub(super) time: u64,
    pub(super) bytes: u64,
    /// The size of the segments since.
    pub(super) log_bytes: u64,
}

/// The activities that fail independently.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Log,
    /// Uploading one object of a snapshot.
    Part,
    /// Taking and uploading a whole snapshot.
    Snapshot,
    Retention,
}

pub(super) struct Progress {
    /// `None` until the leader has compared the archive with its log.
    position: Option<Position>,
    /// The last index that a restore could reach. It stays behind a gap until the next snapshot is complete.
    pub(super) restorable: Option<Index>,
    /// The log must continue this index for as long as its snapshot is being uploaded, or the node may delete that.
    pub(super) base_in_upload: Option<Index>,
    pub(super) has_rival: bool,
    /// The last failure of each [`Task`].
    failures: [Option<String>; 4],
    elected: Instant,
}

impl Progress {
    pub(super) fn new() -> Progress {
        Progress {
            position: None,
            restorable: None,
            base_in_upload: None,
            has_rival: false,
            failures: Default::default(),
            elected: Instant::now(),
        }
    }

    pub(super) fn start(&mut self, position: Position) {
        self.position = Some(position);
        self.base_in_upload = None;
        self.failures = Default::default();
        self.update(|_| {});
    }

    pub(super) fn position(&self) -> Option<Position> {
        self.position
    }

    pub(super) fn update(&mut self, change: impl FnOnce(&mut Position)) {
        let Some(position) = &mut self.position else { return };
        change(position);
        if position.first_base.is_some_and(|index| index <= position.end) {
            self.restorable = Some(position.end);
        }
    }

    /// Returns the first entry that the log must keep.
    pub(super) fn oldest_needed(&self) -> Option<Index> {
        Some(self.position?.end.min(self.base_in_upload.unwrap_or(Index::MAX)))
    }

    pub(super) fn is_failing(&self, task: Task) -> bool {
        self.failures[task as usize].is_some()
    }

    pub(super) fn fail(&mut self, task: Task, failure: &Failure) {
        if self.failures[task as usize].replace(failure.to_string()).is_none() && !matches!(failure, Failure::Stopped) {
            tracing::warn!(error = %failure, "archiving has failed, and will be retried");
        }
    }

    pub(super) fn succeed(&mut self, task: Task) {
        if self.failures[task as usize].take().is_some() {
            tracing::info!("archiving works again");
        }
    }

    pub(super) fn status(&self, notes: &Notes) -> ArchiveStatus {
        let mut status = ArchiveStatus::default();
        status.restorable = self.restorable;
        status.lag = self.restorable.map_or_else(|| self.elected.elapsed(), |index| notes.age_after(index));
        let failure = self.failures.iter().flatten().next();
        let warn = |cause: String, step: &str| Problem::warning(ProblemKind::Archive, cause, step);
        let check = "Check that the leader can read and write the archive, and that its disk has room for a snapshot.";
        let behind = format!("the archive is {} s behind", status.lag.as_secs());
        status.problems.extend(match (failure, status.lag > LAG_MAX) {
            (Some(failure), true) => Some(warn(format!("{behind}: {failure}"), check)),
            (Some(failure), false) => Some(warn(format!("archiving is failing: {failure}"), check)),
            (None, true) => Some(warn(behind, "Wait for a large snapshot's upload, or check the archive's speed.")),
            (None, false) => None,
        });
        if self.has_rival {
            let cause = "the archive has another recent timeline with this cluster's ID, so nothing is pruned";
            let step = "Give any clone of the cluster its own archive. `coracle archive list` shows the timelines; delete the folder of one that you no longer need.";
            status.problems.push(warn(cause.to_owned(), step));
        }
        status
    }
}
