//! Detects leftovers from an incomplete restore or recovery. A node would otherwise start an empty cluster instead of
//! using their data.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_node::Configuration;
use coracle_storage::{Store, files::identity};

use crate::{BuildError, StorageUrl, StoreOptions, open_store_with, recovery::internal::DirectorySwap};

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
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = url {
        check_not_restoring(path)?;
    }
    open_store_with(url, options)
}

/// Like [`open_for_start`], for a store that the application has opened.
pub(crate) fn check_for_start(store: &dyn Store) -> Result<(), BuildError> {
    let Some(directory) = checked_directory(store)? else { return Ok(()) };
    check_not_swapping(directory)?;
    check_not_restoring(directory)
}

/// Like [`check_not_recovering`], for a store that the application has opened.
pub(crate) fn check_for_recovery(store: &dyn Store) -> Result<(), BuildError> {
    checked_directory(store)?.map_or(Ok(()), check_not_swapping)
}

/// Returns a store's directory, unless the store keeps its identity elsewhere, and would look new to the checks.
fn checked_directory(store: &dyn Store) -> Result<Option<&Path>, BuildError> {
    let Some(directory) = store.directory() else { return Ok(None) };
    let is_known = matches!(identity::read(directory), Ok(Some(_))) || store.identity()?.is_none();
    Ok(is_known.then_some(directory))
}

fn check_not_restoring(directory: &Path) -> Result<(), BuildError> {
    let Some(remains) = incomplete_restore(directory) else { return Ok(()) };
    tracing::error!(remains = %remains.display(), "found an incomplete restore; run it again, or delete the leftover data");
    Err(Configuration::RestoreIncomplete.into())
}

/// Refuses a location whose data a recovery has begun to replace. Even an empty store there would keep the recovery
/// from resuming.
pub(crate) fn check_not_recovering(url: &StorageUrl) -> Result<(), BuildError> {
    let (StorageUrl::File { path, .. } | StorageUrl::Sled { path }) = url else { return Ok(()) };
    check_not_swapping(path)
}

fn check_not_swapping(directory: &Path) -> Result<(), BuildError> {
    if DirectorySwap::interrupted(directory).is_some() || DirectorySwap::partly_moved(directory).is_some() {
        return Err(Configuration::RecoveryIncomplete { directory: directory.to_owned() }.into());
    }
    Ok(())
}

/// Returns the path next to `directory` whose name has this suffix.
pub(crate) fn with_suffix(directory: &Path, suffix: &str) -> PathBuf {
    let mut name = directory.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    directory.with_file_name(name)
}
