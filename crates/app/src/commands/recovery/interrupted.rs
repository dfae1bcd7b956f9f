//! Next steps after an interrupted `coracle restore` or `coracle recover`.

use std::path::Path;

use coracle::{incomplete_restore, internal::DirectorySwap};

use crate::common::{
    exit::{Code, Failure, Outcome},
    quote::{holder, quote},
};

/// Returns the failure for a directory that the library has refused because of such leftovers, if they still exist.
pub(crate) fn explain_interruption(directory: &Path) -> Option<Failure> {
    if let Some(swap) = DirectorySwap::interrupted(directory) {
        let command = format!("coracle recover {}", quote(&swap.path.display().to_string()));
        return Some(interrupted("recover", &swap.path).steps("Run it again to finish:", [command]));
    }
    let Some(remains) = incomplete_restore(directory) else { return check_not_split(directory).err() };
    if holder(&remains).or_else(|| holder(directory)).is_some() {
        let text = format!("`coracle restore` is still writing to {}", directory.display());
        return Some(Failure::new(Code::Configuration, text).hint("Start the node once the restore has finished."));
    }
    let delete = format!("rm -r {}", quote(&remains.display().to_string()));
    Some(interrupted("restore", directory)
        .steps("Run the restore again. To start without the backup's data instead, check that this path holds nothing else and delete it:", [delete]))
}

/// Rejects a mount point whose old files were partly moved aside. Without the new data, recovery cannot resume.
pub(super) fn check_not_split(directory: &Path) -> Outcome {
    let Some(part) = DirectorySwap::partly_moved(directory) else { return Ok(()) };
    let place = directory.display();
    let part = part.display();
    Err(interrupted("recover", directory)
        .hint(format!("Move the contents of {part} back to {place}, then remove the empty directory.")))
}

fn interrupted(command: &str, directory: &Path) -> Failure {
    let text = format!("`coracle {command}` was interrupted, and the data in {} is incomplete", directory.display());
    Failure::new(Code::Configuration, text)
}
