//! The server simulator's former switches, which no longer have an effect.

/// A bug that the server simulator used to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    RowsRetiredOnAnswer,
    StagedRowsHidden,
    ScanUnchecked,
    DeadlineFromEstimate,
    ClaimsIgnored,
    PopOutlivesClient,
    WatchedKeysIgnored,
    IncompleteUserTable,
    WatchOmitsStart,
    WatchSkipsRevision,
    StaleRange,
    ValueLogNotSynced,
    JournalLosesDeletions,
    LogNotSynced,
    SegmentNameNotSynced,
    LateReadAnswerIgnored,
    ResendOnTimeout,
}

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

    /// Returns false.
    pub fn is_on(self) -> bool {
        false
    }
}

/// Does nothing.
pub fn configure(_bug: Option<Bug>, _has_small_limits: bool) {}

/// Returns `usual`.
pub fn limit<T>(usual: T, _small: T) -> T {
    usual
}
