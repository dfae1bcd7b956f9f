//! Removal of whole ranges.

use std::{
    future::{Future, IntoFuture},
    pin::Pin,
};

use super::{Level, scan::Scan, snapshot::Snapshot};
use crate::{
    api::{KeyRange, Result, Step, StepResult, Transaction},
    db::WriteBatch,
};

use bytes::Bytes;

/// Number of keys in each batch of a [`Clear::at`].
const BATCH_KEYS: usize = 1000;

/// A range delete, created by [`Level::clear`]. Await it to run it and get the number of keys deleted.
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted until this is awaited"]
pub struct Clear {
    level: Level,
    range: Result<KeyRange>,
    limit: Option<u32>,
    reverse: bool,
    snapshot: Option<Snapshot>,
}

impl Level {
    /// Atomically deletes all keys in `range`.
    ///
    /// One request deletes at most 100,000 keys. For a larger range, call it repeatedly with a [`limit`](Clear::limit)
    /// until it returns 0.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub fn clear(&self, range: impl Into<KeyRange>) -> Clear {
        Clear::new(self.clone(), Ok(range.into()))
    }
}

impl Clear {
    pub(crate) fn new(level: Level, range: Result<KeyRange>) -> Clear {
        Clear { level, range, limit: None, reverse: false, snapshot: None }
    }

    /// Deletes at most `limit` keys, from the start of the range.
    pub fn limit(self, limit: u32) -> Clear {
        Clear { limit: Some(limit), ..self }
    }

    /// Counts the limit from the end of the range instead.
    pub fn reverse(self) -> Clear {
        Clear { reverse: true, ..self }
    }

    /// Deletes only keys that exist in `snapshot`. This takes several requests and is not atomic.
    pub fn at(self, snapshot: &Snapshot) -> Clear {
        Clear { snapshot: Some(snapshot.clone()), ..self }
    }

    async fn execute(self) -> Result<u64> {
        let Clear { level, range, limit, reverse, snapshot } = self;
        let range = range?;
        if limit == Some(0) {
            return Ok(0);
        }
        if let Some(snapshot) = snapshot {
            let scan: Scan = Scan::new(snapshot.reader, Ok(range), Bytes::new());
            let scan = scan.limit(limit.map_or(u64::MAX, u64::from));
            return remove_all(&level, if reverse { scan.reverse() } else { scan }).await;
        }
        let then = vec![Step::Clear { range, limit, reverse }];
        let outcome = level.transact(Transaction { then, ..Transaction::default() }).await?;
        Ok(outcome.results.iter().map(|result| if let StepResult::Removed(keys) = result { *keys } else { 0 }).sum())
    }
}

/// Removes the keys of a scan. Returns their number.
async fn remove_all(level: &Level, scan: Scan) -> Result<u64> {
    let mut keys = scan.keys();
    loop {
        let mut batch = WriteBatch::new();
        for key in keys.next_many(BATCH_KEYS).await? {
            batch.del(key);
        }
        if batch.is_empty() {
            return Ok(keys.returned());
        }
        level.write(batch).await?;
    }
}

impl IntoFuture for Clear {
    type Output = Result<u64>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<u64>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.execute())
    }
}
