//! Watches, which stream key changes as they are committed.

use std::pin::Pin;

use bytes::Bytes;
use futures_core::Stream;
use serde::{Deserialize, Serialize};

use crate::{Error, KeyRange, Result, Revision, Value};

/// The parameters of [`Kv::watch`](crate::Kv::watch).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchSpec {
    /// Keys to watch.
    pub range: KeyRange,
    /// Report changes after this revision, or from now on if `None`.
    pub after: Option<Revision>,
    /// Whether to include new values in the changes.
    pub values: bool,
}

/// The changes that one log entry made to the watched keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The revision that made the changes. To resume, watch after this revision.
    pub revision: Revision,
    /// The changes in order, one per key. Empty in a progress notification, which confirms that all changes up to
    /// `revision` were delivered.
    pub changes: Vec<Change>,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// The key was written.
    Put {
        /// The key.
        key: Bytes,
        /// The new value. Its bytes are empty unless the watch requested values.
        value: Value,
    },
    /// The key was deleted.
    Deleted {
        /// The key.
        key: Bytes,
    },
    /// The key was deleted because its TTL or lease expired.
    Expired {
        /// The key.
        key: Bytes,
    },
}

impl Change {
    /// Returns the changed key.
    pub fn key(&self) -> &Bytes {
        match self {
            Change::Put { key, .. } | Change::Deleted { key } | Change::Expired { key } => key,
        }
    }
}

/// The stream returned by [`Kv::watch`](crate::Kv::watch): changes in log order, with no gaps or duplicates.
///
/// The first item is a progress notification with the start revision. The stream ends after its first error.
/// [`Error::Compacted`] means that the node no longer has the changes needed to continue. After [`Error::Unavailable`]
/// or [`Error::Closed`], resume on another node from the last revision received.
pub type ChangeStream = Pin<Box<dyn Stream<Item = Result<Changes>> + Send>>;

/// Returns a change stream that yields `error` and ends.
pub fn ended_watch(error: Error) -> ChangeStream {
    Box::pin(futures_util::stream::iter([Err(error)]))
}
