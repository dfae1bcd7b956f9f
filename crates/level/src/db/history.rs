//! The MVCC history, and range queries.

use coracle_kv::{
    ReadRequest, Result, WriteRequest,
    history::{EventPage, EventQuery, HistoryCommand, HistoryStatus, RangePage, RangeQuery},
};

use super::Level;

impl Level {
    /// Reads a key range with each key's revisions and lease, optionally at a past revision, sorted or counted.
    ///
    /// # Errors
    /// As described for [`RangeQuery::revision`], or the same as [`Level::get`].
    pub async fn query(&self, query: RangeQuery) -> Result<RangePage> {
        self.store().lookup(self.reader.at, ReadRequest::Range(Box::new(query))).await?.try_into()
    }

    /// Reads one page of past changes, optionally with the previous values.
    ///
    /// # Errors
    /// As described for [`EventQuery`], or the same as [`Level::get`].
    pub async fn events(&self, query: EventQuery) -> Result<EventPage> {
        self.store().lookup(self.reader.at, ReadRequest::Events(query)).await?.try_into()
    }

    /// Returns the MVCC history's status, or `None` if it is disabled.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn history(&self) -> Result<Option<HistoryStatus>> {
        self.store().lookup(self.reader.at, ReadRequest::History).await?.try_into()
    }

    /// Enables, disables or compacts the MVCC history, and returns its new status.
    ///
    /// # Errors
    /// As described for [`HistoryCommand`], or the same as [`Level::write`].
    pub async fn change_history(&self, command: HistoryCommand) -> Result<Option<HistoryStatus>> {
        self.store().update(WriteRequest::History(command)).await?.try_into()
    }
}
