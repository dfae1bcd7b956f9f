//! Replaces a data directory's contents when it is a mount point, and therefore cannot be renamed.
//!
//! 1. The new cluster's data is written to the subdirectory [`NEW`]. No node starts while that exists.
//! 2. The old files move to a subdirectory, which is renamed to [`OLD`] once it has all of them.
//! 3. The new files move up, and [`NEW`] is removed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use coracle::storage::{Result, files};

use crate::commands::output::with_suffix;

pub(super) const NEW: &str = "recovery.new";
pub(super) const OLD: &str = "recovery.old";

/// Runs steps 2 and 3, or resumes them after an interruption.
pub(super) fn swap_contents(path: &Path) -> Result<()> {
    let _lock = files::lock(path)?;
    let (old, new) = (path.join(OLD), path.join(NEW));
    // Waits until the new store has completed its writes.
    drop(files::lock(&new)?);
    if !old.exists() {
        let part = with_suffix(&old, ".part");
        fs::create_dir_all(&part).map_err(files::io("create", &part))?;
        move_data(path, &part)?;
        files::rename(&part, &old)?;
    }
    move_data(&new, path)?;
    fs::remove_dir_all(&new).map_err(files::io("delete", &new))?;
    files::sync_dir(path)
}

fn move_data(from: &Path, to: &Path) -> Result<()> {
    let names: io::Result<Vec<PathBuf>> =
        fs::read_dir(from).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect());
    for name in names.map_err(files::io("list", from))? {
        let text = name.to_string_lossy();
        if !["lock", "lost+found", NEW].contains(&&*text) && !text.starts_with(OLD) {
            files::rename(&from.join(&name), &to.join(&name))?;
        }
    }
    files::sync_dir(from)
}
