//! The state that a group's event loop shares with its archive (C40).

use std::time::Duration;

use bytes::Bytes;
use coracle_replica::internal::LogHold;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

/// Maximum number of transfers and shutdowns that wait for an upload. Further ones do not wait.
const UPLOAD_REQUESTS_MAX: usize = 8;

/// Asks a leader to upload the writes that it has applied. The response tells whether it has.
pub type UploadRequest = oneshot::Sender<bool>;

#[derive(Default)]
pub(crate) struct ArchiveLink {
    pub(crate) hold: LogHold,
    /// The archive record in the committed membership.
    pub(crate) record: watch::Sender<Bytes>,
    /// The report that other members may ask for.
    pub(crate) report: Mutex<Bytes>,
    /// Open while this node is responsible for uploads.
    uploader: Mutex<Option<mpsc::Sender<UploadRequest>>>,
}

impl ArchiveLink {
    /// Makes this node responsible for uploads, until the result is dropped.
    pub(crate) fn upload_requests(&self) -> mpsc::Receiver<UploadRequest> {
        let (sender, requests) = mpsc::channel(UPLOAD_REQUESTS_MAX);
        *self.uploader.lock() = Some(sender);
        requests
    }

    /// Requests an upload, unless this node is not responsible. The future tells whether it was done within `limit`.
    pub(crate) fn upload_rest(&self, limit: Duration) -> Option<impl Future<Output = bool> + use<>> {
        let (request, response) = oneshot::channel();
        self.uploader.lock().as_ref()?.try_send(request).ok()?;
        // A dropped request means that another leader has become responsible.
        Some(async move { timeout(limit, response).await.is_ok_and(|response| response.unwrap_or(true)) })
    }
}
