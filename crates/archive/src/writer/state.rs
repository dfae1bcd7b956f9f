//! A leader's knowledge of its archive, from which the record and the node's status are derived.

use std::time::Duration;

use coracle::{
    Problem, ProblemKind,
    core::Index,
    internal::{ArchiveLeading, ArchivePlace, ArchiveProgress, ArchiveRecord},
    storage::internal::simulator::limit,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Failure, TICK};
use crate::{TimelineId, name::Name};

/// Time for which the diagnosis shows damage, which is long enough for an alert.
const DAMAGE_REPORTED_FOR: Duration = Duration::from_secs(3600);
const POSITION_BYTES_MAX: usize = 1024;

/// Everything that a new leader needs to continue a history without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Must stay first, because a recovery reads it.
    pub(crate) timeline: TimelineId,
    /// The first entry that could be restored after the last listing.
    pub(crate) oldest: Option<Index>,
    /// The last entry that needs no upload.
    pub(crate) end: Index,
    /// The last segment and its size. It ends at `end`, unless a gap follows.
    pub(crate) segment: Option<(Name, u64)>,
    /// The latest time of the date entry that holds for the next entry, in Unix milliseconds.
    pub(crate) date: Option<u64>,
    /// The newest snapshot from which the segments reach `end`.
    pub(crate) base: Option<LastBase>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastBase {
    pub(crate) name: Name,
    /// The time of the snapshot, in Unix milliseconds.
    pub(crate) time: u64,
    /// The size of its parts.
    pub(crate) bytes: u64,
    /// The size of the segments since.
    pub(crate) log_bytes: u64,
}

impl Position {
    pub(super) fn of(record: &ArchiveRecord) -> Option<Position> {
        Position::decode(&record.progress.as_ref()?.position)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Numbers and strings always encode.
        bincode::serde::encode_to_vec(self, bincode::config::legacy()).unwrap_or_default()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Position> {
        let config = bincode::config::legacy().with_limit::<POSITION_BYTES_MAX>();
        let (position, len) = bincode::serde::decode_from_slice(bytes, config).ok()?;
        (len == bytes.len()).then_some(position)
    }
}

/// The activities that fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Log,
    /// Uploading one object of a snapshot.
    Part,
    /// Taking and uploading a whole snapshot.
    Snapshot,
    Check,
    Listing,
    Pruning,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) place: Option<ArchivePlace>,
    /// `None` until the group has a timeline.
    pub(super) position: Option<Position>,
    /// See [`ArchiveProgress::restorable`] and [`ArchiveProgress::time`].
    pub(super) restorable: (Option<Index>, i64),
    /// The index of a snapshot that the segments have yet to reach.
    pub(super) awaited: Index,
    /// The last index in an object that was found missing or damaged.
    pub(super) lost: Index,
    /// The number of requests to upload the rest, and how many of them have been met.
    pub(super) requested: u64,
    pub(super) served: u64,
    /// The number of failed attempts at [`Task::Log`].
    pub(super) failed: u64,
    pub(super) has_rival: bool,
    /// Whether the voters' clocks disagreed during the last segment.
    pub(super) is_undated: bool,
    damage: Option<(String, Instant)>,
    /// The last failure of each [`Task`].
    failures: [Option<String>; 6],
}

impl State {
    pub(super) fn of(record: &ArchiveRecord) -> State {
        let position = Position::of(record);
        let restorable = record.progress.as_ref().map(|progress| (progress.restorable, progress.time));
        let place = record.place.clone().filter(|_| position.is_some());
        State { place, position, restorable: restorable.unwrap_or_default(), ..State::default() }
    }

    /// Changes the position, which then ends at `time`.
    pub(super) fn advance(&mut self, time: i64, change: impl FnOnce(&mut Position)) {
        let Some(position) = &mut self.position else { return };
        change(position);
        if position.base.is_some() {
            self.restorable = (Some(position.end), time);
        }
    }

    /// Records that an object with entries up to `index` cannot be read, which calls for a snapshot unless there is a
    /// later one.
    pub(super) fn lose(&mut self, index: Index, now: i64) {
        self.lost = self.lost.max(index);
        if self.position.as_mut().and_then(|it| it.base.take_if(|base| base.name.end() <= index)).is_some() {
            self.restorable = (None, now);
        }
    }

    pub(super) fn report_damage(&mut self, what: String) {
        tracing::error!(error = what, "the archive has lost data");
        self.damage = Some((what, Instant::now()));
    }

    pub(super) fn progress(&self) -> Option<ArchiveProgress> {
        let (restorable, time) = self.restorable;
        self.position.map(|it| ArchiveProgress { end: it.end, restorable, time, position: it.encode().into() })
    }

    pub(super) fn is_failing(&self, task: Task) -> bool {
        self.failures[task as usize].is_some()
    }

    pub(super) fn fail(&mut self, task: Task, failure: &Failure) {
        self.failed += u64::from(task == Task::Log);
        if self.failures[task as usize].replace(failure.to_string()).is_none() && !matches!(failure, Failure::Stopped) {
            tracing::warn!(error = %failure, "archiving has failed, and will be retried");
        }
    }

    /// Returns whether the task was failing.
    pub(super) fn succeed(&mut self, task: Task) -> bool {
        self.failures[task as usize].take().inspect(|_| tracing::info!("archiving works again")).is_some()
    }

    /// Forgets the failures of tasks that have been cancelled.
    pub(super) fn forget_failures(&mut self) {
        self.failures = Default::default();
    }

    pub(super) fn leading(&self) -> ArchiveLeading {
        let warn = |cause: &str, step: &str| Problem::warning(ProblemKind::Archive, cause, step);
        let damage = self.damage.as_ref().filter(|(_, at)| at.elapsed() < limit(DAMAGE_REPORTED_FOR, 3 * TICK));
        let damage = damage.map(|(what, _)| {
            let step = "A new snapshot covers later writes. Find the cause, and run `coracle archive verify`.";
            warn(&format!("the archive has lost data: {what}"), step)
        });
        let rival = self.has_rival.then(|| {
            let cause = "the archive has another recent timeline with this cluster's ID, so nothing is pruned";
            let step = "Give any clone of the cluster its own archive. `coracle archive list` shows the timelines, and `coracle archive delete` removes one.";
            warn(cause, step)
        });
        let undated = self
            .is_undated
            .then(|| warn("the voters' clocks disagree, so new writes can be restored only by revision", "Check NTP."));
        ArchiveLeading {
            progress: self.progress(),
            failure: self.failures.iter().flatten().next().cloned(),
            problems: [damage, rival, undated].into_iter().flatten().collect(),
        }
    }
}
