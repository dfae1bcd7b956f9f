//! Pins a client to one cluster, and adds its credentials to each request.
//!
//! A node that restarts on an empty directory may bootstrap a new cluster at an address that clients use. The new
//! cluster has different data and sessions, and could mistake one client's retried write for another client's write.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::Interceptor,
};

/// The gRPC metadata key for the cluster ID that a client expects, in hexadecimal.
///
/// Nodes of other clusters reject the request without executing it.
pub const CLUSTER_ID_HEADER: &str = "coracle-cluster-id";

/// The gRPC metadata key for the largest response that a client accepts, in bytes.
pub const ANSWER_BYTES_HEADER: &str = "coracle-answer-bytes-max";

/// The gRPC metadata key for the client's credentials.
const AUTHORIZATION_HEADER: &str = "authorization";

/// Metadata that a client attaches to every request: its cluster ID, its response size limit and its credentials.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterPin {
    /// The first discovery sets the ID, and it never changes afterwards.
    id: Arc<OnceLock<(u64, MetadataValue<Ascii>)>>,
    /// The cluster that a configured endpoint has last reported. Status requests alone do not set `id`.
    reported: Arc<Mutex<Option<u64>>>,
    answer_bytes_max: Option<MetadataValue<Ascii>>,
    authorization: Option<MetadataValue<Ascii>>,
}

impl ClusterPin {
    /// Creates the metadata for a client that does not know its cluster yet.
    pub(crate) fn new(answer_bytes_max: usize, authorization: Option<MetadataValue<Ascii>>) -> ClusterPin {
        ClusterPin { answer_bytes_max: Some(answer_bytes_max.into()), authorization, ..ClusterPin::default() }
    }

    /// Returns metadata without credentials, for a request to the cluster `id`.
    pub(super) fn anonymous(&self, id: Option<u64>) -> ClusterPin {
        let anonymous = ClusterPin { answer_bytes_max: self.answer_bytes_max.clone(), ..ClusterPin::default() };
        if let Some(id) = id {
            anonymous.set(id);
        }
        anonymous
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.authorization.is_some()
    }

    pub(super) fn id(&self) -> Option<u64> {
        self.id.get().map(|(id, _)| *id)
    }

    pub(super) fn reported(&self) -> Option<u64> {
        *self.reported.lock()
    }

    pub(super) fn report(&self, id: u64) {
        *self.reported.lock() = Some(id);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.id.get().is_some()
    }

    /// Sets the ID unless it is set already.
    pub(crate) fn set(&self, id: u64) {
        if let Ok(header) = format!("{id:016x}").parse() {
            let _ = self.id.set((id, header));
        }
    }

    /// Returns whether a node that reports this ID belongs to another cluster.
    pub(crate) fn is_foreign(&self, id: Option<u64>) -> bool {
        self.id.get().is_some_and(|(own, _)| id != Some(*own))
    }
}

impl Interceptor for ClusterPin {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some((_, header)) = self.id.get() {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, header.clone());
        }
        if let Some(header) = &self.answer_bytes_max {
            request.metadata_mut().insert(ANSWER_BYTES_HEADER, header.clone());
        }
        if let Some(header) = &self.authorization {
            request.metadata_mut().insert(AUTHORIZATION_HEADER, header.clone());
        }
        Ok(request)
    }
}
