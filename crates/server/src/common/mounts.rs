//! Detects mount points, which cannot be renamed.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

pub(crate) fn is_mount_point(path: &Path) -> bool {
    // A bind mount can be on the same device as its parent.
    #[cfg(target_os = "linux")]
    if statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    {
        return true;
    }
    matches!([path, &path.join("..")].map(fs::metadata), [Ok(own), Ok(outer)] if own.dev() != outer.dev())
}
