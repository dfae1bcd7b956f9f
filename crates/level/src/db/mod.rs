//! [`Level`], the high-level handle to any [`Kv`]: keys and values of any byte type, streaming scans and safe retries.

mod batch;
mod clear;
pub(crate) mod codec;
mod conditional;
mod history;
mod hooks;
mod keeper;
mod lease;
mod lock;
mod optimistic;
mod ordered;
mod pinned;
mod projection;
mod retrying_kv;
mod scan;
mod session;
mod session_pool;
mod snapshot;
mod sublevel;
mod watch;
mod watch_events;
mod write;

use std::{fmt, ops::RangeBounds, sync::Arc};

use bytes::Bytes;
use coracle_kv::{
    Committed, Error, HandleOptions, KeyRange, Kv, KvExt, ReadAt, ReadRequest, Result, Revision, Step, Value,
    Versioned, copy,
};

pub use self::{
    batch::WriteBatch,
    clear::Clear,
    hooks::{PendingWrite, Written},
    lease::Lease,
    lock::{Election, Holder, LeaderWatch, Leadership, Lock, LockGuard},
    optimistic::TransactionAttempt,
    ordered::OrderedWriter,
    pinned::Pinned,
    projection::{Keys, Projection, Values},
    scan::Scan,
    session::Sessions,
    session_pool::{SessionHost, SessionPool},
    snapshot::Snapshot,
    sublevel::{Sublevel, SublevelChange, SublevelChanges, SublevelPath, SublevelWatch, Typed},
    watch::Watch,
    watch_events::WatchEvent,
};
use self::{
    codec::{Codec, KeyCodec},
    hooks::Hooks,
    retrying_kv::{Reader, RetryingKv},
    snapshot::PinnedRevision,
};

/// A handle to a key-value store. Clones are cheap and share a session pool.
///
/// Operations that fail temporarily, such as during a leader election, under overload or on a lost connection, are
/// retried until [`HandleOptions::deadline`]. Each write is applied at most once, no matter how often it is retried.
///
/// If an error has [an unknown outcome](Error::has_unknown_outcome), the write may have been applied, so read the keys
/// before retrying. After any other error, it had no effect.
///
/// A handle and its clones read their own writes and never see the store go back in time, at any [consistency
/// level](Level::reading_at).
#[derive(Clone)]
pub struct Level {
    pub(crate) reader: Reader,
    pub(crate) hooks: Hooks,
}

impl fmt::Debug for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Level").field("options", &self.store().options).finish_non_exhaustive()
    }
}

impl Level {
    /// Creates a handle with the default options.
    pub fn new(kv: Arc<dyn Kv>) -> Level {
        Level::with_options(kv, HandleOptions::default())
    }

    /// Creates a handle with the given options.
    pub fn with_options(kv: Arc<dyn Kv>, options: HandleOptions) -> Level {
        Level::from_store(RetryingKv::new(Sessions::new(kv), options, true))
    }

    /// Creates a handle that uses a shared session pool and its store.
    ///
    /// Use this if the application creates many handles, because a store keeps a limited number of sessions.
    pub fn with_sessions(sessions: &Sessions, options: HandleOptions) -> Level {
        Level::from_store(RetryingKv::new(sessions.clone(), options, false))
    }

    fn from_store(store: RetryingKv) -> Level {
        Level { reader: Reader::new(Arc::new(store), ReadAt::Linearizable), hooks: Hooks::default() }
    }

    /// Returns the underlying store, for calls without retries or hooks.
    pub fn kv(&self) -> &Arc<dyn Kv> {
        self.store().kv()
    }

    pub(crate) fn store(&self) -> &Arc<RetryingKv> {
        &self.reader.store
    }

    /// Returns a handle whose default read consistency is `at`. The two handles see each other's writes.
    ///
    /// Stale reads are cheaper. If one returns an older revision than the handles have already seen, it is retried as a
    /// linearizable read.
    #[must_use]
    pub fn reading_at(&self, at: ReadAt) -> Level {
        Level { reader: Reader::new(self.store().clone(), at), hooks: self.hooks.clone() }
    }

    /// Returns a handle that runs `hook` before each write to a key. The hook can modify the write, add more writes to
    /// the same transaction, or reject it with an error.
    ///
    /// The hook applies to this handle, its clones, and sublevels opened from it. It does not run for range deletes on
    /// a `Level`, whose keys are not known in advance: [`Level::clear`], [`WriteBatch::del_range`] and [`Step::Clear`].
    /// No hook runs for keys that expire or are deleted with their lease, for [`Lock`] and [`Election`] keys, or for
    /// writes through [`Level::kv`].
    ///
    /// | Write | `before_write` | `after_write` |
    /// |---|---|---|
    /// | The handle's own puts, deletes, increments and conditional writes | Runs | Runs |
    /// | `batch.sublevel(&handle)`, sent with `write` or `write_if` | Runs as the write is added, which returns any rejection | Runs |
    /// | The same batch converted to a `Transaction` | Has already run | Does not run |
    /// | `txn.sublevel(&handle)` | Runs at each attempt to commit, for the last write to each key | Runs once |
    /// | `Sublevel::clear` | Runs for each key, as a delete | Sees one `Step::Clear` |
    /// | `clear(range).at(&snapshot)` | Runs for each key, as a delete | Sees the deletes |
    /// | `Level::clear`, `del_range` and `Step::Clear` | Does not run | A `Level`'s hook sees one `Step::Clear` |
    /// | A raw key in a batch, a transaction or a `Step` | Only the `Level`'s hooks run | Only the `Level`'s hooks run |
    /// | Expiry, lease revocation, locks and elections | Does not run | Does not run |
    /// | `Level::kv` and `OrderedWriter` | Does not run | Does not run |
    ///
    /// A `Level`'s hooks run when a batch is sent, once per write, even if the batch's sublevels have inherited them.
    /// Writes that hooks add are applied after the application's, in the same log entry. They pass through the hooks of
    /// their own sublevel, and of the adding handle's parents. An index entry for an expiring key needs the same
    /// expiry, which the hook finds in `write.step()`.
    #[must_use = "the hook applies only to the returned handle"]
    pub fn before_write(
        self,
        hook: impl Fn(&mut PendingWrite<'_>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Level {
        Level { hooks: self.hooks.with_before(b"", hook), ..self }
    }

    /// Returns a handle that runs `hook` after each successful write. To observe writes from all clients, use
    /// [`Level::watch`].
    ///
    /// The hook applies to this handle, its clones, and sublevels opened from it. It does not run if a write's outcome
    /// is unknown.
    #[must_use = "the hook applies only to the returned handle"]
    pub fn after_write(self, hook: impl Fn(&Written) + Send + Sync + 'static) -> Level {
        Level { hooks: self.hooks.with_after(b"", hook), ..self }
    }

    /// Opens a sublevel: a namespace with its own key prefix and its own key and value types.
    ///
    /// The path is a name such as `"users"`, or a list of nested names. Opening sends no request, and a sublevel does
    /// not need to be created first.
    ///
    /// # Errors
    /// [`Error::InvalidName`] if a name contains an invalid character.
    pub fn sublevel<K: KeyCodec, V: Codec>(&self, path: impl Into<SublevelPath>) -> Result<Sublevel<K, V>> {
        Sublevel::open(self.clone(), (b"", &[]), &path.into())
    }

    /// Returns a key's value. By default the read is linearizable: it sees every write acknowledged before it started.
    ///
    /// # Errors
    /// A permanent error, or the last temporary error once the deadline has passed.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_with(self.reader.at, key).await?.value.map(|value| value.value))
    }

    /// Returns a key's value and revisions, read with consistency `at`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn get_with(&self, at: ReadAt, key: impl AsRef<[u8]>) -> Result<Versioned<Option<Value>>> {
        let store = self.store();
        let key = copy(key);
        let mut read = store.read(at, |at| store.kv().get_many(at, vec![key.clone()])).await?;
        retrying_kv::check_count(1, read.value.len())?;
        Ok(Versioned { value: read.value.pop().flatten(), revision: read.revision })
    }

    /// Reads several keys at one revision. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Bytes>>> {
        self.reader.get_values(keys.into_iter().map(copy).collect()).await
    }

    /// Returns `true` if the key exists.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.contains_many([key]).await?[0])
    }

    /// Checks whether several keys exist at one revision. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn contains_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<bool>> {
        self.reader.contains_many(keys.into_iter().map(copy).collect()).await
    }

    /// Counts the keys in `range` at one revision.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range = range.into();
        match self.store().lookup(self.reader.at, ReadRequest::Count(range.clone())).await {
            Ok(response) => response.try_into(),
            // Nodes limit the keys per count, and older nodes cannot count at all. A scan always works.
            Err(Error::LimitExceeded { .. } | Error::Unsupported(_)) => {
                let mut keys = Scan::<(Bytes, Bytes)>::new(self.reader.clone(), Ok(range), Bytes::new()).keys();
                while let Some(key) = keys.next().await {
                    key?;
                }
                Ok(keys.returned())
            }
            Err(error) => Err(error),
        }
    }

    /// Sets a key, and returns the write's revision.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Revision> {
        Ok(self.store().write(&self.hooks, WriteBatch::from_steps(vec![Step::put(key, value)])).await?.revision)
    }

    /// Deletes a key, and returns the write's revision. Deleting a missing key is not an error.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn del(&self, key: impl AsRef<[u8]>) -> Result<Revision> {
        Ok(self.store().write(&self.hooks, WriteBatch::from_steps(vec![Step::del(key)])).await?.revision)
    }

    /// Atomically adds to the 64-bit decimal integer at a key, and returns the new value. A missing key counts as 0.
    ///
    /// # Errors
    /// [`Error::NotAnInteger`] if the value is not such an integer or would overflow. Otherwise the same as
    /// [`Level::write`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        let sum = self.write(WriteBatch::from_steps(vec![Step::increment(key, by)])).await?.integers.first().copied();
        sum.ok_or_else(|| Error::Unknown("increment response is missing the new value".to_owned()))
    }

    /// Creates an empty batch for [`Level::write`].
    pub fn batch(&self) -> WriteBatch {
        WriteBatch::new()
    }

    /// Applies a batch atomically.
    ///
    /// # Errors
    /// [`Error::Unknown`] or [`Error::SessionExpired`] if the batch may have been applied. After any other error, it
    /// had no effect.
    pub async fn write(&self, batch: WriteBatch) -> Result<Committed> {
        self.store().write(&self.hooks, batch).await
    }

    /// Scans the keys in `range`, in ascending order.
    ///
    /// Use `scan::<&[u8]>(..)` to scan all keys.
    pub fn scan<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::new(range)), Bytes::new())
    }

    /// Scans the keys that start with `prefix`, in ascending order. An empty prefix matches all keys.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::prefix(prefix)), Bytes::new())
    }

    /// Takes an MVCC snapshot at the latest revision.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot::new(PinnedRevision::acquire(self.store().clone()).await?))
    }

    /// Closes the sessions shared by this handle and its clones. A later write opens a new session.
    /// First waits for in-flight writes, up to their deadline.
    ///
    /// A pool passed to [`Level::with_sessions`] stays open for the other handles.
    /// A session that is never closed stays in the store until newer sessions evict it.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn close(&self) -> Result<()> {
        let store = self.store();
        if store.owns_sessions { store.sessions.close_with(&store.options).await } else { Ok(()) }
    }
}
