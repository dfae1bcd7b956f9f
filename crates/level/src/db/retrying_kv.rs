//! The read path: retries and monotonic reads. The write path is in `write.rs`.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_kv::{
    Attempts, Error, HandleOptions, Kv, KvExt, ReadAt, ReadRequest, ReadResponse, Result, Revision, ScanPage, ScanSpec,
    Value, Versioned,
};

use super::{session::Sessions, snapshot::PinnedRevision};

/// Number of scans after which a handle tries a rejected [`ReadRequest::Open`] again.
const SCANS_WITHOUT_OPEN: u32 = 1000;

/// A [`Kv`] with retries, sessions and monotonic reads, shared by a handle and its clones.
pub(crate) struct RetryingKv {
    pub(super) sessions: Sessions,
    pub(super) options: HandleOptions,
    /// Whether the session pool is private to this store, and closed by [`Level::close`](crate::Level::close).
    pub(super) owns_sessions: bool,
    /// Highest revision written or read so far. No later read may return an older state.
    seen: AtomicU64,
    /// Number of upcoming scans that skip [`ReadRequest::Open`] because the store rejected it. The store may support it
    /// after an upgrade.
    scans_without_open: AtomicU32,
}

impl RetryingKv {
    pub(super) fn new(sessions: Sessions, options: HandleOptions, owns_sessions: bool) -> RetryingKv {
        RetryingKv { sessions, options, owns_sessions, seen: AtomicU64::new(0), scans_without_open: AtomicU32::new(0) }
    }

    pub(super) fn kv(&self) -> &Arc<dyn Kv> {
        self.sessions.kv()
    }

    /// Retries a request that writes no keys until it succeeds, fails permanently or times out.
    pub(super) async fn retry<T, F>(&self, request: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        Attempts::new(&self.options).retry(request).await
    }

    /// Raises the highest seen revision to at least `revision`.
    pub(super) fn saw(&self, revision: Revision) {
        // Most reads do not raise it, and a load is cheaper than an atomic update.
        if self.seen.load(Ordering::Relaxed) < revision.0 {
            self.seen.fetch_max(revision.0, Ordering::Relaxed);
        }
    }

    pub(super) fn seen(&self) -> Revision {
        Revision(self.seen.load(Ordering::Relaxed))
    }

    /// Reads with consistency `at`. If the answer is older than a revision that the handle has seen, retries as a
    /// linearizable read.
    pub(super) async fn read<T, F>(&self, at: ReadAt, request: impl Fn(ReadAt) -> F) -> Result<Versioned<T>>
    where
        F: Future<Output = Result<Versioned<T>>>,
    {
        let seen = self.seen();
        let mut read = self.retry(|| request(at)).await?;
        if read.revision < seen && !matches!(at, ReadAt::Linearizable | ReadAt::Revision(_)) {
            read = self.retry(|| request(ReadAt::Linearizable)).await?;
        }
        self.saw(read.revision);
        Ok(read)
    }

    /// Returns whether this scan should skip `Open`, and counts down the remaining skips.
    fn skips_open(&self) -> bool {
        let count = |scans: u32| scans.checked_sub(1);
        // Almost all stores support the request, and a load is cheaper than an atomic update.
        self.scans_without_open.load(Ordering::Relaxed) > 0
            && self.scans_without_open.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_ok()
    }

    pub(super) async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<ReadResponse> {
        Ok(self.read(at, |at| self.kv().lookup(at, lookup.clone())).await?.value)
    }
}

/// A read-only view, at a consistency level or at a pinned revision.
#[derive(Clone)]
pub(crate) struct Reader {
    pub(super) store: Arc<RetryingKv>,
    pub(super) at: ReadAt,
    /// Keeps the revision readable if `at` names a revision.
    pub(super) pin: Option<Arc<PinnedRevision>>,
}

impl Reader {
    pub(super) fn new(store: Arc<RetryingKv>, at: ReadAt) -> Reader {
        Reader { store, at, pin: None }
    }

    pub(super) fn at_pinned(pin: Arc<PinnedRevision>) -> Reader {
        Reader { store: pin.store.clone(), at: ReadAt::Revision(pin.revision), pin: Some(pin) }
    }

    async fn read<T, F>(&self, request: impl Fn(ReadAt) -> F) -> Result<T>
    where
        F: Future<Output = Result<Versioned<T>>>,
    {
        let read = self.store.read(self.at, &request).await;
        let is_replicated = self.pin.as_ref().is_some_and(|pin| pin.is_replicated);
        if !is_replicated || !matches!(read, Err(Error::SnapshotGone(_))) {
            return Ok(read?.value);
        }
        // A lagging node may not have applied the pin yet. A linearizable read makes it catch up.
        self.store.read(ReadAt::Linearizable, |at| self.store.kv().contains_many(at, Vec::new())).await?;
        Ok(self.store.read(self.at, &request).await?.value)
    }

    pub(crate) async fn get_many(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Value>>> {
        let values = self.read(|at| self.store.kv().get_many(at, keys.clone())).await?;
        check_count(keys.len(), values.len())?;
        Ok(values)
    }

    pub(crate) async fn get_values(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        Ok(self.get_many(keys).await?.into_iter().map(|value| value.map(|value| value.value)).collect())
    }

    pub(crate) async fn contains_many(&self, keys: Vec<Bytes>) -> Result<Vec<bool>> {
        let contained = self.read(|at| self.store.kv().contains_many(at, keys.clone())).await?;
        check_count(keys.len(), contained.len())?;
        Ok(contained)
    }

    pub(super) async fn times_to_live(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Option<Duration>>>> {
        let expected = keys.len();
        let lookup = ReadRequest::TimesToLive(keys);
        let ttls: Vec<_> = self.read(|at| self.store.kv().lookup(at, lookup.clone())).await?.try_into()?;
        check_count(expected, ttls.len())?;
        Ok(ttls)
    }

    pub(super) async fn page(&self, scan: ScanSpec) -> Result<ScanPage> {
        self.read(|at| self.store.kv().page(at, scan.clone())).await
    }

    /// Returns a scan's first page. If more pages follow, also pins and returns their revision.
    pub(super) async fn open(&self, scan: ScanSpec) -> Result<(ScanPage, Option<Arc<PinnedRevision>>)> {
        let store = &self.store;
        let hold = store.options.hold;
        let lookup = ReadRequest::Open { scan: scan.clone(), hold };
        if !store.skips_open() {
            let lookup = &lookup;
            let request = |at| async move {
                let Versioned { value, revision } = store.kv().lookup(at, lookup.clone()).await?;
                let page = ScanPage::try_from(value)?;
                let pin = page.more.then(|| PinnedRevision::new(store.clone(), revision, false));
                Ok(Versioned { value: (page, pin), revision })
            };
            match store.read(self.at, request).await {
                Err(Error::Unsupported(_)) => store.scans_without_open.store(SCANS_WITHOUT_OPEN, Ordering::Relaxed),
                opened => return Ok(opened?.value),
            }
        }
        // Most scans fit in one page and need no snapshot. A longer scan takes a snapshot and rereads its first page
        // there.
        let page = self.page(scan.clone()).await?;
        if !page.more {
            return Ok((page, None));
        }
        let pin = PinnedRevision::acquire(store.clone()).await?;
        Ok((Reader::at_pinned(pin.clone()).page(scan).await?, Some(pin)))
    }
}

/// Checks that a response has one result for each key.
pub(super) fn check_count(expected: usize, got: usize) -> Result<()> {
    if expected == got {
        return Ok(());
    }
    Err(Error::Protocol(format!("a read of {expected} keys returned {got} results")))
}
