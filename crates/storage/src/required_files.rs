//! The files without which a directory is no longer a store.

use std::path::PathBuf;

/// A [capability](crate::Capabilities) of stores in a directory. The node checks that these files keep existing.
#[derive(Debug)]
pub struct RequiredFiles([PathBuf; 2]);

impl RequiredFiles {
    /// Requires the identity, and `log`, a permanent file of the log.
    #[cfg(feature = "files")]
    pub fn new(dir: &std::path::Path, log: impl AsRef<std::path::Path>) -> RequiredFiles {
        // The application may change its working directory.
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        RequiredFiles([crate::files::identity::path(&dir), dir.join(log)])
    }

    /// Returns the first file that certainly does not exist. May block.
    pub fn first_missing(&self) -> Option<PathBuf> {
        self.0.iter().find(|path| matches!(path.try_exists(), Ok(false))).cloned()
    }
}
