//! Versions of a store's directory, as its identity records them.

use std::{path::Path, sync::Arc};

use coracle_core::GroupId;
use coracle_storage::{
    Durability, Identity, KvEngine, KvStore, Result, Store,
    files::identity::{self, check_engine},
};

/// Name of the engine. It is the same for all versions of the directory.
pub(crate) const ENGINE: &str = "file";
/// Name in the identity for [`Layout::Database`]. Older programs refuse such a directory: they would look for the
/// key-value data elsewhere.
const ENGINE_2: &str = "file-2";

/// Layout version of a store directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// Version 1: on-disk key-value data is a store in the `state` directory.
    Store,
    /// Version 2: on-disk key-value data is in the `state.redb` database.
    Database,
}

impl Layout {
    /// Reads the layout version of the directory at `path`, or `None` if it has no identity yet.
    ///
    /// # Errors
    /// Fails if the identity is damaged or was created by another engine.
    pub fn of(path: &Path) -> Result<Option<Layout>> {
        let Some(found) = identity::read(path)? else { return Ok(None) };
        match found.engine.as_str() {
            ENGINE => Ok(Some(Layout::Store)),
            ENGINE_2 => Ok(Some(Layout::Database)),
            _ => check_engine(path, &found, ENGINE).map(|()| None),
        }
    }

    /// Durably marks the directory at `path` as version 2. The data must already be in place.
    ///
    /// # Errors
    /// Fails if the identity cannot be read or written.
    pub fn switch(path: &Path) -> Result<()> {
        match identity::read(path)? {
            Some(found) => identity::write(path, &Identity { engine: ENGINE_2.to_owned(), ..found }),
            None => Ok(()),
        }
    }
}

/// Reads the identity, with the engine's name for all versions of the directory.
pub(crate) fn read(path: &Path) -> Result<Option<Identity>> {
    let found = identity::read(path)?;
    Ok(found.map(
        |found| {
            if found.engine == ENGINE_2 { Identity { engine: ENGINE.to_owned(), ..found } } else { found }
        },
    ))
}

/// Writes the identity and keeps the version of the directory. A new directory gets the latest version.
pub(crate) fn write(path: &Path, identity: &Identity) -> Result<()> {
    check_engine(path, identity, ENGINE)?;
    let engine = if Layout::of(path)? == Some(Layout::Store) { ENGINE } else { ENGINE_2 };
    identity::write(path, &Identity { engine: engine.to_owned(), ..identity.clone() })
}

/// Uses the key-value data of a complete store.
pub(crate) struct StoreKvEngine(pub(crate) Arc<dyn Store>);

impl KvEngine for StoreKvEngine {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.0.kv(group)
    }

    fn durability(&self) -> Durability {
        self.0.durability()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.0.unflushed_bytes()
    }

    fn reusable_bytes(&self) -> u64 {
        self.0.reusable_bytes()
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
        }
    }

    #[test]
    fn new_directories_have_the_latest_version_and_old_ones_keep_theirs() {
        let (new, old) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        identity::write(old.path(), &identity("file")).unwrap();
        for path in [new.path(), old.path()] {
            write(path, &identity("file")).unwrap();
            assert_eq!(read(path).unwrap(), Some(identity("file")));
        }
        assert_eq!(
            (Layout::of(new.path()).unwrap(), Layout::of(old.path()).unwrap()),
            (Some(Layout::Database), Some(Layout::Store))
        );
        Layout::switch(old.path()).unwrap();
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
        assert!(matches!(write(other.path(), &identity("sled")), Err(StorageError::Engine { .. })));
    }
}
