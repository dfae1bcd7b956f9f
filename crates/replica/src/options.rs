//! Options of a replica, and its recovered state.

use std::time::Duration;

use coracle_core::{ClusterFormat, Recovered, SnapshotMeta};
use coracle_storage::Applied;

use crate::CompactionPolicy;

/// Replica configuration.
///
/// The limits bound a replica's memory use. Requests that exceed them are rejected with `Busy`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplicaOptions {
    /// Raft core configuration.
    pub raft: coracle_core::Config,
    /// A random number that identifies this run of the process in forwarded requests. Generate a new one on every
    /// start.
    pub boot_nonce: u64,
    /// Maximum size of a snapshot chunk in one message. Default: 1 MiB.
    pub snapshot_chunk_bytes: usize,
    /// Maximum number of snapshot chunks in flight to one peer. Default: 4.
    pub snapshot_window: usize,
    /// Abort a snapshot transfer that makes no progress for this long. Default: 10 s.
    pub snapshot_timeout: Duration,
    /// Compact the log when it retains more applied entries than this. Default: 100,000.
    ///
    /// For an in-memory state, compaction writes a full snapshot. The next snapshot is therefore postponed until the
    /// log has grown by the size of the last one, so that snapshots write no more bytes than the log does, or up to
    /// twice as many while the state is growing.
    pub log_entries_max: u64,
    /// Compact the log when it is larger than this, with the same exception as `log_entries_max`. Default: 256 MiB.
    pub log_bytes_max: u64,
    /// Number of applied entries that compaction keeps for slow peers, as long as they fit in half of `log_bytes_max`.
    /// Default: 10,000.
    pub log_entries_kept: u64,
    /// A custom compaction policy that replaces these limits. Default: none.
    pub compaction: Option<CompactionPolicy>,
    /// Maximum number of pending requests. Default: 65,536.
    pub requests_max: usize,
    /// Maximum total size of commands and queries waiting for the leader or the state machine. Default: 64 MiB.
    pub request_bytes_max: usize,
    /// Maximum size of one command. Default: 6 MiB.
    ///
    /// The command and its envelope must fit in the transport's largest frame. A command that cannot be sent would
    /// never commit, and would block all later entries.
    pub command_bytes_max: usize,
    /// Report an unknown outcome if the leader does not respond to a forwarded command within this time. Large
    /// commands, slow responses and a slow disk extend it. Default: 5 s.
    pub forward_timeout: Duration,
    /// Maximum total size of commands or replies in one message between replicas. A larger command or reply is sent
    /// alone. Default: 4 MiB.
    pub forward_bytes_max: usize,
    /// Reject a request if no leader is known within this time. Default: 2 s.
    pub leader_wait: Duration,
    /// Highest cluster format that this node supports. Override the build's default only to test format upgrades.
    pub format_max: u32,
    /// Keeps the group from switching to a later cluster format than this, so that its members can roll back to an
    /// earlier release. The replica still follows a switch that has already happened. It must be at least
    /// [`FORMAT_MIN`](coracle_core::FORMAT_MIN). Default: none.
    pub format_hold: Option<ClusterFormat>,
}

impl ReplicaOptions {
    /// Returns the default options.
    pub fn new(raft: coracle_core::Config, boot_nonce: u64) -> ReplicaOptions {
        ReplicaOptions {
            raft,
            boot_nonce,
            snapshot_chunk_bytes: 1 << 20,
            snapshot_window: 4,
            snapshot_timeout: Duration::from_secs(10),
            log_entries_max: 100_000,
            log_bytes_max: 256 << 20,
            log_entries_kept: 10_000,
            compaction: None,
            requests_max: 1 << 16,
            request_bytes_max: 64 << 20,
            command_bytes_max: 6 << 20,
            forward_timeout: Duration::from_secs(5),
            forward_bytes_max: 4 << 20,
            leader_wait: Duration::from_secs(2),
            format_max: coracle_core::FORMAT_MAX,
            format_hold: None,
        }
    }

    /// Returns the highest cluster format that this replica lets its group switch to.
    pub fn format_target(&self) -> u32 {
        self.format_hold.map_or(self.format_max, |hold| hold.number().min(self.format_max))
    }

    /// Checks the limits and the format hold. The core checks its own options.
    ///
    /// # Errors
    /// Returns an error naming the first limit that is zero, or a hold that is too low.
    pub fn validate(&self) -> Result<(), coracle_core::ConfigError> {
        for (limit, is_zero) in [
            ("snapshot_chunk_bytes", self.snapshot_chunk_bytes == 0),
            ("snapshot_window", self.snapshot_window == 0),
            ("log_entries_max", self.log_entries_max == 0),
            ("log_bytes_max", self.log_bytes_max == 0),
            ("requests_max", self.requests_max == 0),
            ("request_bytes_max", self.request_bytes_max == 0),
            ("command_bytes_max", self.command_bytes_max == 0),
            ("forward_bytes_max", self.forward_bytes_max == 0),
        ] {
            if is_zero {
                return Err(coracle_core::ConfigError::Zero { limit });
            }
        }
        if self.format_hold.is_some_and(|hold| hold.number() < coracle_core::FORMAT_MIN) {
            return Err(coracle_core::ConfigError::FormatHold);
        }
        Ok(())
    }
}

/// A replica's initial state, produced by [`recover`](crate::recover) or by a bootstrap.
#[derive(Clone, Debug)]
pub struct Start {
    /// The recovered log.
    pub recovered: Recovered,
    /// The state machine's progress.
    pub applied: Applied,
    /// Latest stored snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// Whether the state machine persists its own state, rather than relying on snapshots.
    pub is_durable: bool,
    /// Human-readable descriptions of damaged snapshots that were skipped.
    pub damaged_snapshots: Vec<String>,
}
