//! Remains of a restore that has not completed. A node would begin with an empty cluster in place of the backup's data.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_node::{Configuration, StartError};
use coracle_storage::{Store, files::identity};

use crate::{BuildError, StorageUrl, StoreOptions, open_store_with};

/// First snapshot that a store writes. A restore has not completed it if the directory has no identity.
const SNAPSHOT: &str = "snapshots/1/0000000000000000.new";

/// Returns the path of the remains if a [`restore`](crate::restore) into `directory` was interrupted, or still runs.
///
/// A node does not start in such a directory. Repeat the restore, or delete the remains to start without the data of the backup.
pub fn incomplete_restore(directory: &Path) -> Option<PathBuf> {
    if !matches!(identity::read(directory), Ok(None)) {
        return None;
    }
    let (part, snapshot) = (part_of(directory), directory.join(SNAPSHOT));
    if is_of_restore(&part) { Some(part) } else { snapshot.exists().then_some(snapshot) }
}

/// Opens the store for the start of a node, unless its directory has an incomplete restore.
pub(crate) fn open_for_start(url: &StorageUrl, options: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = url
        && incomplete_restore(path).is_some()
    {
        return Err(StartError::from(Configuration::RestoreIncomplete).into());
    }
    open_store_with(url, options)
}

/// Returns the path of a directory until it is complete.
pub(crate) fn part_of(directory: &Path) -> PathBuf {
    let mut name = directory.file_name().unwrap_or_default().to_owned();
    name.push(".part");
    directory.with_file_name(name)
}

/// Returns whether a restore has created the directory `part`. Its first file is the lock.
pub(crate) fn is_of_restore(part: &Path) -> bool {
    fs::read_dir(part).is_ok_and(|mut files| files.next().is_none()) || part.join("lock").is_file()
}
