//! A store's directory, whose files are reached through handles instead of by name (C36).

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::RwLock;

use super::{
    at::{Access, At, Handle, Kind},
    is_unreadable, parent, retry_while_in_use, unreadable,
};
use crate::{Result, StorageError, files};

/// An open directory. Its files stay the same when its path comes to name another directory, for example because a
/// volume was mounted there. Clones share the handles.
///
/// Methods take whole paths that begin with [`path`](Self::path), which errors then show. Other paths are looked up by
/// name. A path must not continue with `..`, which leads into the volume on top.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    held: Arc<RwLock<Vec<Held>>>,
}

#[derive(Clone, Debug)]
struct Held {
    path: PathBuf,
    /// The application may change its working directory.
    absolute: PathBuf,
    handle: Handle,
}

impl Directory {
    /// Opens an existing directory. An empty path is the working directory.
    ///
    /// # Errors
    /// Fails if the directory is missing or inaccessible.
    pub fn open(path: &Path) -> Result<Directory> {
        let directory = Directory::by_name(path);
        directory.hold(path).map(|()| directory)
    }

    /// Holds no handle, and so looks up every path by name. This suits the tools that work on a stopped node.
    pub fn by_name(path: &Path) -> Directory {
        Directory { path: path.to_owned(), held: Arc::default() }
    }

    /// Returns the path that the directory was opened with.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps another directory open too, which may be on a volume of its own. It must never be renamed or deleted.
    ///
    /// # Errors
    /// Fails if the directory is missing or inaccessible.
    pub fn hold(&self, path: &Path) -> Result<()> {
        if self.held.read().iter().any(|held| held.path == path) {
            return Ok(());
        }
        let name = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let handle = self.at(name).open_directory().map_err(files::io("open the directory", name))?;
        let absolute = std::path::absolute(name).unwrap_or_else(|_| name.to_owned());
        self.held.write().push(Held { path: path.to_owned(), absolute, handle });
        Ok(())
    }

    /// Returns the first held directory whose path now names another one. May block.
    pub fn first_replaced(&self) -> Option<PathBuf> {
        let held = self.held.read().clone();
        held.into_iter().find(|held| held.handle.differs_from(&held.absolute)).map(|held| held.absolute)
    }

    /// Checks that paths still lead to this directory's files, for code that can only open them by name.
    ///
    /// # Errors
    /// Fails if a held directory was [replaced](Self::first_replaced).
    pub fn check_in_place(&self) -> Result<()> {
        let Some(path) = self.first_replaced() else { return Ok(()) };
        let why = "another directory has taken its place, possibly a volume that was mounted late";
        Err(files::io("use", &path)(io::Error::new(ErrorKind::NotFound, why)))
    }

    /// Returns the target if `path` is a symlink, and holds the target's directory.
    ///
    /// # Errors
    /// Fails if the target is missing, or if this directory is no longer [in place](Self::check_in_place).
    pub fn follow_link(&self, path: &Path) -> Result<Option<PathBuf>> {
        if !matches!(self.at(path).kind(false), Ok(Kind::Link)) {
            return Ok(None);
        }
        let target = fs::canonicalize(path).map_err(files::io("find", path))?;
        self.hold(parent(&target))?;
        self.check_in_place().map(|()| Some(target))
    }

    /// Relates a path to the innermost held directory that contains it.
    fn at<'a>(&self, path: &'a Path) -> At<'a> {
        let held = self.held.read();
        let below = held.iter().filter_map(|held| Some((&held.handle, path.strip_prefix(&held.path).ok()?)));
        match below.min_by_key(|(_, relative)| relative.as_os_str().len()) {
            Some((handle, relative)) => At::below(handle, relative, path),
            None => At::by_name(path),
        }
    }

    /// Opens a file.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn open_file(&self, path: &Path, access: Access) -> io::Result<File> {
        self.at(path).open(access)
    }

    /// Returns the paths of a directory's entries, in any order.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.at(path).names()?.into_iter().map(|name| path.join(name)).collect())
    }

    /// Returns a file's size, which is 0 for a directory.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn file_len(&self, path: &Path) -> io::Result<u64> {
        Ok(if let Kind::File { len } = self.at(path).kind(true)? { len } else { 0 })
    }

    /// Returns whether `path` certainly leads to a file.
    pub fn is_file(&self, path: &Path) -> bool {
        matches!(self.at(path).kind(true), Ok(Kind::File { .. }))
    }

    /// Returns whether `path` certainly leads to a directory.
    pub fn is_dir(&self, path: &Path) -> bool {
        matches!(self.at(path).kind(true), Ok(Kind::Directory))
    }

    /// Returns whether a file or directory exists.
    ///
    /// # Errors
    /// Fails like [`files::exists`].
    pub fn exists(&self, path: &Path) -> Result<bool> {
        let at = self.at(path);
        match at.kind(true) {
            Err(error) if error.kind() == ErrorKind::NotFound && at.kind(false).is_err() => Ok(false),
            found => found.map(|_| true).map_err(files::io("find", path)),
        }
    }

    /// Reads a file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails like [`files::read`].
    pub fn read(&self, path: &Path) -> Result<Option<Vec<u8>>> {
        let mut content = Vec::new();
        match self.open_file(path, Access::Read).and_then(|mut file| file.read_to_end(&mut content)) {
            Ok(_) => Ok(Some(content)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if is_unreadable(&error) => Err(unreadable(path, &error)),
            Err(error) => Err(files::io("read", path)(error)),
        }
    }

    /// Durably creates an owner-only directory in an existing one. Returns whether it was missing.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or its parent cannot be synced.
    pub fn create_dir(&self, path: &Path) -> Result<bool> {
        match self.at(path).create_directory() {
            Ok(()) => self.sync_dir(parent(path)).map(|()| true),
            Err(_) if self.is_dir(path) => Ok(false),
            Err(error) => Err(files::io("create the directory", path)(error)),
        }
    }

    /// Like [`create_dir`](Self::create_dir), but also syncs the entries that a killed process may have left in it.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or synced.
    pub fn ensure_dir(&self, path: &Path) -> Result<()> {
        self.create_dir(path)?;
        self.sync_dir(path)
    }

    /// Makes a directory's entries durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be synced.
    pub fn sync_dir(&self, path: &Path) -> Result<()> {
        self.open_file(path, Access::Sync).and_then(|dir| dir.sync_all()).map_err(files::io("sync the directory", path))
    }

    /// Replaces a file. The new content is durable when this method returns.
    ///
    /// # Errors
    /// Fails if the file cannot be written or synced, in which case the old file remains.
    pub fn replace(&self, path: &Path, content: &[u8]) -> Result<()> {
        self.rename(&self.write_temporary(path, content, true)?, path)
    }

    /// Replaces a file without syncing it. After a power loss, the file may have its old contents or be damaged.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn replace_lazily(&self, path: &Path, content: &[u8]) -> Result<()> {
        self.rename_lazily(&self.write_temporary(path, content, false)?, path).map_err(files::io("replace", path))
    }

    /// Writes a temporary file next to `path` and returns its path.
    fn write_temporary(&self, path: &Path, content: &[u8], sync: bool) -> Result<PathBuf> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);
        let write = || {
            let mut file = self.open_file(&temporary, Access::Truncate)?;
            file.write_all(content)?;
            if sync { file.sync_all() } else { Ok(()) }
        };
        if let Err(error) = write() {
            // The partial file may be what fills the disk.
            let _ = self.at(&temporary).remove_file();
            return Err(files::io("write", &temporary)(error));
        }
        Ok(temporary)
    }

    /// Durably renames a file or directory.
    ///
    /// # Errors
    /// Fails like [`files::rename`].
    pub fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.rename_lazily(from, to).map_err(files::io("replace", to))?;
        self.sync_dir(parent(to))
    }

    /// Renames a file or directory without a sync.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn rename_lazily(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry_while_in_use(|| self.at(from).rename(&self.at(to)))
    }

    /// Deletes a file. A missing file is not an error.
    ///
    /// # Errors
    /// Fails if the file exists and cannot be deleted.
    pub fn remove(&self, path: &Path) -> Result<()> {
        self.remove_file(path).or_else(ignore_missing(path))
    }

    /// Deletes a file that must exist.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        retry_while_in_use(|| self.at(path).remove_file())
    }

    /// Deletes a directory with its contents. A missing directory is not an error.
    ///
    /// # Errors
    /// Fails if something cannot be deleted.
    pub fn remove_all(&self, path: &Path) -> Result<()> {
        retry_while_in_use(|| self.at(path).remove_all()).or_else(ignore_missing(path))
    }
}

fn ignore_missing(path: &Path) -> impl FnOnce(io::Error) -> std::result::Result<(), StorageError> {
    move |error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(files::io("delete", path)(error)) }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    fn names(path: &Path) -> Vec<String> {
        let mut names =
            Vec::from_iter(fs::read_dir(path).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names
    }

    #[test]
    fn changes_never_reach_the_directory_that_took_the_path() {
        let folder = tempfile::tempdir().unwrap();
        let [path, moved] = ["data", "moved"].map(|name| folder.path().join(name));
        let fill = || {
            fs::create_dir_all(path.join("tree/inner")).unwrap();
            ["kept", "renamed", "removed", "tree/inner/file"].map(|name| fs::write(path.join(name), "old").unwrap())
        };
        fill();
        let directory = Directory::open(&path).unwrap();
        fs::rename(&path, &moved).unwrap();
        assert_eq!(directory.first_replaced(), None, "nothing has taken the path yet");
        fill();
        directory.replace(&path.join("kept"), b"new").unwrap();
        directory.rename(&path.join("renamed"), &path.join("other")).unwrap();
        directory.remove(&path.join("removed")).unwrap();
        directory.remove_all(&path.join("tree")).unwrap();
        directory.ensure_dir(&path.join("created")).unwrap();
        assert_eq!(names(&moved), ["created", "kept", "other"]);
        assert_eq!(directory.list(&path).unwrap().len(), 3);
        assert_eq!(directory.read(&path.join("kept")).unwrap().unwrap(), b"new");
        assert_eq!(names(&path), ["kept", "removed", "renamed", "tree"]);
        assert_eq!(fs::read(path.join("kept")).unwrap(), b"old");
        assert_eq!(directory.first_replaced(), Some(path));
        assert!(directory.check_in_place().is_err());
    }

    #[test]
    fn held_subdirectory_is_replaced_on_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let [log, moved] = ["log", "moved"].map(|name| folder.path().join(name));
        let directory = Directory::open(folder.path()).unwrap();
        directory.ensure_dir(&log).unwrap();
        directory.hold(&log).unwrap();
        fs::rename(&log, &moved).unwrap();
        fs::create_dir(&log).unwrap();
        directory.replace(&log.join("mark"), b"").unwrap();
        assert_eq!((names(&log).len(), names(&moved).len()), (0, 1));
        assert_eq!(directory.first_replaced(), Some(log));
    }

    #[test]
    fn deleting_a_tree_spares_the_targets_of_links() {
        let folder = tempfile::tempdir().unwrap();
        let [tree, target] = ["tree", "target"].map(|name| folder.path().join(name));
        fs::create_dir(&tree).unwrap();
        fs::create_dir_all(target.join("inner")).unwrap();
        std::os::unix::fs::symlink(&target, tree.join("link")).unwrap();
        Directory::open(folder.path()).unwrap().remove_all(&tree).unwrap();
        assert_eq!((names(folder.path()), names(&target)), (vec!["target".to_owned()], vec!["inner".to_owned()]));
    }
}
