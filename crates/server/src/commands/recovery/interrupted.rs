//! Detects leftovers from an interrupted `coracle restore` or `coracle recover`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coracle::{incomplete_restore, storage::files::identity};

use super::{exchange::names, mount_point};
use crate::{
    commands::output::{parent, with_suffix},
    common::{
        exit::{Code, Failure, Outcome},
        quote::{holder, quote},
    },
};

/// Refuses to start a new node in a directory that an interrupted command was writing to. The node would bootstrap an
/// empty cluster.
pub(crate) fn check_start(directory: &Path) -> Outcome {
    if let Some(path) = half_recovered(directory) {
        let place = path.display().to_string();
        let text = format!("`coracle recover` was interrupted, and the data in {place} is incomplete");
        let failure = Failure::new(Code::Configuration, text);
        return Err(failure.steps("Run it again to finish:", [format!("coracle recover {}", quote(&place))]));
    }
    check_not_split(directory)?;
    let Some(path) = without_node(directory) else { return Ok(()) };
    let place = path.display().to_string();
    let Some(remains) = incomplete_restore(directory) else {
        return Ok(());
    };
    if [&remains, &path].iter().any(|directory| holder(directory).is_some()) {
        let text = format!("`coracle restore` is still writing to {place}");
        return Err(Failure::new(Code::Configuration, text).hint("Start the node once the restore has finished."));
    }
    let text = format!("`coracle restore` was interrupted, and the data in {place} is incomplete");
    let delete = format!("rm -r {}", quote(&remains.display().to_string()));
    Err(Failure::new(Code::Configuration, text)
        .steps("Run the restore again. To start without the backup's data instead, check that this path holds nothing else and delete it:", [delete]))
}

/// Rejects a mount point whose old files were partly moved aside. Without the new data, recovery cannot resume.
pub(super) fn check_not_split(directory: &Path) -> Outcome {
    let part = with_suffix(&directory.join(mount_point::OLD), ".part");
    if !part.exists() {
        return Ok(());
    }
    let (place, part) = (directory.display(), part.display());
    let text = format!("`coracle recover` was interrupted, and the data in {place} is incomplete");
    Err(Failure::new(Code::Configuration, text)
        .hint(format!("Move the contents of {part} back to {place}, then remove the empty directory.")))
}

/// Returns a node's directory if `coracle recover` was interrupted while moving the new data into place.
pub(super) fn half_recovered(directory: &Path) -> Option<PathBuf> {
    if directory.join(mount_point::NEW).exists() {
        return fs::canonicalize(directory).ok();
    }
    without_node(directory).filter(|path| is_half_recovered(path))
}

fn is_half_recovered(path: &Path) -> bool {
    let (old, new) = names(path);
    old.exists() && new.exists()
}

/// Returns the absolute path if the directory is missing, or contains no node data.
fn without_node(directory: &Path) -> Option<PathBuf> {
    let missing = || Some(fs::canonicalize(parent(directory)).ok()?.join(directory.file_name()?));
    let path = fs::canonicalize(directory).ok().or_else(missing)?;
    matches!(identity::read(&path), Ok(None)).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partly_moved_data_prevents_the_start() {
        let directory = tempfile::tempdir().unwrap();
        assert!(check_start(directory.path()).is_ok());
        fs::create_dir(directory.path().join("recovery.old.part")).unwrap();
        assert_eq!(check_start(directory.path()).unwrap_err().code, Code::Configuration);
    }
}
