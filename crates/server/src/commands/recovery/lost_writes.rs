//! Marks the data directory when a node has lost acknowledged writes.
//!
//! Only the leader that received the acknowledgements detects the loss. A node that its supervisor restarts could
//! otherwise vote for a candidate that lacks them too.

use std::{fs, io::Write, path::Path};

use coracle::{
    internal::Salvage,
    storage::files::{self, Access, Directory},
};

use crate::common::exit::{Failure, Outcome};

pub(crate) const FILE: &str = Salvage::LOST_WRITES_FILE;

/// Saves the failure, with its next steps, for later starts.
pub(crate) fn record(directory: &Path, failure: &Failure) {
    // Written in place, because even an empty file on a full disk must keep the node from starting.
    let path = directory.join(FILE);
    let text = failure.to_string();
    let write = |open: Directory| {
        let file = open.open_file(&path, Access::Truncate);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
        written.map_err(files::io("write", &path)).and_then(|()| open.sync_dir(directory))
    };
    if let Err(error) = Directory::reopen(directory).and_then(write) {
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
