//! The store and the storage threads, which all groups in a process share.

use std::{
    io,
    sync::{Arc, Weak},
};

use coracle_storage::{Durability, Identity, Store};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;

use crate::{error::StartError, io::storage::StorageThreads};

/// The store and the threads, for the groups.
#[derive(Clone)]
pub(crate) struct Resources {
    pub(crate) store: Arc<dyn Store>,
    /// Copy of the store's identity. It is locked during writes to the store, so async tasks must not lock it.
    pub(crate) identity: Arc<Mutex<Identity>>,
    pub(crate) threads: Arc<StorageThreads>,
    /// Address of another process that runs as this node, if there is one. The first group to start looks for it.
    pub(crate) original: Arc<OnceCell<Option<String>>>,
}

impl Resources {
    pub(crate) fn identity(&self) -> MutexGuard<'_, Identity> {
        // After a panic, the copy lacks at most one write to the store, which the next bootstrap repeats.
        self.identity.lock()
    }
}

/// Runs work that may wait for a device on a thread for blocking calls.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| {
        let source = io::Error::other(error.to_string());
        Err(StartError::Environment { what: "cannot open the store", source })
    })
}

/// Properties of a store, which are available after it is closed, too. This does not keep the store open.
#[derive(Debug)]
pub(crate) struct StoreInfo {
    pub(crate) engine: &'static str,
    store: Weak<dyn Store>,
    /// Last known durability, with the doubt about it.
    durability: Mutex<(Durability, Option<&'static str>)>,
}

impl StoreInfo {
    pub(crate) fn new(store: &Arc<dyn Store>) -> StoreInfo {
        let durability = Mutex::new((store.durability(), store.durability_doubt()));
        StoreInfo { engine: store.engine(), store: Arc::downgrade(store), durability }
    }

    /// Returns the current durability: the settings of a storage server may change while the node runs.
    pub(crate) fn durability(&self) -> (Durability, Option<&'static str>) {
        let mut durability = self.durability.lock();
        if let Some(store) = self.store.upgrade() {
            *durability = (store.durability(), store.durability_doubt());
        }
        *durability
    }
}
