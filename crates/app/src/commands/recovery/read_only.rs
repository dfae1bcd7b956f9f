//! Reads a stopped node's data from a read-only file system, as after a disk error or in a mounted volume snapshot.
//!
//! Opening a store repairs it and replays its log, so the commands open a temporary copy.

use std::{fs, io, path::Path};

use coracle::{
    RecoveryError, StorageUrl,
    storage::files::{self, identity},
};
use rustix::{
    fs::{Access, access},
    io::Errno,
};
use tempfile::TempDir;

use crate::common::{
    exit::{Failure, Outcome},
    out,
};

const COPY_HINT: &str =
    "Set TMPDIR to a directory with enough free space. If a file is unreadable, try `coracle backup --salvage`.";

/// A location at which a node's data can be opened. Dropping it deletes the copy, if there is one.
pub(crate) struct Openable {
    pub(crate) url: StorageUrl,
    _copy: Option<TempDir>,
}

/// Copies a node's directory if it is on a read-only file system.
pub(crate) fn openable(original: &StorageUrl) -> Outcome<Openable> {
    let mut url = original.clone();
    let (StorageUrl::File { path, .. } | StorageUrl::Sled { path }) = &mut url else {
        return Ok(Openable { url, _copy: None });
    };
    let is_read_only = access(&*path, Access::WRITE_OK) == Err(Errno::ROFS);
    if !is_read_only || matches!(identity::read(path), Ok(None)) {
        return Ok(Openable { url, _copy: None });
    }
    // A node may be running on another mount of the same directory.
    let _lock = files::lock_shared(path).map_err(RecoveryError::from)?;
    let failed = |error| Failure::io(format!("cannot copy {}", path.display()), &error).hint(COPY_HINT);
    let folder = tempfile::tempdir().map_err(failed)?;
    let copy = folder.path().join("data");
    out::message(format_args!("{} is read-only; reading a copy in {}", path.display(), copy.display()));
    copy_directory(path, &copy).map_err(failed)?;
    *path = copy;
    Ok(Openable { url, _copy: Some(folder) })
}

/// Copies the contents of symbolic links too, so that nothing is written through them.
fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    files::ensure_dir(to).map_err(io::Error::other)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let source = from.join(&name);
        if source.is_file() {
            io::copy(&mut fs::File::open(&source)?, &mut files::private_file().create_new(true).open(to.join(&name))?)?;
        } else if source.is_dir() && name != "lost+found" {
            copy_directory(&source, &to.join(&name))?;
        }
    }
    Ok(())
}
