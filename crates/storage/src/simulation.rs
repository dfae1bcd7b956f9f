//! Switches for the server simulator: deliberate bugs that it must find, and small limits.
//!
//! Only the simulator sets them. Without debug assertions they are constants, and the compiler removes each use.

use std::sync::OnceLock;

/// A bug that the server simulator injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The executor forgets an entry's rows when the leader answers, before its own replica has applied them.
    /// As in version 0.1.2, a leader without a Redis port also leaves procedures to the followers.
    RowsRetiredOnAnswer,
    /// Rows that are sent ahead of their entry are hidden from the next procedure, on such a follower.
    StagedRowsHidden,
    /// A procedure scans keys among uncommitted writes, and its entry does not check the scan.
    ScanUnchecked,
    /// A deadline is computed from the replica's own estimate of the log's time.
    DeadlineFromEstimate,
    /// The garbage collector deletes the rows that a renamed collection still has under its old key.
    ClaimsIgnored,
    /// A queued blocking pop still runs after its client has disconnected.
    PopOutlivesClient,
    /// A transaction commits although a watched key has changed.
    WatchedKeysIgnored,
    /// A node authenticates clients with a user table that it has not finished replaying.
    IncompleteUserTable,
    /// An etcd watch that starts in the past omits its first revision.
    WatchOmitsStart,
    /// An etcd watch that has caught up skips a revision when two arrive together.
    WatchSkipsRevision,
    /// etcd's linearizable ranges are served from the local replica.
    StaleRange,
    /// A commit references values that are not synced.
    ValueLogNotSynced,
    /// Deletions in the journal are lost in a restart.
    JournalLosesDeletions,
    /// The log acknowledges a block that is not synced.
    LogNotSynced,
    /// A new log segment's name is not synced.
    SegmentNameNotSynced,
    /// The core's bug of this name: a follower ignores the answer to a read request that it has repeated.
    LateReadAnswerIgnored,
    /// The core's bug of this name: a leader sends entries again after a fixed time.
    ResendOnTimeout,
}

static SWITCHES: OnceLock<(Option<Bug>, bool)> = OnceLock::new();

impl Bug {
    /// All bugs.
    pub const ALL: [Bug; 17] = [
        Bug::RowsRetiredOnAnswer,
        Bug::StagedRowsHidden,
        Bug::ScanUnchecked,
        Bug::DeadlineFromEstimate,
        Bug::ClaimsIgnored,
        Bug::PopOutlivesClient,
        Bug::WatchedKeysIgnored,
        Bug::IncompleteUserTable,
        Bug::WatchOmitsStart,
        Bug::WatchSkipsRevision,
        Bug::StaleRange,
        Bug::ValueLogNotSynced,
        Bug::JournalLosesDeletions,
        Bug::LogNotSynced,
        Bug::SegmentNameNotSynced,
        Bug::LateReadAnswerIgnored,
        Bug::ResendOnTimeout,
    ];

    /// Returns whether this bug is injected.
    #[inline]
    pub fn is_on(self) -> bool {
        cfg!(debug_assertions) && SWITCHES.get().is_some_and(|(bug, _)| *bug == Some(self))
    }
}

/// Sets the switches for the rest of the process.
///
/// # Panics
/// Panics in a build without debug assertions, or if they are already set.
pub fn configure(bug: Option<Bug>, has_small_limits: bool) {
    let is_set = cfg!(debug_assertions) && SWITCHES.set((bug, has_small_limits)).is_ok();
    assert!(is_set, "the simulator's switches can be set only once, and need debug assertions");
}

/// Returns `usual`, or `small` if the simulator should reach the code beyond a limit with little data. All simulated
/// nodes share the switch, so they agree on a limit that affects what a log entry does.
#[inline]
pub fn limit<T>(usual: T, small: T) -> T {
    if cfg!(debug_assertions) && SWITCHES.get().is_some_and(|(_, is_small)| *is_small) { small } else { usual }
}
