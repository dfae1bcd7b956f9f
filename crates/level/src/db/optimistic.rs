//! Optimistic transactions, which retry if a concurrent write changes their read set.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_kv::{
    Attempts, Condition, Error, Expiry, HandleOptions, KeyRange, ReadAt, Result, Revision, Step, Value, copy,
};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use super::{
    Hooks, Level, WriteBatch,
    retrying_kv::{Reader, RetryingKv},
    scan::Scan,
    snapshot::PinnedRevision,
};
use crate::{
    db::{Sublevel, Typed},
    internal::probes,
};

/// Upper bound on the first delay after a conflict. It is short because the competing transaction has already
/// committed, so a retry is likely to succeed.
const PAUSE: Duration = Duration::from_millis(1);

impl Level {
    /// Runs an optimistic transaction: calls `run`, then commits its writes atomically if nothing it read has changed.
    /// On a conflict, retries until the deadline.
    ///
    /// Each attempt reads one revision, plus its own writes. If `run` returns an error, nothing is written.
    /// `run` may be called several times, so it must not have side effects. Hooks run when an attempt commits, for the
    /// last write to each key, so the attempt's reads do not see their effects.
    ///
    /// # Errors
    /// Any error from `run`, such as [`Error::Rejected`]. [`Error::Conflict`] if every attempt conflicted until the
    /// deadline. Otherwise the same as [`Level::write`].
    ///
    /// An [`Error::Conflict`] returned by `run` also triggers a retry.
    pub async fn transaction<T, F>(&self, mut run: impl FnMut(TransactionAttempt) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let options = &self.store().options;
        let mut attempts = Attempts::new(&HandleOptions { backoff_min: PAUSE, ..options.clone() });
        loop {
            let attempt = Arc::new(Attempt::new(self.store().clone()));
            let result = run(TransactionAttempt { attempt: attempt.clone() }).await;
            let error = match result {
                _ if attempt.must_repeat.load(Ordering::Relaxed) => Error::Conflict,
                Err(error) => error,
                Ok(value) => match self.commit_attempt(&attempt).await {
                    Ok(()) => return Ok(value),
                    Err(error) => error,
                },
            };
            if error != Error::Conflict || !attempts.pause(&error).await {
                return Err(error);
            }
        }
    }

    async fn commit_attempt(&self, attempt: &Attempt) -> Result<()> {
        let mut then = WriteBatch::deferring();
        for (step, hooks) in attempt.writes.lock().values() {
            then.push_hooked(step.clone(), hooks)?;
        }
        if then.is_empty() {
            // All reads saw the same revision.
            return Ok(());
        }
        let conditions = attempt.reads.lock().await.conditions();
        probes::TRANSACTION_READ.widen();
        let outcome = self.store().transact(&self.hooks, conditions, then, WriteBatch::new()).await?;
        probes::TRANSACTION_CONFLICT.reach_if(!outcome.succeeded());
        if outcome.succeeded() { Ok(()) } else { Err(Error::Conflict) }
    }
}

/// One attempt at a [`Level::transaction`]. It tracks reads and buffers writes.
pub struct TransactionAttempt {
    attempt: Arc<Attempt>,
}

/// An attempt's state, which its closure may use from several futures concurrently.
struct Attempt {
    store: Arc<RetryingKv>,
    reads: AsyncMutex<Reads>,
    /// Each write carries the hooks from the sublevel that it went through.
    writes: Mutex<BTreeMap<Bytes, (Step, Hooks)>>,
    /// Whether a read has failed in a way that the closure cannot handle.
    must_repeat: AtomicBool,
}

/// Returns the value that a buffered put or delete leaves.
fn written_value(step: &Step) -> Option<Bytes> {
    if let Step::Put { value, .. } = step { Some(value.clone()) } else { None }
}

/// An attempt's read set, at one revision.
#[derive(Default)]
struct Reads {
    keys: BTreeMap<Bytes, Option<Value>>,
    ranges: Vec<KeyRange>,
    /// The pinned revision, from the second request on.
    snapshot: Option<Arc<PinnedRevision>>,
}

impl Reads {
    /// Returns the conditions that hold while the read set is unchanged.
    fn conditions(&self) -> Vec<Condition> {
        let keys = self.keys.iter().map(|(key, value)| match value {
            Some(value) => Condition::RevisionIs(key.clone(), value.modified),
            None => Condition::Absent(key.clone()),
        });
        let revision = self.snapshot.as_ref().map_or(Revision(0), |snapshot| snapshot.revision);
        let ranges = self.ranges.iter().map(|range| Condition::Unchanged(range.clone(), revision));
        keys.chain(ranges).collect()
    }

    /// Returns the snapshot for all further reads. The first call validates the earlier read against it.
    async fn snapshot(&mut self, store: &Arc<RetryingKv>) -> Result<Reader> {
        if let Some(snapshot) = &self.snapshot {
            return Ok(Reader::at_pinned(snapshot.clone()));
        }
        let snapshot = PinnedRevision::acquire(store.clone()).await?;
        let reader = Reader::at_pinned(snapshot.clone());
        if !self.keys.is_empty() {
            let values = reader.get_many(self.keys.keys().cloned().collect()).await?;
            let modified = |value: &Option<Value>| value.as_ref().map(|value| value.modified);
            if !self.keys.values().map(modified).eq(values.iter().map(modified)) {
                return Err(Error::Conflict);
            }
        }
        self.snapshot = Some(snapshot);
        Ok(reader)
    }

    /// Fetches the keys that are not in the read set yet.
    async fn fetch(&mut self, store: &Arc<RetryingKv>, keys: &[Bytes]) -> Result<()> {
        let missing: Vec<Bytes> = keys.iter().filter(|key| !self.keys.contains_key(*key)).cloned().collect();
        if missing.is_empty() {
            return Ok(());
        }
        // Most transactions read once, and need no snapshot.
        let is_first = self.keys.is_empty() && self.snapshot.is_none();
        let reader =
            if is_first { Reader::new(store.clone(), ReadAt::Linearizable) } else { self.snapshot(store).await? };
        let values = reader.get_many(missing.clone()).await?;
        self.keys.extend(missing.into_iter().zip(values));
        Ok(())
    }
}

impl Attempt {
    fn new(store: Arc<RetryingKv>) -> Attempt {
        Attempt { store, reads: AsyncMutex::default(), writes: Mutex::default(), must_repeat: AtomicBool::new(false) }
    }

    /// Passes a read's result through, recording whether the attempt must be retried.
    fn checked<T>(&self, read: Result<T>) -> Result<T> {
        if matches!(read, Err(Error::Conflict | Error::SnapshotGone(_))) {
            self.must_repeat.store(true, Ordering::Relaxed);
            return Err(Error::Conflict);
        }
        read
    }
}

impl fmt::Debug for TransactionAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionAttempt").field("writes", &self.attempt.writes.lock().len()).finish_non_exhaustive()
    }
}

impl TransactionAttempt {
    /// Returns a key's value.
    ///
    /// # Errors
    /// Same as [`Level::get`], or [`Error::Conflict`] if a key that this attempt read has already changed. Propagate
    /// that error to trigger a retry.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several keys, in the same order as `keys`. Cheaper than separate calls.
    ///
    /// # Errors
    /// Same as [`TransactionAttempt::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Bytes>>> {
        self.read(keys.into_iter().map(copy).collect()).await
    }

    /// Returns `true` if the key exists.
    ///
    /// # Errors
    /// Same as [`TransactionAttempt::get`].
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Returns all entries in a range, in ascending order. Any concurrent write to the range is a conflict.
    ///
    /// # Errors
    /// Same as [`TransactionAttempt::get`].
    pub async fn scan(&self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Bytes)>> {
        self.entries(range.into()).await
    }

    /// Sets a key when the transaction commits.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.put_with(key, value, Expiry::Never);
    }

    /// Sets a key with a TTL (a [`Duration`]) or a [`Lease`](crate::Lease).
    pub fn put_with(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, expiry: impl Into<Expiry>) {
        self.set(copy(key), copy(value), expiry.into(), Hooks::default());
    }

    /// Deletes a key when the transaction commits.
    pub fn del(&self, key: impl AsRef<[u8]>) {
        self.remove(copy(key), Hooks::default());
    }

    /// Returns a typed view of `sublevel` within this transaction.
    pub fn sublevel<K, V>(&self, sublevel: &Sublevel<K, V>) -> Typed<&TransactionAttempt, K, V> {
        Typed::new(self, sublevel)
    }

    pub(crate) fn set(&self, key: Bytes, value: Bytes, expiry: Expiry, hooks: Hooks) {
        self.attempt.writes.lock().insert(key.clone(), (Step::Put { key, value, expiry }, hooks));
    }

    pub(crate) fn remove(&self, key: Bytes, hooks: Hooks) {
        self.attempt.writes.lock().insert(key.clone(), (Step::Delete(key), hooks));
    }

    pub(crate) async fn read(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        let Attempt { store, reads, .. } = &*self.attempt;
        let unwritten: Vec<Bytes> = {
            let writes = self.attempt.writes.lock();
            keys.iter().filter(|key| !writes.contains_key(*key)).cloned().collect()
        };
        let mut reads = reads.lock().await;
        self.attempt.checked(reads.fetch(store, &unwritten).await)?;
        let writes = self.attempt.writes.lock();
        let value = |key: &Bytes| match writes.get(key) {
            Some((write, _)) => written_value(write),
            None => reads.keys.get(key).cloned().flatten().map(|value| value.value),
        };
        Ok(keys.iter().map(value).collect())
    }

    pub(crate) async fn entries(&self, range: KeyRange) -> Result<Vec<(Bytes, Bytes)>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let mut reads = self.attempt.reads.lock().await;
        let reader = self.attempt.checked(reads.snapshot(&self.attempt.store).await)?;
        if !reads.ranges.contains(&range) {
            reads.ranges.push(range.clone());
        }
        drop(reads);
        let scan: Scan = Scan::new(reader, Ok(range.clone()), Bytes::new());
        let entries = self.attempt.checked(scan.collect_all().await)?;
        let mut entries: BTreeMap<Bytes, Bytes> = entries.into_iter().collect();
        for (key, (write, _)) in self.attempt.writes.lock().range::<Bytes, _>((range.from.as_ref(), range.to.as_ref()))
        {
            match written_value(write) {
                Some(value) => entries.insert(key.clone(), value),
                None => entries.remove(key),
            };
        }
        Ok(entries.into_iter().collect())
    }
}
