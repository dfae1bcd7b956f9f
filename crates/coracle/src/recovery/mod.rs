//! Backups, restores, and recovery from quorum loss.

mod backup;
mod conversion;
mod destination;
mod directory;
mod dump;
mod format;
mod groups;
mod live_snapshot;
mod new_cluster;
mod owner;
mod pending;
mod quorum_loss;
mod rename;
mod replay;
mod restore;
#[cfg(feature = "file-redb")]
mod salvage;
mod staged;
mod stopped_node;
mod swap;

/// Support for the command line.
pub(crate) mod internal {
    #[cfg(feature = "file-redb")]
    pub use coracle_storage_file::inspect::damaged_files;

    pub use super::{
        destination::{Destination, check_replaceable},
        directory::{open_node, open_typed_node, restore_node},
        dump::{LogPage, StoredData, read_log, read_state},
        format::{BackupContents, read_backup},
        live_snapshot::StoredSnapshot,
        pending::PendingRestore,
        rename::is_mount_point,
        staged::{SnapshotOrigin, StagedState},
        stopped_node::store_beside,
        swap::DirectorySwap,
    };
    #[cfg(feature = "file-redb")]
    pub use super::{salvage::Salvage, staged::temporary_key_values};
}

use std::{
    io,
    time::{SystemTime, UNIX_EPOCH},
};

use coracle_core::{ClusterFormat, ConfigError, FORMAT_MAX, GroupId, Index, Term};
use coracle_level::Revision;
use coracle_storage::StorageError;

pub use self::{
    backup::{Backup, BackupError},
    conversion::convert_backup,
    groups::{Recovery, RestoredGroup, StoredGroup},
    restore::{RestoredCluster, restore, restore_at},
    stopped_node::{BackupReader, StoppedNode},
};
use crate::BuildError;

/// The group that a single-group node uses.
const GROUP: GroupId = GroupId(1);
/// Chunk size in bytes for reading or writing a backup or rows.
const PIECE_BYTES: usize = 1 << 20;
/// Minimum number of revisions that a restore skips, to cover those that the old cluster issued after the backup.
const REVISION_GAP: u64 = 1_000_000_000;
/// Highest revision at which a restored cluster may start. JavaScript and Lua represent integers exactly only below
/// 2^53, and this leaves 10^15 revisions until then. Unix time in microseconds reaches it in the year 2223.
const START_REVISION_MAX: u64 = 8_000_000_000_000_000;
/// A restored cluster's term follows its first index, counted in steps of 50 ms since 2026. The index itself would not
/// do: a node before version 0.2.0 cannot join a cluster whose term is above 2^32, which these steps reach in 2032.
const REVISIONS_PER_TERM: u64 = 50_000;
/// The start of 2026, as Unix time in microseconds.
const TERM_EPOCH: u64 = 1_767_225_600_000_000;

/// Error from reading a stopped node's data, restoring a backup or recovering a group.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The location contains no node data.
    #[error("no node data found in {place}")]
    NoNode {
        /// Location of the data.
        place: String,
    },
    /// The node never joined a cluster.
    #[error("the node in {place} never joined a cluster and has no data")]
    NoCluster {
        /// Location of the data.
        place: String,
    },
    /// The cluster has a key-value store beside its typed state machine, but this node has no replica of it.
    #[error(
        "the node in {place} has no replica of the key-value store; recover another node, or accept the loss of all keys and users"
    )]
    StoreMissing {
        /// Location of the data.
        place: String,
    },
    /// The node was waiting for a snapshot from the leader, and has no usable state.
    #[error("the node in {place} has incomplete data: its state is older than its first log entry")]
    Incomplete {
        /// Location of the data.
        place: String,
    },
    /// A restore needs an empty location.
    #[error("{place} already contains node data")]
    NotEmpty {
        /// Location of the data.
        place: String,
    },
    /// A newer or unreleased version wrote the data.
    #[error("{}", ConfigError::Format { format: *found, supported: *supported })]
    Format {
        /// The data's format.
        found: u32,
        /// The newest format that this version supports.
        supported: u32,
    },
    /// The data belongs to a custom state machine.
    #[error(
        "{place} contains no key-value data: it belongs to {machine}; use the application that wrote it, which can call coracle::Recovery::restore or recover_with, and serves `coracle backup` while it runs"
    )]
    CustomMachine {
        /// Location of the data.
        place: String,
        /// The state machine that owns the data.
        machine: coracle_storage::MachineId,
    },
    /// A stopped node's external state lacks the end of its log, and reading the node must not change that state.
    #[error("the external state in {place} lacks the last log entries; start the node, and back it up while it runs")]
    Unapplied {
        /// Location of the data.
        place: String,
    },
    /// The operation handles only a node with a single group.
    #[error("{place} holds groups other than group 1; use coracle::Recovery in the application that wrote it")]
    OtherGroups {
        /// Location of the data.
        place: String,
    },
    /// A restore cannot reuse a group number whose replica was deleted from the store.
    #[error("{place} was deleted, and a restore cannot reuse its number; restore into another group")]
    Deleted {
        /// The group and its store.
        place: String,
    },
    /// The backup is truncated or corrupt, or is not a backup at all.
    #[error("invalid backup: {reason}")]
    InvalidBackup {
        /// The problem.
        reason: String,
    },
    /// The requested revision would move the data back in time.
    #[error("revision {requested} is too low: the data is already at revision {backup}")]
    RevisionTooLow {
        /// The requested revision.
        requested: Revision,
        /// The backup's revision.
        backup: Revision,
    },
    /// The starting revision, whether requested or derived from the clock, is too close to 2^53.
    #[error("revision {revision} is too high: a restored cluster must start at or below {max} to stay below 2^53")]
    RevisionTooHigh {
        /// The revision at which the cluster would start.
        revision: Revision,
        /// Highest allowed starting revision.
        max: Revision,
    },
    /// The store cannot be opened, read or written.
    #[error(transparent)]
    Store(#[from] BuildError),
    /// A log entry that the state does not include yet is corrupt, so neither it nor any later entry can be applied.
    /// See [`StoppedNode::accept_data_loss`] and [`Recovery::accept_data_loss`].
    #[error(
        "log entry {first} in {place} is damaged: all writes in entries {first} to {last} would be lost, even if they were acknowledged"
    )]
    DamagedLog {
        /// Location of the data.
        place: String,
        /// The corrupt entry.
        first: Index,
        /// The last entry in the log.
        last: Index,
    },
    /// The node has stopped because acknowledged writes were missing from its data. See
    /// [`StoppedNode::accept_data_loss`] and [`Recovery::accept_data_loss`].
    #[error("this node has lost writes that it acknowledged, as recorded in {place}")]
    LostWrites {
        /// Location of the record.
        place: String,
    },
    /// A recovery created the new cluster's data, but could not move it into the node's directory.
    #[error("could not replace {place}: {source}")]
    NotReplaced {
        /// The node's directory.
        place: String,
        /// Storage URL of the new data, which is complete.
        storage: String,
        /// The cause.
        source: io::Error,
    },
    /// A salvage cannot combine data from two clusters.
    #[error("{place} and {other} belong to different clusters")]
    DifferentClusters {
        /// One data directory.
        place: String,
        /// The other data directory.
        other: String,
    },
}

impl From<StorageError> for RecoveryError {
    fn from(error: StorageError) -> RecoveryError {
        RecoveryError::Store(error.into())
    }
}

/// A position in a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    index: Index,
    term: Term,
}

/// Returns where the log of a new cluster starts, given the end of the data that survives. It skips the indexes and
/// terms that the old cluster may have issued later (C23). A key-value backup records no term, and passes 0.
fn start_position(last: Position, requested: Option<Revision>, now: SystemTime) -> Result<Position, RecoveryError> {
    let Revision(index) = start_revision(Revision(last.index.0), requested, now)?;
    // A requested revision need not leave room for elections.
    let by_default = start_revision(Revision(last.index.0), None, now).map_or(0, |revision| revision.0);
    let by_index = index.max(by_default).saturating_sub(TERM_EPOCH) / REVISIONS_PER_TERM;
    let term = by_index.max(last.term.0.saturating_add(REVISION_GAP / REVISIONS_PER_TERM));
    Ok(Position { index: Index(index), term: Term(term) })
}

/// Returns the revision at which a cluster restored from a backup at revision `backup` starts.
fn start_revision(backup: Revision, requested: Option<Revision>, now: SystemTime) -> Result<Revision, RecoveryError> {
    let micros = now.duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    let revision =
        requested.unwrap_or(Revision(backup.0.saturating_add(skipped_revisions(backup, micros)).max(micros)));
    if revision.0 > START_REVISION_MAX {
        return Err(RecoveryError::RevisionTooHigh { revision, max: Revision(START_REVISION_MAX) });
    }
    if revision < backup {
        return Err(RecoveryError::RevisionTooLow { requested: revision, backup });
    }
    Ok(revision)
}

/// Returns how many revisions a restore skips at least. This grows with the clock, so that a later restore of the same
/// backup starts higher even while the revision is ahead of the clock.
///
/// Only a restored cluster has such a revision, which then also tells its age. The time in the backup would not do,
/// because it follows the rows, and older backups have none.
fn skipped_revisions(Revision(backup): Revision, micros: u64) -> u64 {
    let half_age = micros.abs_diff(backup) / 2;
    let growth =
        if micros >= backup { REVISION_GAP + half_age } else { REVISION_GAP.pow(2) / (REVISION_GAP + half_age) };
    REVISION_GAP + growth
}

fn check_format(found: u32) -> Result<(), RecoveryError> {
    if ClusterFormat::is_unsupported(found) {
        return Err(RecoveryError::Format { found, supported: FORMAT_MAX });
    }
    Ok(())
}

/// Returns a random ID. The minimum and maximum values are reserved.
fn new_id() -> Result<u64, StorageError> {
    let random = getrandom::u64()
        .map_err(|error| StorageError::io("get random numbers", io::Error::other(error.to_string())))?;
    Ok(random.clamp(1, u64::MAX - 1))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn start(backup: u64, requested: Option<u64>, micros: u64) -> Result<u64, RecoveryError> {
        let now = UNIX_EPOCH + Duration::from_micros(micros);
        start_revision(Revision(backup), requested.map(Revision), now).map(|revision| revision.0)
    }

    #[test]
    fn restore_starts_at_the_larger_of_the_gap_and_the_clock() {
        let now = 1_800_000_000_000_000;
        assert_eq!(start(122, None, now).unwrap(), now);
        assert_eq!(start(122, None, 122).unwrap(), 2_000_000_122);
        assert_eq!(start(now, None, now).unwrap(), now + 2_000_000_000);
        assert!(start(now, None, 0).unwrap() >= now + 1_000_000_000);
        let before_1970 = UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(start_revision(Revision(1), None, before_1970).unwrap(), Revision(2_000_000_001));
    }

    #[test]
    fn later_restore_of_a_backup_starts_higher_however_often_its_cluster_was_just_restored() {
        let now = 1_800_000_000_000_000;
        let second = 1_000_000;
        let mut backup = 122;
        for restores in 0..5 {
            for at in (0..200).map(|minutes| now + minutes * 60 * second) {
                let [first, next] = [at, at + second].map(|at| start(backup, None, at).unwrap());
                assert!(first >= backup + REVISION_GAP && next > first + 20_000, "{restores}: {first}, then {next}");
            }
            backup = start(backup, None, now).unwrap();
        }
    }

    #[test]
    fn c23_term_rises_with_the_clock_and_with_each_restore_but_lets_older_versions_join() {
        let now = 1_800_000_000_000_000;
        let start = |index, term, requested: Option<u64>, micros| {
            let last = Position { index: Index(index), term: Term(term) };
            start_position(last, requested.map(Revision), UNIX_EPOCH + Duration::from_micros(micros)).unwrap()
        };
        let first = start(122, 7, None, now);
        assert!(first.term.0 > 1 << 29 && start(122, 7, None, now + 5 * 365 * 86_400_000_000).term.0 < 1 << 32);
        assert_eq!(start(122, 0, None, now + 1_000_000).term.0, first.term.0 + 20);
        assert_eq!(start(122, 0, Some(122), now).term, first.term);
        for (term, requested, micros) in [(0, None, now), (0, None, 0), (0, Some(now), 0), (first.term.0, None, 0)] {
            assert!(start(first.index.0, term, requested, micros).term.0 >= first.term.0 + 20_000);
        }
        assert_eq!(start(122, 1 << 40, None, now).term.0, (1 << 40) + 20_000);
    }

    #[test]
    fn start_revision_is_between_the_backup_and_the_maximum() {
        for requested in [122, 500, START_REVISION_MAX] {
            assert_eq!(start(122, Some(requested), 1 << 53).unwrap(), requested);
        }
        assert!(matches!(start(122, Some(121), 0), Err(RecoveryError::RevisionTooLow { .. })));
        for (backup, requested, micros) in
            [(1, Some(START_REVISION_MAX + 1), 0), (1, None, 1 << 53), (u64::MAX, None, 0)]
        {
            assert!(matches!(start(backup, requested, micros), Err(RecoveryError::RevisionTooHigh { .. })));
        }
    }
}
