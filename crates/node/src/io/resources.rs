//! The store and the storage threads, which all groups in a process share.

use std::{
    io,
    sync::{Arc, Weak},
};

use coracle_storage::{Durability, StorageError, Store};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    error::StartError,
    io::{identity::SharedIdentity, storage::StorageThreads},
};

/// Maximum number of threads on which groups start or are deleted. More than one lets them share syncs, while a limit
/// keeps thousands of groups from taking a thread each.
const BLOCKING_THREADS_MAX: usize = 16;

#[derive(Clone)]
pub(crate) struct Resources {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) identity: Arc<SharedIdentity>,
    pub(crate) threads: Arc<StorageThreads>,
    /// Address of another process that runs as this node, if there is one. The first group to start looks for it.
    pub(crate) original: Arc<OnceCell<Option<String>>>,
    blocking_threads: Arc<Semaphore>,
}

impl Resources {
    pub(crate) fn new(store: Arc<dyn Store>, identity: Arc<SharedIdentity>, threads: StorageThreads) -> Resources {
        let blocking_threads = Arc::new(Semaphore::new(BLOCKING_THREADS_MAX));
        Resources { store, identity, threads: Arc::new(threads), original: Arc::default(), blocking_threads }
    }

    /// Runs a group's storage work once one of the process's blocking threads is free.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Resources) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let resources = self.clone();
        let _turn = self.blocking_threads.acquire().await;
        blocking(move || work(&resources)).await
    }
}

/// Runs work that may wait for I/O on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| {
        let source = io::Error::other(error.to_string());
        Err(StartError::Environment { what: "cannot open the store", source })
    })
}

/// Store properties that remain available after the store is closed. This does not keep the store open.
#[derive(Debug)]
pub(crate) struct StoreInfo {
    pub(crate) engine: &'static str,
    store: Weak<dyn Store>,
    /// Last known durability, and the reason it may be weaker than stated.
    durability: Mutex<(Durability, Option<&'static str>)>,
    /// Held while the identity is read, so that a stalled store blocks only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

impl StoreInfo {
    pub(crate) fn new(store: &Arc<dyn Store>) -> StoreInfo {
        let durability = Mutex::new((store.durability(), store.durability_doubt()));
        StoreInfo { engine: store.engine(), store: Arc::downgrade(store), durability, reading: Arc::default() }
    }

    /// Returns the store, unless it has been released.
    pub(crate) fn store(&self) -> Option<Arc<dyn Store>> {
        self.store.upgrade()
    }

    /// Reads the cluster format from the store's identity, which the store itself may have raised.
    pub(crate) async fn format(&self) -> Result<u32, StorageError> {
        let closed = || StorageError::Stopped("it is closed".into());
        let turn = self.reading.clone().lock_owned().await;
        let store = self.store().ok_or_else(closed)?;
        let reading = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            Ok(store.identity()?.map_or(1, |identity| identity.format))
        });
        reading.await.map_err(|_| closed())?
    }

    /// Returns the current durability, since a storage server's settings may change while the node runs.
    pub(crate) fn durability(&self) -> (Durability, Option<&'static str>) {
        let mut durability = self.durability.lock();
        if let Some(store) = self.store() {
            *durability = (store.durability(), store.durability_doubt());
        }
        *durability
    }
}
