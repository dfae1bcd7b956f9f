//! The files without which a directory is no longer a store.

use std::path::PathBuf;

/// The essential files of a store in a directory. The node checks that their paths keep leading to them.
#[derive(Debug)]
pub struct RequiredFiles {
    paths: [PathBuf; 2],
    #[cfg(feature = "files")]
    directory: crate::files::Directory,
}

impl RequiredFiles {
    /// Requires the held directories, the identity, and `log`, a permanent file of the log.
    #[cfg(feature = "files")]
    pub fn new(directory: &crate::files::Directory, log: impl AsRef<std::path::Path>) -> RequiredFiles {
        // The application may change its working directory.
        let dir = std::path::absolute(directory.path()).unwrap_or_else(|_| directory.path().to_owned());
        RequiredFiles { paths: [crate::files::identity::path(&dir), dir.join(log)], directory: directory.clone() }
    }

    /// Returns the first path that certainly leads to another directory, or to nothing. May block.
    pub fn first_missing(&self) -> Option<PathBuf> {
        #[cfg(feature = "files")]
        if let Some(replaced) = self.directory.first_replaced() {
            return Some(replaced);
        }
        self.paths.iter().find(|path| matches!(path.try_exists(), Ok(false))).cloned()
    }
}
