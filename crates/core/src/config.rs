//! Options of a replica's protocol.

use core::time::Duration;

use crate::NodeId;

/// Raft configuration for one replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// ID of this node.
    pub id: NodeId,
    /// Boot nonce, which must be a fresh random number on every start. It tags the read requests that this process
    /// sends to the leader. It also seeds the randomized election timeouts, together with the ID so that nodes with the
    /// same seed do not keep splitting the vote.
    pub seed: u64,
    /// Heartbeat interval. Default 100 ms.
    pub heartbeat_interval: Duration,
    /// Minimum election timeout. Default 500 ms.
    pub election_timeout_min: Duration,
    /// Maximum election timeout, up to [`Duration::MAX`]. Each timeout is chosen at random between the minimum and the
    /// maximum. Default 1 s.
    pub election_timeout_max: Duration,
    /// Length of the vote hold that lease reads rely on: each response to the leader is a promise not to help elect
    /// another leader for this long. Must not exceed `election_timeout_min`. Zero, the default, disables leases.
    ///
    /// After a restart, a node neither votes nor campaigns for this long, because an earlier vote hold may still be in
    /// effect. Lower the value only while no leader is using leases.
    pub lease_duration: Duration,
    /// Maximum clock drift between any two nodes, in percent. Lease reads can return stale data if clocks drift further
    /// or a machine is suspended. Default 10.
    pub clock_drift_percent: u32,
    /// A voter change is aborted if, for this long, a new voter is unreachable or makes no progress, or the new voters
    /// lack a quorum. Default 30 s.
    pub promotion_timeout: Duration,
    /// Maximum time that a leader may delay a new commit index in order to piggyback it on the next entries. Followers
    /// lag by up to this much. Default 10 ms.
    pub commit_news_delay: Duration,
    /// Log write timeout. A leader steps down if a write takes longer. For a leader that was elected with a slow disk,
    /// the timeout is up to 16 times as long. Default 2 s.
    pub disk_write_max: Duration,
    /// Maximum size of the entries in one `AppendEntries`, in bytes. A larger entry is sent alone. Default 1 MiB.
    pub append_bytes_max: usize,
    /// Maximum number of `AppendEntries` in flight to one peer. Default 512.
    pub inflight_messages_max: usize,
    /// Maximum size of the entries in flight to one peer, in bytes. Default 8 MiB.
    pub inflight_bytes_max: usize,
    /// Maximum size of appended but uncommitted entries, in bytes. Further proposals are rejected with `Busy`. Default
    /// 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// Maximum size of the leader's own committed but unapplied proposals, in bytes. Further proposals are rejected
    /// with `Busy`. Default 64 MiB.
    pub unapplied_bytes_max: usize,
    /// Maximum size of entries handed to the state machine but not yet applied, in bytes. Default 16 MiB.
    pub apply_bytes_max: usize,
    /// Maximum number of pending reads. Further reads are rejected with `Busy`. Default 65,536.
    pub reads_max: usize,
    /// Maximum size of the in-memory log tail kept for slow peers, in bytes. Older entries are read from storage.
    /// Default 16 MiB.
    pub tail_bytes_max: usize,
    /// Bug to inject into this replica, if any.
    #[cfg(feature = "bugs")]
    pub bug: Option<crate::Bug>,
}

/// Error returned when options conflict with each other or with the recovered data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The election timeout range is empty or too close to the heartbeat interval.
    #[error(
        "invalid election timeout {min:?} to {max:?} with heartbeat interval {heartbeat:?}: election_timeout_min must be at least twice heartbeat_interval, and less than election_timeout_max"
    )]
    ElectionTimeout {
        /// Value of `election_timeout_min`.
        min: Duration,
        /// Value of `election_timeout_max`.
        max: Duration,
        /// Value of `heartbeat_interval`.
        heartbeat: Duration,
    },
    /// The lease is longer than the minimum election timeout, or the clock drift is 100 % or more.
    #[error(
        "invalid lease duration {lease:?} or clock drift {drift}%: lease_duration must be at most election_timeout_min ({min:?}), and clock_drift_percent below 100"
    )]
    Lease {
        /// Value of `lease_duration`.
        lease: Duration,
        /// Value of `election_timeout_min`.
        min: Duration,
        /// Value of `clock_drift_percent`.
        drift: u32,
    },
    /// A limit is zero.
    #[error("{limit} must be at least 1")]
    Zero {
        /// Name of the option.
        limit: &'static str,
    },
    /// The recovered log requires a newer cluster format, or one that no release writes.
    #[error("unsupported cluster format {format}: this version supports up to {supported}; {}", if format > supported {
        "use a newer version"
    } else {
        "no release writes this format, so open the data with the build that wrote it"
    })]
    Format {
        /// Format that the data may require.
        format: u32,
        /// Highest supported format.
        supported: u32,
    },
    /// The format hold is below [`FORMAT_MIN`](crate::FORMAT_MIN).
    #[error(
        "cannot hold a cluster format below {min}; remove the hold if the cluster has already switched, or else upgrade the cluster to 0.1.4 first and let it switch without that hold, or take a backup, stop all nodes and start them with a hold of at least {min}, which cannot be undone",
        min = crate::FORMAT_MIN
    )]
    FormatHold,
    /// The recovered log is inconsistent.
    #[error("the recovered log is inconsistent: {what}")]
    Recovered {
        /// Description of the inconsistency.
        what: &'static str,
    },
}

impl Config {
    /// Returns the default configuration for node `id`.
    pub fn new(id: NodeId, seed: u64) -> Config {
        Config {
            id,
            seed,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(500),
            election_timeout_max: Duration::from_millis(1000),
            lease_duration: Duration::ZERO,
            clock_drift_percent: 10,
            promotion_timeout: Duration::from_secs(30),
            commit_news_delay: Duration::from_millis(10),
            disk_write_max: Duration::from_secs(2),
            append_bytes_max: 1 << 20,
            inflight_messages_max: 512,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 64 << 20,
            unapplied_bytes_max: 64 << 20,
            apply_bytes_max: 16 << 20,
            reads_max: 1 << 16,
            tail_bytes_max: 16 << 20,
            #[cfg(feature = "bugs")]
            bug: None,
        }
    }

    /// Checks that the options are consistent.
    ///
    /// # Errors
    /// Returns an error that names the first invalid option.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.election_timeout_min < self.heartbeat_interval.saturating_mul(2)
            || self.election_timeout_min >= self.election_timeout_max
            || self.heartbeat_interval.is_zero()
        {
            return Err(ConfigError::ElectionTimeout {
                min: self.election_timeout_min,
                max: self.election_timeout_max,
                heartbeat: self.heartbeat_interval,
            });
        }
        if self.lease_duration > self.election_timeout_min || self.clock_drift_percent >= 100 {
            return Err(ConfigError::Lease {
                lease: self.lease_duration,
                min: self.election_timeout_min,
                drift: self.clock_drift_percent,
            });
        }
        for (limit, value) in [
            ("append_bytes_max", self.append_bytes_max),
            ("inflight_messages_max", self.inflight_messages_max),
            ("inflight_bytes_max", self.inflight_bytes_max),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
            ("unapplied_bytes_max", self.unapplied_bytes_max),
            ("apply_bytes_max", self.apply_bytes_max),
            ("reads_max", self.reads_max),
            ("tail_bytes_max", self.tail_bytes_max),
        ] {
            if value == 0 {
                return Err(ConfigError::Zero { limit });
            }
        }
        Ok(())
    }
}
