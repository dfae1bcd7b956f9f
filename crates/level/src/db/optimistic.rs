//! Transactions with reads, which run again if another write has changed what they read.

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
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Mutex as AsyncMutex;

use super::{
    Level,
    retry::{Attempts, HandleOptions},
    scan::Scan,
    snapshot::PinnedRevision,
    steps::copy,
    store::{Reader, Store},
};
use crate::{Condition, Error, Expiry, KeyRange, ReadAt, Result, Revision, Step, Sublevel, Transaction, Typed, Value};

/// Maximum of the first pause after a conflict. One of the conflicting transactions has succeeded, so the next attempt is promising.
const PAUSE: Duration = Duration::from_millis(1);

impl Level {
    /// Runs `run`, and commits its writes together, if no other write has changed what it read. Otherwise runs it again, until the deadline.
    ///
    /// All reads of an attempt show one revision, and its own writes. If `run` returns an error, nothing is written.
    /// `run` must have no other effects, because it may run several times.
    ///
    /// # Errors
    /// The error of `run`, such as [`Error::Rejected`]. [`Error::Conflict`] if every attempt until the deadline had a conflict. Otherwise as for [`Level::write`].
    ///
    /// If `run` itself returns [`Error::Conflict`], it runs again, too.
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
        let then: Vec<Step> = attempt.writes().iter().map(|(key, write)| write.step(key)).collect();
        if then.is_empty() {
            // All reads have shown one revision.
            return Ok(());
        }
        let conditions = attempt.reads.lock().await.conditions();
        let outcome = self.transact(Transaction { conditions, then, otherwise: Vec::new() }).await?;
        if outcome.held { Ok(()) } else { Err(Error::Conflict) }
    }
}

/// Attempt at a transaction of [`Level::transaction`]: reads the store, and collects the writes.
pub struct TransactionAttempt {
    attempt: Arc<Attempt>,
}

/// The state of an attempt, which its function may use from several futures at a time.
struct Attempt {
    store: Arc<Store>,
    reads: AsyncMutex<Reads>,
    writes: Mutex<BTreeMap<Bytes, Write>>,
    /// Whether a read has failed in a way that the attempt's function cannot handle.
    must_repeat: AtomicBool,
}

/// Last write to a key.
enum Write {
    Put(Bytes, Expiry),
    Delete,
}

impl Write {
    fn value(&self) -> Option<Bytes> {
        match self {
            Write::Put(value, _) => Some(value.clone()),
            Write::Delete => None,
        }
    }

    fn step(&self, key: &Bytes) -> Step {
        match self {
            Write::Put(value, expiry) => Step::Put { key: key.clone(), value: value.clone(), expiry: *expiry },
            Write::Delete => Step::Delete(key.clone()),
        }
    }
}

/// Everything that an attempt has read, at one revision.
#[derive(Default)]
struct Reads {
    keys: BTreeMap<Bytes, Option<Value>>,
    ranges: Vec<KeyRange>,
    /// The revision, once there was more than one request.
    snapshot: Option<Arc<PinnedRevision>>,
}

impl Reads {
    /// Returns the conditions under which the reads would return the same again.
    fn conditions(&self) -> Vec<Condition> {
        let keys = self.keys.iter().map(|(key, value)| match value {
            Some(value) => Condition::RevisionIs(key.clone(), value.modified),
            None => Condition::Absent(key.clone()),
        });
        let revision = self.snapshot.as_ref().map_or(Revision(0), |snapshot| snapshot.revision);
        let ranges = self.ranges.iter().map(|range| Condition::Unchanged(range.clone(), revision));
        keys.chain(ranges).collect()
    }

    /// Returns the snapshot for all further reads. The first call compares it with the read before.
    async fn snapshot(&mut self, store: &Arc<Store>) -> Result<Reader> {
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

    /// Reads the keys that were not read yet.
    async fn fetch(&mut self, store: &Arc<Store>, keys: &[Bytes]) -> Result<()> {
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
    fn new(store: Arc<Store>) -> Attempt {
        Attempt { store, reads: AsyncMutex::default(), writes: Mutex::default(), must_repeat: AtomicBool::new(false) }
    }

    fn writes(&self) -> MutexGuard<'_, BTreeMap<Bytes, Write>> {
        // No code under this lock panics halfway through a change.
        self.writes.lock()
    }

    /// Returns the result of a read, and remembers if the attempt has to run again.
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
        f.debug_struct("TransactionAttempt").field("writes", &self.attempt.writes().len()).finish_non_exhaustive()
    }
}

impl TransactionAttempt {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// As for [`Level::get`]. [`Error::Conflict`] if another write has already changed what this attempt has read: return the error.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Returns the values of keys, in the order of the keys. One call is cheaper than several.
    ///
    /// # Errors
    /// As for [`TransactionAttempt::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Bytes>>> {
        self.read(keys.into_iter().map(copy).collect()).await
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    /// As for [`TransactionAttempt::get`].
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Returns all entries in a range, in ascending order. Every other write into the range is a conflict.
    ///
    /// # Errors
    /// As for [`TransactionAttempt::get`].
    pub async fn scan(&self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Bytes)>> {
        self.entries(range.into()).await
    }

    /// Sets a key when the transaction is committed.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.put_with(key, value, Expiry::Never);
    }

    /// Sets a key that expires: after a [`Duration`], or with a [`Lease`](crate::Lease).
    pub fn put_with(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, expiry: impl Into<Expiry>) {
        self.set(copy(key), copy(value), expiry.into());
    }

    /// Removes a key when the transaction is committed.
    pub fn del(&self, key: impl AsRef<[u8]>) {
        self.remove(copy(key));
    }

    /// Returns the transaction with the keys and values of a sublevel.
    pub fn sublevel<K, V>(&self, sublevel: &Sublevel<K, V>) -> Typed<&TransactionAttempt, K, V> {
        Typed::new(self, sublevel)
    }

    pub(crate) fn set(&self, key: Bytes, value: Bytes, expiry: Expiry) {
        self.attempt.writes().insert(key, Write::Put(value, expiry));
    }

    pub(crate) fn remove(&self, key: Bytes) {
        self.attempt.writes().insert(key, Write::Delete);
    }

    pub(crate) async fn read(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        let Attempt { store, reads, .. } = &*self.attempt;
        let unwritten: Vec<Bytes> = {
            let writes = self.attempt.writes();
            keys.iter().filter(|key| !writes.contains_key(*key)).cloned().collect()
        };
        let mut reads = reads.lock().await;
        self.attempt.checked(reads.fetch(store, &unwritten).await)?;
        let writes = self.attempt.writes();
        let value = |key: &Bytes| match writes.get(key) {
            Some(write) => write.value(),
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
        for (key, write) in self.attempt.writes().range::<Bytes, _>((range.from.as_ref(), range.to.as_ref())) {
            match write.value() {
                Some(value) => entries.insert(key.clone(), value),
                None => entries.remove(key),
            };
        }
        Ok(entries.into_iter().collect())
    }
}
