//! Store directory versions, as recorded in the identity.

use std::{path::Path, sync::Arc};

use coracle_core::GroupId;
use coracle_storage::{
    DiskMeasurement, Durability, Identity, KvEngine, KvStore, Result, Store,
    files::{
        Directory,
        identity::{self, IdentityFile, check_engine},
    },
};

/// The engine name, which is the same for all directory versions.
pub(crate) const ENGINE: &str = "file";
/// Engine name in the identity for [`Layout::Database`]. Older versions refuse such a directory, because they would
/// look for the key-value data elsewhere.
const ENGINE_2: &str = "file-2";
/// Suffix for the engine name once the log may contain deletions. Older versions then refuse the directory before they
/// read the log, which they would report as damaged.
const LOG_2: &str = "-log-2";

/// A store directory's layout version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// Version 1: on-disk key-value data is a store in the `state` directory.
    Store,
    /// Version 2: on-disk key-value data is in the `state.redb` database.
    Database,
}

impl Layout {
    /// Reads the layout version from the directory at `path`. Returns `None` if it has no identity yet.
    ///
    /// # Errors
    /// Fails if the identity is damaged or was created by another engine.
    pub fn of(path: &Path) -> Result<Option<Layout>> {
        Layout::read(&Directory::by_name(path))
    }

    /// Like [`Layout::of`], for an open directory.
    ///
    /// # Errors
    /// Fails like [`Layout::of`].
    pub fn read(directory: &Directory) -> Result<Option<Layout>> {
        let Some(found) = identity::read_in(directory)? else { return Ok(None) };
        match Version::of(&found) {
            Some(version) => Ok(Some(version.layout)),
            None => check_engine(directory.path(), &found, ENGINE).map(|()| None),
        }
    }

    /// Durably marks a directory as version 2. The data must already be in place.
    ///
    /// # Errors
    /// Fails if the identity cannot be read or written.
    pub fn switch(directory: &Directory) -> Result<()> {
        let Some(found) = identity::read_in(directory)? else { return Ok(()) };
        let version = Version { layout: Layout::Database, ..Version::of(&found).unwrap_or(Version::NEW) };
        identity::write_in(directory, &version.record_in(found))
    }
}

/// The versions encoded in an identity's engine name.
#[derive(Clone, Copy)]
struct Version {
    layout: Layout,
    /// Whether the log may contain deletions.
    has_deletions: bool,
}

impl Version {
    /// The version for new directories.
    const NEW: Version = Version { layout: Layout::Database, has_deletions: false };

    /// Returns `None` if the identity is from another engine or a newer version.
    fn of(identity: &Identity) -> Option<Version> {
        let stripped = identity.engine.strip_suffix(LOG_2);
        let layout = match stripped.unwrap_or(&identity.engine) {
            ENGINE => Layout::Store,
            ENGINE_2 => Layout::Database,
            _ => return None,
        };
        Some(Version { layout, has_deletions: stripped.is_some() })
    }

    fn record_in(self, identity: Identity) -> Identity {
        let name = if self.layout == Layout::Store { ENGINE } else { ENGINE_2 };
        Identity { engine: [name, if self.has_deletions { LOG_2 } else { "" }].concat(), ..identity }
    }
}

/// Reads the identity, with the directory version stripped from the engine name.
pub(crate) fn read(file: &IdentityFile) -> Result<Option<Identity>> {
    Ok(file.read()?.map(|found| match Version::of(&found) {
        Some(_) => Identity { engine: ENGINE.to_owned(), ..found },
        None => found,
    }))
}

/// Writes the identity, preserving the directory version.
pub(crate) fn write(file: &IdentityFile, identity: &Identity) -> Result<()> {
    file.update(|found| Some(found.as_ref().and_then(Version::of).unwrap_or(Version::NEW).record_in(identity.clone())))
}

/// Durably records that the log may contain deletions. Returns `false` if there is no identity to record it in.
pub(crate) fn allow_deletions(file: &IdentityFile) -> Result<bool> {
    let mut has_identity = false;
    file.update(|found| {
        has_identity = found.is_some();
        let version = Version::of(found.as_ref()?)?;
        Some(Version { has_deletions: true, ..version }.record_in(found?))
    })?;
    Ok(has_identity)
}

/// Adapts a complete store for use as a key-value engine.
pub struct StoreKvEngine(pub Arc<dyn Store>);

impl KvEngine for StoreKvEngine {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.0.kv(group)
    }

    fn can_delete_groups(&self) -> bool {
        self.0.roles().deletion.is_some()
    }

    fn delete_group(&self, group: GroupId) -> Result<()> {
        self.0.delete_group(group)
    }

    fn durability(&self) -> Durability {
        self.0.durability()
    }

    fn measure(&self) -> DiskMeasurement {
        self.0.roles().volume.and_then(|volume| volume.measure().ok()).unwrap_or_default()
    }

    fn set_reserve(&self, bytes: u64) {
        if let Some(volume) = self.0.roles().volume {
            volume.set_reserve(bytes);
        }
    }

    fn close(&self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Incarnation, NodeId};
    use coracle_storage::StorageError;

    use super::*;

    fn identity(engine: &str) -> Identity {
        Identity {
            node: NodeId(1),
            incarnation: Incarnation(2),
            engine: engine.to_owned(),
            cluster_name: "c".to_owned(),
            clusters: Default::default(),
            format: 1,
        }
    }

    #[test]
    fn new_directories_have_the_latest_version_and_old_ones_keep_theirs() {
        let new = tempfile::tempdir().unwrap();
        let old = tempfile::tempdir().unwrap();
        identity::write(old.path(), &identity("file")).unwrap();
        for path in [new.path(), old.path()] {
            let file = IdentityFile::new(Directory::open(path).unwrap());
            write(&file, &identity("file")).unwrap();
            assert_eq!(read(&file).unwrap(), Some(identity("file")));
        }
        assert_eq!(
            (Layout::of(new.path()).unwrap(), Layout::of(old.path()).unwrap()),
            (Some(Layout::Database), Some(Layout::Store))
        );
        Layout::switch(&Directory::by_name(old.path())).unwrap();
        assert_eq!(Layout::of(old.path()).unwrap(), Some(Layout::Database));
        // The check of version 1 must refuse the directory.
        let found = identity::read(old.path()).unwrap().unwrap();
        assert!(matches!(check_engine(old.path(), &found, "file"), Err(StorageError::Engine { .. })));
    }

    #[test]
    fn directories_of_other_engines_are_refused() {
        let other = tempfile::tempdir().unwrap();
        identity::write(other.path(), &identity("sled")).unwrap();
        assert!(matches!(Layout::of(other.path()), Err(StorageError::Engine { .. })));
    }

    #[test]
    fn log_version_is_kept_through_later_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let file = IdentityFile::new(Directory::open(dir.path()).unwrap());
        let stored = || (identity::read(path).unwrap().unwrap().engine, Layout::of(path).unwrap().unwrap());
        identity::write(path, &identity("file")).unwrap();
        assert!(allow_deletions(&file).unwrap());
        assert_eq!(stored(), ("file-log-2".into(), Layout::Store));
        Layout::switch(&Directory::by_name(path)).unwrap();
        write(&file, &identity("file")).unwrap();
        assert_eq!(stored(), ("file-2-log-2".into(), Layout::Database));
        assert_eq!(read(&file).unwrap(), Some(identity("file")));
    }
}
