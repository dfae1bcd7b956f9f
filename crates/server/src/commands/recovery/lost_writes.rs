//! Marks the data directory when a node has lost acknowledged writes.
//!
//! Only the leader that received the acknowledgements detects the loss. A node that its supervisor restarts could
//! otherwise vote for a candidate that lacks them too.

use std::{fs, path::Path};

use super::write_marker;
use crate::common::exit::{Failure, Outcome};

pub(crate) const FILE: &str = "lost-writes";

/// Saves the failure, with its next steps, for later starts.
pub(crate) fn record(directory: &Path, failure: &Failure) {
    if let Err(error) = write_marker(directory, FILE, &failure.to_string()) {
        tracing::warn!(%error, "failed to record the lost writes; do not restart this node with its data");
    }
}

/// Returns the saved failure, if there is one.
pub(crate) fn recorded(directory: &Path) -> Outcome<Option<String>> {
    let path = directory.join(FILE);
    // Opening the store explains a directory that is missing or inaccessible.
    match path.exists().then(|| fs::read(&path)).transpose() {
        Ok(text) => Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned())),
        Err(error) => Err(Failure::io(format_args!("could not read {}", path.display()), &error)),
    }
}
