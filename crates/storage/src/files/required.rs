//! The files without which a directory is no longer a store.

use std::path::{self, Path, PathBuf};

use super::identity;

/// A [capability](crate::Capabilities) of stores in a directory. The node checks that these files keep existing.
#[derive(Debug)]
pub struct RequiredFiles([PathBuf; 2]);

impl RequiredFiles {
    /// Requires the identity, and `log`, a permanent file of the log.
    pub fn new(dir: &Path, log: impl AsRef<Path>) -> RequiredFiles {
        // The application may change its working directory.
        let dir = path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        RequiredFiles([identity::path(&dir), dir.join(log)])
    }

    /// Returns the first file that certainly does not exist. May block.
    pub fn first_missing(&self) -> Option<PathBuf> {
        self.0.iter().find(|path| matches!(path.try_exists(), Ok(false))).cloned()
    }
}
