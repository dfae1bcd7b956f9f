//! Range deletes.

use std::{
    future::{Future, IntoFuture},
    ops::Bound,
    pin::Pin,
};

use super::{Hooks, Level, hooks, scan::Scan, snapshot::Snapshot};
use crate::{db::WriteBatch, internal::probes};

use bytes::Bytes;
use coracle_kv::{Attempts, Condition, Error, KeyRange, Result, Step, StepResult, Transaction, limits::within};

/// Number of keys per batch for [`Clear::at`].
const BATCH_KEYS: usize = 1000;
/// Replicas reject a condition on a range with more keys, so reading more is pointless.
const CLEARED_KEYS_MAX: usize = 100_000;

/// A range delete, created by [`Level::clear`]. Await it to run it and get the number of keys deleted.
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted until this is awaited"]
pub struct Clear {
    level: Level,
    range: Result<KeyRange>,
    limit: Option<u32>,
    reverse: bool,
    snapshot: Option<Snapshot>,
    /// Whether `before_write` hooks run for each key.
    has_key_hooks: bool,
}

impl Level {
    /// Atomically deletes all keys in `range`.
    ///
    /// The keys of a large range disappear at once, and their space is reclaimed in the background. If a sublevel has
    /// `before_write` hooks, one request deletes at most 100,000 keys. In that case, call it repeatedly with
    /// a [`limit`](Clear::limit) until it returns 0.
    ///
    /// [`before_write`](Level::before_write) hooks do not run, unless the keys come from a [snapshot](Clear::at).
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub fn clear(&self, range: impl Into<KeyRange>) -> Clear {
        Clear::new(self.clone(), Ok(range.into()))
    }
}

impl Clear {
    pub(crate) fn new(level: Level, range: Result<KeyRange>) -> Clear {
        Clear { level, range, limit: None, reverse: false, snapshot: None, has_key_hooks: false }
    }

    /// Runs the handle's `before_write` hooks for each key, if a sublevel has added any.
    pub(super) fn with_key_hooks(self) -> Clear {
        Clear { has_key_hooks: self.level.hooks.has_sublevel_before(), ..self }
    }

    /// Deletes at most `limit` keys, starting at the lower bound.
    pub fn limit(self, limit: u32) -> Clear {
        Clear { limit: Some(limit), ..self }
    }

    /// Counts the limit from the upper bound instead.
    pub fn reverse(self) -> Clear {
        Clear { reverse: true, ..self }
    }

    /// Deletes only keys that exist in `snapshot`. This takes several requests and is not atomic.
    pub fn at(self, snapshot: &Snapshot) -> Clear {
        Clear { snapshot: Some(snapshot.clone()), ..self }
    }

    async fn execute(self) -> Result<u64> {
        let Clear { level, range, limit, reverse, snapshot, has_key_hooks } = self;
        let range = range?;
        if limit == Some(0) {
            return Ok(0);
        }
        if let Some(snapshot) = snapshot {
            let scan: Scan = Scan::new(snapshot.reader, Ok(range), Bytes::new());
            let scan = scan.limit(limit.map_or(u64::MAX, u64::from));
            return remove_all(&level, if reverse { scan.reverse() } else { scan }).await;
        }
        if has_key_hooks {
            let mut attempts = Attempts::new(&level.store().options);
            loop {
                match clear_with_hooks(&level, range.clone(), limit, reverse).await {
                    Err(Error::Conflict | Error::SnapshotGone(_)) if attempts.pause(&Error::Conflict).await => {}
                    result => return result,
                }
            }
        }
        let then = vec![Step::Clear { range, limit, reverse }];
        let outcome = level.transact(Transaction { then, ..Transaction::default() }).await?;
        Ok(outcome.results.iter().map(|result| if let StepResult::Removed(keys) = result { *keys } else { 0 }).sum())
    }
}

/// Reads the keys in a range and runs their hooks. Then deletes the range and applies the writes added by the hooks,
/// unless the range has changed. Returns the number of keys deleted.
async fn clear_with_hooks(level: &Level, mut range: KeyRange, limit: Option<u32>, reverse: bool) -> Result<u64> {
    let snapshot = level.snapshot().await?;
    let limit = limit.map_or(usize::MAX, |limit| limit as usize);
    let scan = snapshot.scan(range.clone()).limit(limit.min(CLEARED_KEYS_MAX + 1) as u64);
    let keys = if reverse { scan.reverse() } else { scan }.keys().collect_all().await?;
    let count = keys.len();
    within("cleared_keys_max", CLEARED_KEYS_MAX, count)?;
    // Writes beyond the limit are not a conflict.
    if let Some(last) = keys.last().filter(|_| count == limit) {
        *(if reverse { &mut range.from } else { &mut range.to }) = Bound::Included(last.clone());
    }
    let conditions = vec![Condition::Unchanged(range.clone(), snapshot.revision())];

    let mut deletes = keys.into_iter().map(|key| (Step::Delete(key), level.hooks.clone())).collect();
    hooks::run_all_hooks(&mut deletes)?;
    // One step replaces the deletes, so that they do not count against the batch limit.
    let mut batch = WriteBatch::deferring();
    batch.push_hooked(Step::clear(range), &level.hooks)?;
    deletes.drain(count..).try_for_each(|(added, hooks)| batch.push_hooked(added, &hooks))?;
    probes::CLEAR_KEYS_READ.widen();
    let outcome = level.store().transact(&Hooks::default(), conditions, batch, WriteBatch::new()).await?;
    if outcome.succeeded() { Ok(count as u64) } else { Err(Error::Conflict) }
}

/// Deletes every key that a scan yields, and returns the count.
async fn remove_all(level: &Level, scan: Scan) -> Result<u64> {
    let mut keys = scan.keys();
    loop {
        let found = keys.next_many(BATCH_KEYS).await?;
        if found.is_empty() {
            return Ok(keys.returned());
        }
        let mut parts = vec![&found[..]];
        while let Some(part) = parts.pop() {
            let mut batch = WriteBatch::new();
            part.iter().for_each(|key| _ = batch.del(key));
            match level.write(batch).await {
                Err(Error::LimitExceeded { limit, .. }) if limit == "read_bytes_max" && part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                written => drop(written?),
            }
        }
    }
}

impl IntoFuture for Clear {
    type Output = Result<u64>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<u64>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.execute())
    }
}
