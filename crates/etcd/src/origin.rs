//! The revisions before a new cluster's history.
//!
//! etcd's history starts at revision 1, whereas the store's starts at the entry that enabled it. If no key has changed
//! up to that entry, the earlier revisions equal it, and must not count as compacted.

use std::sync::Arc;

use coracle_level::{
    HandleOptions, KeyRange, ReadAt, Revision,
    history::{HistoryStatus, RangePage, RangeQuery},
    internal::retry,
    store::{Kv, KvExt, ReadRequest, ReadResponse},
};
use parking_lot::Mutex;

pub(crate) struct Origin {
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    /// The last revision whose keys were counted, and whether there were none.
    counted: Mutex<Option<(Revision, bool)>>,
}

impl Origin {
    pub(crate) fn new(kv: Arc<dyn Kv>) -> Origin {
        Origin { kv, counted: Mutex::default() }
    }

    /// Returns the history's oldest revision, if `revision` is older and no key has changed up to the oldest.
    pub(crate) async fn replacement(&self, revision: Revision) -> Option<Revision> {
        let status: Option<HistoryStatus> = self.read(ReadRequest::History).await?;
        let oldest = status.map(|status| status.oldest).filter(|oldest| revision < *oldest)?;
        // A key that was written by then either still existed, or had been deleted.
        let is_untouched = self.kv.replica()?.state().has_no_deletions_through(oldest) && self.is_empty(oldest).await?;
        is_untouched.then_some(oldest)
    }

    async fn is_empty(&self, revision: Revision) -> Option<bool> {
        if let Some((_, is_empty)) = self.counted.lock().filter(|(counted, _)| *counted == revision) {
            return Some(is_empty);
        }
        let query = RangeQuery { revision: Some(revision), limit: 0, count: true, ..RangeQuery::new(KeyRange::all()) };
        let is_empty = self.read::<RangePage>(ReadRequest::Range(Box::new(query))).await?.count == 0;
        *self.counted.lock() = Some((revision, is_empty));
        Some(is_empty)
    }

    async fn read<T: TryFrom<ReadResponse>>(&self, request: ReadRequest) -> Option<T> {
        let options = HandleOptions::default();
        let attempt = || self.kv.lookup(ReadAt::Stale, request.clone());
        retry(&options, attempt).await.ok()?.value.try_into().ok()
    }
}
