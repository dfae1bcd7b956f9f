//! Reserves disk space for a file without writing to it.

use std::{fs::File, io};

/// Extends an empty file to `bytes` allocated zeros. Returns `false` if the file system does not support this.
#[cfg(unix)]
pub(crate) fn preallocate(file: &File, bytes: u64) -> io::Result<bool> {
    use rustix::{
        fs::{FallocateFlags, fallocate},
        io::{Errno, retry_on_intr},
    };

    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        Ok(()) => Ok(true),
        // The first two codes are equal on Linux, but not on macOS.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS].contains(&error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Extends an empty file to `bytes` allocated zeros. Windows allocates space whenever a file grows.
#[cfg(windows)]
pub(crate) fn preallocate(file: &File, bytes: u64) -> io::Result<bool> {
    file.set_len(bytes).map(|()| true)
}
