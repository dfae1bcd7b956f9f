//! Owner-only permissions: a store contains all values, and the users' password hashes.
//!
//! Windows has no permission bits. There, files inherit their directory's access control list.

#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::{
    fs::{self, DirBuilder, OpenOptions},
    io,
    path::Path,
};

use crate::Result;

/// Returns options that open a file for reading and writing, and create it with mode 0600 if it does not exist.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).read(true).write(true);
    #[cfg(unix)]
    options.mode(0o600);
    options
}

/// Creates a directory with mode 0700, unless it exists.
pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    let create = |path: &Path, mode: u32| dir_builder(mode).recursive(true).create(path);
    // Parents stay accessible: root may be creating the directory for a node that runs unprivileged.
    path.parent().map_or(Ok(()), |parent| create(parent, 0o755))?;
    create(path, 0o700)
}

#[cfg_attr(not(unix), expect(unused_mut, unused_variables, reason = "only Unix has permission bits"))]
fn dir_builder(mode: u32) -> DirBuilder {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(mode);
    builder
}

/// Removes all group and other permissions from a file or directory. Changes nothing on Windows.
///
/// # Errors
/// Fails if the path does not exist, or belongs to another user.
pub fn make_private(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    fs::set_permissions(path, fs::Permissions::from_mode(fs::metadata(path)?.permissions().mode() & !0o077))?;
    #[cfg(not(unix))]
    fs::metadata(path)?;
    Ok(())
}

/// Creates a store's root directory like [`ensure_dir`](super::ensure_dir), or makes an existing empty one private. A
/// non-empty directory keeps its permissions, and a warning is logged if other users can access it.
///
/// # Errors
/// Fails if the directory cannot be created or synced.
pub fn ensure_store_dir(path: &Path) -> Result<()> {
    super::ensure_dir(path)?;
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        // A mount point may belong to another user. The warning below covers that.
        let _ = make_private(path);
    }
    // Group access is left to the operator: Kubernetes, for one, grants it on every mount.
    #[cfg(unix)]
    if let Ok(mode) = fs::metadata(path).map(|metadata| metadata.permissions().mode() & 0o777)
        && mode & 0o007 != 0
    {
        let path = path.display();
        tracing::warn!(
            "data directory {path} is readable by other users (permissions {mode:03o}); restrict it with `chmod -R go= {path}`"
        );
    }
    Ok(())
}
