//! Detects leftovers from an incomplete restore. A node would otherwise start an empty cluster instead of using the
//! backup's data.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_node::{Configuration, StartError};
use coracle_storage::{Store, files::identity};

use crate::{BuildError, StorageUrl, StoreOptions, open_store_with};

/// The first snapshot that a store writes. If the directory has no identity, a restore has not finished writing it.
const SNAPSHOT: &str = "snapshots/1/0000000000000000.new";
/// An empty directory that marks a restore into an existing directory, until that snapshot exists.
pub(crate) const PENDING: &str = "restore.part";

/// Returns the path to the leftover data if a [`restore`](crate::restore) into `directory` was interrupted or is still
/// running. The path is either the adjacent `NAME.part` directory or a path inside `directory`.
///
/// A node refuses to start on such a directory. Wait for a running restore to finish, or rerun an interrupted one.
/// To start without the backup's data, make sure that no restore is running and delete the leftovers.
pub fn incomplete_restore(directory: &Path) -> Option<PathBuf> {
    if !matches!(identity::read(directory), Ok(None)) {
        return None;
    }
    // The directory may be a link that was created after the restore.
    let target = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let places = [with_suffix(directory, ".part"), with_suffix(&target, ".part"), directory.join(SNAPSHOT)];
    places.into_iter().chain([directory.join(PENDING)]).find(|remains| remains.exists())
}

/// Opens the store to start a node, unless its directory holds an incomplete restore.
pub(crate) fn open_for_start(url: &StorageUrl, options: &StoreOptions) -> Result<Arc<dyn Store>, BuildError> {
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = url
        && let Some(remains) = incomplete_restore(path)
    {
        tracing::error!(remains = %remains.display(), "found an incomplete restore; run it again, or delete the leftover data");
        return Err(StartError::from(Configuration::RestoreIncomplete).into());
    }
    open_store_with(url, options)
}

/// Returns the path next to `directory` whose name has this suffix.
pub(crate) fn with_suffix(directory: &Path, suffix: &str) -> PathBuf {
    let mut name = directory.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    directory.with_file_name(name)
}
