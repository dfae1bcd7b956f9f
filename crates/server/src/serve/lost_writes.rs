//! Keeps a node down once it has lost acknowledged writes.
//!
//! Only the leader that received the acknowledgements detects the loss. A node that its supervisor restarts could
//! otherwise vote for a candidate that lacks them too.

use std::{fs, io::Write, path::Path};

use coracle::storage::files;

use super::notify;
use crate::common::exit::{Code, Failure, Outcome};

const FILE: &str = "lost-writes";

/// Returns the exit code. systemd restarts a node after [`Code::Damaged`], which would be pointless here.
pub(super) fn code() -> Code {
    if notify::is_managed() { Code::Refused } else { Code::Damaged }
}

/// Saves the failure, with its next steps, for later starts.
pub(super) fn record(directory: &Path, failure: &Failure) {
    let file = files::private_file().truncate(true).open(directory.join(FILE));
    let written =
        file.and_then(|mut file| file.write_all(failure.to_string().as_bytes()).and_then(|()| file.sync_all()));
    if let Err(error) = written.and_then(|()| fs::File::open(directory)?.sync_all()) {
        tracing::warn!(%error, "failed to record the lost writes; do not restart this node with its data");
    }
}

pub(super) fn check_start(directory: &Path) -> Outcome {
    let path = directory.join(FILE);
    let Ok(earlier) = fs::read(&path) else { return Ok(()) };
    let failure =
        Failure::new(code(), format!("this node has lost acknowledged writes, as {} records", path.display()));
    Err(failure.hint(String::from_utf8_lossy(&earlier)))
}
