//! Watches: changes of keys as they are committed.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use serde::{Deserialize, Serialize};

use crate::{Error, KeyRange, Result, Revision, Value};

/// Request of [`Kv::watch`](crate::Kv::watch).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchSpec {
    /// Keys to watch.
    pub range: KeyRange,
    /// Revision after which the changes begin; `None` for the newest one when the watch begins.
    pub after: Option<Revision>,
    /// Whether changes carry the new values.
    pub values: bool,
}

/// Changes of one log entry to the watched keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Revision of the changes. A watch that begins after this revision continues with the next changes.
    pub revision: Revision,
    /// The changes in order, one for each key. Empty in a progress report, which says that all changes up to the revision were delivered.
    pub changes: Vec<Change>,
}

/// Change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Change {
    /// The key was written.
    Put {
        /// The key.
        key: Bytes,
        /// The new value. Its bytes are empty if the watch did not ask for values.
        value: Value,
    },
    /// The key was deleted.
    Deleted {
        /// The key.
        key: Bytes,
    },
    /// The key was deleted because its time to live or its lease ended.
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

/// Changes from [`Kv::watch`](crate::Kv::watch), in the order of the log, without gaps or duplicates.
///
/// The first item is a progress report with the revision after which the watch begins.
/// The stream ends after its first error: [`Error::Compacted`](crate::Error::Compacted) if the node no longer has the changes after the last revision,
/// and [`Error::Unavailable`](crate::Error::Unavailable) or [`Error::Closed`](crate::Error::Closed) if the watch has to continue at another node, after the last revision that it reported.
pub type ChangeStream = Pin<Box<dyn Stream<Item = Result<Changes>> + Send>>;

/// Returns a stream of changes that ends with an error at once.
pub fn ended_watch(error: Error) -> ChangeStream {
    Box::pin(Ended(Some(error)))
}

/// Stream of one error.
struct Ended(Option<Error>);

impl Stream for Ended {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        Poll::Ready(self.0.take().map(Err))
    }
}
