//! Notices that a remote store has stopped for good. An idle node, or one without a leader, may never use it again.

use std::{sync::Arc, time::Duration};

use coracle_storage::StorageError;
use tokio::{task, time::sleep};

use crate::io::resources::StoreInfo;

const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the error with which the store has stopped. A store whose server is only unreachable blocks instead.
pub(crate) async fn wait_until_stopped(store: Arc<StoreInfo>) -> StorageError {
    loop {
        sleep(INTERVAL).await;
        if let Some(store) = store.store().filter(|store| !store.may_answer())
            && let Ok(Err(error)) = task::spawn_blocking(move || store.identity()).await
        {
            return error;
        }
    }
}
