//! The convenient handle [`Level`] on any [`Kv`]: keys and values of any byte type, scans as streams, safe retries.

mod batch;
mod clear;
mod conditional;
mod hooks;
mod keeper;
mod lease;
mod optimistic;
mod ordered;
mod pinned;
mod projection;
mod retry;
mod scan;
mod session;
mod snapshot;
mod steps;
mod store;
mod watch;
mod watch_events;
mod write;

use std::{fmt, ops::RangeBounds, sync::Arc};

use bytes::Bytes;

pub use self::{
    batch::WriteBatch,
    clear::Clear,
    hooks::{PendingWrite, Written},
    lease::Lease,
    optimistic::TransactionAttempt,
    ordered::OrderedWriter,
    pinned::Pinned,
    projection::{Keys, Projection, Values},
    retry::HandleOptions,
    scan::Scan,
    session::Sessions,
    snapshot::Snapshot,
    watch::Watch,
    watch_events::WatchEvent,
};
pub(crate) use self::{hooks::Hooks, steps::copy, store::Reader};

use self::{snapshot::PinnedRevision, store::Store};
use crate::{
    Codec, Committed, Error, KeyCodec, KeyRange, Kv, ReadAt, ReadRequest, Result, Revision, Step, Sublevel,
    SublevelPath, Value, Versioned,
};

/// Handle on a key-value store. Clones are cheap and share one pool of sessions.
///
/// After a temporary failure, such as a missing leader, a full queue or a lost connection, an operation is retried until [`HandleOptions::deadline`].
/// Each write takes effect at most once, however often it is retried.
///
/// After an error with [an unknown outcome](Error::has_unknown_outcome) the write may have taken effect: read the keys before you repeat it.
/// After any other error it had no effect.
///
/// A handle and its clones never go back in time: each read shows all their earlier writes, and everything that they have read before, whatever its [consistency](Level::reading_at).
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
    /// Returns a handle on `kv` with the default options.
    pub fn new(kv: Arc<dyn Kv>) -> Level {
        Level::with_options(kv, HandleOptions::default())
    }

    /// Returns a handle on `kv`.
    pub fn with_options(kv: Arc<dyn Kv>, options: HandleOptions) -> Level {
        Level::from_store(Store::new(Sessions::new(kv), options, true))
    }

    /// Returns a handle on the store of `sessions`, which all such handles share.
    ///
    /// A program that creates many handles needs this, because a store keeps a limited number of sessions.
    pub fn with_sessions(sessions: &Sessions, options: HandleOptions) -> Level {
        Level::from_store(Store::new(sessions.clone(), options, false))
    }

    fn from_store(store: Store) -> Level {
        Level { reader: Reader::new(Arc::new(store), ReadAt::Linearizable), hooks: Hooks::default() }
    }

    /// Returns the store below the handle, for calls without retries.
    pub fn kv(&self) -> &Arc<dyn Kv> {
        self.store().kv()
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.reader.store
    }

    /// Returns a handle whose reads have the consistency `at`, unless a method names another one. Both handles see each other's writes.
    ///
    /// Reads that may be stale are cheaper. An answer that is older than a state which the handles have seen is replaced by a linearizable one.
    #[must_use]
    pub fn reading_at(&self, at: ReadAt) -> Level {
        Level { reader: Reader::new(self.store().clone(), at), hooks: self.hooks.clone() }
    }

    /// Returns a handle that runs `hook` before each write to a key. The hook can change the write, add others to the same transaction, or reject it with an error.
    ///
    /// The hook runs for the writes of this handle, its clones, and the sublevels that are opened from it. It does not run for [`Level::clear`], because no key is known then.
    #[must_use = "the hook belongs to the returned handle"]
    pub fn before_write(
        self,
        hook: impl Fn(&mut PendingWrite<'_>, &mut WriteBatch) -> Result<()> + Send + Sync + 'static,
    ) -> Level {
        Level { hooks: self.hooks.with_before(b"", hook), ..self }
    }

    /// Returns a handle that runs `hook` after each successful write. [`Level::watch`] reports the writes of all programs instead.
    ///
    /// The hook runs for the writes of this handle, its clones, and the sublevels that are opened from it.
    #[must_use = "the hook belongs to the returned handle"]
    pub fn after_write(self, hook: impl Fn(&Written) + Send + Sync + 'static) -> Level {
        Level { hooks: self.hooks.with_after(b"", hook), ..self }
    }

    /// Opens a sublevel: a part of the store whose keys begin with its name, and have types of their own.
    ///
    /// The path is a name such as `"users"`, or the names of nested sublevels. No request is made, and an empty sublevel is an ordinary one.
    ///
    /// # Errors
    /// [`Error::InvalidName`] if a name has a character that sublevel names cannot have.
    pub fn sublevel<K: KeyCodec, V: Codec>(&self, path: impl Into<SublevelPath>) -> Result<Sublevel<K, V>> {
        Sublevel::open(self.clone(), (b"", &[]), &path.into())
    }

    /// Returns the value of a key. The read is linearizable: it sees every write that was acknowledged before.
    ///
    /// # Errors
    /// The last error of [`Kv::get_many`], if it is permanent or the deadline has passed.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_with(self.reader.at, key).await?.value.map(|value| value.value))
    }

    /// Returns the value of a key and its revisions, with the consistency `at`.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn get_with(&self, at: ReadAt, key: impl AsRef<[u8]>) -> Result<Versioned<Option<Value>>> {
        let (store, key) = (self.store(), copy(key));
        let mut read = store.read(at, |at| store.kv().get_many(at, vec![key.clone()])).await?;
        store::check_count(1, read.value.len())?;
        Ok(Versioned { value: read.value.pop().flatten(), revision: read.revision })
    }

    /// Returns the values of keys in the order of the keys, all at one revision.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Bytes>>> {
        self.reader.get_values(keys.into_iter().map(copy).collect()).await
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.contains_many([key]).await?[0])
    }

    /// Returns whether each key exists, in the order of the keys, all at one revision.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn contains_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<bool>> {
        self.reader.contains_many(keys.into_iter().map(copy).collect()).await
    }

    /// Returns the number of keys in `range`, at one revision.
    ///
    /// # Errors
    /// As for [`Level::get`].
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range = range.into();
        match self.store().lookup(self.reader.at, ReadRequest::Count(range.clone())).await {
            Ok(response) => response.try_into(),
            // A node counts a limited number of keys at once, and an old one counts none. A scan always works.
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

    /// Sets a key. Returns the revision of the write.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Revision> {
        Ok(self.store().write(&self.hooks, vec![Step::put(key, value)]).await?.revision)
    }

    /// Removes a key. Returns the revision of the write. Removing an absent key is not an error.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn del(&self, key: impl AsRef<[u8]>) -> Result<Revision> {
        Ok(self.store().write(&self.hooks, vec![Step::del(key)]).await?.revision)
    }

    /// Adds to the 64-bit decimal integer at a key, and returns the sum. An absent key counts as 0.
    ///
    /// # Errors
    /// [`Error::NotAnInteger`] if the value is not such an integer, or the sum does not fit. Otherwise as for [`Level::write`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        let sum = self.store().write(&self.hooks, vec![Step::increment(key, by)]).await?.integers.first().copied();
        sum.ok_or_else(|| Error::Unknown("the response to an increment has no sum".to_owned()))
    }

    /// Returns an empty batch, for [`Level::write`].
    pub fn batch(&self) -> WriteBatch {
        WriteBatch::new()
    }

    /// Commits all changes of a batch together.
    ///
    /// # Errors
    /// [`Error::Unknown`] or [`Error::SessionExpired`] if the batch may have taken effect. After any other error it had no effect.
    pub async fn write(&self, batch: WriteBatch) -> Result<Committed> {
        self.store().write(&self.hooks, batch.into_steps()).await
    }

    /// Returns a scan of the keys in `range`, in ascending order.
    ///
    /// Write `scan::<&[u8]>(..)` for all keys.
    pub fn scan<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::new(range)), Bytes::new())
    }

    /// Returns a scan of the keys that begin with `prefix`, in ascending order. An empty prefix selects all keys.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::prefix(prefix)), Bytes::new())
    }

    /// Takes a snapshot: all reads through it show the newest revision of now.
    ///
    /// # Errors
    /// The last error of [`Kv::snapshot`], if it is permanent or the deadline has passed.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot::new(PinnedRevision::acquire(self.store().clone()).await?))
    }

    /// Closes the sessions of this handle and its clones, if a write has opened one. A later write opens another.
    /// Waits for writes in flight first, at most until their deadline.
    ///
    /// Sessions from [`Level::with_sessions`] stay open for the other handles.
    /// The store forgets a session that is not closed only when many others were used since.
    ///
    /// # Errors
    /// The last error of [`Kv::close_session`], if it is permanent or the deadline has passed.
    pub async fn close(&self) -> Result<()> {
        let store = self.store();
        if store.owns_sessions { store.sessions.close_with(&store.options).await } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;
