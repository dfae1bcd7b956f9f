//! MVCC snapshots, whose reads all see the same revision.

use std::{
    fmt,
    ops::RangeBounds,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_kv::{KeyRange, Kv, KvExt, ReadAt, Result, Revision, copy, limits::HOLD_MAX};
use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

use super::{
    retrying_kv::{Reader, RetryingKv},
    scan::Scan,
};
use crate::db::{Sublevel, Typed};

/// Number of renewals per idle timeout, so that some may fail.
const RENEWALS: u32 = 4;
/// Minimum time between two renewals.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_millis(10);

/// A consistent MVCC view at one revision, unaffected by later writes.
///
/// The snapshot is released when it, its clones and its scans are dropped. The application may pause between reads for
/// as long as it likes. If the process or its connection stalls for longer than
/// [`HandleOptions::hold`](crate::HandleOptions::hold), the snapshot expires and reads fail with
/// [`Error::SnapshotGone`](crate::Error::SnapshotGone).
///
/// A snapshot lives on one node and is lost if that node stops. Use [`Level::pin`](crate::Level::pin) for a replicated
/// snapshot.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) pin: Arc<PinnedRevision>,
    pub(crate) reader: Reader,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("revision", &self.pin.revision).finish_non_exhaustive()
    }
}

impl Snapshot {
    pub(super) fn new(pin: Arc<PinnedRevision>) -> Snapshot {
        Snapshot { reader: Reader::at_pinned(pin.clone()), pin }
    }

    /// Returns the snapshot's revision.
    pub fn revision(&self) -> Revision {
        self.pin.revision
    }

    /// Returns a key's value.
    ///
    /// # Errors
    /// [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the snapshot expired or was released. Otherwise the same
    /// as [`Level::get`](crate::Level::get).
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads several keys. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Bytes>>> {
        self.reader.get_values(keys.into_iter().map(copy).collect()).await
    }

    /// Returns `true` if the key exists.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.contains_many([key]).await?[0])
    }

    /// Checks whether several keys exist. Results are in the same order as `keys`.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn contains_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<bool>> {
        self.reader.contains_many(keys.into_iter().map(copy).collect()).await
    }

    /// Returns each key's remaining TTL: `None` if the key does not exist, and `Some(None)` if it never expires.
    /// TTLs keep counting down, so a key that has expired since the snapshot reports zero.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn times_to_live(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Option<Duration>>>> {
        self.reader.times_to_live(keys.into_iter().map(copy).collect()).await
    }

    /// Scans the keys in `range`, in ascending order.
    pub fn scan<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::new(range)), Bytes::new())
    }

    /// Scans the keys that start with `prefix`, in ascending order.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        Scan::new(self.reader.clone(), Ok(KeyRange::prefix(prefix)), Bytes::new())
    }

    /// Returns a typed view of `sublevel` at this snapshot.
    pub fn sublevel<K, V>(&self, sublevel: &Sublevel<K, V>) -> Typed<Snapshot, K, V> {
        Typed::new(self.clone(), sublevel)
    }

    /// Releases the snapshot and waits for the node to confirm. Its clones and scans then fail, unless another snapshot
    /// holds the same revision.
    ///
    /// # Errors
    /// Any error from [`KvExt::release`], which is not retried. The snapshot then expires on its own.
    pub async fn release(self) -> Result<()> {
        if !self.pin.start_release() {
            return Ok(());
        }
        // A retry could release another client's pin on the same revision.
        self.pin.store.kv().release(self.pin.revision).await
    }
}

/// A pinned revision, released on drop.
pub(crate) struct PinnedRevision {
    pub(super) store: Arc<RetryingKv>,
    pub(super) revision: Revision,
    /// Whether the pin is replicated. If so, it lasts until it is explicitly released or expires.
    pub(super) is_replicated: bool,
    is_released: AtomicBool,
    renewal: Option<AbortHandle>,
}

impl PinnedRevision {
    pub(super) fn new(store: Arc<RetryingKv>, revision: Revision, is_replicated: bool) -> Arc<PinnedRevision> {
        let runtime = Handle::try_current().ok().filter(|_| !is_replicated);
        let renewal = runtime.map(|runtime| {
            let renewal = renew(store.kv().clone(), revision, store.options.hold);
            runtime.spawn(renewal).abort_handle()
        });
        Arc::new(PinnedRevision {
            store,
            revision,
            is_replicated,
            is_released: AtomicBool::new(is_replicated),
            renewal,
        })
    }

    /// Pins the latest revision on one node.
    pub(super) async fn acquire(store: Arc<RetryingKv>) -> Result<Arc<PinnedRevision>> {
        let revision = store.retry(|| store.kv().snapshot(store.options.hold)).await?;
        store.saw(revision);
        Ok(PinnedRevision::new(store, revision, false))
    }

    /// Returns whether the caller must release the revision. Pins are reference-counted, so only the first caller does.
    fn start_release(&self) -> bool {
        !self.is_released.swap(true, Ordering::AcqRel)
    }
}

/// Periodically reads at a pinned revision, so that it does not expire while the application is idle.
async fn renew(kv: Arc<dyn Kv>, revision: Revision, hold: Duration) {
    let pause = (hold.min(HOLD_MAX) / RENEWALS).max(RENEWAL_PAUSE_MIN);
    loop {
        sleep(pause).await;
        // Ignore errors, since the next renewal may succeed: a client also reports a snapshot as gone when its node
        // does not respond.
        let _ = kv.contains_many(ReadAt::Revision(revision), Vec::new()).await;
    }
}

impl Drop for PinnedRevision {
    fn drop(&mut self) {
        if let Some(renewal) = &self.renewal {
            renewal.abort();
        }
        if !self.start_release() {
            return;
        }
        // Without a runtime, or if the release fails, the pin expires on its own.
        if let Ok(runtime) = Handle::try_current() {
            let kv = self.store.kv().clone();
            let revision = self.revision;
            runtime.spawn(async move {
                let _ = kv.release(revision).await;
            });
        }
    }
}
