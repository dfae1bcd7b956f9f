//! Errors from reading an archive.

use std::{
    io,
    ops::{Range, RangeInclusive},
    time::SystemTime,
};

use coracle::{RecoveryError, core::Index, storage::MachineId};

use crate::{TimelineId, Until};

/// Error from reading an [`Archive`](crate::Archive).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The object store has failed.
    #[error("cannot {operation}: {source}")]
    Store {
        /// The operation and its object.
        operation: String,
        /// The store's error.
        source: io::Error,
    },
    /// An object is missing, truncated or corrupt, or holds another object's content.
    #[error("damaged archive: {name}: {what}")]
    Damaged {
        /// The object's name.
        name: String,
        /// The problem.
        what: String,
    },
    /// An object is in a storage class from which it cannot be read directly.
    #[error("cannot read {name}: it is in a cold storage class")]
    Cold {
        /// The object's name.
        name: String,
    },
    /// An object is encrypted, and the archive was opened without keys.
    #[error("the archive is encrypted, and no key was given")]
    KeyRequired,
    /// None of the keys decrypts an object. Damage to the object's header looks the same.
    #[error("wrong archive key: none of the keys decrypts {name}")]
    WrongKey {
        /// The object's name.
        name: String,
    },
    /// An object is not encrypted, and the archive was opened with keys.
    #[error("a key was given, but {name} is not encrypted; an encrypted archive needs its own folder")]
    Unencrypted {
        /// The object's name.
        name: String,
    },
    /// A newer version wrote an object.
    #[error("unsupported archive version {found} in {name}; use the version of Coracle that wrote it")]
    Version {
        /// The object's name.
        name: String,
        /// The object's version.
        found: u8,
    },
    /// The archive has no timeline, or lacks the requested one.
    #[error("the archive has no {}", requested.map_or("data".to_owned(), |id| format!("timeline {id}")))]
    NotFound {
        /// The requested timeline.
        requested: Option<TimelineId>,
    },
    /// The typed state has a key-value store beside it, which the archive lacks.
    #[error("the archive lacks the key-value store that belongs to this typed state")]
    StoreMissing,
    /// Several timelines may hold the target, and none was chosen.
    #[error("several timelines may be meant; choose one of {}", list(timelines))]
    Ambiguous {
        /// The candidates.
        timelines: Vec<TimelineId>,
    },
    /// The target is before the first snapshot, in a gap, or after the last upload.
    #[error("cannot restore {target}: timeline {timeline} covers {covered}")]
    Unreachable {
        /// The target.
        target: Until,
        /// The timeline.
        timeline: TimelineId,
        /// A description of the points that can be restored, followed by those in any other candidate timeline.
        covered: String,
    },
    /// The index belongs to one of several typed commands that took effect together.
    #[error("cannot restore index {index}: it is inside a run of commands that took effect together; restore index {before}{}", after.map(|after| format!(" or {after}")).unwrap_or_default())]
    InsideRun {
        /// The target.
        index: Index,
        /// The last index before the run.
        before: Index,
        /// The run's last index, unless the archive ends before it.
        after: Option<Index>,
    },
    /// The archive has the entries around a time, but cannot tell which of them precede it. The voters' clocks
    /// disagreed, or were set back and have shown that time twice.
    #[error("cannot restore {target}: the archive has no reliable times for indexes {} to {}{}", indexes.start(), indexes.end(), beside(times.as_ref()))]
    UnknownTime {
        /// The target.
        target: Until,
        /// The entries in question, each of which can be restored by its index.
        indexes: RangeInclusive<Index>,
        /// The times between which that is so, unless the clock was set back.
        times: Option<Range<SystemTime>>,
    },
    /// The timeline belongs to a different kind of state machine.
    #[error("the archive belongs to {found}, not {expected}; its application must replay it")]
    WrongMachine {
        /// The timeline's state machine.
        found: MachineId,
        /// The state machine that was given.
        expected: MachineId,
    },
    /// The state machine or its temporary storage has failed.
    #[error("cannot replay the archive: {0}")]
    Replay(#[from] RecoveryError),
}

impl ArchiveError {
    /// Returns whether this concerns one object's content, so that other objects may be readable and a retry is futile.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::Cold { .. }
                | Self::KeyRequired
                | Self::WrongKey { .. }
                | Self::Unencrypted { .. }
        )
    }
}

fn beside(times: Option<&Range<SystemTime>>) -> String {
    let describe = |times: &Range<_>| {
        format!("; choose a time before {} or from {} on", Until::Time(times.start), Until::Time(times.end))
    };
    times.map(describe).unwrap_or_default()
}

fn list(timelines: &[TimelineId]) -> String {
    Vec::from_iter(timelines.iter().map(TimelineId::to_string)).join(", ")
}
