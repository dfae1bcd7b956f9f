//! The storage that holds an archive.

use std::{fmt::Debug, io, time::SystemTime};

/// A store for immutable objects, whose names are paths such as `a/b/c`.
///
/// The methods may block, but should time out. A failed `put` or `delete` may still take effect later.
pub trait ObjectStore: Debug + Send + Sync + 'static {
    /// Durably stores an object, which must appear whole or not at all. A retry stores the same name again.
    ///
    /// # Errors
    /// Fails if the object may not be durable.
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()>;

    /// Returns an object's content.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::NotFound`] if there is no such object.
    fn get(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Lists all objects below `folder`, in any order. The empty name stands for the whole store.
    ///
    /// # Errors
    /// Fails if the store cannot be reached. A folder that does not exist is empty.
    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>>;

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// Fails if the object may still exist.
    fn delete(&self, name: &str) -> io::Result<()>;
}

/// An entry in an [`ObjectStore`]'s listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredObject {
    /// The full name, including the listed folder.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// The time of the upload, by the store's clock.
    pub modified: SystemTime,
}

impl StoredObject {
    /// Creates an entry.
    pub fn new(name: String, bytes: u64, modified: SystemTime) -> StoredObject {
        StoredObject { name, bytes, modified }
    }
}
