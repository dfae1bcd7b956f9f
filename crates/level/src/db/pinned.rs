//! Snapshots that all replicas have.

use std::{ops::Deref, time::Duration};

use super::{
    Level,
    snapshot::{PinnedRevision, Snapshot},
};
use crate::{Result, Revision, WriteRequest};

/// [`Snapshot`] that all nodes have, so that it outlives each of them. It ends after the time of [`Level::pin`], not when it is dropped.
///
/// Its [revision](Snapshot::revision) can be stored. [`Level::pinned`] opens it again, on any node and in any program.
#[derive(Clone, Debug)]
pub struct Pinned {
    snapshot: Snapshot,
}

impl Level {
    /// Pins the newest revision on all nodes for the time `hold`. Overwritten values that the revision shows need space until then.
    ///
    /// # Errors
    /// As for [`Level::write`].
    pub async fn pin(&self, hold: Duration) -> Result<Pinned> {
        Ok(self.pinned(self.store().update(WriteRequest::Pin { hold, revision: None }).await?.try_into()?))
    }

    /// Opens the snapshot at a revision that [`Level::pin`] has pinned. Makes no request: reads return [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the pin has ended.
    pub fn pinned(&self, revision: Revision) -> Pinned {
        Pinned { snapshot: Snapshot::new(PinnedRevision::new(self.store().clone(), revision, true)) }
    }
}

impl Pinned {
    /// Keeps the revision for the time `hold` from now.
    ///
    /// # Errors
    /// [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the pin has ended. Otherwise as for [`Level::write`].
    pub async fn renew(&self, hold: Duration) -> Result<()> {
        let update = WriteRequest::Pin { hold, revision: Some(self.revision()) };
        self.snapshot.pin.store.update(update).await.map(drop)
    }

    /// Ends the pin on all nodes. Clones and scans of the snapshot return errors from then on, unless another snapshot has the same revision.
    ///
    /// # Errors
    /// As for [`Level::write`].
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
