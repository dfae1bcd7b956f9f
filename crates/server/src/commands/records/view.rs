//! Pins the revision that a long copy reads.

use std::{sync::Arc, time::Duration};

use coracle::level::{
    Error, Level, Revision, Snapshot,
    store::{Kv, KvExt, WriteRequest, WriteResponse},
};
use tokio::{task::JoinHandle, time::sleep};

use crate::common::connect;

/// Time that the revision stays pinned after an interruption.
const HOLD: Duration = Duration::from_secs(600);
/// Interval between pin renewals, which continue while the output is blocked.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// The cluster's data at one revision, which stays pinned until this is released, and for a while after an
/// interruption.
pub(crate) struct View {
    pub(crate) snapshot: Snapshot,
    /// Task that renews the pin on all nodes. `None` if only one node keeps the revision.
    renewals: Option<JoinHandle<()>>,
}

impl View {
    /// Pins the newest revision on all nodes, or reopens `revision`.
    pub(super) async fn replicated(level: &Level, revision: Option<Revision>) -> Result<View, Error> {
        let revision = pin(level.kv(), revision).await?;
        let renewals = tokio::spawn(renew(Arc::clone(level.kv()), revision));
        Ok(View { snapshot: (*level.pinned(revision)).clone(), renewals: Some(renewals) })
    }

    /// Pins the newest revision, on a single node if the cluster has format 1 or no room for a pin.
    pub(crate) async fn latest(level: &Level) -> Result<View, Error> {
        match View::replicated(level, None).await {
            Err(
                Error::Unsupported(_)
                | Error::LowSpace
                | Error::NoSpace(_)
                | Error::QuotaExceeded { .. }
                | Error::LimitExceeded { .. },
            ) => Ok(View { snapshot: level.snapshot().await?, renewals: None }),
            view => view,
        }
    }

    pub(crate) async fn release(self, level: &Level) {
        // After an error, the revision stays pinned until the pin expires.
        let _ = match self.renewals {
            Some(renewals) => {
                renewals.abort();
                level.kv().update(WriteRequest::Unpin(self.snapshot.revision()), None).await.map(drop)
            }
            None => self.snapshot.release().await,
        };
    }
}

/// Pins the newest revision on all nodes, or renews the pin on `revision`.
///
/// [`Level::pin`] would open a session, which requires write permission. A retry is harmless, because a second pin
/// simply expires.
async fn pin(kv: &Arc<dyn Kv>, revision: Option<Revision>) -> Result<Revision, Error> {
    let update = WriteRequest::Pin { hold: HOLD, revision };
    let mut pinned = kv.update(update.clone(), None).await;
    if pinned.as_ref().is_err_and(Error::has_unknown_outcome) {
        pinned = kv.update(update, None).await;
    }
    match pinned? {
        WriteResponse::Pinned(revision) => Ok(revision),
        _ => Err(connect::mismatched()),
    }
}

/// Keeps the revision pinned while the copy runs.
async fn renew(kv: Arc<dyn Kv>, revision: Revision) {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        // The next read reports any persistent error.
        let _ = pin(&kv, Some(revision)).await;
    }
}
