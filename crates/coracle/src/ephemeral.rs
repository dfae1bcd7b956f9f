//! Keeps a node from storing its data where a reboot or a new container loses it.

use std::path::Path;

use coracle_storage::files::ephemeral_file_system;
use coracle_transport::Address;

use crate::{BuildError, StorageUrl, StoreOptions, open::GivenStore, storage_url::DEFAULT_DIRECTORY};

/// The parts of a data directory that may be mounted or linked separately.
const PARTS: [&str; 3] = ["log", "snapshots", "state.redb"];

/// Checks that a node with these peer addresses may keep its data in `directory`, which need not exist yet. A node that
/// only its own machine can reach may use any, so that trials and tests work in containers.
///
/// # Errors
/// Fails with [`BuildError::EphemeralStorage`].
pub fn check_lasting(directory: &Path, addresses: &[Address]) -> Result<(), BuildError> {
    if addresses.iter().all(Address::is_loopback) {
        return Ok(());
    }
    for path in [directory.to_owned()].into_iter().chain(PARTS.map(|part| directory.join(part))) {
        if let Some(file_system) = ephemeral_file_system(&path) {
            return Err(BuildError::EphemeralStorage { path, file_system });
        }
    }
    Ok(())
}

/// Checks a builder's storage before anything is created there.
pub(crate) fn check(
    store: Option<&GivenStore>,
    url: Option<&StorageUrl>,
    addresses: &[Address],
    options: &StoreOptions,
) -> Result<(), BuildError> {
    let directory = match (store, url) {
        (Some(GivenStore::Open(store)), _) => store.directory(),
        (None, Some(StorageUrl::File { path, .. } | StorageUrl::Sled { path })) => Some(path.as_path()),
        (None, None) => Some(Path::new(DEFAULT_DIRECTORY)),
        _ => None,
    };
    directory.filter(|_| !options.allow_weaker_durability).map_or(Ok(()), |path| check_lasting(path, addresses))
}
