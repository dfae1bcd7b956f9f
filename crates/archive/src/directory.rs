//! An archive in a local or mounted directory.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::PathBuf,
};

use coracle::storage::files;

use crate::{ObjectStore, StoredObject, name::is_archive_folder, object::STORED_BYTES_MAX};

/// Keeps each object in a file that only its owner can read. All members must see the same directory, as over NFS.
#[derive(Clone, Debug)]
pub struct Directory {
    root: PathBuf,
}

impl Directory {
    /// Uses the directory at `path`. It is never created, so choose one below the mount point: an unmounted volume then
    /// cannot fill the local disk.
    pub fn new(path: impl Into<PathBuf>) -> Directory {
        Directory { root: path.into() }
    }

    fn check_root(&self) -> io::Result<()> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", self.root.display()));
        fs::read_dir(&self.root).map(drop).map_err(named)
    }

    fn list_into(&self, folder: &str, objects: &mut Vec<StoredObject>) -> io::Result<()> {
        for entry in fs::read_dir(self.root.join(folder))? {
            let entry = entry?;
            let Ok(file) = entry.file_name().into_string() else { continue };
            let name = if folder.is_empty() { file } else { format!("{folder}/{file}") };
            let listed = fs::metadata(entry.path()).and_then(|metadata| {
                if metadata.is_file() {
                    objects.push(StoredObject::new(name, metadata.len(), metadata.modified()?));
                } else if metadata.is_dir() && is_archive_folder(&name) {
                    self.list_into(&name, objects)?;
                }
                Ok(())
            });
            ignore_missing(listed)?;
        }
        Ok(())
    }
}

impl ObjectStore for Directory {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.check_root()?;
        let path = self.root.join(name);
        files::ensure_dir(path.parent().unwrap_or(&self.root)).map_err(io::Error::other)?;
        files::replace(&path, content).map_err(io::Error::other)
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        // A longer file is damaged, which its decoder reports.
        File::open(self.root.join(name))?.take(STORED_BYTES_MAX).read_to_end(&mut content)?;
        Ok(content)
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        // A missing directory says nothing about its objects.
        self.check_root().map_err(io::Error::other)?;
        Ok(fs::metadata(self.root.join(name))?.len())
    }

    fn place(&self) -> String {
        std::path::absolute(&self.root).as_ref().unwrap_or(&self.root).display().to_string()
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        self.check_root()?;
        let mut objects = Vec::new();
        ignore_missing(self.list_into(folder, &mut objects))?;
        Ok(objects)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        ignore_missing(fs::remove_file(&path))?;
        // This fails unless the folder is empty.
        let _ = path.parent().filter(|folder| *folder != self.root).map(fs::remove_dir);
        Ok(())
    }
}

/// Another node may be pruning the archive.
fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
