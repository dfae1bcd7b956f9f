//! Each operating system's file calls, for a path that is relative to an open directory.
//!
//! Windows has no such calls, and needs none: it mounts volumes only on empty folders, and does not rename a folder
//! that contains open files.

#[cfg(unix)]
pub(super) use unix::{At, Handle};
#[cfg(windows)]
pub(super) use windows::{At, Handle, options};

/// The mode for opening a file. New files are accessible only to their owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Read an existing file.
    Read,
    /// Sync an existing file or directory.
    Sync,
    /// Read and write an existing file.
    Write,
    /// Append to an existing file.
    Append,
    /// Read and write a file, which is created if it is missing.
    Create,
    /// Like [`Access::Create`], but discard the file's content.
    Truncate,
}

/// A directory entry's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File { len: u64 },
    Directory,
    Link,
}

#[cfg(unix)]
mod unix {
    use std::{
        ffi::{OsStr, OsString},
        fs::{self, File},
        io,
        os::{
            fd::{AsFd, BorrowedFd},
            unix::{ffi::OsStrExt, fs::MetadataExt},
        },
        path::Path,
        sync::Arc,
    };

    use rustix::{
        fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, mkdirat, openat, renameat, statat, unlinkat},
        io::retry_on_intr,
    };

    use super::{Access, Kind};

    /// An open directory.
    #[derive(Clone, Debug)]
    pub(crate) struct Handle(Arc<File>);

    impl Handle {
        /// Returns whether `path` certainly leads to another directory or file.
        pub(crate) fn differs_from(&self, path: &Path) -> bool {
            let id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
            matches!((self.0.metadata().map(id), fs::metadata(path).map(id)), (Ok(own), Ok(named)) if own != named)
        }
    }

    /// A path below an open directory, or below the working directory.
    pub(crate) struct At<'a> {
        base: Option<Handle>,
        path: &'a Path,
    }

    impl<'a> At<'a> {
        pub(crate) fn by_name(path: &'a Path) -> At<'a> {
            At { base: None, path }
        }

        /// Refers to the path that is `relative` to `base`.
        pub(crate) fn below(base: &Handle, relative: &'a Path, _whole: &'a Path) -> At<'a> {
            let path = if relative.as_os_str().is_empty() { Path::new(".") } else { relative };
            At { base: Some(base.clone()), path }
        }

        fn base(&self) -> BorrowedFd<'_> {
            self.base.as_ref().map_or(CWD, |base| base.0.as_fd())
        }

        fn open_with(&self, flags: OFlags) -> io::Result<File> {
            let open = || openat(self.base(), self.path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
            Ok(retry_on_intr(open)?.into())
        }

        pub(crate) fn open(&self, access: Access) -> io::Result<File> {
            self.open_with(match access {
                Access::Read | Access::Sync => OFlags::RDONLY,
                Access::Write => OFlags::RDWR,
                Access::Append => OFlags::WRONLY | OFlags::APPEND,
                Access::Create => OFlags::RDWR | OFlags::CREATE,
                Access::Truncate => OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC,
            })
        }

        pub(crate) fn open_directory(&self) -> io::Result<Handle> {
            Ok(Handle(Arc::new(self.open_with(OFlags::RDONLY | OFlags::DIRECTORY)?)))
        }

        pub(in crate::files) fn kind(&self, follows_link: bool) -> io::Result<Kind> {
            let flags = if follows_link { AtFlags::empty() } else { AtFlags::SYMLINK_NOFOLLOW };
            let found = retry_on_intr(|| statat(self.base(), self.path, flags))?;
            Ok(match FileType::from_raw_mode(found.st_mode) {
                FileType::Directory => Kind::Directory,
                FileType::Symlink => Kind::Link,
                _ => Kind::File { len: found.st_size as u64 },
            })
        }

        pub(crate) fn names(&self) -> io::Result<Vec<OsString>> {
            let mut names = Vec::new();
            for entry in Dir::new(self.open_with(OFlags::RDONLY | OFlags::DIRECTORY)?)? {
                match entry?.file_name().to_bytes() {
                    b"." | b".." => {}
                    name => names.push(OsStr::from_bytes(name).to_owned()),
                }
            }
            Ok(names)
        }

        pub(crate) fn create_directory(&self) -> io::Result<()> {
            Ok(mkdirat(self.base(), self.path, Mode::RWXU)?)
        }

        pub(crate) fn rename(&self, to: &At<'_>) -> io::Result<()> {
            Ok(renameat(self.base(), self.path, to.base(), to.path)?)
        }

        pub(crate) fn remove_file(&self) -> io::Result<()> {
            Ok(unlinkat(self.base(), self.path, AtFlags::empty())?)
        }

        /// Deletes a directory with its contents. Links are deleted, not followed.
        pub(crate) fn remove_all(&self) -> io::Result<()> {
            if self.kind(false)? != Kind::Directory {
                return self.remove_file();
            }
            let base = Some(self.open_directory()?);
            for name in self.names()? {
                match (At { base: base.clone(), path: Path::new(&name) }).remove_all() {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            Ok(unlinkat(self.base(), self.path, AtFlags::REMOVEDIR)?)
        }
    }
}

#[cfg(windows)]
mod windows {
    use std::{
        ffi::OsString,
        fs::{self, File, OpenOptions},
        io,
        path::Path,
    };

    use super::{Access, Kind};
    use crate::files::open_for_sync;

    #[derive(Clone, Debug)]
    pub(crate) struct Handle;

    impl Handle {
        pub(crate) fn differs_from(&self, _: &Path) -> bool {
            false
        }
    }

    /// Returns the options that open a file with this access.
    pub(crate) fn options(access: Access) -> OpenOptions {
        let mut options = OpenOptions::new();
        match access {
            Access::Read | Access::Sync => options.read(true),
            Access::Write => options.read(true).write(true),
            Access::Append => options.append(true),
            Access::Create => options.read(true).write(true).create(true).truncate(false),
            Access::Truncate => options.read(true).write(true).create(true).truncate(true),
        };
        options
    }

    pub(crate) struct At<'a>(&'a Path);

    impl<'a> At<'a> {
        pub(crate) fn by_name(path: &'a Path) -> At<'a> {
            At(path)
        }

        pub(crate) fn below(_: &Handle, _relative: &'a Path, whole: &'a Path) -> At<'a> {
            At(whole)
        }

        pub(crate) fn open(&self, access: Access) -> io::Result<File> {
            if access == Access::Sync { open_for_sync(self.0) } else { options(access).open(self.0) }
        }

        pub(crate) fn open_directory(&self) -> io::Result<Handle> {
            if fs::metadata(self.0)?.is_dir() { Ok(Handle) } else { Err(io::ErrorKind::NotADirectory.into()) }
        }

        pub(in crate::files) fn kind(&self, follows_link: bool) -> io::Result<Kind> {
            Ok(match if follows_link { fs::metadata(self.0) } else { fs::symlink_metadata(self.0) }? {
                found if found.is_symlink() => Kind::Link,
                found if found.is_dir() => Kind::Directory,
                found => Kind::File { len: found.len() },
            })
        }

        pub(crate) fn names(&self) -> io::Result<Vec<OsString>> {
            fs::read_dir(self.0)?.map(|entry| Ok(entry?.file_name())).collect()
        }

        pub(crate) fn create_directory(&self) -> io::Result<()> {
            fs::create_dir(self.0)
        }

        pub(crate) fn rename(&self, to: &At<'_>) -> io::Result<()> {
            fs::rename(self.0, to.0)
        }

        pub(crate) fn remove_file(&self) -> io::Result<()> {
            fs::remove_file(self.0)
        }

        pub(crate) fn remove_all(&self) -> io::Result<()> {
            fs::remove_dir_all(self.0)
        }
    }
}
