//! An engine for fuzzing that does not sync.

use std::path::Path;

use coracle_storage::{Result, files};

use super::Engine;
use crate::SledOptions;

/// Opens the database in `path`. The data need not survive the process.
pub(crate) fn open(path: &Path) -> Result<Engine> {
    Engine::open_with(files::Directory::open(path)?, &SledOptions::default(), files::lock(path)?, Box::new(|| Ok(())))
}
