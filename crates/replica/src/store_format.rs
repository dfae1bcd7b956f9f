//! Cluster format in the identity of a store (C26).

use std::sync::atomic::{AtomicU32, Ordering};

use coracle_storage::StorageError;

use crate::state_worker::is_no_space;

/// Function that raises the cluster format in the store's identity. The change is durable when it returns.
type Raise = dyn Fn(u32) -> Result<(), StorageError> + Send + Sync;

/// Raises the cluster format of a store before the store gets data of a later format.
pub(crate) struct StoreFormat {
    raise: Box<Raise>,
    /// Latest format that was set through this value.
    raised: AtomicU32,
}

impl StoreFormat {
    pub(crate) fn new(raise: impl Fn(u32) -> Result<(), StorageError> + Send + Sync + 'static) -> StoreFormat {
        StoreFormat { raise: Box::new(raise), raised: AtomicU32::new(1) }
    }

    /// Raises the store to `format` if it has an earlier one.
    pub(crate) fn raise_to(&self, format: u32) -> Result<(), StorageError> {
        if format <= self.raised.load(Ordering::Acquire) {
            return Ok(());
        }
        match (self.raise)(format) {
            Ok(()) => {
                self.raised.fetch_max(format, Ordering::Release);
                Ok(())
            }
            // No data of the later format was written yet, so the write may wait for space like any other.
            Err(error) if is_no_space(&error) => {
                Err(StorageError::Full { place: "the identity file".into(), needed: 4096 })
            }
            Err(error) => Err(error),
        }
    }
}

impl std::fmt::Debug for StoreFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreFormat").field("raised", &self.raised).finish_non_exhaustive()
    }
}
