//! File ownership after a restore or a recovery under sudo.

use std::{io, path::Path};

/// Changes the owner of root-owned files in a directory to match `existing`.
#[cfg(unix)]
pub(super) fn give_to_owner(new: &Path, existing: &Path) -> io::Result<()> {
    use std::{
        fs,
        os::unix::{self, fs::MetadataExt},
    };

    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let owner = fs::metadata(existing)?;
    let mut waiting = vec![new.to_owned()];
    while let Some(path) = waiting.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.uid() == 0 {
            unix::fs::lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                waiting.push(entry?.path());
            }
        }
    }
    Ok(())
}

/// Changes nothing, because files on Windows inherit their directory's access control list, whoever creates them.
#[cfg(windows)]
pub(super) fn give_to_owner(_new: &Path, _existing: &Path) -> io::Result<()> {
    Ok(())
}
