//! Replicated snapshots.

use std::{ops::Deref, time::Duration};

use coracle_kv::{Result, Revision, WriteRequest};

use super::{
    Level,
    snapshot::{PinnedRevision, Snapshot},
};

/// A replicated [`Snapshot`], which survives the loss of any node. It lasts for the TTL given to [`Level::pin`], even
/// if it is dropped.
///
/// Store its [revision](Snapshot::revision) to reopen it with [`Level::pinned`], from any node or process.
#[derive(Clone, Debug)]
pub struct Pinned {
    snapshot: Snapshot,
}

impl Level {
    /// Pins the latest revision on all nodes for `hold`. Old versions visible at that revision take up space until the
    /// pin expires.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn pin(&self, hold: Duration) -> Result<Pinned> {
        Ok(self.pinned(self.store().update(WriteRequest::Pin { hold, revision: None }).await?.try_into()?))
    }

    /// Reopens a revision pinned with [`Level::pin`]. This sends no request; reads fail with
    /// [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the pin is gone.
    pub fn pinned(&self, revision: Revision) -> Pinned {
        Pinned { snapshot: Snapshot::new(PinnedRevision::new(self.store().clone(), revision, true)) }
    }
}

impl Pinned {
    /// Renews the pin, so that it expires `hold` from now.
    ///
    /// # Errors
    /// [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the pin has expired or was released. Otherwise the same
    /// as [`Level::write`].
    pub async fn renew(&self, hold: Duration) -> Result<()> {
        let update = WriteRequest::Pin { hold, revision: Some(self.revision()) };
        self.snapshot.pin.store.update(update).await.map(drop)
    }

    /// Releases the pin on all nodes. Its clones and scans then fail, unless another snapshot holds the same revision.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn release(self) -> Result<()> {
        self.snapshot.pin.store.update(WriteRequest::Unpin(self.revision())).await.map(drop)
    }
}

impl Deref for Pinned {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.snapshot
    }
}
