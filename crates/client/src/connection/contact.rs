//! A client's last contact with a node.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use tokio::sync::Mutex;

use super::failure::{Failure, RpcResult};
use crate::pb::StatusResponse;

/// The result of the latest requests to one address.
#[derive(Default)]
pub(crate) struct Contact {
    needs_check: AtomicBool,
    /// The cluster ID in the last status, or 0 if that request has failed.
    cluster_id: AtomicU64,
    /// Held during a check, so that only one runs at a time.
    pub(crate) checking: Mutex<()>,
}

impl Contact {
    /// Returns whether the node must answer a status request before it receives any other.
    pub(crate) fn needs_check(&self) -> bool {
        self.needs_check.load(Relaxed)
    }

    pub(crate) fn request_check(&self) {
        self.needs_check.store(true, Relaxed);
    }

    pub(crate) fn note_status(&self, status: &RpcResult<StatusResponse>) {
        let is_silent = status.as_ref().is_err_and(|error| !matches!(Failure::from_status(error), Failure::Error(_)));
        self.cluster_id.store(status.as_ref().ok().and_then(|status| status.cluster_id).unwrap_or(0), Relaxed);
        self.needs_check.store(is_silent, Relaxed);
    }

    /// Returns the cluster that the node last reported.
    #[cfg(feature = "typed")]
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        Some(self.cluster_id.load(Relaxed)).filter(|id| *id != 0)
    }
}
