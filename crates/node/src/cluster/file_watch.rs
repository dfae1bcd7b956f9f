//! Notices that a running node's files were deleted or covered (C36). Open files keep working, so no write fails.

use std::{path::PathBuf, sync::Arc, time::Duration};

use coracle_storage::RequiredFiles;
use tokio::{task, time::sleep};

const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the first of the files that is missing in two consecutive checks. One check could fall into a replacement.
pub(crate) async fn wait_until_missing(files: RequiredFiles) -> PathBuf {
    let files = Arc::new(files);
    let mut missing_before = None;
    loop {
        sleep(INTERVAL).await;
        let files = files.clone();
        let missing = task::spawn_blocking(move || files.first_missing()).await.unwrap_or_default();
        match missing {
            Some(path) if missing_before.as_ref() == Some(&path) => return path,
            missing => missing_before = missing,
        }
    }
}
